"""Runs the DNS server in the server process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from kvstore.api.dns_names import DnsNames
from kvstore.base.async_import import load
from kvstore.server.server_parts import ServerParts


@asynccontextmanager
async def serving_dns(parts: ServerParts) -> AsyncIterator[None]:
    """Serves the core's and the extensions' names on the sockets of --listen-dns."""
    # Loaded lazily, because most servers do not need the DNS library.
    await load("kvstore.frontends.dns.server")
    from kvstore.frontends.dns.server import DnsServer

    settings = parts.config.dns.settings
    server = DnsServer(settings, parts.registry.catalog)
    authenticator = parts.api.authenticator
    server.watch_users(authenticator)
    if authenticator.audit_log:
        server.audit(authenticator.audit_log)
    parts.metrics.registry.register(server)
    async with AsyncExitStack() as stack:
        for add_names in parts.additions.dns_names:
            await stack.enter_async_context(add_names(DnsNames(server)))
        stack.push_async_callback(server.stop)
        await server.start(parts.ports.dns.udp, parts.ports.dns.tcp)
        # DNS clients cannot acknowledge a change.
        ttl_tracker = server.responder.ttl_tracker
        if parts.member.kv.start_revision > 1:
            ttl_tracker.assume_all(settings.ttl_s)
        parts.registry.service.subscribers.non_acking["dns"] = ttl_tracker.clients
        yield
