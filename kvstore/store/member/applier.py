"""Applies committed entries to the state machine and delivers their results.

Entries are applied in batches. Each batch is one store transaction and runs in slices, so that
Raft, ticks and disk I/O proceed in between. When a batch commits, all its effects are published
together: the applied index and membership to Raft, results to proposers, events to watchers, and
leases to the lessor. A partly applied batch is never visible.

A small batch of single-key changes is *held* instead of being committed on its own (see `machine`).
It counts as applied, and is flushed to the store with others when writes pause, on a range read, or
when enough changes or ticks have accumulated. etcd's backend batches commits for the same reason: a
commit costs as much as the apply. Held changes that are lost in a crash are replayed from the log.

A batch that turns out to be long (deleting a million keys takes seconds) is restarted in a
transaction that commits in a thread, because the commit alone can take half a second. Proposers of
the entries queued after it get their response as soon as the result is certain (see
`early_responses`).

While compacted versions are about to fill the quota, only one small batch is applied per tick, so
that the sweep can catch up.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import Final

from kvstore.base import faults
from kvstore.base.metrics import FastHistogram, exponential
from kvstore.store.member.leases.countdown import CheckpointCountdown
from kvstore.store.member.leases.lessor import Lessor
from kvstore.store.member.limits import (
    APPLY_BATCH_BYTES,
    APPLY_BATCH_CHANGES,
    APPLY_BATCH_ENTRIES,
    APPLY_SLICE_OPERATIONS,
    APPLY_SLICE_S,
    COMMIT_TIMEOUT_S,
    EARLY_RESPONSE_ENTRIES,
    HELD_BATCH_BYTES,
    HELD_BATCH_ENTRIES,
    HELD_ENTRIES,
    HELD_ENTRY_BYTES,
    HELD_TICK_ENTRIES,
    HELD_TICKS,
    LONG_BATCH_SLICES,
    PREDICT_AFTER_SLICES,
    SLOW_APPLY_S,
)
from kvstore.store.member.log_memory import LogMemory
from kvstore.store.member.writes.early_responses import ResultPredictor
from kvstore.store.member.writes.proposals import Proposals
from kvstore.store.statemachine import (
    ApplyBatch,
    ApplyResult,
    AuthState,
    Change,
    Login,
    StateMachine,
    keys_named,
)
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.statemachine.limits import OBSERVED_CHANGES_MAX, ZNODE_MAGIC
from kvstore.store.storage.errors import StorageError
from kvstore.store.watch.hub import WatchHub
from raft.node import RaftNode
from raft.types import ConfChangeKind, Entry, EntryKind

_LOG = logging.getLogger(__name__)
_KEY_ONLY_KINDS: Final = frozenset(
    bytes((kind,)) for kind in (CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN)
)
"""Entry kinds (by first byte) that affect only their proposer and watchers."""
_MEMBER_KINDS: Final = frozenset(
    bytes((kind,)) for kind in (CommandKind.MEMBER_ATTRIBUTES, CommandKind.JOIN_INCARNATION)
)
"""Entry kinds that change what is known about a member."""
_PUT: Final = bytes((CommandKind.PUT,))
_QUOTA_STEPS: Final = 32
"""A batch fills at most this fraction of the quota, unless it is a single entry."""


class Applier:
    """The queue of committed entries and the batch in progress.

    Invariants: `applied_index` equals the state machine's, and the queue continues from it without
    gaps.
    """

    def __init__(
        self,
        machine: StateMachine,
        *,
        member_id: int,
        raft: RaftNode,
        proposals: Proposals,
        lessor: Lessor,
        countdown: CheckpointCountdown,
        hub: WatchHub,
        log_memory: LogMemory,
        clock: Callable[[], float],
        term: Callable[[], int],
        on_members: Callable[[], None],
        on_removed: Callable[[], None],
    ) -> None:
        self.machine = machine
        self.applied_index = machine.applied_index
        self._member_id = member_id
        self._raft = raft
        self._proposals = proposals
        self._lessor = lessor
        self._countdown = countdown
        countdown.reset(machine.leases)
        self._hub = hub
        self._log_memory = log_memory
        self._clock = clock
        self._term = term
        self._on_members = on_members
        self._on_removed = on_removed
        self._queue: deque[Entry] = deque()
        self._batch: ApplyBatch | None = None
        self._entries: list[Entry] = []
        self._slices = 0
        self._delivered = 0
        """The number of the batch's results that were delivered before its commit."""
        self._held_entries = 0
        """The number of held entries. Large entries count as several."""
        self._held_ticks = 0
        """The number of ticks for which entries have been held."""
        self._applied_at_tick = 0
        """The applied index at the last tick."""
        self._flush_due = False
        """Whether the held entries are due to be flushed."""
        self._committing = False
        self._commit_began = 0.0
        self._predictor = ResultPredictor()
        self.on_loop: Callable[[Callable[[], None]], None] | None = None
        """Schedules a callback on the event loop from any thread. If None, commits are
        synchronous."""
        self._began = self._slice_ends_at = 0.0
        self.durations = FastHistogram(exponential(0.0001, 2, 20))
        """The apply duration of batches."""
        self.slow = 0
        """The number of batches that took longer than SLOW_APPLY_S."""
        self.on_changes: Callable[[Sequence[Change] | None], None] = lambda _changes: None
        """Called with the changes of each batch before any client gets a response. The argument is
        None if there are too many changes to list, or if the whole state was replaced."""
        self.observers: list[
            tuple[Callable[[Sequence[Change] | None], None], tuple[bytes, ...], Callable[[], bool]]
        ] = []
        """The arguments of `KeyValues.subscribe`. The callbacks follow `on_changes`."""
        self.on_auth: Callable[[AuthState, Sequence[Login]], None] = lambda _auth, _logins: None
        """Called with the new authentication state and logins before any client gets a response."""
        self._auth = machine.auth
        self.flush_responses: Callable[[], None] | None = None
        """Flushes pending responses to clients. If None, responding before the apply is
        pointless."""
        self._paused = False
        self.max_file_bytes = sys.maxsize
        """No batch begins while the store file is larger (see `disk_space`)."""
        self._batch_bytes = 0
        self._applied_in_tick = False
        self.recorded: list[Entry] | None = None
        """If set, the applied entries are appended to it."""
        self.recorded_bytes = 0

    @property
    def idle(self) -> bool:
        """Whether no store transaction is open."""
        return self._batch is None

    @property
    def busy(self) -> bool:
        """Whether `step` has work to do."""
        if self._batch is not None:
            return not self._committing
        return self._flush_due or (bool(self._queue) and self._may_begin)

    @property
    def is_held(self) -> bool:
        """Whether the store must not be written to, because its file may not grow."""
        return self.machine.file_bytes > self.max_file_bytes

    @property
    def _may_begin(self) -> bool:
        """Whether a batch may begin. One whose clients have their responses cannot be delayed."""
        return not self._paused and not (
            (self.is_held or (self._applied_in_tick and self.machine.is_sweep_behind(1)))
            and not self.has_early_responses
        )

    @property
    def _max_held_entries(self) -> int:
        """Held entries are not in the store's size, so they may take little of the quota."""
        quota_bytes = self.machine.config.quota_bytes
        if quota_bytes <= 0:
            return HELD_ENTRIES
        return min(HELD_ENTRIES, quota_bytes // _QUOTA_STEPS // HELD_ENTRY_BYTES)

    @property
    def _max_output_bytes(self) -> int:
        """Small entries can write much, so a batch also ends when it has written this much."""
        quota_bytes = self.machine.config.quota_bytes
        if quota_bytes <= 0:
            return APPLY_BATCH_BYTES
        return min(APPLY_BATCH_BYTES, max(2 * quota_bytes // _QUOTA_STEPS, 2 * HELD_BATCH_BYTES))

    @property
    def commit_stalled(self) -> bool:
        """Whether a background commit has exceeded its timeout."""
        return self._committing and self._clock() - self._commit_began > COMMIT_TIMEOUT_S

    @property
    def has_early_responses(self) -> bool:
        """Whether a client has received the result of an entry that is not applied yet."""
        return self._predictor.outstanding

    @property
    def settled_index(self) -> int:
        """The highest index up to which entries are applied or have a certain result."""
        return self._predictor.index if self._predictor.outstanding else self.applied_index

    def queue(self, entries: Sequence[Entry]) -> None:
        """Queues newly committed entries."""
        self._queue.extend(entries)
        if self._looks_ahead:
            self._look_ahead()
        elif self._batch is None and self._may_begin:
            self._respond_before_apply()

    def abandon(self) -> None:
        """Aborts the batch in progress, for shutdown."""
        self._paused = True
        if self._batch is not None:
            self._batch.abandon()
            self._batch = None
        self._committing = False
        try:
            self.flush()
        except StorageError as error:
            _LOG.warning(
                "cannot flush the latest entries to the store; they remain in the WAL: %s", error
            )

    def pause(self) -> None:
        """Stops starting new batches, because a snapshot is about to replace the state."""
        self._paused = True
        self.flush()

    def tick(self) -> None:
        """Schedules a flush of the held entries, unless they are few, recent and still growing."""
        self._applied_in_tick = False
        growing = self.applied_index > self._applied_at_tick
        self._applied_at_tick = self.applied_index
        if not self.machine.holds:
            self.flush()  # A read may have committed them, so reset the counts.
            return
        self._held_ticks += 1
        if not growing or self._held_ticks >= HELD_TICKS or self._held_entries >= HELD_TICK_ENTRIES:
            self._flush_due = True

    def flush(self) -> None:
        """Flushes the held entries, for readers that access the store directly.

        Raises StorageError, which is fatal for the member.
        """
        self._held_entries = self._held_ticks = 0
        self._flush_due = False
        if self.machine.holds:
            self.machine.settle()

    def replace(self, machine: StateMachine) -> None:
        """Switches to another state machine, and drops the queued entries that it already
        covers."""
        assert self._batch is None, "state replaced during an open transaction"
        assert machine.applied_index >= self.applied_index, "state replaced by an older one"
        self.machine = machine
        self._paused = False
        if machine.applied_index > self.applied_index:
            self.applied_index = machine.applied_index
            self._countdown.reset(machine.leases)
            self._proposals.discard_proposed()
            while self._queue and self._queue[0].index <= self.applied_index:
                self._queue.popleft()
            self._predictor.discard_through(self.applied_index)
            self._raft.applied_to(self.applied_index)
            self._notify_auth(())
            self._notify_changes(None)

    def step(self) -> bool:
        """Applies about APPLY_SLICE_OPERATIONS operations. Returns whether more work is pending."""
        if self._committing:
            return False
        self._slice_ends_at = self._clock() + APPLY_SLICE_S
        # Begin the next batch.
        if self._batch is None:
            if self._flush_due or self._held_entries >= self._max_held_entries:
                self.flush()
            if not self._queue or not self._may_begin:
                return False
            if not self.has_early_responses and faults.maybe("apply.wait"):
                return True
            faults.point("apply.before")
            self._respond_before_apply()
            self._entries = self._next_entries()
            self._applied_in_tick = True
            self._began = self._clock()
            self._slices = 0
            self._delivered = 0
            hold = self._may_be_held()
            self._batch = self.machine.begin(self._entries, self._proposals.waiting, hold=hold)
            # A held batch is applied without yielding, because reads cannot run meanwhile.
            while hold and not self._batch.apply(APPLY_SLICE_OPERATIONS, self._is_late):
                if self._is_late():
                    self._shorten(self._batch)
        # Apply one slice. If the batch turns out to be long, respond early to the clients behind
        # it.
        complete = self._batch.apply(APPLY_SLICE_OPERATIONS, self._is_late)
        self._slices += 1
        if (
            len(self._batch.changes) >= APPLY_BATCH_CHANGES
            or self._batch.output_bytes >= self._max_output_bytes
        ):
            self._shorten(self._batch)
        if self._slices > PREDICT_AFTER_SLICES:
            if not complete:
                self._respond_to_finished(self._batch)
            self._look_ahead()
        if complete:
            self._commit(self._batch)
        elif self._slices == LONG_BATCH_SLICES and self.on_loop is not None:
            # Redoing the work so far is cheaper than committing on the event loop.
            self._batch.abandon()
            waiting = self._proposals.waiting
            self._batch = self.machine.begin(self._entries, waiting, long=True)
        return self.busy

    def _is_late(self) -> bool:
        return self._clock() > self._slice_ends_at

    def _shorten(self, batch: ApplyBatch) -> None:
        """Ends the batch after its current entry, and returns the later ones to the queue. Those
        whose clients have a response stay."""
        last = max(self.applied_index + len(batch.results) + 1, self.settled_index)
        while self._entries[-1].index > last:
            self._queue.appendleft(self._entries.pop())
            self._batch_bytes -= len(self._queue[0].data)

    def _may_be_held(self) -> bool:
        """Returns whether the batch is small and has no large ranges, so that it applies quickly.

        Membership entries are never held, and neither are revocations of leases, unless the lease
        belongs to an instance.

        Holding batches makes one client's puts 1.2 times as fast on a two-core host.
        """
        entries, machine = self._entries, self.machine
        size_bytes = self._batch_bytes
        if len(entries) > HELD_BATCH_ENTRIES or size_bytes > HELD_BATCH_BYTES:
            return False
        changes = 0
        for entry in entries:
            named = 1
            if entry.data[:1] != _PUT or entry.kind != EntryKind.NORMAL:
                named = keys_named(
                    entry, self._is_cheap_read, machine.is_indexing, machine.is_cached
                )
            changes += named
            # A put of an encoded znode invalidates what `is_cached` reports for later entries.
            if not named or changes > HELD_BATCH_ENTRIES or ZNODE_MAGIC in entry.data:
                return False
        self._held_entries += changes + size_bytes // HELD_ENTRY_BYTES
        return True

    def _is_cheap_read(self, request_id: int, key: bytes, range_end: bytes) -> bool:
        if request_id not in self._proposals.waiting:
            return True  # Only the member that responds executes a transaction's reads.
        with self.machine.peek() as view:
            return view.is_small_range(key, range_end)

    def _commit(self, batch: ApplyBatch) -> None:
        """Commits the batch, in the background if it was restarted as a long batch."""
        on_loop = self.on_loop
        if on_loop is None or self._slices <= LONG_BATCH_SLICES:
            batch.commit()
            self._batch = None
            self._finish(batch)
            return
        self._committing = True
        self._commit_began = self._clock()

        batch.commit_in_background(lambda error: on_loop(lambda: self._committed(batch, error)))

    def _committed(self, batch: ApplyBatch, error: BaseException | None) -> None:
        if self._batch is not batch:
            return  # The batch was aborted by a shutdown.
        self._committing = False
        self._batch = None
        batch.committed(error)
        self._finish(batch)

    @property
    def _looks_ahead(self) -> bool:
        """Whether the results of new entries are predicted as they are queued.

        This is the case during a long batch, and until all entries predicted after it are applied.
        """
        return self._predictor.outstanding or (
            self._batch is not None and self._slices > PREDICT_AFTER_SLICES
        )

    def _respond_before_apply(self) -> None:
        """Responds to the puts of a small batch before applying them, if their result is certain.

        This is safe because nothing else runs on the loop before the apply.
        """
        machine = self.machine
        few = len(self._queue) <= EARLY_RESPONSE_ENTRIES and len(self._proposals) > 0
        if not few or self.flush_responses is None or machine.alarms:
            return
        self._predictor.anchor(self.applied_index, machine.revision, machine.auth)
        if self._look_ahead():
            self.flush_responses()

    def _respond_to_finished(self, batch: ApplyBatch) -> None:
        """Responds to the clients whose entries precede the slow entry in the batch.

        Their results are final, because they follow from the log whether or not the store commits.
        Lease and membership entries have other side effects, so they wait for the commit.
        """
        flush = self._proposals.settle
        for position in range(self._delivered, len(batch.results)):
            entry = self._entries[position]
            if entry.kind == EntryKind.NORMAL and entry.data[:1] in _KEY_ONLY_KINDS:
                result = batch.results[position]
                pending = flush(result.request_id)
                if pending is not None:
                    pending.done(None if result.error else result, result.error)
        self._delivered = max(self._delivered, len(batch.results))

    def _look_ahead(self) -> bool:
        """Responds to clients whose entries are not applied yet but have a certain result.

        Returns whether there were any.
        """
        predictor, batch, queue = self._predictor, self._batch, self._queue
        if batch is not None:
            certain = batch.certain_revision
            if certain is not None:
                predictor.anchor(*certain)
        current: Sequence[Entry] = self._entries if batch is not None else ()
        last = queue[-1].index if queue else current[-1].index if current else 0
        if predictor.index < self.applied_index or predictor.index >= last:
            return False
        # Neither list has gaps, so the position of the next entry can be computed.
        skip_current = predictor.index + 1 - current[0].index if current else 0
        skip_queue = predictor.index + 1 - queue[0].index if queue else 0
        ahead = chain(current[max(skip_current, 0) :], islice(queue, max(skip_queue, 0), None))
        flush = self._proposals.settle
        responded = False
        for result in predictor.predict(ahead):
            pending = flush(result.request_id)
            if pending is not None:
                pending.done(result, None)
                responded = True
        return responded

    def _next_entries(self) -> list[Entry]:
        queue = self._queue
        entries: list[Entry] = []
        size = 0
        limit = 1 if faults.maybe("apply.one_entry") else APPLY_BATCH_ENTRIES
        max_bytes, quota_bytes = APPLY_BATCH_BYTES, self.machine.config.quota_bytes
        if quota_bytes > 0 and not self.has_early_responses:
            max_bytes = HELD_BATCH_BYTES if self.machine.is_sweep_behind(1) else max_bytes
            max_bytes = min(max_bytes, quota_bytes // _QUOTA_STEPS + 1)
        while queue and len(entries) < limit and size < max_bytes:
            entry = queue.popleft()
            size += len(entry.data)
            entries.append(entry)
        self._batch_bytes = size
        return entries

    def _finish(self, batch: ApplyBatch) -> None:
        """Publishes the effects of a committed batch."""
        faults.point("apply.after")
        entries, self._entries = self._entries, []
        if self.recorded is not None:
            self.recorded += entries
            self.recorded_bytes += max(self._batch_bytes, batch.output_bytes)
        took_s = self._clock() - self._began
        self.durations.add(took_s)
        if took_s > SLOW_APPLY_S:
            self.slow += 1
        # Collect the batch's effects and the clients that wait for its results.
        self._predictor.check(entries[0].index, batch.results)
        self.applied_index = entries[-1].index
        if batch.logins or self.machine.auth is not self._auth:
            self._notify_auth(batch.logins)
        members_changed = False
        responses = []
        flush = self._proposals.settle
        for result in batch.results:
            if result.conf_change is not None:
                self._conf_change(result)
                members_changed = True
            pending = flush(result.request_id)
            if pending is not None:
                responses.append((pending.done, result))
        self._proposals.requeue_lost(entries[-1].term)
        if batch.leases:
            self._countdown.applied(batch.leases)
        if self._lessor.primary and (batch.granted or batch.revoked):
            self._leases(batch, inherited=entries[0].term < self._term())
        if self._lessor.awaits_checkpoints and entries[-1].term == self._term():
            self._lessor.restore(self._checkpoints(), self._clock())
        # Notify Raft and the overlay first, then clients, then watchers.
        self._raft.applied_to(self.applied_index)
        self._log_memory.trim()
        if batch.overflowed or batch.changes:
            self._notify_changes(None if batch.overflowed else batch.changes)
        for done, result in responses:
            if result.error is not None:
                done(None, result.error)
            else:
                done(result, None)
        if batch.overflowed:
            self._hub.publish_from_history()
        else:
            self._hub.publish(batch.changes)
        if members_changed or self._attributes_changed(entries):
            self._on_members()
        faults.point("apply.answered")

    def _notify_changes(self, changes: Sequence[Change] | None) -> None:
        self.on_changes(changes)
        for observer, prefixes, _ in self.observers:
            if changes is None or not prefixes:
                observer(changes)
            elif matching := [change for change in changes if change.key.startswith(prefixes)]:
                observer(matching if len(matching) <= OBSERVED_CHANGES_MAX else None)

    def _notify_auth(self, logins: Sequence[Login]) -> None:
        self._auth = self.machine.auth
        self.on_auth(self._auth, logins)

    def _conf_change(self, result: ApplyResult) -> None:
        """Applies a configuration change to Raft. It takes effect on apply, not earlier."""
        change = result.conf_change
        assert change is not None
        if not result.conf_valid:
            self._raft.reject_conf_change()
            return
        conf = self._raft.apply_conf_change(change)
        _LOG.info("configuration: voters %s, learners %s", _hex(conf.voters), _hex(conf.learners))
        if change.kind == ConfChangeKind.REMOVE and change.node_id == self._member_id:
            self._on_removed()

    def _leases(self, batch: ApplyBatch, *, inherited: bool) -> None:
        """Updates the lessor's deadlines for granted and revoked leases.

        `inherited` means that the batch contains entries of an earlier leader. It is unknown when
        that leader last renewed their leases, so they get an additional election timeout.
        """
        lessor = self._lessor
        for lease_id in batch.revoked:
            lessor.revoked(lease_id)
        now = self._clock()
        for lease_id, lease in batch.granted.items():
            lessor.granted(lease_id, lease.ttl_s, now, inherited=inherited)

    def _checkpoints(self) -> list[tuple[int, float]]:
        """Returns the (lease ID, remaining seconds) of the leases that have a checkpoint."""
        if LEASE_CHECKPOINTS not in self.machine.features:
            return []
        leases, countdown = self.machine.leases.values(), self._countdown
        return [(lease.id, countdown.remaining_s(lease)) for lease in leases if lease.remaining_s]

    @staticmethod
    def _attributes_changed(entries: Sequence[Entry]) -> bool:
        return any(entry.data[:1] in _MEMBER_KINDS for entry in entries)


def _hex(ids: Sequence[int]) -> str:
    return "[" + " ".join(f"{node_id:x}" for node_id in ids) + "]"
