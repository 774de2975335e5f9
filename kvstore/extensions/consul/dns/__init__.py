"""The DNS names that need Consul's nodes, prepared queries or other datacenters.

Every member with --listen-dns serves them, even without Consul's API.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvstore.base.async_interface import in_background
from kvstore.extensions.consul.dns.answers import ConsulAnswerBuilder
from kvstore.extensions.consul.dns.other_datacenters import RemoteAnswerBuilder
from kvstore.extensions.consul.dns.prepared_queries import PreparedQueries
from kvstore.extensions.consul.dns.remote_cache import RemoteCache
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.frontends.dns.interface import DnsServer
from kvstore.server.interface import ComponentContext


@asynccontextmanager
async def serving_names(server: DnsServer, context: ComponentContext) -> AsyncIterator[None]:
    """Adds the sources of these names to a DNS server, and keeps them up to date."""
    responder = server.responder
    responder.use_builder(ConsulAnswerBuilder)
    responder.queries = queries = PreparedQueries(
        context.node, context.registry.catalog, context.host
    )
    cache = None
    if datacenters := context.api.parts.get(Datacenters):
        cache = RemoteCache(datacenters.remotes, server.worker.run, server.scheduler.spend)
        context.metrics.registry.register(cache)
        may_read = responder.authorized_catalog.may_read
        responder.enable_remote(RemoteAnswerBuilder(server.settings, datacenters, cache, may_read))
    async with in_background(queries.run, "prepared queries"):
        try:
            yield
        finally:
            if cache is not None:
                cache.stop()
