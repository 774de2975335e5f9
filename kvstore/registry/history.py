"""Queries the registry's history: the instances at a past time or revision, and the events since.

The source is the journal (`kvstore.store.statemachine.change_journal`), which outlives compaction.
For a revision that is not compacted, instances are read from the store; for an earlier one, from
each instance's last journal record. A query beyond the retained history fails with OUT_OF_RANGE,
and the error reports where the journal starts.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.errors import Code, EtcdError
from kvstore.model.instances import Instance, Reason, ValidationError, decode
from kvstore.model.names import (
    SERVICES_PREFIX,
    InstanceName,
    ServiceName,
    instance_key,
    service_prefix,
    split_key,
)
from kvstore.model.times import rfc3339
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.registry.lifecycle import event_of, reason_of
from kvstore.registry.limits import CLOCK_STEP_S, HISTORY_SLICE_RECORDS
from kvstore.store.statemachine import DELETE, Job, JournalRecord, StateView
from kvstore.store.statemachine.limits import JOURNAL_STEP_MAX_MS

if TYPE_CHECKING:
    from kvstore.store.node.node import Node


HistoryScope = ServiceName | InstanceName | str | None
_SPAN_REVISIONS: Final = 16
_INDEXED_PER_QUERY: Final = 65_536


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

    def __init__(self, node: Node) -> None:
        self._node = node
        self._index = _JournalIndex()

    async def oldest(self) -> tuple[int, int] | None:
        """Returns the revision and time in ms of the oldest record, or None if the journal is
        empty."""

        def reading(view: StateView) -> Job[tuple[int, int] | None]:
            oldest = view.journal_oldest()
            return None if oldest is None else (oldest.revision, oldest.time_ms)
            yield

        return await self._node.kv.read_async(reading, linearizable=False)

    async def revision_at(self, time_ms: int) -> int:
        """Returns a revision with the state at `time_ms`, or 0 if that time predates the
        history."""

        def reading(view: StateView) -> Job[int]:
            oldest = view.journal_oldest()
            return 0 if oldest is None else _revision_at(view, oldest, time_ms)
            yield

        return await self._node.kv.read_async(reading, linearizable=False)

    async def since(
        self,
        of: HistoryScope,
        *,
        revision: int = 0,
        until: int | None = None,
        limit: int = 1_000,
        newest_first: bool = False,
    ) -> list[HistoryEvent]:
        """Returns the events with `revision` <= r < `until` for an instance, a service, a namespace
        (a string) or everything (None).

        A `revision` of 0 means the start of the journal. A revision before that start is rejected.
        """

        def reading(view: StateView) -> Job[list[HistoryEvent]]:
            if revision:
                _check_retained(view, revision)
            found: list[HistoryEvent] = []
            prefix = _prefix(of)
            records = view.journal_of(prefix, revision, until, newest_first=newest_first)
            if isinstance(of, ServiceName | InstanceName):
                yield from self._index.extend(view)
                stop = view.revision + 1 if until is None else until
                records = self._index.search(view, prefix, revision, stop, newest_first)
            for at, record in enumerate(records, 1):
                if record is not None and _is_of(record.key, prefix, of):
                    event = _to_event(record)
                    if event is not None:
                        found.append(event)
                if len(found) == limit:
                    break
                if at % HISTORY_SLICE_RECORDS == 0:
                    yield
            return found

        return await self._node.kv.read_async(reading, linearizable=False)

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
            if at < view.compact_revision:
                values = yield from _from_journal(view, self._index, service, at)
            else:
                values = yield from _from_store(view, service, at)
            newest = next(view.journal(0, at + 1, newest_first=True), None)
            instances = [_past_instance(key, value) for key, value in sorted(values.items())]
            return PastService(at, newest.time_ms if newest is not None else 0, instances)

        return await self._node.kv.read_async(reading, linearizable=False)

    def _required_revision(self, view: StateView, time_ms: int) -> int:
        """Like `revision_at`, but raises if the history cannot tell."""
        if (oldest := view.journal_oldest()) is None:
            return view.revision
        revision = _revision_at(view, oldest, time_ms)
        following = next(view.journal(revision + 1), None)
        dated_ms = min(following.time_ms, self._node.machine.clock_ms) if following else 0
        if dated_ms > self._node.wall_ms() + JOURNAL_STEP_MAX_MS:
            raise EtcdError(
                Code.OUT_OF_RANGE,
                f"cannot find that time: later history is dated {rfc3339(dated_ms)}; correct the "
                "members' clocks, and upgrade and start every member",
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


def _to_event(record: JournalRecord) -> HistoryEvent | None:
    """Converts a journal record to an event. Returns None if its key is not an instance key."""
    name, instance, _ = _past_instance(record.key, record.value)
    if not name.service:
        return None
    reason = reason_of(record)
    return HistoryEvent(record.revision, record.time_ms, name, event_of(reason), reason, instance)
