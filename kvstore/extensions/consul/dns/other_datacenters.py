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
from random import getrandbits
from typing import Final

from dns.rcode import Rcode

from kvstore.extensions.consul.dns.remote_cache import RemoteCache, RemoteDependency, RemoteService
from kvstore.extensions.consul.federation.datacenters import Datacenters
from kvstore.extensions.consul.federation.remote import RemoteDatacenter
from kvstore.frontends.dns.answers import AnswerBuilder, DnsAnswer, Instances, Services
from kvstore.frontends.dns.limits import REMOTE_STALE_TTL_S
from kvstore.frontends.dns.names import NameKind, ParsedName, address_of_label
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.model.foreign_names import label_of
from kvstore.model.instances import Instance
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName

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
    """Builds answers from the remote service cache."""

    def __init__(
        self,
        settings: DnsSettings,
        datacenters: Datacenters,
        mirrors: RemoteCache,
        may_read: Callable[[ServiceName], bool],
    ) -> None:
        """`may_read` returns whether DNS may expose a service."""
        self._settings = settings
        self._stale_settings = replace(settings, ttl_s=min(settings.ttl_s, REMOTE_STALE_TTL_S))
        self._datacenters = datacenters
        self._mirrors = mirrors
        self._may_read = may_read

    def answer(
        self, parsed: ParsedName, owner: bytes, kind: int, page_seed: int
    ) -> DnsAnswer | RemoteService | None:
        """Builds the answer for a name in a remote datacenter.

        Returns the cache entry if the query must wait for it, or None if no data is available.
        """
        remote = self._mirrors.remotes[parsed.datacenter]
        if parsed.target is NameKind.QUERY:
            query = ServiceName(DEFAULT_NAMESPACE, parsed.detail)
            mirror = self._mirrors.lookup(remote, query, is_query=True)
            parsed = self._found(mirror, parsed)
        else:
            mirror = self._mirrors.lookup(remote, _remote_service_name(parsed))
        if mirror.waiters is not None:
            return mirror
        answer = self._build(mirror, parsed, owner, kind, page_seed)
        if answer is not None:
            answer.basis = RemoteDependency((mirror,))
        return answer

    def _found(self, mirror: RemoteService, parsed: ParsedName) -> ParsedName:
        """Returns `parsed` with the service that a remote prepared query selected. The service is
        None if the query does not exist or DNS may not expose the service."""
        written = mirror.found.service if mirror.found is not None else ""
        service = ServiceName(DEFAULT_NAMESPACE, label_of(written)) if written else None
        readable = service is not None and self._may_read(service)
        return parsed._replace(service=service if readable else None)

    def failover_targets(
        self, parsed: ParsedName, service: Instances | None
    ) -> list[RemoteDatacenter]:
        """Returns the datacenters to fail over to, in order, for a name with no local result."""
        if parsed.query is not None:
            return parsed.query.failover_targets(self._datacenters)
        return self._datacenters.failover() if self._may_fail_over(parsed, service) else []

    def _may_fail_over(self, parsed: ParsedName, service: Instances | None) -> bool:
        if parsed.service is None or parsed.service.namespace != DEFAULT_NAMESPACE:
            return False
        if not self._datacenters.fails_over:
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
        remotes: Sequence[RemoteDatacenter],
        parsed: ParsedName,
        owner: bytes,
        kind: int,
        page_seed: int,
    ) -> DnsAnswer | RemoteService:
        """Returns the answer from the first datacenter that has one, or `local_answer`.

        Cached answers take precedence, so a query waits for a datacenter only if no other has an
        answer. Fresh data takes precedence over stale data.
        """
        mirrors: list[RemoteService] = []
        pending: RemoteService | None = None
        stale: DnsAnswer | None = None
        for remote in remotes:
            mirror = self._mirrors.lookup(remote, _remote_service_name(parsed))
            mirrors.append(mirror)
            if mirror.waiters is not None:
                pending = pending or mirror
                continue
            remote_name = parsed.in_datacenter(remote.name.lower())
            answer = self._build(mirror, remote_name, owner, kind, page_seed)
            if answer is None or answer.rcode is not Rcode.NOERROR:
                continue
            if mirror.is_fresh:
                found = answer
                break
            stale = stale or answer
        else:
            if stale is None and pending is not None:
                return pending
            found = stale or local_answer
        found.basis = RemoteDependency(mirrors, parsed.service)
        # Do not cache: a preferred datacenter may have responded by the next query.
        found.uncacheable = found.uncacheable or any(each.instances is None for each in mirrors)
        return found

    def _build(
        self, mirror: RemoteService, parsed: ParsedName, owner: bytes, kind: int, page_seed: int
    ) -> DnsAnswer | None:
        if mirror.instances is None:
            return None
        settings = self._settings if mirror.is_fresh else self._stale_settings
        if mirror.is_fresh and mirror.found is not None and mirror.found.ttl_s is not None:
            settings = replace(settings, ttl_s=mirror.found.ttl_s)
        catalog = _SingleServiceCatalog(mirror.instances, mirror.version)
        answer = AnswerBuilder(settings, catalog, lambda _: (), getrandbits).answer(
            parsed, owner, kind, page_seed
        )
        answer.service = None  # a local service may have the same name
        return answer


def _remote_service_name(parsed: ParsedName) -> ServiceName:
    """Returns the service name as queried. Consul servers know `my_service` only by that
    spelling."""
    assert parsed.service is not None
    return ServiceName(DEFAULT_NAMESPACE, parsed.original_name or parsed.service.service)
