"""Builds DNS answers from instances in other datacenters.

This happens when a name specifies a remote datacenter, or when a service has no healthy local
instance and fails over to the first datacenter that has one (`--failover-datacenters`). A prepared
query has its own failover list.

A service with any healthy local instance never fails over, whatever tag is queried. For example,
`primary.db.service.consul` must not resolve to another datacenter while the database elects a new
primary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from random import getrandbits
from typing import Final

from dns.rcode import Rcode

from kvstore.extensions.consul.dns.answers import ConsulAnswerBuilder
from kvstore.extensions.consul.dns.prepared_queries import QueryExecution
from kvstore.extensions.consul.dns.remote_cache import RemoteCache, RemoteService
from kvstore.extensions.consul.dns.zone import ConsulZone
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.extensions.consul.limits import REMOTE_STALE_TTL_S
from kvstore.frontends.dns.answers import DnsAnswer, Instances, Services
from kvstore.frontends.dns.dependencies import CombinedDependency
from kvstore.frontends.dns.name_sources import Deferred
from kvstore.frontends.dns.names import NameKind, ParsedName, address_of_label
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance

_SERVICES: Final = frozenset((NameKind.SERVICE, NameKind.PORT, NameKind.PROTOCOL))


class _SingleServiceCatalog(Services):
    """A catalog that contains only one remote service."""

    revision = 0

    def __init__(self, instances: Sequence[Instance], revision: int) -> None:
        self._instances = instances
        self.revision = revision

    def instances(self) -> Iterator[Instance]:
        return iter(self._instances)

    def service(self, name: ServiceName) -> Instances | None:
        return self

    def knows_namespace(self, namespace: str) -> bool:
        return True


class RemoteAnswerBuilder:
    """Builds answers from the remote service cache. It is DNS's `RemoteSource`."""

    def __init__(
        self,
        settings: DnsSettings,
        datacenters: Datacenters,
        cache: RemoteCache,
        may_read: Callable[[ServiceName], bool],
    ) -> None:
        """`may_read` returns whether DNS may expose a service."""
        self._settings = settings
        self._stale_settings = replace(settings, ttl_s=min(settings.ttl_s, REMOTE_STALE_TTL_S))
        self._federation = datacenters
        self._cache = cache
        self._may_read = may_read

    def answer(
        self, parsed: ParsedName, owner: bytes, kind: int, page_seed: int
    ) -> DnsAnswer | Deferred | None:
        """Builds the answer for a name in a remote datacenter."""
        remote = self._cache.remotes[parsed.datacenter]
        if parsed.target is NameKind.QUERY:
            query = ServiceName(DEFAULT_NAMESPACE, parsed.detail)
            entry = self._cache.lookup(remote, query, is_query=True)
            parsed = self._with_selected_service(entry, parsed)
        else:
            entry = self._cache.lookup(remote, _remote_service_name(parsed))
        if entry.waiters is not None:
            return self._defer(entry)
        answer = self._build(entry, parsed, owner, kind, page_seed)
        if answer is not None:
            answer.basis = entry
        return answer

    def _defer(self, entry: RemoteService) -> Deferred | None:
        """Makes the query wait for the entry, unless too many queries are waiting."""
        if self._cache.is_full:
            return None
        return Deferred(entry.name, partial(self._cache.wait, entry))

    def _with_selected_service(self, entry: RemoteService, parsed: ParsedName) -> ParsedName:
        """Returns `parsed` with the service that a remote prepared query selected. The service is
        None if the query does not exist or DNS may not expose the service."""
        written = entry.query_result.service if entry.query_result is not None else ""
        service = ServiceName(DEFAULT_NAMESPACE, label_of(written)) if written else None
        readable = service is not None and self._may_read(service)
        return parsed._replace(service=service if readable else None)

    def _failover_targets(
        self, parsed: ParsedName, service: Instances | None
    ) -> list[RemoteDatacenter]:
        """Returns the datacenters to fail over to, in order, for a name with no local result."""
        if isinstance(parsed.query, QueryExecution):
            return parsed.query.failover_targets(self._federation)
        return self._federation.failover() if self._may_fail_over(parsed, service) else []

    def _may_fail_over(self, parsed: ParsedName, service: Instances | None) -> bool:
        if parsed.service is None or parsed.service.namespace != DEFAULT_NAMESPACE:
            return False
        if parsed.target is NameKind.INSTANCE:
            # SRV targets have this form.
            return address_of_label(parsed.detail) is not None
        return parsed.target in _SERVICES and (
            service is None or not any(each.routable for each in service.instances())
        )

    def fail_over(
        self,
        local_answer: DnsAnswer,
        local_service: Instances | None,
        parsed: ParsedName,
        owner: bytes,
        kind: int,
    ) -> DnsAnswer | Deferred | None:
        """Returns the answer from the first datacenter that has one, or `local_answer`.

        Cached answers take precedence, so a query waits for a datacenter only if no other has an
        answer. Fresh data takes precedence over stale data.
        """
        remotes = self._failover_targets(parsed, local_service)
        if not remotes:
            return local_answer
        entries: list[RemoteService] = []
        pending: RemoteService | None = None
        stale: DnsAnswer | None = None
        for remote in remotes:
            entry = self._cache.lookup(remote, _remote_service_name(parsed))
            entries.append(entry)
            if entry.waiters is not None:
                pending = pending or entry
                continue
            if isinstance(parsed.zone, ConsulZone):  # its SRV targets name the datacenter
                parsed = parsed._replace(domain=parsed.zone.addresses_domain(remote.name.lower()))
            answer = self._build(entry, parsed, owner, kind, local_answer.page_seed)
            if answer is None or answer.rcode is not Rcode.NOERROR:
                continue
            if entry.is_fresh:
                found = answer
                break
            stale = stale or answer
        else:
            if stale is None and pending is not None:
                return self._defer(pending)
            found = stale or local_answer
        # The answer is valid only while the local service has no healthy instance.
        found.basis = CombinedDependency(parsed.service, *entries)
        # Do not cache: a preferred datacenter may have responded by the next query.
        found.uncacheable = found.uncacheable or any(each.instances is None for each in entries)
        return found

    def _build(
        self, entry: RemoteService, parsed: ParsedName, owner: bytes, kind: int, page_seed: int
    ) -> DnsAnswer | None:
        if entry.instances is None:
            return None
        settings = self._settings if entry.is_fresh else self._stale_settings
        if (
            entry.is_fresh
            and entry.query_result is not None
            and entry.query_result.ttl_s is not None
        ):
            settings = replace(settings, ttl_s=entry.query_result.ttl_s)
        catalog = _SingleServiceCatalog(entry.instances, entry.version)
        answer = ConsulAnswerBuilder(settings, catalog, lambda _: (), getrandbits).answer(
            parsed, owner, kind, page_seed
        )
        answer.service = None  # a local service may have the same name
        return answer


def _remote_service_name(parsed: ParsedName) -> ServiceName:
    """Returns the service name as queried. Consul servers know `my_service` only by that
    spelling."""
    assert parsed.service is not None
    return ServiceName(DEFAULT_NAMESPACE, parsed.original_name or parsed.service.service)
