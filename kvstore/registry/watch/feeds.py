"""Change feeds for service watches: a snapshot followed by incremental changes.

    catalog ─deltas─► `Feed` (one per scope and selection) ─batches─► subscribers

Invariants:

1. Subscribers with the same scope and selection share a feed, its batches and their encoding. A
   change is filtered and encoded once, however many subscribers there are.
2. Changes committed in one event loop iteration form one batch. A feed emits a batch only if its
   selected instances changed. A single-service feed receives only that service's changes.
3. A feed retains one copy of its recent batches, and each subscriber is a position in them. A
   subscriber that falls further behind gets a new snapshot, so slow subscribers use no extra
   memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from kvstore.errors import STOPPED
from kvstore.model.instances import Instance, Reason
from kvstore.model.names import InstanceName, ServiceName
from kvstore.model.routability import Capacity, StandbyRule
from kvstore.registry import limits
from kvstore.registry.catalog import (
    Catalog,
    CatalogEntry,
    Delta,
    SelfPreservationRecord,
    Subscription,
)
from kvstore.registry.lookups import chosen_entries, read_entries
from kvstore.registry.selection import Selection

ALL_NAMESPACES: Final = "*"

Scope = ServiceName | str
"""A service, a namespace or `ALL_NAMESPACES`."""

_ENTERED: Final = Reason("updated", "selected because other instances changed")
_LEFT: Final = Reason("updated", "no longer selected because other instances changed")


class FeedEvent(NamedTuple):
    """A change to the set of selected instances."""

    event: str
    reason: Reason
    revision: int
    entry: CatalogEntry
    """The current entry, or the last one if the instance was removed."""
    left: bool
    """Whether the instance is no longer selected."""


class Batch:
    """Events that are sent together, or a snapshot if `is_snapshot` is set. Shared and
    immutable."""

    __slots__ = (
        "encoded",
        "encoding",
        "entries",
        "events",
        "first",
        "is_snapshot",
        "revision",
        "self_preservation",
    )

    def __init__(
        self,
        first: int,
        revision: int,
        self_preservation: SelfPreservationRecord | None,
        events: Sequence[FeedEvent] = (),
        entries: Sequence[CatalogEntry] | None = None,
    ) -> None:
        self.first = first
        """The revision of the first event, or 0 for a snapshot."""
        self.revision = revision
        """A subscriber that applies this batch is up to date as of this revision."""
        self.self_preservation = self_preservation
        self.events = events
        self.is_snapshot = entries is not None
        self.entries = entries or ()
        self.encoded: bytes | None = None
        """The batch's protobuf encoding, cached by the front end for all subscribers."""
        self.encoding = asyncio.Lock()


class Progress(NamedTuple):
    """A notification that nothing has changed up to a revision."""

    revision: int
    self_preservation: SelfPreservationRecord | None


class Subscriber:
    """One watch stream. Call `next` until it is closed."""

    def __init__(self, feed: Feed, id_: str) -> None:
        self.feed = feed
        self.id = id_
        """The subscriber ID, or "" if it does not send acknowledgments."""
        self.acked = 0
        self.position = 0
        """The number of the next batch to read from the feed."""
        self.needs_snapshot = True
        """Whether the next message must be a snapshot."""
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
            if isinstance(message, Batch) and message.is_snapshot:
                message = await self.feed.filter_snapshot(message)
            self.sent_at = asyncio.get_running_loop().time()
            return message
        raise STOPPED

    def _take(self) -> Batch | Progress | None:
        feed = self.feed
        if self.resumed is not None:
            batch, self.resumed = self.resumed, None
            return batch
        if self.needs_snapshot or self.position < feed.oldest:
            self.needs_snapshot = False
            feed.flush()
            snapshot = feed.snapshot()
            self.position = feed.end
            self.expect_ack(snapshot)
            return snapshot
        if self.position < feed.end:
            batch = feed.batch(self.position)
            self.position += 1
            return batch
        if self.progress_due:
            self.progress_due = False
            feed.flush()
            # Do not report progress past changes that are committed but not yet sent.
            return feed.progress() if self.position == feed.end else self._take()
        return None

    def wake(self) -> None:
        """Signals that a message may be available."""
        self._woken.set()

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


class Feed:
    """The change feed for one scope and selection."""

    def __init__(
        self,
        catalog: Catalog,
        scope: Scope,
        selection: Selection,
        on_leave: Callable[[Feed, Subscriber], None],
    ) -> None:
        """`on_leave` is called with each subscriber that leaves."""
        self._catalog = catalog
        self._on_leave = on_leave
        self.scope = scope
        self.selection = selection
        self.subscribers: dict[Subscriber, None] = {}
        self.flushes = 0
        """The number of flushes that processed changes."""
        self._batches: deque[Batch] = deque()
        self._events = 0
        self.oldest = 0
        """The number of the oldest retained batch."""
        self._pending: list[Delta] = []
        self._needs_snapshot = False
        self._scheduled = False
        self._waking: Iterator[Subscriber] | None = None
        self._wake_again = False
        self._snapshot: Batch | None = None
        self._selected: dict[ServiceName, dict[str, CatalogEntry]] = {}
        """The selected entries of each changed service, if the selection is not `is_plain`."""
        self._standby = StandbyTracker(catalog, selection)
        service = scope if isinstance(scope, ServiceName) else None
        self._subscription: Subscription = catalog.subscribe(self._on_catalog_change, service)

    @property
    def end(self) -> int:
        """The number of the next batch to be published."""
        return self.oldest + len(self._batches)

    def batch(self, number: int) -> Batch:
        """Returns a retained batch."""
        return self._batches[number - self.oldest]

    def close(self) -> None:
        """Closes the feed after its last subscriber has left."""
        self._subscription.close()
        self._pending.clear()

    def leave(self, subscriber: Subscriber) -> None:
        """Removes a subscriber."""
        self.subscribers.pop(subscriber, None)
        self._on_leave(self, subscriber)

    # ---- from deltas to batches ------------------------------------------------------------

    def _on_catalog_change(self, deltas: Sequence[Delta] | None) -> None:
        """Queues catalog changes and schedules a flush. Runs while entries are being applied."""
        if deltas is None:
            self._needs_snapshot = True
        else:
            self._pending += (delta for delta in deltas if self.covers(delta.name.of))
        if (self._needs_snapshot or self._pending) and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._scheduled_flush)

    def covers(self, service: ServiceName) -> bool:
        """Returns whether a service is in this feed's scope."""
        scope = self.scope
        if isinstance(scope, ServiceName):
            return service == scope
        return scope in (ALL_NAMESPACES, service.namespace)

    def _scheduled_flush(self) -> None:
        self._scheduled = False
        self.flush()

    def flush(self) -> None:
        """Publishes a batch if the pending changes affect the selected instances."""
        if self._needs_snapshot:
            self._needs_snapshot = False
            self._pending.clear()
            self._selected.clear()
            self._standby.clear()
            for subscriber in self.subscribers:
                subscriber.needs_snapshot = True
                subscriber.resumed = None
            self._wake()
            return
        if not self._pending:
            return
        deltas, self._pending = self._pending, []
        self.flushes += 1
        events = (
            self._plain(deltas, self._standby)
            if self.selection.is_plain
            else self._diff_events(deltas)
        )
        if events:
            self._publish(
                Batch(events[0].revision, deltas[-1].revision, self.self_preservation(), events)
            )

    def had_standby(self, deltas: Sequence[Delta]) -> bool:
        """Returns whether a single-service watch omitted standby instances before these changes."""
        if not (self.selection.omits_standby and isinstance(self.scope, ServiceName)):
            return False
        return any(StandbyTracker(self._catalog, self.selection).advance(self.scope, deltas).before)

    def replay(self, deltas: Sequence[Delta]) -> list[FeedEvent]:
        """Returns the events for all changes since a revision. The selection must be `is_plain`."""
        return self._plain(deltas, StandbyTracker(self._catalog, self.selection))

    def _plain(self, deltas: Sequence[Delta], standby: StandbyTracker) -> list[FeedEvent]:
        if not self.selection.omits_standby:
            return plain_events(deltas, self.selection)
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
            if was or now:
                events.append(_event(delta, left=not now))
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
                    events.append(
                        FeedEvent("updated", _LEFT if left else _ENTERED, revision, entry, left)
                    )
        events.sort(key=lambda event: event.revision)
        return events

    def _publish(self, batch: Batch) -> None:
        self._batches.append(batch)
        self._events += len(batch.events)
        while self._events > limits.SUBSCRIBER_EVENTS_MAX and len(self._batches) > 1:
            self._drop_oldest()
        for subscriber in self.subscribers:
            subscriber.expect_ack(batch)
        self._wake()

    def _drop_oldest(self) -> None:
        self._events -= len(self._batches.popleft().events)
        self.oldest += 1

    def trim(self) -> None:
        """Drops the batches that all subscribers have read, and the cached snapshot."""
        self._snapshot = None
        slowest = min((each.position for each in self.subscribers), default=self.end)
        while self.oldest < slowest:
            self._drop_oldest()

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
            before = self._selected.pop(name, None) or self._choose(name, service_deltas)
            after = self._choose(name)
            if after:
                self._selected[name] = after
            changed = {delta.name.id for delta in service_deltas}
            for delta in service_deltas:
                id_ = delta.name.id
                if id_ in before or id_ in after:
                    events.append(_event(delta, left=id_ not in after))
            revision = service_deltas[-1].revision
            for id_, entry in after.items():
                if id_ not in before and id_ not in changed:
                    events.append(FeedEvent("updated", _ENTERED, revision, entry, left=False))
            for id_, entry in before.items():
                if id_ not in after and id_ not in changed:
                    events.append(FeedEvent("updated", _LEFT, revision, entry, left=True))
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
        self._snapshot = Batch(0, snapshot.revision, snapshot.self_preservation, (), selected)
        return self._snapshot

    def progress(self) -> Progress:
        """Returns the progress notification for a subscriber that has read every batch."""
        return Progress(self._catalog.revision, self.self_preservation())

    def self_preservation(self) -> SelfPreservationRecord | None:
        """Returns the self-preservation record of a single-service feed, if any."""
        if not isinstance(self.scope, ServiceName):
            return None
        return self._catalog.self_preservation.get(self.scope)


def plain_events(deltas: Iterable[Delta], selection: Selection) -> list[FeedEvent]:
    """Returns the events for a selection that evaluates each instance independently."""
    events: list[FeedEvent] = []
    for delta in deltas:
        was = _taken(selection, delta.before) is not None
        now = _taken(selection, delta.after) is not None
        if was or now:
            events.append(_event(delta, left=not now))
    return events


def _by_service(deltas: Sequence[Delta]) -> dict[ServiceName, list[Delta]]:
    groups: dict[ServiceName, list[Delta]] = {}
    for delta in deltas:
        groups.setdefault(delta.name.of, []).append(delta)
    return groups


def _taken(selection: Selection, entry: CatalogEntry | None) -> Instance | None:
    """Returns the entry's instance if a plain selection includes it, ignoring standby."""
    instance = None if entry is None else entry.instance
    return instance if instance is not None and selection.takes(instance) else None


def _event(delta: Delta, *, left: bool) -> FeedEvent:
    entry = delta.after
    if entry is None or entry.instance is None:
        # Removed, or overwritten with an invalid value.
        entry = delta.before
    assert entry is not None
    return FeedEvent(delta.event, delta.reason, delta.revision, entry, left)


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

    def clear(self) -> None:
        """Discards the totals after the catalog was reloaded."""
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
