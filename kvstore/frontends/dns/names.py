"""Parses a query name into the service, instance or address that it refers to.

    <service>.<namespace>.svc.<zone>                   a service
    _<port>._tcp.<service>.<namespace>.svc.<zone>      one of its ports (also _udp)
    <instance>.<service>.<namespace>.svc.<zone>        one instance, by ID or as 10-0-1-6
    6.1.0.10.in-addr.arpa, ….ip6.arpa                  the instances at an address

Other naming schemes are subclasses of `Zone`.

Names are case-insensitive, so all names in this module are lowercase.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, ClassVar, Final, NamedTuple

from kvstore.frontends.dns.limits import NAME_BYTES_MAX
from kvstore.model.names import ServiceName

LABEL_BYTES_MAX: Final = 63
_HOST_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?")
_NOT_IN_LABEL = re.compile(r"[^a-z0-9-]+")
_DASHED_V4 = re.compile(r"\d{1,3}(-\d{1,3}){3}")
_DASHED_V6 = re.compile(r"[0-9a-f]{0,4}(-[0-9a-f]{0,4}){2,7}")
_PROTOCOLS = ("_tcp", "_udp")
"""Both are accepted for any port, because the registry does not record a port's protocol."""


class ZoneKind(Enum):
    """The naming scheme of a zone."""

    SERVICES = auto()
    REVERSE_V4 = auto()
    REVERSE_V6 = auto()


def address_label(packed: bytes) -> bytes:
    """Encodes an address as a single label, such as `10-0-1-6` or `fd00--1`."""
    if len(packed) == 4:
        return b"%d-%d-%d-%d" % tuple(packed)
    text = socket.inet_ntop(socket.AF_INET6, packed)
    if "." in text or text.startswith(":") or text.endswith(":"):
        # A label must not begin or end with a hyphen.
        text = packed.hex("-", 2)
    return text.replace(":", "-").encode()


@dataclass(frozen=True)
class Zone:
    """A zone for which this server is authoritative."""

    wire: bytes
    """The zone's name in wire format."""
    kind: ZoneKind = field(default=ZoneKind.SERVICES, kw_only=True)

    lists_portless: ClassVar = False
    """Whether an instance without a port has an SRV record, with port 0."""
    separates_families: ClassVar = False
    """Whether a host name is returned although there are addresses of the other family."""
    encode_address = staticmethod(address_label)
    """Returns the first label of an SRV target that encodes an address."""

    def parse(self, parts: list[str], wire: bytes) -> ParsedName:
        """Parses the labels that precede the zone in the name `wire`."""
        if parts == ["dns-version"]:
            return ParsedName(self, NameKind.VERSION)
        if parts.pop() != "svc" or len(parts) > 4:
            return ParsedName(self, NameKind.NOTHING)
        if not parts:
            return ParsedName(self, NameKind.BRANCH)
        if len(parts) == 1:
            return ParsedName(self, NameKind.NAMESPACE, detail=parts[0])
        service = ServiceName(parts.pop(), parts.pop())
        # Skip the remaining labels, each with its length byte, to get the service's domain.
        domain = wire[sum(len(text) + 1 for text in parts) :]
        match parts:
            case []:
                return ParsedName(self, NameKind.SERVICE, service, domain)
            case [protocol] if protocol in _PROTOCOLS:
                return ParsedName(self, NameKind.PROTOCOL, service, domain)
            case [label]:
                return ParsedName(self, NameKind.INSTANCE, service, domain, label)
            case [port, protocol] if port.startswith("_") and protocol in _PROTOCOLS:
                return ParsedName(self, NameKind.PORT, service, domain, port[1:])
        return ParsedName(self, NameKind.NOTHING)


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
    CUSTOM = auto()
    """A name whose records `fill` adds."""
    ADDRESS = auto()
    """The address encoded in the name itself."""
    NODE = auto()
    """A node. `detail` is the node name."""
    QUERY = auto()
    """A prepared query. `detail` is its name or ID. Each datacenter has its own queries."""
    REVERSE = auto()
    """The instances at an address."""
    NOTHING = auto()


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
    """The service name as queried, if it differs from the label. `my_service` does."""
    query: Any = None
    """The prepared query that selects the service, as its `QuerySource` represents it."""
    fill: Callable[..., bool] | None = None
    """For a CUSTOM name, the function that `AnswerBuilder.fill` calls with its own arguments."""
    is_awaited: bool = False
    """Whether clients wait for the name to appear, so that a negative answer has TTL 0."""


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
    is_v6 = ":" in address
    if not (is_v6 or address[:1].isdigit()):  # Host names are common, and an exception is slow.
        return None
    try:
        return socket.inet_pton(socket.AF_INET6 if is_v6 else socket.AF_INET, address)
    except OSError, ValueError:
        return None


def address_of_label(label: str) -> bytes | None:
    """Decodes the output of `address_label`. Returns None for any other label."""
    if _DASHED_V4.fullmatch(label):
        return packed_address(label.replace("-", "."))
    if _DASHED_V6.fullmatch(label):
        return packed_address(label.replace("-", ":"))
    return None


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
    return zone.parse(parts, wire)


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
