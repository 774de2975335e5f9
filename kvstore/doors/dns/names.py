"""Finds out what a name asks for: from the labels of a question to a service, an instance, or an
address.

| name | asks for |
|---|---|
| `<service>.<namespace>.svc.<zone>` | a service |
| `_<port>._tcp.<service>.<namespace>.svc.<zone>` | one of its ports (`_udp` too) |
| `<instance>.<service>.<namespace>.svc.<zone>` | one instance, by id or as `10-0-1-6` |
| `<service>[.<namespace>].mesh.<zone>` | where a sidecar on the same machine takes calls to it |
| `<service>[.<namespace>].lb.<zone>` | the gateways, which send calls to a healthy instance |
| `[<tag>.]<service>.service[.<dc>].<consul domain>` | a service, its instances with a tag |
| `_<service>._<tag>[.service][.<dc>].<consul domain>` | the same (RFC 2782; `_tcp`: any tag) |
| `<hex>.addr[.<dc>].<consul domain>` | an address |
| `<node>.node[.<dc>].<consul domain>` | a node of Consul's; an address is the name of one, too |
| `<query>.query[.<dc>].<consul domain>` | what a prepared query of Consul's finds |
| `6.1.0.10.in-addr.arpa`, `….ip6.arpa` | the instances at an address |

Everything here is in lower case, because names are compared without regard to it.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.doors.dns.limits import NAME_BYTES_MAX
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.written import label_of

if TYPE_CHECKING:
    from kvstore.doors.dns.query_execution import Prepared

__all__ = (
    "Asked",
    "What",
    "Zone",
    "ZoneKind",
    "address_label",
    "address_of_label",
    "hex_label",
    "host_wire",
    "instance_label",
    "packed_address",
    "read_name",
    "wire_name",
)

LABEL_BYTES_MAX: Final = 63
_HOST_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?")
_NOT_IN_LABEL = re.compile(r"[^a-z0-9-]+")
_DASHED_V4 = re.compile(r"\d{1,3}(-\d{1,3}){3}")
_DASHED_V6 = re.compile(r"[0-9a-f]{0,4}(-[0-9a-f]{0,4}){2,7}")
_PROTOCOLS = ("_tcp", "_udp")
"""A port may have either, because the registry does not know its protocol."""
_KINDS = ("service", "addr", "node", "query")
_ANY_TAG = frozenset(("tcp", "udp"))
"""In Consul's names the protocol may take the place of a tag."""


class ZoneKind(Enum):
    """Says which rules the names of a zone follow."""

    SERVICES = auto()
    CONSUL = auto()
    REVERSE_V4 = auto()
    REVERSE_V6 = auto()


class Zone(NamedTuple):
    """A domain for which we answer."""

    wire: bytes
    """The zone's name on the wire."""
    kind: ZoneKind
    datacenter: str = ""
    """Our own datacenter, in the Consul domain."""
    others: frozenset[str] = frozenset()
    """The datacenters that we can ask, in the Consul domain."""

    def leads_to(self, datacenter: str) -> bool:
        """Whether names may end in this datacenter."""
        return datacenter == self.datacenter or datacenter in self.others


class What(Enum):
    """The kinds of things that have names."""

    APEX = auto()
    """The zone itself."""
    NAME_SERVER = auto()
    """`ns.<zone>` is this server."""
    VERSION = auto()
    """`dns-version.<zone>` is in Kubernetes' specification."""
    BRANCH = auto()
    """It exists because there are names below it, and has no records of its own."""
    NAMESPACE = auto()
    """It is a branch if the namespace exists."""
    SERVICE = auto()
    """It means all instances, or those with a tag, which is `detail`."""
    PROTOCOL = auto()
    """It is a branch if the service exists."""
    PORT = auto()
    """It means a port of all instances. `detail` is the port's name."""
    INSTANCE = auto()
    """It means one instance. `detail` is the instance's label."""
    SIDECAR = auto()
    """It means the place where sidecars take calls to a service. `detail` is
    `<namespace>/<service>`."""
    BALANCED = auto()
    """It means the same for gateways."""
    ADDRESS = auto()
    """It means the address that the name itself spells."""
    NODE = auto()
    """It means the address of one of Consul's nodes. `detail` is the node's name."""
    QUERY = auto()
    """It means the instances that a prepared query of Consul's finds. `detail` is the query's name
    or id. Each datacenter has its own queries."""
    REVERSE = auto()
    """It means the instances at an address."""
    NOTHING = auto()


_FRONTS: Final = {"mesh": What.SIDECAR, "lb": What.BALANCED}


class Asked(NamedTuple):
    """The meaning of a name."""

    zone: Zone
    what: What
    service: ServiceName | None = None
    domain: bytes = b""
    """The instances of the service have names below this one, which is as on the wire."""
    detail: str = ""
    address: bytes = b""
    """The address in its packed form."""
    datacenter: str = ""
    """The other datacenter that the name asks for. It is empty for ours."""
    written: str = ""
    """The service's name in the question, if that is no label. Consul allows `my_service`."""
    query: Prepared | None = None
    """The prepared query by which the service is asked for."""

    def in_datacenter(self, datacenter: str) -> Asked:
        """Returns the same for instances in another datacenter, where their addresses have other
        names."""
        if self.zone.kind is not ZoneKind.CONSUL:
            return self
        return self._replace(domain=_addresses_domain(self.zone, datacenter))


def wire_name(labels: Sequence[bytes]) -> bytes:
    """Joins labels as a message has them, uncompressed."""
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def host_wire(host: str) -> bytes | None:
    """Returns a host name as a message has it, or None if it cannot be one."""
    parts = host.removesuffix(".").split(".")
    if not all(len(part) <= LABEL_BYTES_MAX and _HOST_LABEL.fullmatch(part) for part in parts):
        return None
    wire = wire_name([part.encode() for part in parts])
    return wire if len(wire) <= NAME_BYTES_MAX else None


def packed_address(address: str) -> bytes | None:
    """Returns the 4 or 16 bytes of an address, or None if the text is none."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)
    except (OSError, ValueError):
        return None


def address_label(packed: bytes) -> bytes:
    """Returns an address as one label, such as `10-0-1-6` or `fd00--1`."""
    if len(packed) == 4:
        return b"%d-%d-%d-%d" % tuple(packed)
    text = socket.inet_ntop(socket.AF_INET6, packed)
    if "." in text or text.startswith(":") or text.endswith(":"):
        # A label must not begin or end with a hyphen.
        text = packed.hex("-", 2)
    return text.replace(":", "-").encode()


def address_of_label(label: str) -> bytes | None:
    """Returns the address that a label spells."""
    if _DASHED_V4.fullmatch(label):
        return packed_address(label.replace("-", "."))
    if _DASHED_V6.fullmatch(label):
        return packed_address(label.replace("-", ":"))
    return None


def hex_label(packed: bytes) -> bytes:
    """Returns an address as Consul writes it, such as `0a000106`."""
    return packed.hex().encode()


def instance_label(instance_id: str) -> str:
    """Returns the label of an instance's id. It is empty if the id makes none.

    Characters that a label cannot have become hyphens, so two ids may have the same label.
    """
    label = _NOT_IN_LABEL.sub("-", instance_id.lower()).strip("-")
    return label if len(label) <= LABEL_BYTES_MAX else ""


def read_name(zone: Zone, labels: Sequence[bytes], wire: bytes) -> Asked:
    """Returns what a name asks for. `labels` are those before the zone, and `wire` is the whole
    name."""
    if zone.kind is ZoneKind.REVERSE_V4 or zone.kind is ZoneKind.REVERSE_V6:
        return _reverse(zone, labels)
    try:
        texts = [label.decode("ascii") for label in labels]
    except UnicodeDecodeError:
        return Asked(zone, What.NOTHING)
    if not texts:
        return Asked(zone, What.APEX)
    if texts == ["ns"]:
        return Asked(zone, What.NAME_SERVER)
    if zone.kind is ZoneKind.CONSUL:
        return _consul(zone, texts)
    return _service(zone, texts, wire)


def _service(zone: Zone, texts: list[str], wire: bytes) -> Asked:
    if texts == ["dns-version"]:
        return Asked(zone, What.VERSION)
    branch = texts.pop()
    if branch in _FRONTS:
        return _front(zone, _FRONTS[branch], texts)
    if branch != "svc" or len(texts) > 4:
        return Asked(zone, What.NOTHING)
    if not texts:
        return Asked(zone, What.BRANCH)
    if len(texts) == 1:
        return Asked(zone, What.NAMESPACE, detail=texts[0])
    service = ServiceName(texts.pop(), texts.pop())
    # The domain is the rest of the name behind these labels. Each label has a byte for its length.
    domain = wire[sum(len(text) + 1 for text in texts) :]
    match texts:
        case []:
            return Asked(zone, What.SERVICE, service, domain)
        case [protocol] if protocol in _PROTOCOLS:
            return Asked(zone, What.PROTOCOL, service, domain)
        case [label]:
            return Asked(zone, What.INSTANCE, service, domain, label)
        case [port, protocol] if port.startswith("_") and protocol in _PROTOCOLS:
            return Asked(zone, What.PORT, service, domain, port[1:])
    return Asked(zone, What.NOTHING)


def _front(zone: Zone, what: What, texts: list[str]) -> Asked:
    """Reads the name of a service that is reached by something that stands before its instances."""
    match texts:
        case []:
            return Asked(zone, What.BRANCH)
        case [service]:
            return Asked(zone, what, detail=f"{DEFAULT_NAMESPACE}/{service}")
        case [service, namespace]:
            return Asked(zone, what, detail=f"{namespace}/{service}")
    return Asked(zone, What.NOTHING)


def _consul(zone: Zone, texts: list[str]) -> Asked:
    match texts:
        case ["dc"]:
            return Asked(zone, What.BRANCH)
        case ["ns", dc] | ["ns", dc, "dc"] if zone.leads_to(dc):
            return Asked(zone, What.BRANCH)
    kinds = [at for at, text in enumerate(texts) if text in _KINDS]
    if kinds:
        before, kind, after = texts[: kinds[-1]], texts[kinds[-1]], texts[kinds[-1] + 1 :]
    else:
        # This is RFC 2782 without `.service`, or only a place.
        marked = next((at for at, text in enumerate(texts) if text[:1] != "_"), len(texts))
        before, kind, after = texts[:marked], "service", texts[marked:]
    place = _consul_place(after, zone)
    if place is None:
        return Asked(zone, What.NOTHING)
    namespace, datacenter = place
    if not before or (kind == "service" and len(before) == 1 and before[0].startswith("_")):
        # This is above the names of services, such as `default.ns`, `service` or `_tcp.service`.
        return Asked(zone, What.NAMESPACE, detail=namespace)
    if kind == "addr":
        return _consul_address(zone, before)
    if kind == "node":
        # Only services of other datacenters are followed.
        what = What.NODE if datacenter == zone.datacenter else What.NOTHING
        return Asked(zone, what, detail=".".join(before))
    if kind == "query":
        # Queries know only one namespace.
        return Asked(
            zone,
            What.QUERY if namespace == DEFAULT_NAMESPACE else What.NOTHING,
            None,
            _addresses_domain(zone, datacenter),
            _query_name(before),
            datacenter="" if datacenter == zone.datacenter else datacenter,
        )
    if len(before) == 2 and before[0].startswith("_") and before[1].startswith("_"):
        name, tag = before[0][1:], before[1][1:]
        tag = "" if tag in _ANY_TAG else tag
    elif not kinds:
        return Asked(zone, What.NOTHING)
    else:
        name, tag = before[-1], ".".join(before[:-1])
    label = label_of(name)
    return Asked(
        zone,
        What.SERVICE,
        ServiceName(namespace, label),
        _addresses_domain(zone, datacenter),
        tag,
        datacenter="" if datacenter == zone.datacenter else datacenter,
        written="" if label == name else name,
    )


def _query_name(before: Sequence[str]) -> str:
    """Returns the name of a query, which may have dots. `_readers._tcp` means `readers`."""
    if len(before) > 1 and before[0].startswith("_") and before[-1].startswith("_"):
        return ".".join(before[:-1])[1:]
    return ".".join(before)


def _addresses_domain(zone: Zone, datacenter: str) -> bytes:
    """Returns the name below which the addresses of a datacenter have their names. Instances have
    none there."""
    return b"\x04addr" + wire_name([datacenter.encode()])[:-1] + zone.wire


def _consul_place(texts: list[str], zone: Zone) -> tuple[str, str] | None:
    """Returns the namespace and the datacenter of a name, or None if there is no such place.

    Other datacenters have only one namespace, because Consul's API knows no others.
    """
    match texts:
        case []:
            return DEFAULT_NAMESPACE, zone.datacenter
        case [dc] | [dc, "dc"] if zone.leads_to(dc):
            return DEFAULT_NAMESPACE, dc
        case [namespace, "ns"]:
            return namespace, zone.datacenter
        case [namespace, "ns", dc, "dc"] | [namespace, "ns", dc] if dc == zone.datacenter or (
            dc in zone.others and namespace == DEFAULT_NAMESPACE
        ):
            return namespace, dc
    return None


def _consul_address(zone: Zone, before: list[str]) -> Asked:
    if len(before) == 1 and re.fullmatch(r"[0-9a-f]{8}|[0-9a-f]{32}", before[0]):
        return Asked(zone, What.ADDRESS, address=bytes.fromhex(before[0]))
    return Asked(zone, What.NOTHING)


def _reverse(zone: Zone, labels: Sequence[bytes]) -> Asked:
    if not labels:
        return Asked(zone, What.APEX)
    is_v4 = zone.kind is ZoneKind.REVERSE_V4
    digits, base, most, whole = (3, 10, 255, 4) if is_v4 else (1, 16, 15, 32)
    numbers = [_number(label, digits, base) for label in labels]
    if len(numbers) > whole or not all(0 <= number <= most for number in numbers):
        return Asked(zone, What.NOTHING)
    if len(numbers) < whole:
        return Asked(zone, What.BRANCH)
    numbers.reverse()
    packed = bytes(numbers) if is_v4 else bytes.fromhex("".join(f"{each:x}" for each in numbers))
    return Asked(zone, What.REVERSE, address=packed)


def _number(label: bytes, digits: int, base: int) -> int:
    """Returns the number that a label spells without needless zeros, or -1."""
    try:
        number = int(label, base) if label.isalnum() and len(label) <= digits else -1
    except ValueError:
        return -1
    return -1 if len(label) > 1 and label.startswith(b"0") else number
