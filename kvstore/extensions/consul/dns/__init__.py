"""Consul's DNS names: services, nodes and prepared queries, in this and other datacenters.

Every member with --listen-dns serves them, even without Consul's API.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from kvstore.api.context import ExtensionContext
from kvstore.api.dns_names import DnsNames
from kvstore.extensions.consul.dns.answers import ConsulAnswerBuilder
from kvstore.extensions.consul.dns.other_datacenters import RemoteAnswerBuilder
from kvstore.extensions.consul.dns.prepared_queries import PreparedQueries
from kvstore.extensions.consul.dns.remote_cache import RemoteCache
from kvstore.extensions.consul.dns.zone import ConsulZone
from kvstore.extensions.consul.federation.datacenters import Datacenters


def add_zone(names: DnsNames, remotes: Iterable[str] = ()) -> None:
    """Adds Consul's zone. `remotes` names the other datacenters, in lowercase."""
    names.use_builder(ConsulAnswerBuilder)
    if wire := names.settings.consul_domain:
        names.add_zone(ConsulZone(wire, names.settings.datacenter, frozenset(remotes)))


@asynccontextmanager
async def serving_names(names: DnsNames, context: ExtensionContext) -> AsyncIterator[None]:
    """Adds these names to a DNS server, and keeps their sources up to date."""
    member = context.member
    queries = PreparedQueries(context.store, context.registry, member.host)
    names.use_queries(queries)
    async with member.task_scope("consul dns") as supervisor:
        supervisor.start("prepared queries", queries.run)
        cache = None
        if datacenters := member.shared(Datacenters):
            cache = RemoteCache(datacenters.remotes, supervisor, names.run_job, names.spend)
            member.metrics.register(cache)
            may_read = names.catalog.may_read
            names.use_remote(RemoteAnswerBuilder(names.settings, datacenters, cache, may_read))
        add_zone(names, () if cache is None else cache.remotes)
        yield
