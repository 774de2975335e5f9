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
from typing import Final

from dns.rcode import Rcode

from kvstore.doors.datacenters.datacenters import Datacenters
from kvstore.doors.datacenters.remote import Remote
from kvstore.doors.dns.answers import Answer, Answers, Instances, Services
from kvstore.doors.dns.limits import AFAR_TTL_S
from kvstore.doors.dns.mirrors import Basis, Mirror, Mirrors
from kvstore.doors.dns.names import Asked, What, address_of_label
from kvstore.doors.dns.settings import DnsSettings
from kvstore.model.instances import Instance
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.written import label_of

__all__ = ("Elsewhere",)

_SERVICES: Final = frozenset((What.SERVICE, What.PORT, What.PROTOCOL))


class _Told(Services):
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


class Elsewhere:
    """Builds answers from the remote service cache."""

    def __init__(
        self,
        settings: DnsSettings,
        datacenters: Datacenters,
        mirrors: Mirrors,
        may_read: Callable[[ServiceName], bool],
    ) -> None:
        """`may_read` returns whether DNS may expose a service."""
        self._settings = settings
        self._brief = replace(settings, ttl_s=min(settings.ttl_s, AFAR_TTL_S))
        self._datacenters = datacenters
        self._mirrors = mirrors
        self._may_read = may_read

    def answer(self, asked: Asked, owner: bytes, kind: int, turn: int) -> Answer | Mirror | None:
        """Builds the answer for a name in a remote datacenter.

        Returns the cache entry if the query must wait for it, or None if no data is available.
        """
        remote = self._mirrors.remotes[asked.datacenter]
        if asked.what is What.QUERY:
            query = ServiceName(DEFAULT_NAMESPACE, asked.detail)
            mirror = self._mirrors.ask(remote, query, is_query=True)
            asked = self._found(mirror, asked)
        else:
            mirror = self._mirrors.ask(remote, _name_there(asked))
        if mirror.waits is not None:
            return mirror
        answer = self._of(mirror, asked, owner, kind, turn)
        if answer is not None:
            answer.basis = Basis((mirror,))
        return answer

    def _found(self, mirror: Mirror, asked: Asked) -> Asked:
        """Returns `asked` with the service that a remote prepared query selected. The service is
        None if the query does not exist or DNS may not expose the service."""
        written = mirror.found.service if mirror.found is not None else ""
        service = ServiceName(DEFAULT_NAMESPACE, label_of(written)) if written else None
        known = service is not None and self._may_read(service)
        return asked._replace(service=service if known else None)

    def helpers(self, asked: Asked, service: Instances | None) -> list[Remote]:
        """Returns the datacenters to fail over to, in order, for a name with no local result."""
        if asked.query is not None:
            return asked.query.successors(self._datacenters)
        return self._datacenters.failover() if self._may_help(asked, service) else []

    def _may_help(self, asked: Asked, service: Instances | None) -> bool:
        if asked.service is None or asked.service.namespace != DEFAULT_NAMESPACE:
            return False
        if not self._datacenters.fails_over:
            return False
        if asked.what is What.INSTANCE:
            # SRV targets have this form.
            return address_of_label(asked.detail) is not None
        return asked.what in _SERVICES and (
            service is None or not any(each.routable for each in service.instances())
        )

    def instead(
        self,
        nothing: Answer,
        remotes: Sequence[Remote],
        asked: Asked,
        owner: bytes,
        kind: int,
        turn: int,
    ) -> Answer | Mirror:
        """Returns the answer from the first datacenter that has one, or `nothing`.

        Cached answers take precedence, so a query waits for a datacenter only if no other has an
        answer. Fresh data takes precedence over stale data.
        """
        mirrors: list[Mirror] = []
        pending: Mirror | None = None
        late: Answer | None = None
        for remote in remotes:
            mirror = self._mirrors.ask(remote, _name_there(asked))
            mirrors.append(mirror)
            if mirror.waits is not None:
                pending = pending or mirror
                continue
            there = asked.in_datacenter(remote.name.lower())
            answer = self._of(mirror, there, owner, kind, turn)
            if answer is None or answer.rcode is not Rcode.NOERROR:
                continue
            if mirror.is_fresh:
                found = answer
                break
            late = late or answer
        else:
            if late is None and pending is not None:
                return pending
            found = late or nothing
        found.basis = Basis(mirrors, asked.service)
        # Do not cache: a preferred datacenter may have responded by the next query.
        found.once = found.once or any(each.instances is None for each in mirrors)
        return found

    def _of(
        self, mirror: Mirror, asked: Asked, owner: bytes, kind: int, turn: int
    ) -> Answer | None:
        if mirror.instances is None:
            return None
        settings = self._settings if mirror.is_fresh else self._brief
        if mirror.is_fresh and mirror.found is not None and mirror.found.ttl_s is not None:
            settings = replace(settings, ttl_s=mirror.found.ttl_s)
        told = _Told(mirror.instances, mirror.version)
        answer = Answers(settings, told, lambda _: ()).answer(asked, owner, kind, turn)
        answer.shows = None  # a local service may have the same name
        return answer


def _name_there(asked: Asked) -> ServiceName:
    """Returns the service name as queried. Consul servers know `my_service` only by that
    spelling."""
    assert asked.service is not None
    return ServiceName(DEFAULT_NAMESPACE, asked.written or asked.service.service)
