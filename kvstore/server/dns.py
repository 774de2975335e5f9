"""Validates the flags of the DNS server."""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.frontends.dns.names import packed_address
from kvstore.frontends.dns.settings import BadZoneError, DnsSettings, make_settings
from kvstore.server.settings import Settings, UsageError, reject_if
from kvstore.server.urls import BadUrlError, ListenUrl, parse_listen

_FLAG = "listen-dns"


@dataclass(frozen=True, slots=True)
class DnsConfig:
    """The listen addresses (empty if DNS is disabled) and settings of the DNS server."""

    addresses: tuple[ListenUrl, ...]
    settings: DnsSettings


def build_dns_config(settings: Settings) -> DnsConfig:
    """Validates the DNS flags. Raises UsageError."""
    addresses = tuple(_address(text, settings.origin(_FLAG)) for text in settings.list(_FLAG))
    for each in addresses:
        reject_if(addresses.count(each) > 1, f"{settings.origin(_FLAG)} contains {each.text} twice")
    own = (packed_address(host) for each in addresses for host, _ in each.addresses())
    ttl_s = settings.seconds("dns-ttl")
    reject_if(
        ttl_s != int(ttl_s),
        f"{settings.origin('dns-ttl')} must be a whole number of seconds",
    )
    try:
        dns_settings = make_settings(
            settings.text("dns-zone"),
            ttl_s=int(ttl_s),
            consul_domain=settings.text("dns-consul-domain"),
            datacenter=settings.text("dns-consul-datacenter") or settings.text("datacenter"),
            own_zone=settings.text("dns-prefer-zone"),
            own_addresses=tuple(each for each in own if each is not None and any(each)),
            user=settings.text("dns-user"),
            sets_tc=settings.flag("dns-mark-truncated"),
        )
    except BadZoneError as problem:
        raise UsageError(f"--dns-…: {problem}") from None
    return DnsConfig(addresses, dns_settings)


def _address(text: str, origin: str) -> ListenUrl:
    """Parses an address such as `127.0.0.1:8600`, `[::1]:8600` or `localhost:8600`."""
    reject_if(
        "/" in text, f"{origin}: {text!r} must be an address and a port, such as 127.0.0.1:8600"
    )
    try:
        url = parse_listen(f"http://{text}")
    except BadUrlError as problem:
        raise UsageError(f"{origin}: {str(problem).replace('http://', '')}") from None
    return ListenUrl(text, url.host, url.port)
