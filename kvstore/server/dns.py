"""The configuration and sockets of the DNS server."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass

from kvstore.frontends.dns.names import packed_address
from kvstore.frontends.dns.settings import BadZoneError, DnsSettings, make_settings
from kvstore.model.instances import Instance
from kvstore.server.binding import bind_all, bind_datagrams
from kvstore.server.exits import ServerStopError
from kvstore.server.settings import Settings, UsageError, reject_if
from kvstore.server.urls import BadUrlError, ListenUrl, parse_listen

_FLAG = "listen-dns"
_ANYWHERE = ("0.0.0.0", "::")
_ATTEMPTS = 20


@dataclass(frozen=True, slots=True)
class DnsConfig:
    """The listen addresses (empty if DNS is disabled) and settings of the DNS server."""

    addresses: tuple[ListenUrl, ...]
    settings: DnsSettings


@dataclass(slots=True)
class DnsSockets:
    """Bound sockets. Each UDP socket has a TCP socket on the same port."""

    udp: list[socket.socket]
    tcp: list[socket.socket]


def build_dns_config(settings: Settings, remote_datacenters: Iterable[str] = ()) -> DnsConfig:
    """Validates the DNS flags. `remote_datacenters` lists the remote datacenters. Raises
    UsageError."""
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
            others=remote_datacenters,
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


def bind_dns(addresses: Sequence[ListenUrl]) -> DnsSockets:
    """Binds UDP and TCP sockets on all addresses. Raises ServerStopError.

    With port 0, the kernel chooses the TCP port, and UDP uses the same port if it is free.
    """
    bound = DnsSockets([], [])
    with ExitStack() as stack:
        for address in addresses:
            udp, tcp = _bind_both(address)
            for each in (*udp, *tcp):
                stack.enter_context(each)
            bound.udp += udp
            bound.tcp += tcp
        stack.pop_all()
    return bound


def _bind_both(address: ListenUrl) -> tuple[list[socket.socket], list[socket.socket]]:
    attempts = 1 if address.port else _ATTEMPTS
    while True:
        tcp = bind_all([address], _FLAG)
        try:
            return bind_datagrams(tcp, address, _FLAG), tcp
        except ServerStopError:
            for each in tcp:
                with contextlib.suppress(OSError):
                    each.close()
            attempts -= 1
            if not attempts:
                raise


def consul_checks(instance: Instance, node: bytes) -> list[tuple[str, str]]:
    """Returns the ID and status of each check that the Consul API reports for an instance.

    `node` is the stored record of the instance's node.
    """
    # Imported lazily, because only prepared queries that ignore checks need this.
    from kvstore.extensions.consul.check_states import checks_of
    from kvstore.extensions.consul.nodes import ConsulNode

    checks = (*ConsulNode.decode("", node, 0, 0).check_states(), *checks_of(instance))
    return [(each.definition.id, each.status) for each in checks]
