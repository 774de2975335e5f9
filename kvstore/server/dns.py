"""The DNS server as a component of the server process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvstore.base.async_import import load
from kvstore.base.extension import declared
from kvstore.frontends.dns.names import packed_address
from kvstore.frontends.dns.settings import BadZoneError, DnsSettings, make_settings
from kvstore.server.component import ComponentContext
from kvstore.server.settings import Settings, UsageError, reject_if
from kvstore.server.urls import BadUrlError, ListenUrl, parse_listen

if TYPE_CHECKING:
    from kvstore.frontends.dns.server import DnsServer

_FLAG = "listen-dns"

Names = Callable[["DnsServer", ComponentContext], AbstractAsyncContextManager[None]]
"""Adds zones, an answer builder or `kvstore.frontends.dns.name_sources` to the responder of a
server that is about to start. The context manager is exited once the server has stopped."""


@dataclass(frozen=True, slots=True)
class DnsConfig:
    """The listen addresses (empty if DNS is disabled) and settings of the DNS server."""

    addresses: tuple[ListenUrl, ...]
    settings: DnsSettings

    def component(self, context: ComponentContext) -> None:
        """The `Component` that serves DNS, if it is enabled."""
        if self.addresses:
            context.until_shutdown.append(_serving(self.settings, context))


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


@asynccontextmanager
async def _serving(settings: DnsSettings, context: ComponentContext) -> AsyncIterator[None]:
    # Loaded lazily, because most servers do not need the DNS library.
    await load("kvstore.frontends.dns.server")
    from kvstore.frontends.dns.server import DnsServer

    declared_names: list[Names] = await asyncio.to_thread(declared, "dns_names")
    server = DnsServer(settings, context.registry.catalog)
    authenticator = context.api.authenticator
    server.watch_users(authenticator)
    if authenticator.audit_log:
        server.audit(authenticator.audit_log)
    context.metrics.registry.register(server)
    async with AsyncExitStack() as stack:
        for names in declared_names:
            await stack.enter_async_context(names(server, context))
        stack.push_async_callback(server.stop)
        await server.start(context.dns_sockets.udp, context.dns_sockets.tcp)
        # DNS clients cannot acknowledge a change.
        ttl_tracker = server.responder.ttl_tracker
        if context.member.kv.start_revision > 1:
            ttl_tracker.assume_all(settings.ttl_s)
        context.registry.service.subscribers.non_acking["dns"] = ttl_tracker.clients
        yield
