"""Consul's DNS names: services, nodes and prepared queries, in this and other datacenters.

Every member with --listen-dns serves them, even without Consul's API.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from kvstore.extensions.consul.dns.answers import ConsulAnswerBuilder
from kvstore.extensions.consul.dns.other_datacenters import RemoteAnswerBuilder
from kvstore.extensions.consul.dns.prepared_queries import PreparedQueries
from kvstore.extensions.consul.dns.remote_cache import RemoteCache
from kvstore.extensions.consul.dns.zone import ConsulZone
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.frontends.dns.responder import Responder
from kvstore.frontends.dns.server import DnsServer
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.server.component import ComponentContext


def add_zone(responder: Responder, settings: DnsSettings, remotes: Iterable[str] = ()) -> None:
    """Makes a responder answer Consul's names. `remotes` names the other datacenters, in
    lowercase."""
    responder.use_builder(ConsulAnswerBuilder)
    if wire := settings.consul_domain:
        responder.zones[wire] = ConsulZone(wire, settings.datacenter, frozenset(remotes))


@asynccontextmanager
async def serving_names(server: DnsServer, context: ComponentContext) -> AsyncIterator[None]:
    """Adds these names to a DNS server, and keeps their sources up to date."""
    responder = server.responder
    responder.queries = queries = PreparedQueries(
        context.member, context.registry.catalog, context.host
    )
    cache = None
    if datacenters := context.api.parts.get(Datacenters):
        cache = RemoteCache(datacenters.remotes, server.worker.run, server.scheduler.spend)
        context.metrics.registry.register(cache)
        may_read = responder.authorized_catalog.may_read
        responder.remote = RemoteAnswerBuilder(server.settings, datacenters, cache, may_read)
    add_zone(responder, server.settings, () if cache is None else cache.remotes)
    async with context.member.supervisor.running("prepared queries", queries.run):
        try:
            yield
        finally:
            if cache is not None:
                cache.stop()
