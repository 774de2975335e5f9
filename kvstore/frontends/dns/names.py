"""Parses a query name into the service, instance or address that it refers to.

    <service>.<namespace>.svc.<zone>                   a service
    _<port>._tcp.<service>.<namespace>.svc.<zone>      one of its ports (also _udp)
    <instance>.<service>.<namespace>.svc.<zone>        one instance, by ID or as 10-0-1-6
    <service>[.<namespace>].mesh.<zone>                the local sidecar's address for the service
    <service>[.<namespace>].lb.<zone>                  the gateways that route to the service
    [<tag>.]<service>.service[.<dc>].<consul domain>   a service, optionally filtered by tag
    _<service>._<tag>[.service][.<dc>].<consul domain> the same (RFC 2782; _tcp means any tag)
    <hex>.addr[.<dc>].<consul domain>                  an address
    <node>.node[.<dc>].<consul domain>                 a Consul node, by name or address
    <query>.query[.<dc>].<consul domain>               a Consul prepared query
    6.1.0.10.in-addr.arpa, ….ip6.arpa                  the instances at an address

Names are case-insensitive, so all names in this module are lowercase.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from kvstore.frontends.dns.limits import NAME_BYTES_MAX
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName

LABEL_BYTES_MAX: Final = 63
_HOST_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?")
_NOT_IN_LABEL = re.compile(r"[^a-z0-9-]+")
_DASHED_V4 = re.compile(r"\d{1,3}(-\d{1,3}){3}")
_DASHED_V6 = re.compile(r"[0-9a-f]{0,4}(-[0-9a-f]{0,4}){2,7}")
_PROTOCOLS = ("_tcp", "_udp")
"""Both are accepted for any port, because the registry does not record a port's protocol."""
_KINDS = ("service", "addr", "node", "query")
_ANY_TAG = frozenset(("tcp", "udp"))
"""In Consul names, a protocol in the tag position matches any tag."""


class ZoneKind(Enum):
    """The naming scheme of a zone."""

    SERVICES = auto()
    CONSUL = auto()
    REVERSE_V4 = auto()
    REVERSE_V6 = auto()


class Zone(NamedTuple):
    """A zone for which this server is authoritative."""

    wire: bytes
    """The zone's name in wire format."""
    kind: ZoneKind
    datacenter: str = ""
    """The local datacenter. Set only for the Consul domain."""
    others: frozenset[str] = frozenset()
    """The remote datacenters. Set only for the Consul domain."""

    def has_datacenter(self, datacenter: str) -> bool:
        """Returns whether names in this zone may specify `datacenter`."""
        return datacenter == self.datacenter or datacenter in self.others


class NameKind(Enum):
    """The kind of object that a name refers to."""

    APEX = auto()
    """The zone itself."""
    NAME_SERVER = auto()
    """`ns.<zone>`: this server."""
    VERSION = auto()
    """`dns-version.<zone>`, from the Kubernetes DNS specification."""
    BRANCH = auto()
    """An empty non-terminal: it has descendants but no records."""
    NAMESPACE = auto()
    """An empty non-terminal if the namespace exists."""
    SERVICE = auto()
    """All instances of a service, or those with the tag in `detail`."""
    PROTOCOL = auto()
    """An empty non-terminal if the service exists."""
    PORT = auto()
    """A named port of a service. `detail` is the port name."""
    INSTANCE = auto()
    """One instance. `detail` is its label."""
    SIDECAR = auto()
    """The address at which sidecars accept traffic for a service. `detail` is
    `<namespace>/<service>`."""
    BALANCED = auto()
    """The gateways for a service. `detail` is as for SIDECAR."""
    ADDRESS = auto()
    """The address encoded in the name itself."""
    NODE = auto()
    """A Consul node. `detail` is the node name."""
    QUERY = auto()
    """A Consul prepared query. `detail` is its name or ID. Each datacenter has its own queries."""
    REVERSE = auto()
    """The instances at an address."""
    NOTHING = auto()


_PROXY_KINDS: Final = {"mesh": NameKind.SIDECAR, "lb": NameKind.BALANCED}


class QuerySelection(Protocol):
    """How a prepared query selects and orders the instances of its service."""

    near: str
    """The node whose instances come first, or ""."""
    ttl_s: int | None
    """The query's DNS TTL, or None if it sets none."""
    is_for_client: bool
    """Whether the answer depends on the client's address."""
    depends_on_nodes: bool
    """Whether the answer depends on node records."""

    def matches(self, instance: Instance) -> bool: ...
    def is_near(self, instance: Instance) -> bool: ...


class ParsedName(NamedTuple):
    """A parsed query name."""

    zone: Zone
    target: NameKind
    service: ServiceName | None = None
    domain: bytes = b""
    """The parent domain of the instances' names, in wire format."""
    detail: str = ""
    address: bytes = b""
    """The address in binary form."""
    datacenter: str = ""
    """The remote datacenter that the name specifies, or "" for the local one."""
    original_name: str = ""
    """The service name as queried, if it differs from the label. Consul allows `my_service`."""
    query: QuerySelection | None = None
    """The prepared query that selects the service."""

    def in_datacenter(self, datacenter: str) -> ParsedName:
        """Returns a copy whose address names are in another datacenter's domain."""
        if self.zone.kind is not ZoneKind.CONSUL:
            return self
        return self._replace(domain=_addresses_domain(self.zone, datacenter))


def wire_name(labels: Sequence[bytes]) -> bytes:
    """Encodes labels as an uncompressed name in wire format."""
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def host_wire(host: str) -> bytes | None:
    """Encodes a host name in wire format. Returns None if it is invalid."""
    parts = host.removesuffix(".").split(".")
    if not all(len(part) <= LABEL_BYTES_MAX and _HOST_LABEL.fullmatch(part) for part in parts):
        return None
    wire = wire_name([part.encode() for part in parts])
    return wire if len(wire) <= NAME_BYTES_MAX else None


def packed_address(address: str) -> bytes | None:
    """Returns the 4 or 16 bytes of an IP address, or None if it is invalid."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
    except (OSError, ValueError):
        return None


def address_label(packed: bytes) -> bytes:
    """Encodes an address as a single label, such as `10-0-1-6` or `fd00--1`."""
    if len(packed) == 4:
        return b"%d-%d-%d-%d" % tuple(packed)
    text = socket.inet_ntop(socket.AF_INET6, packed)
    if "." in text or text.startswith(":") or text.endswith(":"):
        # A label must not begin or end with a hyphen.
        text = packed.hex("-", 2)
    return text.replace(":", "-").encode()


def address_of_label(label: str) -> bytes | None:
    """Decodes the output of `address_label`. Returns None for any other label."""
    if _DASHED_V4.fullmatch(label):
        return packed_address(label.replace("-", "."))
    if _DASHED_V6.fullmatch(label):
        return packed_address(label.replace("-", ":"))
    return None


def hex_label(packed: bytes) -> bytes:
    """Encodes an address in Consul's hexadecimal form, such as `0a000106`."""
    return packed.hex().encode()


def instance_label(instance_id: str) -> str:
    """Converts an instance ID to a label. Returns "" if that is not possible.

    Invalid characters become hyphens, so two IDs can map to the same label.
    """
    label = _NOT_IN_LABEL.sub("-", instance_id.lower()).strip("-")
    return label if len(label) <= LABEL_BYTES_MAX else ""


def read_name(zone: Zone, labels: Sequence[bytes], wire: bytes) -> ParsedName:
    """Parses a name. `labels` are those that precede the zone, and `wire` is the full name."""
    if zone.kind is ZoneKind.REVERSE_V4 or zone.kind is ZoneKind.REVERSE_V6:
        return _reverse(zone, labels)
    try:
        parts = [label.decode("ascii") for label in labels]
    except UnicodeDecodeError:
        return ParsedName(zone, NameKind.NOTHING)
    if not parts:
        return ParsedName(zone, NameKind.APEX)
    if parts == ["ns"]:
        return ParsedName(zone, NameKind.NAME_SERVER)
    if zone.kind is ZoneKind.CONSUL:
        return _consul(zone, parts)
    return _service(zone, parts, wire)


def _service(zone: Zone, parts: list[str], wire: bytes) -> ParsedName:
    if parts == ["dns-version"]:
        return ParsedName(zone, NameKind.VERSION)
    branch = parts.pop()
    if branch in _PROXY_KINDS:
        return _proxy_name(zone, _PROXY_KINDS[branch], parts)
    if branch != "svc" or len(parts) > 4:
        return ParsedName(zone, NameKind.NOTHING)
    if not parts:
        return ParsedName(zone, NameKind.BRANCH)
    if len(parts) == 1:
        return ParsedName(zone, NameKind.NAMESPACE, detail=parts[0])
    service = ServiceName(parts.pop(), parts.pop())
    # Skip the remaining labels, each with its length byte, to get the service's domain.
    domain = wire[sum(len(text) + 1 for text in parts) :]
    match parts:
        case []:
            return ParsedName(zone, NameKind.SERVICE, service, domain)
        case [protocol] if protocol in _PROTOCOLS:
            return ParsedName(zone, NameKind.PROTOCOL, service, domain)
        case [label]:
            return ParsedName(zone, NameKind.INSTANCE, service, domain, label)
        case [port, protocol] if port.startswith("_") and protocol in _PROTOCOLS:
            return ParsedName(zone, NameKind.PORT, service, domain, port[1:])
    return ParsedName(zone, NameKind.NOTHING)


def _proxy_name(zone: Zone, target: NameKind, parts: list[str]) -> ParsedName:
    """Parses a name that resolves to a service's sidecar or gateways."""
    match parts:
        case []:
            return ParsedName(zone, NameKind.BRANCH)
        case [service]:
            return ParsedName(zone, target, detail=f"{DEFAULT_NAMESPACE}/{service}")
        case [service, namespace]:
            return ParsedName(zone, target, detail=f"{namespace}/{service}")
    return ParsedName(zone, NameKind.NOTHING)


def _consul(zone: Zone, parts: list[str]) -> ParsedName:
    match parts:
        case ["dc"]:
            return ParsedName(zone, NameKind.BRANCH)
        case ["ns", dc] | ["ns", dc, "dc"] if zone.has_datacenter(dc):
            return ParsedName(zone, NameKind.BRANCH)
    kinds = [at for at, text in enumerate(parts) if text in _KINDS]
    if kinds:
        before, kind, after = parts[: kinds[-1]], parts[kinds[-1]], parts[kinds[-1] + 1 :]
    else:
        # Either the RFC 2782 form without `.service`, or just a namespace or datacenter.
        marked = next((at for at, text in enumerate(parts) if text[:1] != "_"), len(parts))
        before, kind, after = parts[:marked], "service", parts[marked:]
    scope = _consul_scope(after, zone)
    if scope is None:
        return ParsedName(zone, NameKind.NOTHING)
    namespace, datacenter = scope
    if not before or (kind == "service" and len(before) == 1 and before[0].startswith("_")):
        # An ancestor of service names, such as `default.ns`, `service` or `_tcp.service`.
        return ParsedName(zone, NameKind.NAMESPACE, detail=namespace)
    if kind == "addr":
        return _consul_address(zone, before)
    if kind == "node":
        # Nodes in other datacenters are not resolved.
        target = NameKind.NODE if datacenter == zone.datacenter else NameKind.NOTHING
        return ParsedName(zone, target, detail=".".join(before))
    if kind == "query":
        # Prepared queries exist only in the default namespace.
        return ParsedName(
            zone,
            NameKind.QUERY if namespace == DEFAULT_NAMESPACE else NameKind.NOTHING,
            None,
            _addresses_domain(zone, datacenter),
            _query_name(before),
            datacenter="" if datacenter == zone.datacenter else datacenter,
        )
    if len(before) == 2 and before[0].startswith("_") and before[1].startswith("_"):
        name, tag = before[0][1:], before[1][1:]
        tag = "" if tag in _ANY_TAG else tag
    elif not kinds:
        return ParsedName(zone, NameKind.NOTHING)
    else:
        name, tag = before[-1], ".".join(before[:-1])
    label = label_of(name)
    return ParsedName(
        zone,
        NameKind.SERVICE,
        ServiceName(namespace, label),
        _addresses_domain(zone, datacenter),
        tag,
        datacenter="" if datacenter == zone.datacenter else datacenter,
        original_name="" if label == name else name,
    )


def _query_name(before: Sequence[str]) -> str:
    """Returns the name of a prepared query, which may contain dots. `_readers._tcp` means
    `readers`."""
    if len(before) > 1 and before[0].startswith("_") and before[-1].startswith("_"):
        return ".".join(before[:-1])[1:]
    return ".".join(before)


def _addresses_domain(zone: Zone, datacenter: str) -> bytes:
    """Returns the parent domain of a datacenter's address names. The Consul domain has no instance
    names."""
    return b"\x04addr" + wire_name([datacenter.encode()])[:-1] + zone.wire


def _consul_scope(parts: list[str], zone: Zone) -> tuple[str, str] | None:
    """Returns the namespace and datacenter that a name specifies, or None if they are invalid.

    Remote datacenters have only the default namespace, because the Consul API supports no others.
    """
    match parts:
        case []:
            return DEFAULT_NAMESPACE, zone.datacenter
        case [dc] | [dc, "dc"] if zone.has_datacenter(dc):
            return DEFAULT_NAMESPACE, dc
        case [namespace, "ns"]:
            return namespace, zone.datacenter
        case [namespace, "ns", dc, "dc"] | [namespace, "ns", dc] if dc == zone.datacenter or (
            dc in zone.others and namespace == DEFAULT_NAMESPACE
        ):
            return namespace, dc
    return None


def _consul_address(zone: Zone, before: list[str]) -> ParsedName:
    if len(before) == 1 and re.fullmatch(r"[0-9a-f]{8}|[0-9a-f]{32}", before[0]):
        return ParsedName(zone, NameKind.ADDRESS, address=bytes.fromhex(before[0]))
    return ParsedName(zone, NameKind.NOTHING)


def _reverse(zone: Zone, labels: Sequence[bytes]) -> ParsedName:
    if not labels:
        return ParsedName(zone, NameKind.APEX)
    is_v4 = zone.kind is ZoneKind.REVERSE_V4
    digits, base, maximum, label_count = (3, 10, 255, 4) if is_v4 else (1, 16, 15, 32)
    numbers = [_number(label, digits, base) for label in labels]
    if len(numbers) > label_count or not all(0 <= number <= maximum for number in numbers):
        return ParsedName(zone, NameKind.NOTHING)
    if len(numbers) < label_count:
        return ParsedName(zone, NameKind.BRANCH)
    numbers.reverse()
    packed = bytes(numbers) if is_v4 else bytes.fromhex("".join(f"{each:x}" for each in numbers))
    return ParsedName(zone, NameKind.REVERSE, address=packed)


def _number(label: bytes, digits: int, base: int) -> int:
    """Parses a decimal or hexadecimal label without leading zeros. Returns -1 if it is invalid."""
    try:
        number = int(label, base) if label.isalnum() and len(label) <= digits else -1
    except ValueError:
        return -1
    return -1 if len(label) > 1 and label.startswith(b"0") else number
