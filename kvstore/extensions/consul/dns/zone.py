"""Parses the names under --dns-consul-domain.

[<tag>.]<service>.service[.<dc>].<domain>    a service, optionally filtered by tag
_<service>._<tag>[.service][.<dc>].<domain>  the same (RFC 2782; _tcp means any tag)
<hex>.addr[.<dc>].<domain>                   an address, such as 0a000106
<node>.node[.<dc>].<domain>                  a node, by name or address
<query>.query[.<dc>].<domain>                a prepared query
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from kvstore.frontends.dns.names import NameKind, ParsedName, Zone, wire_name
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of

_KINDS: Final = ("service", "addr", "node", "query")
_ANY_TAG: Final = frozenset(("tcp", "udp"))
"""A protocol in the tag position matches any tag."""


def hex_label(packed: bytes) -> bytes:
    """Encodes an address in hexadecimal form, such as `0a000106`."""
    return packed.hex().encode()


@dataclass(frozen=True)
class ConsulZone(Zone):
    """A zone with Consul's naming scheme."""

    datacenter: str
    others: frozenset[str] = frozenset()
    """The remote datacenters."""

    lists_portless = True
    separates_families = True
    encode_address = staticmethod(hex_label)

    def addresses_domain(self, datacenter: str) -> bytes:
        """Returns the parent domain of a datacenter's address names. Instances have no names."""
        return b"\x04addr" + wire_name([datacenter.encode()])[:-1] + self.wire

    def parse(self, parts: list[str], wire: bytes) -> ParsedName:
        match parts:
            case ["dc"]:
                return ParsedName(self, NameKind.BRANCH)
            case ["ns", dc] | ["ns", dc, "dc"] if dc in (self.datacenter, *self.others):
                return ParsedName(self, NameKind.BRANCH)
        kinds = [at for at, text in enumerate(parts) if text in _KINDS]
        if kinds:
            before, kind, after = parts[: kinds[-1]], parts[kinds[-1]], parts[kinds[-1] + 1 :]
        else:
            # Either the RFC 2782 form without `.service`, or just a namespace or datacenter.
            marked = next((at for at, text in enumerate(parts) if text[:1] != "_"), len(parts))
            before, kind, after = parts[:marked], "service", parts[marked:]
        scope = self._scope(after)
        if scope is None:
            return ParsedName(self, NameKind.NOTHING)
        namespace, datacenter = scope
        if not before or (kind == "service" and len(before) == 1 and before[0].startswith("_")):
            # An ancestor of service names, such as `default.ns`, `service` or `_tcp.service`.
            return ParsedName(self, NameKind.NAMESPACE, detail=namespace)
        if kind == "addr":
            return _address(self, before)
        if kind == "node":
            # Nodes in other datacenters are not resolved.
            target = NameKind.NODE if datacenter == self.datacenter else NameKind.NOTHING
            return ParsedName(self, target, detail=".".join(before))
        if kind == "query":
            # Prepared queries exist only in the default namespace.
            return ParsedName(
                self,
                NameKind.QUERY if namespace == DEFAULT_NAMESPACE else NameKind.NOTHING,
                None,
                self.addresses_domain(datacenter),
                _query_name(before),
                datacenter="" if datacenter == self.datacenter else datacenter,
            )
        if len(before) == 2 and before[0].startswith("_") and before[1].startswith("_"):
            name, tag = before[0][1:], before[1][1:]
            tag = "" if tag in _ANY_TAG else tag
        elif not kinds:
            return ParsedName(self, NameKind.NOTHING)
        else:
            name, tag = before[-1], ".".join(before[:-1])
        label = label_of(name)
        return ParsedName(
            self,
            NameKind.SERVICE,
            ServiceName(namespace, label),
            self.addresses_domain(datacenter),
            tag,
            datacenter="" if datacenter == self.datacenter else datacenter,
            original_name="" if label == name else name,
        )

    def _scope(self, parts: list[str]) -> tuple[str, str] | None:
        """Returns the namespace and datacenter that a name specifies, or None if they are invalid.

        Remote datacenters have only the default namespace, because Consul's API has no others.
        """
        match parts:
            case []:
                return DEFAULT_NAMESPACE, self.datacenter
            case [dc] | [dc, "dc"] if dc in (self.datacenter, *self.others):
                return DEFAULT_NAMESPACE, dc
            case [namespace, "ns"]:
                return namespace, self.datacenter
            case [namespace, "ns", dc, "dc"] | [namespace, "ns", dc] if dc == self.datacenter or (
                dc in self.others and namespace == DEFAULT_NAMESPACE
            ):
                return namespace, dc
        return None


def _query_name(before: list[str]) -> str:
    """Returns the name of a prepared query, which may contain dots. `_readers._tcp` means
    `readers`."""
    if len(before) > 1 and before[0].startswith("_") and before[-1].startswith("_"):
        return ".".join(before[:-1])[1:]
    return ".".join(before)


def _address(zone: Zone, before: list[str]) -> ParsedName:
    if len(before) == 1 and re.fullmatch(r"[0-9a-f]{8}|[0-9a-f]{32}", before[0]):
        return ParsedName(zone, NameKind.ADDRESS, address=bytes.fromhex(before[0]))
    return ParsedName(zone, NameKind.NOTHING)
