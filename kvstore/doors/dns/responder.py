"""Turns a DNS query into a response: parsing, cache lookup and answer construction."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType

from kvstore.doors.datacenters.datacenters import Datacenters
from kvstore.doors.dns.answers import Answer, Answers, ByQuery
from kvstore.doors.dns.cache import Cache, Kept, Revision
from kvstore.doors.dns.counts import Counts
from kvstore.doors.dns.limits import (
    TCP_BYTES_MAX,
    UDP_BYTES_MAX,
    UDP_BYTES_PLAIN,
    UNREAD_MAX,
    WAITING_MAX,
)
from kvstore.doors.dns.mirrors import Basis, Mirror, Mirrors
from kvstore.doors.dns.names import Asked, What, read_name
from kvstore.doors.dns.other_datacenters import Elsewhere
from kvstore.doors.dns.permitted import Permitted
from kvstore.doors.dns.prepared_queries import PreparedQueries
from kvstore.doors.dns.reverse import ReverseIndex, Run
from kvstore.doors.dns.settings import DnsSettings
from kvstore.doors.dns.told import Told
from kvstore.doors.dns.wire import (
    Finished,
    Malformed,
    Query,
    error_answer,
    read_plain,
    read_query,
    refuse,
)
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import Catalog
from kvstore.store.node.users import AuthState

__all__ = ("Later", "Responder")

_NOT_DONE_HERE = frozenset((RdataType.AXFR, RdataType.IXFR, RdataType.MAILA, RdataType.MAILB))
_FIXED = frozenset((What.NOTHING, What.BRANCH, What.VERSION, What.ADDRESS, What.NAME_SERVER))
"""Name kinds whose answers never change. Resolvers that append search domains query them
constantly."""
_BY_PLACE = (What.REVERSE, What.NODE)
_ALWAYS = -1
"""Revision of a cache entry that is always valid."""


class Later(NamedTuple):
    """Indicates that the query must be retried once the service has been loaded."""

    service: ServiceName
    mirror: Mirror | None = None
    """The remote service to wait for, if any."""


class Responder:
    """Responds to queries, independently of the transport."""

    def __init__(
        self,
        settings: DnsSettings,
        catalog: Catalog,
        run: Run,
        counts: Counts,
        queries: PreparedQueries | None = None,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._run = run
        self._counts = counts
        self._reverse = ReverseIndex(catalog, run)
        self._permitted = Permitted(catalog, settings.user)
        self._answers = Answers(settings, self._permitted, self._reverse.find)
        self._cache = Cache()
        self._refusals = Cache()
        """Separate cache for negative responses, so that a flood of nonexistent names cannot evict
        positive ones."""
        self._turn = 0
        self._waiting: dict[ServiceName, list[Callable[[], None]]] = {}
        self._waiters = 0
        self._mirrors: Mirrors | None = None
        self._elsewhere: Elsewhere | None = None
        self._queries = queries
        self.told = Told()

    def know(self, datacenters: Datacenters, mirrors: Mirrors) -> None:
        """Enables lookups in other datacenters."""
        self._mirrors = mirrors
        may_read = self._permitted.may_read
        self._elsewhere = Elsewhere(self._settings, datacenters, mirrors, may_read)

    def start(self) -> None:
        """Subscribes to the catalog."""
        self._reverse.start()

    def stop(self) -> None:
        """Unsubscribes from the catalog."""
        self._reverse.stop()
        self._waiting.clear()

    def judge(self, auth: AuthState) -> None:
        """Recomputes the DNS user's permissions, and clears the caches if they changed."""
        if self._permitted.judge(auth):
            for cache in (self._cache, self._refusals):
                self._run(cache.emptied())
            self._cache, self._refusals = Cache(), Cache()

    @property
    def cached(self) -> int:
        """The number of cached responses."""
        return len(self._cache) + len(self._refusals)

    def respond(
        self, message: bytes, *, udp: bool, may_wait: bool = True, client: str = ""
    ) -> bytes | Later | None:
        """Returns the response to a message from the address `client`, or None to drop the message.

        Returns `Later` if a local service must be parsed first or, with `may_wait`, if a remote
        datacenter has not responded yet.
        """
        query = read_plain(message)
        if query is None:
            read = read_query(message)
            if read is None:
                self._counts.drops["no question"] += 1
                return None
            if isinstance(read, Malformed):
                self._counts.rcodes[read.rcode] += 1
                return error_answer(read)
            if read.bad_version:
                return self._refused(read, Rcode.BADVERS)
            query = read
        question = query.question.lower()
        kept = self._cache.get(question) or self._refusals.get(question)
        if kept is not None and kept.revision in (_ALWAYS, self._revision(kept.basis)):
            self._counts.hits += 1
            finished = kept.finished
        else:
            made = self._make(query, question, client, may_wait=may_wait)
            if not isinstance(made, Finished):
                return made
            finished = made
        if finished.shows is not None:
            self.told.note(finished)
        return self._send(query, finished, udp=udp)

    def _send(self, query: Query, finished: Finished, *, udp: bool) -> bytes:
        question = query.question
        counts = self._counts
        counts.types[question[-4] << 8 | question[-3]] += 1
        counts.rcodes[finished.rcode] += 1
        if not udp:
            limit = TCP_BYTES_MAX
        elif query.edns:
            limit = min(query.edns, UDP_BYTES_MAX)
        else:
            limit = UDP_BYTES_PLAIN
        marked = not udp or self._settings.marks_cut
        answer = finished.message(query, limit, marked=marked)
        if answer[6] << 8 | answer[7] < finished.count:
            counts.truncated += 1
        return answer

    def _revision(self, basis: ServiceName | Basis | ByQuery | None) -> Revision:
        if basis is None:
            return self._catalog.revision
        if isinstance(basis, ByQuery):
            revisions = [self._queries.version if self._queries is not None else 0]
            for each in basis.rest:
                revision = self._revision(each)
                revisions += revision if isinstance(revision, tuple) else (revision,)
            return tuple(revisions)
        if isinstance(basis, Basis):
            assert self._mirrors is not None
            here = self._catalog.service_revision(basis.service) if basis.service else 0
            return here, *(self._mirrors.touch(each).version for each in basis.mirrors)
        return self._catalog.service_revision(basis)

    # ---- cache misses --------------------------------------------------------------------

    def _make(
        self, query: Query, question: bytes, client: str, *, may_wait: bool
    ) -> Finished | Later | bytes:
        """Builds and caches a response. A bytes result is an error response, which is not
        cached."""
        name = question[: query.name_bytes]
        kind, of_class = question[-4] << 8 | question[-3], question[-2] << 8 | question[-1]
        if kind in _NOT_DONE_HERE:
            return self._refused(query, Rcode.NOTIMP)
        if kind == RdataType.OPT:
            return self._refused(query, Rcode.FORMERR)
        asked = None if self._permitted.closed else self._read(name)
        if asked is None or of_class not in (RdataClass.IN, RdataClass.ANY):
            return self._refused(query, Rcode.REFUSED)
        if not self._catalog.ready or (asked.what in _BY_PLACE and not self._reverse.complete):
            return self._refused(query, Rcode.SERVFAIL)
        our_query = asked.what is What.QUERY and not asked.datacenter
        if our_query and self._queries is not None:
            if not self._queries.version:
                return self._refused(query, Rcode.SERVFAIL)
            asked = self._queries.meant(asked, client)
        service = None if asked.datacenter else asked.service
        if service is not None and self._unread(service) > UNREAD_MAX:
            return Later(service)
        self._turn += 1
        answer = self._answer(asked, name, kind)
        if isinstance(answer, Mirror):
            if may_wait and self._mirrors is not None and not self._mirrors.is_full:
                return Later(answer.name, answer)
            answer = None
        if answer is None:
            return self._refused(query, Rcode.SERVFAIL)
        if our_query:
            _depend_on_query(answer, asked)
        finished = Finished(answer, name)
        if not answer.once:
            revision = _ALWAYS if asked.what in _FIXED else self._revision(answer.basis)
            cache, other = self._cache, self._refusals
            if not answer.groups:
                cache, other = other, cache
            other.drop(question)
            cache.put(question, Kept(finished, answer.basis, revision))
        return finished

    def _answer(self, asked: Asked, name: bytes, kind: int) -> Answer | Mirror | None:
        """Returns a local or remote answer, the remote cache entry to wait for, or None if no data
        is available."""
        elsewhere, turn = self._elsewhere, self._turn
        service = asked.service
        if elsewhere is not None and asked.datacenter and asked.what is What.QUERY:
            return elsewhere.answer(asked, name, kind, turn)
        if elsewhere is None or service is None or not self._permitted.may_read(service):
            return self._answers.answer(asked, name, kind, turn)
        if asked.datacenter:
            return elsewhere.answer(asked, name, kind, turn)
        here = self._answers.answer(asked, name, kind, turn)
        if here.rcode is not Rcode.NXDOMAIN:
            return here
        remotes = elsewhere.helpers(asked, self._catalog.service(service))
        return elsewhere.instead(here, remotes, asked, name, kind, turn) if remotes else here

    def _refused(self, query: Query, rcode: Rcode) -> bytes:
        self._counts.types[query.question[-4] << 8 | query.question[-3]] += 1
        self._counts.rcodes[rcode] += 1
        return refuse(query, rcode)

    def _read(self, name: bytes) -> Asked | None:
        """Parses a name. Returns None if it is outside this server's zones."""
        labels: list[bytes] = []
        at = 0
        zones = self._settings.zones
        while True:
            zone = zones.get(name[at:])
            if zone is not None:
                return read_name(zone, labels, name)
            length = name[at]
            if not length:
                return None
            labels.append(name[at + 1 : at + 1 + length])
            at += 1 + length

    # ---- parsing large services in the background ----------------------------------------

    def _unread(self, name: ServiceName) -> int:
        service = self._permitted.service(name)
        if service is None or len(service.entries) <= UNREAD_MAX:
            return 0
        return sum(not entry.is_read for entry in service.entries.values())

    def when_read(self, later: Later, then: Callable[[], None]) -> bool:
        """Calls `then` once the service is loaded. Returns False if too many queries are
        waiting."""
        if later.mirror is not None and self._mirrors is not None:
            self._mirrors.wait(later.mirror, then)
            return True
        if self._waiters >= WAITING_MAX:
            self._counts.drops["waiting"] += 1
            return False
        self._waiters += 1
        waiting = self._waiting.get(later.service)
        if waiting is not None:
            waiting.append(then)
            return True
        self._waiting[later.service] = [then]
        self._run(self._read_service(later.service))
        return True

    def _read_service(self, name: ServiceName) -> Iterator[None]:
        for entry in self._catalog.entries(name):
            if not entry.is_read:
                _ = entry.instance
                yield
        for then in self._waiting.pop(name, ()):
            self._waiters -= 1
            then()
            yield


def _depend_on_query(answer: Answer, asked: Asked) -> None:
    """Sets the cache dependencies of an answer to a prepared query."""
    assert not isinstance(answer.basis, ByQuery)
    if asked.query is None:
        answer.basis = ByQuery()
        return
    answer.basis = ByQuery(answer.basis, None) if asked.query.asks_nodes else ByQuery(answer.basis)
    answer.once = answer.once or asked.query.is_for_client
