"""Change feeds for service watches: a snapshot followed by incremental changes.

    catalog ─deltas─► `Feed` (one per `FeedKey` and scope) ─batches─► subscribers

Invariants:

1. Subscribers with the same scope, selection and readable services share a feed, its batches and
   their encoding. A change is filtered and encoded once, however many subscribers there are.
2. Changes committed in one event loop iteration form one batch. A feed emits a batch only if its
   selected instances changed. A single-service feed receives only that service's changes.
3. A feed retains one copy of its recent batches, and each subscriber is a position in them. A
   subscriber that falls further behind gets a new snapshot, so slow subscribers use no extra
   memory.
4. A subscriber receives the removal of every instance that was reported to it (see `events`). A
   snapshot that follows a gap has the removals in that gap, which are read from the journal. If
   the journal may lack some, the snapshot also names the instances outside the selection, so that
   the subscriber can tell which are gone.
5. Everything that a feed keeps is charged to the member's account (see `feed_memory`).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from kvstore.errors import STOPPED
from kvstore.model.instances import Instance
from kvstore.model.names import InstanceName, ServiceName
from kvstore.model.routability import Capacity, StandbyRule
from kvstore.registry import limits
from kvstore.registry.catalog import Catalog, CatalogEntry, Delta, SelfPreservationRecord
from kvstore.registry.history import History
from kvstore.registry.lookups import chosen_entries, read_entries
from kvstore.registry.selection import Selection
from kvstore.registry.visibility import ServiceFilter
from kvstore.registry.watch.events import EventBuilder, FeedEvent
from kvstore.registry.watch.feed_memory import ITEM_BYTES, FeedMemory
from kvstore.store.member.indexes.indexer import Indexer

ALL_NAMESPACES: Final = "*"

Scope = ServiceName | str
"""A service, a namespace or `ALL_NAMESPACES`."""

FeedKey = tuple[Selection, ServiceFilter | None]
"""What distinguishes the feeds of one scope."""

_VARIANTS_MAX: Final = 16
"""The maximum number of cached variants of a batch or a snapshot."""


class Batch:
    """Events that are sent together, or a snapshot if `is_snapshot` is set. Shared and
    immutable."""

    __slots__ = (
        "_left_at",
        "_variants",
        "encoded",
        "encoding",
        "entries",
        "events",
        "first",
        "is_snapshot",
        "revision",
        "self_preservation",
        "size_bytes",
        "unselected",
    )

    def __init__(
        self,
        first: int,
        revision: int,
        self_preservation: SelfPreservationRecord | None,
        events: Sequence[FeedEvent] = (),
        entries: Sequence[CatalogEntry] | None = None,
        unselected: Sequence[InstanceName] | None = None,
    ) -> None:
        self.first = first
        """The revision of the first event, or 0 for a snapshot."""
        self.revision = revision
        """A subscriber that applies this batch is up to date as of this revision."""
        self.self_preservation = self_preservation
        self.events = events
        self.is_snapshot = entries is not None
        self.entries = entries or ()
        self.unselected = unselected
        """The other instances in the scope, if this is a snapshot that may lack final events."""
        self.size_bytes = 0
        """An estimate of its memory once it is encoded, if a feed keeps it."""
        self.encoded: bytes | None = None
        """The batch's protobuf encoding, cached by the front end for all subscribers."""
        self.encoding = asyncio.Lock()
        self._left_at = sorted([event.left_at for event in events if event.left_at])
        self._variants: dict[int, Batch] = {}
        """Copies without some of the final events, by the number of omitted events."""

    def for_watch(self, started_at: int) -> Batch | None:
        """Returns the part of the batch that concerns a watch whose first snapshot had this
        revision, or None. Watches that receive the same events share the result."""
        if not self._left_at or started_at < self._left_at[0]:
            return self
        omitted = bisect_right(self._left_at, started_at)
        if omitted == len(self.events):
            return None
        variant = self._variants.get(omitted)
        if variant is None:
            events = [event for event in self.events if event.concerns(started_at)]
            variant = Batch(events[0].revision, self.revision, self.self_preservation, events)
            if len(self._variants) < _VARIANTS_MAX:
                self._variants[omitted] = variant
        return variant


class Progress(NamedTuple):
    """A notification that nothing has changed up to a revision."""

    revision: int
    self_preservation: SelfPreservationRecord | None


class Subscriber:
    """One watch stream. Call `next` until it is closed."""

    def __init__(self, feed: Feed, id_: str, after_revision: int = 0) -> None:
        self.feed = feed
        self.revision = after_revision
        """The revision of the last message, on this stream or the one that it resumes, or 0."""
        self.started_at = 0
        """The revision of the watch's first snapshot. It is 0 until that is sent, and for a resumed
        watch, which may have started at any time."""
        self.id = id_
        """The subscriber ID, or "" if it does not send acknowledgments."""
        self.acked = 0
        self.position = 0
        """The number of the next batch to read from the feed."""
        self.needs_snapshot = True
        """Whether the next message must be a snapshot."""
        self.permissions_changed = False
        """Whether the client may hold instances that it may no longer read. The next snapshot then
        names all that remain."""
        self.resumed: Batch | None = None
        self.progress_due = False
        self.sent_at = 0.0
        self.closed = False
        self._unacked: deque[tuple[int, int]] = deque()
        """First and last revision of each unacknowledged batch, oldest first."""
        self._woken = asyncio.Event()

    async def next(self) -> Batch | Progress:
        """Waits for the next message. Raises STOPPED when the member shuts down."""
        while not self.closed:
            self._woken.clear()
            message = self._take()
            if message is None:
                await self._woken.wait()
                continue
            previous, self.revision = self.revision, message.revision
            if isinstance(message, Batch) and message.is_snapshot:
                if not previous:
                    self.started_at = message.revision
                registered = message.entries
                message = await self.feed.filter_snapshot(message)
                if 0 < previous < message.revision:
                    message = await self.feed.add_removals(message, previous, registered)
                if self.permissions_changed:
                    self.permissions_changed = False
                    message = _with_unselected(message, message.events, registered)
            self.sent_at = asyncio.get_running_loop().time()
            return message
        raise STOPPED

    def _take(self) -> Batch | Progress | None:
        feed = self.feed
        if self.resumed is not None:
            resumed, self.resumed = self.resumed, None
            return resumed
        if self.needs_snapshot or self.position < feed.oldest:
            feed.flush()  # If this restarts the feed, the subscriber must not count as current.
            self.needs_snapshot = False
            snapshot = feed.snapshot()
            self.position = feed.end
            self.expect_ack(snapshot)
            return snapshot
        while self.position < feed.end:
            batch = feed.batch(self.position).for_watch(self.started_at)
            self.position += 1
            if batch is not None:
                return batch
        if self.progress_due:
            self.progress_due = False
            feed.flush()
            # Do not report progress past changes that are committed but not yet sent.
            return feed.progress() if self.is_current else self._take()
        return None

    @property
    def is_current(self) -> bool:
        """Whether the subscriber has taken everything that the feed has published."""
        return self.position == self.feed.end and not self.needs_snapshot and self.resumed is None

    def wake(self) -> None:
        """Signals that a message may be available."""
        self._woken.set()

    def request_progress(self) -> None:
        """Makes `next` return a progress notification, unless it has other messages."""
        self.progress_due = True
        self.wake()

    def close(self) -> None:
        """Closes the stream. Idempotent."""
        if not self.closed:
            self.closed = True
            self.feed.leave(self)
            self._woken.set()

    # ---- acknowledgments -----------------------------------------------------------------

    def expect_ack(self, batch: Batch) -> None:
        """Records that the subscriber must acknowledge a batch."""
        if not self.id:
            return
        first = batch.first
        if len(self._unacked) >= _UNACKED_MAX:
            first = min(first, self._unacked.pop()[0])
        self._unacked.append((first, batch.revision))

    def ack(self, revision: int) -> None:
        """Records that the subscriber has applied everything up to `revision`."""
        self.acked = max(self.acked, revision)
        while self._unacked and self._unacked[0][1] <= self.acked:
            self._unacked.popleft()

    def has_acked(self, revision: int) -> bool:
        """Returns whether the subscriber has acknowledged all relevant changes up to `revision`."""
        if self.acked >= revision:
            return True
        return not self.needs_snapshot and all(first > revision for first, _ in self._unacked)


_UNACKED_MAX: Final = 256
"""Maximum number of unacknowledged batches tracked individually per subscriber."""


class _Gap:
    """The snapshot that ends a gap. The first subscriber that needs it builds it."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self.building = asyncio.Lock()
        self.snapshot: Batch | None = None


class Feed:
    """The change feed for one scope, selection and set of readable services."""

    def __init__(
        self,
        catalog: Catalog,
        history: History,
        scope: Scope,
        selection: Selection,
        visible: ServiceFilter | None,
        on_leave: Callable[[Feed, Subscriber], None],
    ) -> None:
        """`on_leave` is called with each subscriber that leaves. Raises TOO_MANY_REQUESTS."""
        self._memory = FeedMemory()
        self._is_closed = False
        self._catalog = catalog
        self._history = history
        self._on_leave = on_leave
        self.scope = scope
        self.selection = selection
        self.visible = visible
        """The services in the scope that the subscribers may read, or None for all."""
        self.subscribers: dict[Subscriber, None] = {}
        self.flushes = 0
        """The number of flushes that processed changes."""
        self._batches: deque[Batch] = deque()
        self._events = self._batch_bytes = 0
        self.oldest = 0
        """The number of the oldest retained batch."""
        self._pending: list[Delta] = []
        self._needs_snapshot = False
        self._scheduled = False
        self._waking: Iterator[Subscriber] | None = None
        self._wake_again = False
        self._snapshot: Batch | None = None
        self._gaps: dict[tuple[int, int], _Gap] = {}
        """Recent gaps, by the revisions before and after them."""
        self._builder = EventBuilder(selection, catalog.revision)
        self._selected: dict[ServiceName, dict[str, CatalogEntry]] = {}
        """The selected entries of each changed service, if the selection is not `is_plain`."""
        self._selected_count = 0
        self._standby = StandbyTracker(catalog, selection)
        service = scope if isinstance(scope, ServiceName) else None
        indexer = catalog.follow(
            "watch feed",
            self._on_catalog_change,
            service=service,
            events_only=True,
            on_gap=self._on_gap,
        )
        indexer.start()
        self._indexer: Indexer[Delta] | None = indexer

    @property
    def end(self) -> int:
        """The number of the next batch to be published."""
        return self.oldest + len(self._batches)

    def batch(self, number: int) -> Batch:
        """Returns a retained batch."""
        return self._batches[number - self.oldest]

    def close(self) -> None:
        """Closes the feed after its last subscriber has left."""
        if self._indexer is not None:
            self._indexer.stop()
            self._indexer = None  # breaks the reference cycle
        self._pending.clear()
        self._is_closed = True
        self._memory.release()

    def leave(self, subscriber: Subscriber) -> None:
        """Removes a subscriber."""
        self.subscribers.pop(subscriber, None)
        self._on_leave(self, subscriber)

    # ---- from deltas to batches ------------------------------------------------------------

    def _on_catalog_change(self, deltas: Sequence[Delta]) -> None:
        """Queues catalog changes and schedules a flush. Runs while entries are being applied."""
        self._pending += (delta for delta in deltas if self.covers(delta.name.of))
        if self._pending:
            self._schedule_flush()

    def _on_gap(self) -> None:
        self._needs_snapshot = True
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._scheduled_flush)

    def covers(self, service: ServiceName) -> bool:
        """Returns whether a service is in this feed's scope, and readable."""
        scope = self.scope
        if isinstance(scope, ServiceName):
            return service == scope
        if scope not in (ALL_NAMESPACES, service.namespace):
            return False
        return self.visible is None or self.visible.includes(service)

    def _scheduled_flush(self) -> None:
        self._scheduled = False
        self.flush()

    def flush(self) -> None:
        """Publishes a batch if the pending changes affect the selected instances."""
        if self._needs_snapshot:
            self._restart()
            return
        if not self._pending:
            return
        deltas, self._pending = self._pending, []
        self.flushes += 1
        events = (
            self._plain(deltas, self._standby, self._builder)
            if self.selection.is_plain
            else self._diff_events(deltas)
        )
        if events:
            batch = Batch(events[0].revision, deltas[-1].revision, self.self_preservation(), events)
            if any(batch.for_watch(each.started_at) is not None for each in self.subscribers):
                self._publish(batch)
        self._charge()

    def _restart(self) -> None:
        """Sends every subscriber a snapshot, because the feed lacks some changes."""
        self._needs_snapshot = False
        self._pending.clear()
        self._discard_selected()
        self._standby.clear()
        self._builder = EventBuilder(self.selection, self._catalog.revision)
        # These subscribers are equally up to date. With the same gap, they share one message.
        current = [each for each in self.subscribers if each.is_current]
        newest = max([each.revision for each in current], default=0)
        for subscriber in current:
            subscriber.revision = newest
        for subscriber in self.subscribers:
            subscriber.needs_snapshot = True
            subscriber.resumed = None
        self._wake()

    def had_standby(self, deltas: Sequence[Delta]) -> bool:
        """Returns whether a single-service watch omitted standby instances before these changes."""
        if not (self.selection.omits_standby and isinstance(self.scope, ServiceName)):
            return False
        return any(StandbyTracker(self._catalog, self.selection).advance(self.scope, deltas).before)

    def replay(self, deltas: Sequence[Delta], after: int) -> list[FeedEvent]:
        """Returns the events for all changes since a revision. The selection must be `is_plain`."""
        standby = StandbyTracker(self._catalog, self.selection)
        return self._plain(deltas, standby, EventBuilder(self.selection, after))

    def _plain(
        self, deltas: Sequence[Delta], standby: StandbyTracker, builder: EventBuilder
    ) -> list[FeedEvent]:
        """Returns the events for a selection that evaluates each instance independently."""
        if self.selection.omits_standby:
            return self._plain_without_standby(deltas, standby, builder)
        events: list[FeedEvent] = []
        for delta in deltas:
            was = _taken(self.selection, delta.before) is not None
            now = _taken(self.selection, delta.after) is not None
            event = builder.changed(delta, was=was, now=now)
            if event is not None:
                events.append(event)
        return events

    def _plain_without_standby(
        self, deltas: Sequence[Delta], standby: StandbyTracker, builder: EventBuilder
    ) -> list[FeedEvent]:
        touched = _by_service(deltas)
        rules = {
            name: standby.advance(name, service_deltas) for name, service_deltas in touched.items()
        }
        changed: set[InstanceName] = set()
        events: list[FeedEvent] = []
        for delta in deltas:
            before, after = rules[delta.name.of]
            old, new = _taken(self.selection, delta.before), _taken(self.selection, delta.after)
            # An earlier change in this batch has already moved the instance to the new rule.
            previous = after if delta.name in changed else before
            changed.add(delta.name)
            was = old is not None and not previous.excludes(old)
            now = new is not None and not after.excludes(new)
            event = builder.changed(delta, was=was, now=now)
            if event is not None:
                events.append(event)
        for name, (before, after) in rules.items():
            if before == after:
                continue
            revision = touched[name][-1].revision
            for entry in self._catalog.entries(name):
                instance = _taken(self.selection, entry)
                if instance is None or entry.name in changed:
                    continue
                left = after.excludes(instance)
                if left != before.excludes(instance):
                    events.append(builder.moved(entry, revision, left=left))
        events.sort(key=lambda event: event.revision)
        return events

    def _publish(self, batch: Batch) -> None:
        self._batches.append(batch)
        self._events += len(batch.events)
        batch.size_bytes = _size_bytes([event.entry for event in batch.events])
        self._batch_bytes += batch.size_bytes
        while self._events > limits.SUBSCRIBER_EVENTS_MAX and len(self._batches) > 1:
            self._drop_oldest()
        for subscriber in self.subscribers:
            received = batch.for_watch(subscriber.started_at)
            if received is not None:
                subscriber.expect_ack(received)
        self._wake()

    def _drop_oldest(self) -> None:
        batch = self._batches.popleft()
        self._events -= len(batch.events)
        self._batch_bytes -= batch.size_bytes
        self.oldest += 1

    def trim(self) -> None:
        """Drops the batches that all subscribers have read, and the cached snapshots."""
        self._snapshot = None
        self._gaps.clear()
        slowest = min((each.position for each in self.subscribers), default=self.end)
        while self.oldest < slowest:
            self._drop_oldest()
        self._charge()

    def _charge(self) -> None:
        """Charges what the feed keeps. Without room, its subscribers get snapshots instead."""
        if self._is_closed:
            return
        if not self._memory.has_room(self._kept_bytes()):
            self._snapshot = None
            self._gaps.clear()
            self._discard_selected()
        while self._batches and not self._memory.has_room(self._kept_bytes()):
            self._drop_oldest()
        if not self._memory.has_room(self._kept_bytes()):
            self._restart()
        self._memory.record(self._kept_bytes())

    def _kept_bytes(self) -> int:
        items = self._selected_count + self._builder.unselected_count + self._standby.service_count
        size_bytes = items * ITEM_BYTES + self._batch_bytes
        if self._snapshot is not None:
            size_bytes += self._snapshot.size_bytes
        for gap in self._gaps.values():
            size_bytes += gap.size_bytes
        return size_bytes

    def _discard_selected(self) -> None:
        self._selected.clear()
        self._selected_count = 0

    def _wake(self) -> None:
        """Wakes all subscribers, a limited number per event loop iteration."""
        if self._waking is not None:
            self._wake_again = True
            return
        self._waking = iter(list(self.subscribers))
        self._wake_some()

    def _wake_some(self) -> None:
        assert self._waking is not None
        for _ in range(limits.WAKE_SLICE_SUBSCRIBERS):
            subscriber = next(self._waking, None)
            if subscriber is None:
                self._waking = None
                if self._wake_again:
                    self._wake_again = False
                    self._wake()
                return
            subscriber.wake()
        asyncio.get_running_loop().call_soon(self._wake_some)

    # ---- selections that depend on the whole service -------------------------------------

    def _choose(self, name: ServiceName, undone: Sequence[Delta] = ()) -> dict[str, CatalogEntry]:
        """Returns a service's selected entries as they were before the changes in `undone`."""
        earlier = {delta.name: delta.before for delta in reversed(undone)}
        entries = [entry for entry in self._catalog.entries(name) if entry.name not in earlier]
        entries += [entry for entry in earlier.values() if entry is not None]
        return {entry.name.id: entry for entry in chosen_entries(entries, self.selection)[0]}

    def _diff_events(self, deltas: Sequence[Delta]) -> list[FeedEvent]:
        """Returns events by comparing each changed service's selected instances before and
        after."""
        events: list[FeedEvent] = []
        for name, service_deltas in _by_service(deltas).items():
            known = self._selected.pop(name, {})
            before = known or self._choose(name, service_deltas)
            after = self._choose(name)
            self._selected_count += len(after) - len(known)
            if after:
                self._selected[name] = after
            changed: dict[str, bool] = {}  # whether the subscribers have each instance so far
            for delta in service_deltas:
                id_ = delta.name.id
                was = changed.get(id_, id_ in before)
                now = id_ in after and delta.after is not None and delta.after.instance is not None
                changed[id_] = now
                event = self._builder.changed(delta, was=was, now=now)
                if event is not None:
                    events.append(event)
            revision = service_deltas[-1].revision
            for id_, entry in after.items():
                if id_ not in before and id_ not in changed:
                    events.append(self._builder.moved(entry, revision, left=False))
            for id_, entry in before.items():
                if id_ not in after and id_ not in changed:
                    events.append(self._builder.moved(entry, revision, left=True))
        events.sort(key=lambda event: event.revision)
        return events

    # ---- snapshots -----------------------------------------------------------------------

    def snapshot(self) -> Batch:
        """Returns a snapshot of the scope, with its entries not yet parsed or filtered."""
        catalog = self._catalog
        if isinstance(self.scope, ServiceName):
            names = [self.scope]
        else:
            names = catalog.service_names("" if self.scope == ALL_NAMESPACES else self.scope)
        if self.visible is not None:
            names = [name for name in names if self.covers(name)]
        entries = [entry for name in names for entry in catalog.entries(name)]
        return Batch(0, catalog.revision, self.self_preservation(), (), entries)

    async def filter_snapshot(self, snapshot: Batch) -> Batch:
        """Applies the selection to a snapshot. Subscribers that start at the same revision share
        the result."""
        await read_entries(snapshot.entries)
        selected: list[CatalogEntry] = []
        work = 0
        for _, group in groupby(snapshot.entries, lambda entry: entry.name.of):
            if self._snapshot is not None and self._snapshot.revision == snapshot.revision:
                return self._snapshot
            entries = list(group)
            selected += chosen_entries(entries, self.selection)[0]
            work += len(entries)
            if work >= limits.READING_SLICE_INSTANCES and entries[-1] is not snapshot.entries[-1]:
                work = 0
                await asyncio.sleep(0)
        filtered = Batch(0, snapshot.revision, snapshot.self_preservation, (), selected)
        filtered.size_bytes = _size_bytes(selected)
        self._snapshot = filtered
        self._charge()
        return filtered

    async def add_removals(
        self, snapshot: Batch, after: int, registered: Sequence[CatalogEntry]
    ) -> Batch:
        """Returns a filtered snapshot with the final events that a subscriber has missed since
        revision `after`. `registered` has its entries before filtering. Subscribers with the same
        gap share the result."""
        gap = self._gaps.get((after, snapshot.revision))
        if gap is None:
            if len(self._gaps) >= _VARIANTS_MAX:
                self._gaps.clear()
            gap = self._gaps[after, snapshot.revision] = _Gap(snapshot.size_bytes)
            self._charge()
        await gap.building.acquire()  # Compiled code cannot use `async with`.
        try:
            batch = gap.snapshot or await self._read_gap(snapshot, after, registered)
            gap.snapshot = batch
        finally:
            gap.building.release()
        return batch

    async def _read_gap(
        self, snapshot: Batch, after: int, registered: Sequence[CatalogEntry]
    ) -> Batch:
        scope = None if self.scope == ALL_NAMESPACES else self.scope
        removals = await self._history.removals(scope, after, snapshot.revision, self.visible)
        await read_entries([each.earlier for each in removals.found if each.earlier is not None])
        events = self._builder.missed(removals.found, snapshot.entries)
        if not removals.is_complete:
            return _with_unselected(snapshot, events, registered)
        if not events:
            return snapshot
        return Batch(0, snapshot.revision, snapshot.self_preservation, events, snapshot.entries)

    def progress(self) -> Progress:
        """Returns the progress notification for a subscriber that has read every batch."""
        return Progress(self._catalog.revision, self.self_preservation())

    def self_preservation(self) -> SelfPreservationRecord | None:
        """Returns the self-preservation record of a single-service feed, if any."""
        if not isinstance(self.scope, ServiceName):
            return None
        return self._catalog.self_preservation.get(self.scope)


def _with_unselected(
    snapshot: Batch, events: Sequence[FeedEvent], registered: Sequence[CatalogEntry]
) -> Batch:
    """Returns a snapshot with `events` that also names the `registered` instances that it omits."""
    selected = {entry.name for entry in snapshot.entries}
    unselected = [entry.name for entry in registered if entry.name not in selected]
    return Batch(
        0, snapshot.revision, snapshot.self_preservation, events, snapshot.entries, unselected
    )


def _size_bytes(entries: Sequence[CatalogEntry]) -> int:
    return sum([ITEM_BYTES + len(entry.value) for entry in entries])


def _by_service(deltas: Sequence[Delta]) -> dict[ServiceName, list[Delta]]:
    groups: dict[ServiceName, list[Delta]] = {}
    for delta in deltas:
        groups.setdefault(delta.name.of, []).append(delta)
    return groups


def _taken(selection: Selection, entry: CatalogEntry | None) -> Instance | None:
    """Returns the entry's instance if a plain selection includes it, ignoring standby."""
    instance = None if entry is None else entry.instance
    return instance if instance is not None and selection.takes(instance) else None


# ---- standby ------------------------------------------------------------------------------------
# Tracks which instances are on standby, for watches that omit them.
#
# A change to one instance can put others on standby or end it. Running totals per service detect
# that, so all other changes cost the same regardless of the size of the service.


class RuleChange(NamedTuple):
    """A service's standby rule before and after a batch of changes."""

    before: StandbyRule
    after: StandbyRule


class StandbyTracker:
    """Tracks the standby rule of each service for one selection."""

    def __init__(self, catalog: Catalog, selection: Selection) -> None:
        self._catalog = catalog
        self._selection = selection
        self._capacities: dict[ServiceName, Capacity] = {}

    @property
    def service_count(self) -> int:
        """The number of services whose totals it holds."""
        return len(self._capacities)

    def clear(self) -> None:
        """Discards the totals after a gap."""
        self._capacities.clear()

    def advance(self, service: ServiceName, deltas: Sequence[Delta]) -> RuleChange:
        """Accounts for all changes of a service since the last call; the catalog has them."""
        capacity = self._capacities.pop(service, None)
        if capacity is None:
            capacity = Capacity()
            for entry in self._catalog.entries(service):
                self._add(capacity, entry, 1)
            self._apply(capacity, deltas, -1)
        before = capacity.rule()
        self._apply(capacity, deltas, 1)
        if self._catalog.service(service) is not None:
            self._capacities[service] = capacity
        return RuleChange(before, capacity.rule())

    def _apply(self, capacity: Capacity, deltas: Sequence[Delta], direction: int) -> None:
        for delta in deltas:
            self._add(capacity, delta.before, -direction)
            self._add(capacity, delta.after, direction)

    def _add(self, capacity: Capacity, entry: CatalogEntry | None, count: int) -> None:
        instance = _taken(self._selection, entry)
        if instance is not None:
            capacity.add(instance, count)
