"""Turns a DNS query into a response: parsing, cache lookup and answer construction."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import getrandbits
from time import monotonic
from typing import Any, Final, NamedTuple

from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType

from kvstore.base.bounded_cache import BoundedCache
from kvstore.frontends.dns.aliases import follow_aliases
from kvstore.frontends.dns.answers import AnswerBuilder, DnsAnswer
from kvstore.frontends.dns.authorization import AuthorizedCatalog
from kvstore.frontends.dns.dependencies import CombinedDependency, Dependency
from kvstore.frontends.dns.limits import (
    CACHE_BYTES_MAX,
    CACHE_NAMES_MAX,
    RANDOM_BITS,
    TCP_BYTES_MAX,
    UNPARSED_MAX,
    WAITING_MAX,
)
from kvstore.frontends.dns.metrics import DnsCounters
from kvstore.frontends.dns.name_sources import Deferred, QuerySource, RemoteSource
from kvstore.frontends.dns.names import NameKind, ParsedName, read_name
from kvstore.frontends.dns.reverse import IndexedField, ReverseIndex
from kvstore.frontends.dns.settings import DnsSettings
from kvstore.frontends.dns.wire import (
    EncodedAnswer,
    MalformedQuery,
    Query,
    QueryForm,
    QueryForms,
    error_response,
    read_query,
    read_simple,
)
from kvstore.model.names import ServiceName
from kvstore.registry.catalog import Catalog
from kvstore.registry.catalog_indexer import Run
from kvstore.store.member.users import AuthState

_UNSUPPORTED_TYPES = frozenset((RdataType.AXFR, RdataType.IXFR, RdataType.MAILA, RdataType.MAILB))
_FIXED = frozenset(
    (NameKind.NOTHING, NameKind.BRANCH, NameKind.VERSION, NameKind.ADDRESS, NameKind.NAME_SERVER)
)
"""Name kinds whose answers never change. Resolvers that append search domains query them
constantly."""
_REVERSE_KINDS = (NameKind.REVERSE, NameKind.NODE)
_ALWAYS: Final = -1
"""Revision of a cache entry that is always valid."""


class _Answered(NamedTuple):
    """The parts from which a response is assembled."""

    question: bytes
    form: QueryForm
    encoded: EncodedAnswer


class Responder:
    """Responds to queries, independently of the transport."""

    def __init__(
        self,
        settings: DnsSettings,
        catalog: Catalog | Any,  # the compiled build would otherwise reject a fake catalog
        run: Run,
        counts: DnsCounters,
    ) -> None:
        self._settings = settings
        self._catalog = catalog
        self._run = run
        self._counts = counts
        self._reverse = ReverseIndex(catalog, run, self._indexed_fields)
        self.authorized_catalog = AuthorizedCatalog(catalog, settings.user)
        self.use_builder(AnswerBuilder)
        self.zones = dict(settings.zones)
        """The zones by name in wire format. Extensions change them before the first query."""
        self._cache = ResponseCache()
        self._negative_cache = ResponseCache()
        """Separate cache for negative responses, so that a flood of nonexistent names cannot evict
        positive ones."""
        self._forms = QueryForms()
        self._sets_tc = settings.sets_tc
        self._page_seed = getrandbits(RANDOM_BITS)
        """Selects the page of the next answer that has several. It is drawn in advance, so that a
        cache miss builds the page that was missing."""
        self._waiting: dict[ServiceName, list[Callable[[], None]]] = {}
        self._waiters = 0
        self.remote_sources: list[RemoteSource] = []
        """The sources of other datacenters' services. The first that has an answer provides it."""
        self.query_sources: list[QuerySource] = []
        """The sources of prepared queries. Each receives the name that the previous returned."""
        self.ttl_tracker = TtlTracker()
        self.on_denied: Callable[[str, ServiceName | None], None] | None = None
        """Called with the client's address for each query that the DNS user may not make. The
        service is None if all queries are denied."""

    def use_builder(self, builder: type[AnswerBuilder]) -> None:
        """Sets the class that builds answers. Call it before `start`."""
        self._answers = builder(
            self._settings, self.authorized_catalog, self._reverse.find, getrandbits
        )

    def _indexed_fields(self) -> tuple[IndexedField, ...]:
        return self._answers.indexed_fields

    def start(self) -> None:
        """Starts following the catalog."""
        self._reverse.indexer.start()

    def stop(self) -> None:
        """Stops following the catalog."""
        self._reverse.indexer.stop()
        self._waiting.clear()

    def update_permissions(self, auth: AuthState) -> None:
        """Recomputes the DNS user's permissions, and clears the caches if they changed."""
        if self.authorized_catalog.update_permissions(auth):
            for cache in (self._cache, self._negative_cache):
                self._run(cache.drain())
            self._cache, self._negative_cache = ResponseCache(), ResponseCache()

    @property
    def cached(self) -> int:
        """The number of cached responses."""
        return len(self._cache) + len(self._negative_cache)

    def respond(
        self, message: bytes, *, udp: bool, may_wait: bool = True, client: str = ""
    ) -> bytes | Deferred | None:
        """Returns the response to a message from the address `client`, or None to drop the message.

        Returns `Deferred` if a local service must be parsed first or, with `may_wait`, if a remote
        datacenter has not responded yet.
        """
        # Look the question up in the cache without parsing it, assuming that the name ends at the
        # first zero byte. Only valid questions are cached, so a hit proves the assumption.
        end = max(message.find(0, 12) + 5, 12)
        question = message[12:end]
        encoded = self._cached(question.lower())
        form = None if encoded is None else self._forms.find(message, end)
        counts = self._counts
        if encoded is not None and form is not None:
            counts.hits += 1
        else:
            found = self._parse_and_answer(message, client, may_wait=may_wait)
            if not isinstance(found, _Answered):
                return found
            question, form, encoded = found
        if encoded.pages > 1:
            self._page_seed = getrandbits(RANDOM_BITS)
        if encoded.services:
            self.ttl_tracker.record(encoded)
        counts.types[form.kind] += 1
        counts.rcodes[encoded.rcode] += 1
        if udp:
            response = encoded.response(message, question, form, form.udp_bytes, self._sets_tc)
        else:
            response = encoded.response(message, question, form, TCP_BYTES_MAX, True)
        if response[6] << 8 | response[7] < encoded.count:
            counts.truncated += 1
        return response

    def _cached(self, question: bytes) -> EncodedAnswer | None:
        """Returns the cached answer to a lowercase question, if it is still valid."""
        entry = self._cache.get(question) or self._negative_cache.get(question)
        if entry is not None and entry.encoded.pages > 1:
            entry = self._cache.get(self._page_key(question, entry.encoded))
        if entry is not None and (
            entry.revision == _ALWAYS or entry.revision == self._revision(entry.basis)
        ):
            return entry.encoded
        return None

    def _page_key(self, question: bytes, encoded: EncodedAnswer) -> bytes:
        """Returns the cache key of the selected page, given any page of the answer."""
        return b"%b/%d" % (question, self._page_seed % encoded.pages)

    def _revision(self, basis: Dependency) -> Revision:
        if isinstance(basis, ServiceName):
            return self._catalog.service_revision(basis)
        if basis is None:
            return self._catalog.revision
        if isinstance(basis, CombinedDependency):
            revisions = [basis.version(self._catalog)]
            for each in basis.rest:
                revision = self._revision(each)
                revisions += revision if isinstance(revision, tuple) else (revision,)
            return tuple(revisions)
        return basis.current_version()

    # ---- cache misses --------------------------------------------------------------------

    def _parse_and_answer(
        self, message: bytes, client: str, *, may_wait: bool
    ) -> _Answered | Deferred | bytes | None:
        """Handles any message. A bytes result is an error response."""
        query = read_simple(message)
        is_simple = query is not None
        if query is None:
            read = read_query(message)
            if read is None:
                self._counts.drops["no question"] += 1
                return None
            if isinstance(read, MalformedQuery):
                self._counts.rcodes[read.rcode] += 1
                return error_response(read.query, read.rcode)
            query = read
        question = query.question.lower()
        encoded = self._cached(question)
        if encoded is not None:
            self._counts.hits += 1
        else:
            built = self._make(query, question, client, may_wait=may_wait)
            if not isinstance(built, EncodedAnswer):
                return built
            encoded = built
        form = self._forms.add(message, query) if is_simple else QueryForm(query)
        return _Answered(query.question, form, encoded)

    def _make(
        self, query: Query, question: bytes, client: str, *, may_wait: bool
    ) -> EncodedAnswer | Deferred | bytes:
        """Builds and caches a response. A bytes result is an error response, which is not
        cached."""
        name = question[: query.name_bytes]
        kind, of_class = question[-4] << 8 | question[-3], question[-2] << 8 | question[-1]
        if kind in _UNSUPPORTED_TYPES:
            return self._error_response(query, Rcode.NOTIMP)
        if kind == RdataType.OPT:
            return self._error_response(query, Rcode.FORMERR)
        if self.authorized_catalog.closed and self.on_denied is not None:
            self.on_denied(client, None)
        parsed = None if self.authorized_catalog.closed else self._read(name)
        if parsed is None or of_class not in (RdataClass.IN, RdataClass.ANY):
            return self._error_response(query, Rcode.REFUSED)
        answer = self._resolve(parsed, name, kind, client, may_wait=may_wait)
        if answer is None:
            return self._error_response(query, Rcode.SERVFAIL)
        if isinstance(answer, Deferred):
            return answer
        deferred = self._follow_aliases(answer, name, kind, client, may_wait=may_wait)
        if deferred is not None:
            return deferred
        encoded = EncodedAnswer(answer, name)
        if not answer.uncacheable:
            revision = _ALWAYS if parsed.target in _FIXED else self._revision(answer.basis)
            cache, other = self._cache, self._negative_cache
            if not answer.groups:
                cache, other = other, cache
            other.drop(question)
            entry = CacheEntry(encoded, answer.basis, revision)
            cache.put(question, entry)
            if encoded.pages > 1:
                self._cache.put(self._page_key(question, encoded), entry)
        return encoded

    def _resolve(
        self, parsed: ParsedName, name: bytes, kind: int, client: str, *, may_wait: bool
    ) -> DnsAnswer | Deferred | None:
        """Answers one name without following aliases. Returns None if no data is available."""
        if not self._catalog.ready or (
            parsed.target in _REVERSE_KINDS and not self._reverse.indexer.ready
        ):
            return None
        is_local_query = parsed.target is NameKind.QUERY and not parsed.datacenter
        if is_local_query:
            resolved = self._resolve_query(parsed, client)
            if resolved is None:
                return None
            parsed = resolved
        service = None if parsed.datacenter else parsed.service
        if service is not None and self._unparsed_count(service) > UNPARSED_MAX:
            return Deferred(service)
        answer = self._answer(parsed, name, kind)
        if isinstance(answer, Deferred):
            return answer if may_wait else None
        report, named = self.on_denied, parsed.service
        if report and answer is not None and named and not self.authorized_catalog.may_read(named):
            report(client, named)
            answer.uncacheable = True  # so that the next denial is reported too
        if answer is not None and is_local_query:
            for source in self.query_sources:
                source.add_dependencies(answer, parsed)
        return answer

    def _resolve_query(self, parsed: ParsedName, client: str) -> ParsedName | None:
        """Returns `parsed` with the service that its prepared query selects, if there is one.
        Returns None until the queries have been loaded."""
        for source in self.query_sources:
            resolved = source.resolve(parsed, client)
            if resolved is None:
                return None
            parsed = resolved
        return parsed

    def _follow_aliases(
        self, answer: DnsAnswer, name: bytes, kind: int, client: str, *, may_wait: bool
    ) -> Deferred | None:
        """Completes `answer`, or returns the first target that the query must wait for."""
        pending: list[Deferred] = []

        def lookup(target: bytes, target_kind: int) -> DnsAnswer | None:
            parsed = self._read(target)
            if parsed is None:
                return None
            # Additional records are optional, so SRV queries do not wait for another datacenter.
            waits = may_wait and kind != RdataType.SRV
            found = self._resolve(parsed, target, target_kind, client, may_wait=waits)
            if isinstance(found, DnsAnswer):
                return found
            if found is not None:
                pending.append(found)
            return DnsAnswer(uncacheable=True)

        follow_aliases(answer, name, kind, lookup)
        return pending[0] if pending else None

    def _answer(self, parsed: ParsedName, name: bytes, kind: int) -> DnsAnswer | Deferred | None:
        """Returns a local or remote answer, or None if no data is available."""
        sources, page_seed = self.remote_sources, self._page_seed
        service = parsed.service
        if sources and parsed.datacenter and parsed.target is NameKind.QUERY:
            return self._remote_answer(parsed, name, kind)
        if not sources or service is None or not self.authorized_catalog.may_read(service):
            return self._answers.answer(parsed, name, kind, page_seed)
        if parsed.datacenter:
            return self._remote_answer(parsed, name, kind)
        local = self._answers.answer(parsed, name, kind, page_seed)
        if local.rcode is not Rcode.NXDOMAIN:
            return local
        for source in sources:
            answer = source.fail_over(local, self._catalog.service(service), parsed, name, kind)
            if answer is not local:
                return answer
        return local

    def _remote_answer(
        self, parsed: ParsedName, name: bytes, kind: int
    ) -> DnsAnswer | Deferred | None:
        for source in self.remote_sources:
            answer = source.answer(parsed, name, kind, self._page_seed)
            if answer is not None:
                return answer
        return None

    def _error_response(self, query: Query, rcode: Rcode) -> bytes:
        self._counts.types[query.question[-4] << 8 | query.question[-3]] += 1
        self._counts.rcodes[rcode] += 1
        return error_response(query, rcode)

    def _read(self, name: bytes) -> ParsedName | None:
        """Parses a name. Returns None if it is outside this server's zones."""
        labels: list[bytes] = []
        at = 0
        while True:
            zone = self.zones.get(name[at:])
            if zone is not None:
                return read_name(zone, labels, name)
            length = name[at]
            if not length:
                return None
            labels.append(name[at + 1 : at + 1 + length])
            at += 1 + length

    # ---- parsing large services in the background ----------------------------------------

    def _unparsed_count(self, name: ServiceName) -> int:
        service = self.authorized_catalog.service(name)
        if service is None or len(service.entries) <= UNPARSED_MAX:
            return 0
        return sum(not entry.is_parsed for entry in service.entries.values())

    def when_loaded(self, deferred: Deferred, callback: Callable[[], None]) -> bool:
        """Calls `callback` once the service is loaded. Returns False if too many queries are
        waiting."""
        if deferred.when_fetched is not None:
            deferred.when_fetched(callback)
            return True
        if self._waiters >= WAITING_MAX:
            self._counts.drops["waiting"] += 1
            return False
        self._waiters += 1
        waiting = self._waiting.setdefault(deferred.service, [])
        waiting.append(callback)
        if len(waiting) == 1:
            self._run(self._read_service(deferred.service))
        return True

    def _read_service(self, name: ServiceName) -> Iterator[None]:
        for entry in self._catalog.entries(name):
            if not entry.is_parsed:
                _ = entry.instance
                yield
        for callback in self._waiting.pop(name, ()):
            self._waiters -= 1
            callback()
            yield


# ---- cache --------------------------------------------------------------------------------------
# FIFO cache of encoded DNS responses, limited by entry count and by size.


OVERHEAD_BYTES = 1_000
"""Approximate memory overhead of a cache entry."""

Revision = int | tuple[int, ...]
"""The revisions of everything that a response depends on."""


@dataclass(slots=True)
class CacheEntry:
    """A cached response and the revision at which it is valid."""

    encoded: EncodedAnswer
    basis: Dependency
    revision: Revision


class ResponseCache(BoundedCache[bytes, CacheEntry]):
    """Responses keyed by question section. The caller checks whether an entry is still valid."""

    def __init__(self, names_max: int = CACHE_NAMES_MAX, bytes_max: int = CACHE_BYTES_MAX) -> None:
        super().__init__(names_max, bytes_max, _size)


def _size(entry: CacheEntry) -> int:
    basis_bytes = entry.basis.size_bytes() if isinstance(entry.basis, CombinedDependency) else 0
    return OVERHEAD_BYTES + 3 * entry.encoded.size + basis_bytes


# ---- cached answers ------------------------------------------------------------------------------
# Tracks which services may still be in clients' DNS caches. Clients can use an answer until its TTL
# expires and never acknowledge a change.


_MARGIN_S: Final = 1.0
"""Margin added to a TTL: resolvers count whole seconds, and a client may still be about to use an
answer with TTL 0."""
_PRUNE_THRESHOLD: Final = 1_000
"""Number of tracked services at which expired entries are first pruned."""


class TtlTracker:
    """Expiry times of the answers that one member has sent."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._until: dict[ServiceName, float] = {}
        self._all_until = 0.0
        self._prune_at = _PRUNE_THRESHOLD

    def assume_all(self, ttl_s: float) -> None:
        """Assumes that every service is cached for `ttl_s`. Used after a restart, which loses the
        record of earlier answers."""
        self._all_until = self._clock() + ttl_s + _MARGIN_S

    def record(self, answer: EncodedAnswer) -> None:
        """Records that an answer containing a service's instances was sent."""
        until = self._clock() + answer.ttl_s + _MARGIN_S
        for service in answer.services:
            if until > self._until.get(service, 0.0):
                self._until[service] = until
                if len(self._until) > self._prune_at:
                    self._prune()

    def _prune(self) -> None:
        now = self._clock()
        self._until = {name: until for name, until in self._until.items() if until > now}
        self._prune_at = max(_PRUNE_THRESHOLD, 2 * len(self._until))

    def clients(self, service: ServiceName) -> int:
        """Returns 1 if an answer for the service may still be cached, otherwise 0. The real number
        of clients is unknown, because resolvers query on behalf of others."""
        return int(self._clock() < max(self._until.get(service, 0.0), self._all_until))
