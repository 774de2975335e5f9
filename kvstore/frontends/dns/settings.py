"""DNS server configuration."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from kvstore.frontends.dns.limits import ZONE_BYTES_MAX
from kvstore.frontends.dns.names import Zone, ZoneKind, host_wire

TTL_S_MAX = 86_400
_DATACENTER = re.compile(r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?")


class BadZoneError(ValueError):
    """A zone or another DNS setting is invalid."""


_REVERSE_ZONES = (
    Zone(b"\x07in-addr\x04arpa\0", kind=ZoneKind.REVERSE_V4),
    Zone(b"\x03ip6\x04arpa\0", kind=ZoneKind.REVERSE_V6),
)


@dataclass(frozen=True, slots=True)
class DnsSettings:
    """Validated DNS settings."""

    zones: Mapping[bytes, Zone]
    """Zones by name in wire format."""
    main: Zone
    """The zone in which every service has a name."""
    consul_domain: bytes
    """The zone reserved for the Consul extension, in wire format. Empty if there is none."""
    datacenter: str
    """The lowercase name of the local datacenter in that zone."""
    ttl_s: int
    """Maximum TTL of an answer."""
    own_zone: str = ""
    """Availability zone of this member and its clients, or "" if unknown. Its instances come
    first."""
    own_addresses: tuple[bytes, ...] = field(default=())
    """This server's listen addresses in binary form."""
    user: str = ""
    """The user whose permissions apply when authentication is enabled. If empty, nothing is
    filtered."""
    sets_tc: bool = True
    """Whether to set TC on UDP responses that omit records. Some clients then retry over TCP, while
    others discard the response."""


def make_settings(
    zone: str,
    *,
    ttl_s: int,
    consul_domain: str = "",
    datacenter: str = "dc1",
    own_zone: str = "",
    own_addresses: tuple[bytes, ...] = (),
    user: str = "",
    sets_tc: bool = True,
) -> DnsSettings:
    """Validates the DNS flags. Raises `BadZoneError`."""
    main = Zone(_zone_wire(zone))
    zones = {each.wire: each for each in (*_REVERSE_ZONES, main)}
    own = datacenter.lower()
    if consul_domain and not _DATACENTER.fullmatch(own):
        raise BadZoneError(f"invalid datacenter {datacenter!r}: must be a single DNS label")
    reserved = _zone_wire(consul_domain) if consul_domain else b""
    if reserved in zones:
        raise BadZoneError(
            f"the zone and the Consul domain are both {zone!r}; choose another Consul domain, "
            "or none"
        )
    if not 0 <= ttl_s <= TTL_S_MAX:
        raise BadZoneError(f"invalid TTL {ttl_s} s: must be between 0 s and {TTL_S_MAX} s")
    return DnsSettings(zones, main, reserved, own, ttl_s, own_zone, own_addresses, user, sets_tc)


def _zone_wire(zone: str) -> bytes:
    wire = host_wire(zone.lower())
    if wire is None:
        raise BadZoneError(f"invalid zone {zone!r}: expected a domain name such as kv.local")
    if len(wire) > ZONE_BYTES_MAX:
        raise BadZoneError(
            f"zone {zone!r} is too long to leave space for service names (limit "
            f"{ZONE_BYTES_MAX - 2} characters)"
        )
    if wire.endswith(b"\x04arpa\0"):
        raise BadZoneError(
            f"invalid zone {zone!r}: names under arpa are reserved for reverse lookups"
        )
    return wire
