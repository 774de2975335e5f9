"""Queries the registry's history: the instances at a past time or revision, and the events since.

The source is the journal (`kvstore.store.statemachine.change_journal`), which outlives compaction.
For a revision that is not compacted, instances are read from the store; for an earlier one, from
each instance's last journal record. A query beyond the retained history fails with OUT_OF_RANGE,
and the error reports where the journal starts. So does a query for a revision that a restore has
skipped, because the journal does not have the changes that led to it.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.base.timestamps import rfc3339
from kvstore.errors import Code, EtcdError
from kvstore.model.instances import REGISTERED, Instance, Reason, ValidationError, decode, encode
from kvstore.model.names import (
    SERVICES_PREFIX,
    InstanceName,
    ServiceName,
    instance_key,
    service_prefix,
    split_key,
)
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.registry.catalog_entries import CatalogEntry, Delta, recorded_reason
from kvstore.registry.health.secrets import encrypt_checks
from kvstore.registry.limits import CLOCK_STEP_S, HISTORY_SLICE_RECORDS, RESPONSE_COPIES
from kvstore.registry.visibility import ServiceFilter
from kvstore.store.member.reads.metered_read import read_metered
from kvstore.store.statemachine import DELETE, Job, JournalRecord, StateView
from kvstore.store.statemachine.incarnation import is_lost
from kvstore.store.statemachine.limits import JOURNAL_STEP_MAX_MS

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


HistoryScope = ServiceName | InstanceName | str | None
_SPAN_REVISIONS: Final = 16
_INDEXED_PER_QUERY: Final = 65_536
_REMOVALS_MAX: Final = 100_000
"""The maximum number of results of `History.removals`."""
_DECODED_SLICE_RECORDS: Final = 250
"""The number of records that are parsed, or looked up in the store, per event loop iteration."""


class HistoryEvent(NamedTuple):
    """An event in an instance's history."""

    revision: int
    time_ms: int
    """Log time. For a direct write by a client, it can be up to `CLOCK_STEP_S` early."""
    name: InstanceName
    event: str
    """One of registered, updated, unhealthy, recovered, drained, deregistered and expired."""
    reason: Reason
    instance: Instance | None
    """The instance after the event, or its last state if it was removed. None if the value is
    invalid."""


class Removal(NamedTuple):
    """The removal of an instance that existed at an earlier revision."""

    delta: Delta
    earlier: CatalogEntry | None
    """The instance at that revision, or None if the revision is compacted or lost."""


class Removals(NamedTuple):
    """The removals in a range of revisions."""

    found: list[Removal]
    """Oldest first."""
    is_complete: bool
    """False if there were too many, or if the journal lacks a part of the range."""


class PastInstance(NamedTuple):
    """An instance at a past revision."""

    name: InstanceName
    instance: Instance | None
    """None if the instance existed but its state is no longer retained or was invalid."""
    problem: str
    """The reason if `instance` is None, otherwise ""."""


class PastService(NamedTuple):
    """A service at a past revision."""

    revision: int
    time_ms: int
    """Time of the last change up to that revision."""
    instances: list[PastInstance]
    """Sorted by ID."""


class _JournalIndex:
    """Where the journal has records of each service. Queries extend it, so writes pay nothing."""

    def __init__(self) -> None:
        self._spans: dict[int, array[int]] = defaultdict(lambda: array("q"))
        """By `_bucket`, the first revision of each span that has records."""
        self._end = self._added = 0
        """All revisions below `_end` are indexed."""

    def extend(self, view: StateView) -> Job[None]:
        if self._added > _INDEXED_PER_QUERY and (oldest := view.journal_oldest()) is not None:
            self._added = 0
            for spans in self._spans.values():
                del spans[: bisect_left(spans, oldest.revision - _SPAN_REVISIONS)]
        for at, record in enumerate(view.journal(start := self._end), 1):
            self._end, spans = max(self._end, record.revision), self._spans[_bucket(record.key)]
            if not spans or record.revision >= spans[-1] + _SPAN_REVISIONS:
                spans.append(record.revision)
                self._added += 1
            if at > _INDEXED_PER_QUERY and record.revision > start:
                return
            if at % HISTORY_SLICE_RECORDS == 0:
                yield
        self._end = max(self._end, view.revision + 1)

    def search(
        self, view: StateView, prefix: bytes, start: int, stop: int, newest_first: bool
    ) -> Iterator[JournalRecord | None]:
        """Like `view.journal_of`, for the keys of one service."""
        end, spans = min(self._end, stop), self._spans[_bucket(prefix)]
        spans = spans[bisect_left(spans, start - _SPAN_REVISIONS) : bisect_left(spans, end)]
        spans.append(end)  # the rest is not indexed yet
        for first in reversed(spans) if newest_first else spans:
            after = stop if first == end else min(first + _SPAN_REVISIONS, end)
            yield from view.journal_of(prefix, max(first, start), after, newest_first=newest_first)
            yield None


def _bucket(key: bytes) -> int:
    """Hashes the namespace and service in a key, which bounds the size of the index."""
    return hash(tuple(key[len(SERVICES_PREFIX) :].split(b"/", 2)[:2])) % 8192


class History:
    """Reads this member's journal. Results reflect its applied state."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._index = _JournalIndex()

    async def oldest(self) -> tuple[int, int] | None:
        """Returns the revision and time in ms of the oldest record, or None if the journal is
        empty."""

        def reading(view: StateView) -> Job[tuple[int, int] | None]:
            oldest = view.journal_oldest()
            return None if oldest is None else (oldest.revision, oldest.time_ms)
            yield

        return await self._member.kv.read_async(reading, linearizable=False)

    async def revision_at(self, time_ms: int) -> int:
        """Returns a revision with the state at `time_ms`, or 0 if that time predates the
        history."""

        def reading(view: StateView) -> Job[int]:
            oldest = view.journal_oldest()
            return 0 if oldest is None else _revision_at(view, oldest, time_ms)
            yield

        return await self._member.kv.read_async(reading, linearizable=False)

    async def since(
        self,
        of: HistoryScope,
        *,
        revision: int = 0,
        until: int | None = None,
        limit: int = 1_000,
        newest_first: bool = False,
        visible: ServiceFilter | None = None,
    ) -> list[HistoryEvent]:
        """Returns the events with `revision` <= r < `until` for an instance, a service, a namespace
        (a string) or everything (None). Services that are not `visible` are omitted.

        A `revision` of 0 means the start of the journal. A revision before that start is rejected.
        """

        def reading(view: StateView) -> Job[list[HistoryEvent]]:
            if revision:
                _check_retained(view, revision)
            for bound in (revision, until or 0):
                # A bound lies between two revisions, so it can be at either edge of a restore.
                if is_lost(view.lost_revisions, bound - 1):
                    _check_not_lost(view, bound)
            found: list[JournalRecord] = []
            count = 0
            records = yield from self._records(view, of, revision, until, newest_first)
            for at, record in enumerate(records, 1):
                if record is not None and _is_visible_instance(record.key, visible):
                    count += 1
                    if view.may_keep(len(record.value)):
                        found.append(record)
                if count == limit:
                    break
                if at % HISTORY_SLICE_RECORDS == 0:
                    yield
            replaced = yield from self._replaced_values(view, of, found)
            events: list[HistoryEvent] = []
            for at, each in enumerate(found, 1):
                events.append(_to_event(view, each, replaced.get((each.revision, each.sub))))
                if at % _DECODED_SLICE_RECORDS == 0:
                    yield
            return events

        return await read_metered(
            self._member.kv, reading, copies=RESPONSE_COPIES, linearizable=False
        )

    async def removals(
        self, of: HistoryScope, after: int, until: int, visible: ServiceFilter | None = None
    ) -> Removals:
        """Returns the removals up to revision `until` of the instances that existed at revision
        `after`, as far as the journal still has them and their services are `visible`.

        If `after` is compacted, the result can include instances that clients put after it. If a
        restore has skipped it, any instance may have existed, so the result has all later removals.
        """

        def reading(view: StateView) -> Job[Removals]:
            found: dict[bytes, Removal] = {}
            registered_later: set[bytes] = set()
            prefix = _prefix(of)
            is_skipped = is_lost(view.lost_revisions, after)
            is_compacted = after < view.compact_revision and not is_skipped
            # Gaps are short, and many watches resume at once. Building the index would cost more.
            for at, record in enumerate(view.journal_of(prefix, after + 1, until + 1), 1):
                if at % _DECODED_SLICE_RECORDS == 0:
                    yield
                if record is None or record.key in found or not _is_of(record.key, prefix, of):
                    continue
                if visible is not None and not _is_visible_instance(record.key, visible):
                    continue
                if record.op != DELETE:
                    if is_compacted and recorded_reason(record) == REGISTERED:
                        registered_later.add(record.key)
                elif record.key in registered_later:
                    registered_later.remove(record.key)
                elif (removal := _to_removal(view, record, after)) is not None:
                    found[record.key] = removal
                    if len(found) == _REMOVALS_MAX:
                        break
            oldest = view.journal_oldest()
            is_retained = oldest is not None and oldest.revision <= after and not is_skipped
            return Removals(list(found.values()), is_retained and len(found) < _REMOVALS_MAX)

        return await self._member.kv.read_async(reading, linearizable=False)

    def _records(
        self, view: StateView, of: HistoryScope, start: int, stop: int | None, newest_first: bool
    ) -> Job[Iterator[JournalRecord | None]]:
        """Returns an iterator over a scope's records with `start` <= revision < `stop`. It yields
        None for each record that it skips, so that the caller can divide the work."""
        prefix = _prefix(of)
        if isinstance(of, ServiceName | InstanceName):
            yield from self._index.extend(view)
            end = view.revision + 1 if stop is None else stop
            records = self._index.search(view, prefix, start, end, newest_first)
        else:
            records = view.journal_of(prefix, start, stop, newest_first=newest_first)
        return (
            each if each is not None and _is_of(each.key, prefix, of) else None for each in records
        )

    def _replaced_values(
        self, view: StateView, of: HistoryScope, records: Sequence[JournalRecord]
    ) -> Job[dict[tuple[int, int], bytes]]:
        """Returns the values that the puts without a recorded reason replaced, by (revision, sub).
        A put that created its key has none.

        The store has them until it is compacted. Then the key's preceding record has the value.
        """
        values: dict[tuple[int, int], bytes] = {}
        compacted: set[tuple[int, int]] = set()
        for at, put in enumerate(records, 1):
            if put.op != DELETE and recorded_reason(put) is None:
                if put.revision <= view.compact_revision:
                    compacted.add((put.revision, put.sub))
                elif (stored := view.previous(put.key, put.revision - 1)) is not None:
                    values[put.revision, put.sub] = KeyValue.FromString(stored).value
            if at % _DECODED_SLICE_RECORDS == 0:
                yield
        if not compacted:
            return values

        waiting: dict[bytes, JournalRecord] = {}  # the puts whose preceding record comes next
        earlier = yield from self._records(view, of, 0, max(compacted)[0] + 1, True)
        for at, record in enumerate(earlier, 1):
            if record is not None:
                later = waiting.pop(record.key, None)
                if later is not None and record.op != DELETE:
                    values[later.revision, later.sub] = record.value
                if (record.revision, record.sub) in compacted:
                    compacted.remove((record.revision, record.sub))
                    waiting[record.key] = record
            if not (compacted or waiting):
                break
            if at % HISTORY_SLICE_RECORDS == 0:
                yield
        for at, put in enumerate(waiting.values(), 1):
            if _replaced_unknown_value(view, put):
                values[put.revision, put.sub] = put.value  # which makes it a plain update
            if at % _DECODED_SLICE_RECORDS == 0:
                yield
        return values

    async def at(
        self,
        service: ServiceName,
        *,
        revision: int | None = None,
        time_ms: int | None = None,
    ) -> PastService:
        """Returns a service's instances at a revision or time. Raises OUT_OF_RANGE if that is no
        longer retained."""
        assert (revision is None) != (time_ms is None), "pass exactly one of revision and time_ms"

        def reading(view: StateView) -> Job[PastService]:
            at = self._required_revision(view, time_ms) if time_ms is not None else revision
            assert at is not None
            if at > view.revision:
                raise EtcdError(
                    Code.OUT_OF_RANGE,
                    f"revision {at} is in the future: the store is at {view.revision}",
                )
            if at < 1:
                raise EtcdError(
                    Code.INVALID_ARGUMENT, f"invalid revision {at}: revisions start at 1"
                )
            _check_not_lost(view, at)
            if at < view.compact_revision:
                values = yield from _from_journal(view, self._index, service, at)
            else:
                values = yield from _from_store(view, service, at)
            if at < view.compact_revision and not view.may_keep(
                sum(map(len, filter(None, values.values())))
            ):
                values = {}
            newest = next(view.journal(0, at + 1, newest_first=True), None)
            instances = [
                _past_instance(key, value and _without_secrets(view, key, value))
                for key, value in sorted(values.items())
            ]
            return PastService(at, newest.time_ms if newest is not None else 0, instances)

        return await read_metered(
            self._member.kv, reading, copies=RESPONSE_COPIES, linearizable=False
        )

    def _required_revision(self, view: StateView, time_ms: int) -> int:
        """Like `revision_at`, but raises if the history cannot tell."""
        if (oldest := view.journal_oldest()) is None:
            return view.revision
        revision = _revision_at(view, oldest, time_ms)
        following = next(view.journal(revision + 1), None)
        dated_ms = min(following.time_ms, self._member.machine.clock_ms) if following else 0
        if dated_ms > self._member.wall_ms() + JOURNAL_STEP_MAX_MS:
            raise EtcdError(
                Code.OUT_OF_RANGE,
                f"cannot find that time: later history is dated {rfc3339(dated_ms)}; correct the "
                "members' clocks",
            )
        if not revision:
            raise _too_old(oldest)
        return revision


def _prefix(of: HistoryScope) -> bytes:
    match of:
        case InstanceName():
            return instance_key(of)
        case ServiceName():
            return service_prefix(of)
        case str():
            return SERVICES_PREFIX + of.encode() + b"/"
        case _:
            return b""


def _is_of(key: bytes, prefix: bytes, of: HistoryScope) -> bool:
    return key == prefix if isinstance(of, InstanceName) else key.startswith(prefix)


def _check_retained(view: StateView, revision: int) -> None:
    """Rejects a revision that predates the journal."""
    oldest = view.journal_oldest()
    if oldest is not None and revision < oldest.revision:
        raise _too_old(oldest)


def _check_not_lost(view: StateView, revision: int) -> None:
    """Rejects a revision that a restore has skipped."""
    for last_before, first_after in view.lost_revisions:
        if last_before < revision < first_after:
            raise EtcdError(
                Code.OUT_OF_RANGE,
                f"revision {revision} was lost in a restore from a backup; the history has the "
                f"revisions up to {last_before} and from {first_after}",
            )


def _too_old(oldest: JournalRecord) -> EtcdError:
    return EtcdError(
        Code.OUT_OF_RANGE,
        f"history is available only since {rfc3339(oldest.time_ms)} (revision {oldest.revision})",
    )


def _revision_at(view: StateView, oldest: JournalRecord, time_ms: int) -> int:
    """Returns a revision with the state at `time_ms`, or 0 if that time predates the journal.

    Log time increases between two corrections. If several of these periods include `time_ms`, all
    but one had a wrong clock and probably jumped over it, so the closest earlier change is chosen.
    """
    found = [(-1, 0)]
    first, start_ms = oldest.revision, oldest.time_ms
    for last, end_ms, corrected_ms in (*view.clock_corrections(), (view.revision, time_ms, 0)):
        if oldest.revision <= last <= view.revision:
            if start_ms <= time_ms <= end_ms + CLOCK_STEP_S * 1000:  # Log time lags by a step.
                found.append(_search(view, first, last + 1, start_ms, time_ms))
            first, start_ms = last, corrected_ms
    return max(found)[1]


def _search(view: StateView, low: int, stop: int, low_ms: int, time_ms: int) -> tuple[int, int]:
    """Finds the last change up to `time_ms` by binary search. Returns its time, and a revision
    below `stop` with its state."""
    high = stop
    # Invariant: `low` is not after `time_ms`, and all records from `high` on are.
    while high - low > 1:
        middle = (low + high) // 2
        record = next(view.journal(middle, stop), None)
        if record is not None and record.time_ms <= time_ms:
            low, low_ms = record.revision, record.time_ms
        else:
            high = middle
    # Nothing changes until the next record, so pick the latest revision, which is the least likely
    # to be compacted.
    following = next(view.journal(low + 1, stop), None)
    return low_ms, (stop if following is None else following.revision) - 1


def _from_store(
    view: StateView, service: ServiceName, revision: int
) -> Job[dict[bytes, bytes | None]]:
    """Returns a service's keys and values at a revision that is not compacted."""
    values: dict[bytes, bytes | None] = {}
    start = service_prefix(service)
    end = start[:-1] + bytes((start[-1] + 1,))
    while True:
        request = RangeRequest(
            key=start, range_end=end, revision=revision, limit=HISTORY_SLICE_RECORDS
        )
        response = yield from view.range(request)
        page = RangeResponse.FromString(response.body)
        values.update((kv.key, kv.value) for kv in page.kvs)
        if not page.more:
            return values
        start = page.kvs[-1].key + b"\0"
        yield


def _from_journal(
    view: StateView, index: _JournalIndex, service: ServiceName, revision: int
) -> Job[dict[bytes, bytes | None]]:
    """Reconstructs a service's keys and values at a compacted revision. A value of None is unknown.

    An instance with records up to that revision has the state of the last one. An instance with
    only later records existed if the first is its deletion, or if it was registered earlier. An
    instance without records has its current state.
    """
    _check_retained(view, revision)
    prefix = service_prefix(service)
    values: dict[bytes, bytes | None] = {}
    seen: dict[bytes, None] = {}
    newest = next(view.journal(0, revision + 1, newest_first=True), None)
    time_ms = newest.time_ms if newest is not None else 0
    yield from index.extend(view)
    for at, record in enumerate(index.search(view, prefix, 0, view.revision + 1, False), 1):
        if at % HISTORY_SLICE_RECORDS == 0:
            yield
        if record is None or not record.key.startswith(prefix):
            continue
        if record.revision <= revision:
            if record.op == DELETE:
                values.pop(record.key, None)
            else:
                values[record.key] = record.value
        elif record.key not in seen:
            if record.op == DELETE:
                values[record.key] = record.value
            else:
                later = _past_instance(record.key, record.value).instance
                if later is not None and later.registered_ms <= time_ms:
                    values[record.key] = None
        seen[record.key] = None
    present = yield from _from_store(view, service, view.revision)
    values.update((key, value) for key, value in present.items() if key not in seen)
    return values


def _past_instance(key: bytes, value: bytes | None) -> PastInstance:
    try:
        name = split_key(key)
    except ValidationError as error:
        return PastInstance(InstanceName("", "", key.decode("utf-8", "replace")), None, str(error))
    if value is None:
        return PastInstance(name, None, "its state at that time is no longer retained")
    try:
        return PastInstance(name, decode(value, name), "")
    except ValidationError as error:
        return PastInstance(name, None, str(error))


def _without_secrets(view: StateView, key: bytes, value: bytes) -> bytes:
    """Encrypts the check secrets in a value that was stored before the cluster did so."""
    if not (view.auth.check_key and b'checks"' in value):
        return value
    if (instance := _past_instance(key, value).instance) is None:
        return value
    try:
        encrypted = encrypt_checks(instance, view.auth.check_key)
    except ValidationError:
        encrypted = instance._replace(checks=())
    return value if encrypted is instance else encode(encrypted, sys.maxsize)


def _instance_name(key: bytes) -> InstanceName | None:
    """Returns None if the key is not an instance key."""
    try:
        return split_key(key)
    except ValidationError:
        return None


def _is_visible_instance(key: bytes, visible: ServiceFilter | None) -> bool:
    name = _instance_name(key)
    return name is not None and (visible is None or visible.includes(name.of))


def _replaced_unknown_value(view: StateView, put: JournalRecord) -> bool:
    """Returns whether a key's oldest record is known to have changed a key that already existed."""
    stored = view.previous(put.key, view.compact_revision)
    created: int = 0 if stored is None else KeyValue.FromString(stored).create_revision
    if 0 < created <= put.revision:
        return created < put.revision
    instance = _past_instance(put.key, put.value).instance
    return instance is not None and 0 < instance.registered_ms < instance.changed_ms


def _to_delta(view: StateView, record: JournalRecord, replaced: bytes | None) -> Delta:
    """Converts a journal record of an instance key, given the value that it replaced."""
    name = split_key(record.key)
    entry = CatalogEntry(name, _without_secrets(view, record.key, record.value), record.revision, 0)
    if record.op == DELETE:
        return Delta(record.revision, entry, None, recorded_reason(record))
    replaced = replaced and _without_secrets(view, record.key, replaced)
    before = None if replaced is None else CatalogEntry(name, replaced, 0, 0)
    return Delta(record.revision, before, entry, recorded_reason(record))


def _to_event(view: StateView, record: JournalRecord, replaced: bytes | None) -> HistoryEvent:
    """Converts a journal record of an instance key to an event."""
    delta = _to_delta(view, record, replaced)
    entry = delta.after or delta.before
    assert entry is not None
    return HistoryEvent(
        record.revision, record.time_ms, delta.name, delta.event, delta.reason, entry.instance
    )


def _to_removal(view: StateView, record: JournalRecord, after: int) -> Removal | None:
    """Converts the record of a deletion. Returns None if the key was no instance at `after`."""
    name = _instance_name(record.key)
    if name is None:
        return None
    if after < view.compact_revision or is_lost(view.lost_revisions, after):
        return Removal(_to_delta(view, record, None), None)
    earlier = _stored_entry(view, name, after)
    if earlier is None:
        return None
    # Unlike the journal, the store has the lease and the revisions of the last state.
    last = _stored_entry(view, name, record.revision - 1)
    return Removal(Delta(record.revision, last or earlier, None, recorded_reason(record)), earlier)


def _stored_entry(view: StateView, name: InstanceName, revision: int) -> CatalogEntry | None:
    """Returns an instance's entry at a revision that is not compacted, or None if it had none."""
    stored = view.previous(instance_key(name), revision)
    if stored is None:
        return None
    kv = KeyValue.FromString(stored)
    value = _without_secrets(view, instance_key(name), kv.value)
    return CatalogEntry(name, value, kv.mod_revision, kv.lease, kv.create_revision)
