"""Applies committed entries to the state machine and delivers their results.

Entries are applied in batches, and each batch is one store transaction. A batch runs in time
slices, so that Raft, ticks and disk I/O proceed in between. Readers never see a partly applied
batch.

Every write is completed in one place, `Applier._complete`. It notifies the observers, then responds
to the client, and then passes the events to watchers.

Committing a store transaction costs about as much as applying a small batch. A small batch of
single-key changes is therefore *held*: it counts as applied, but its transaction stays open for the
following batches. The held batches are *flushed*, which commits the transaction, when writes pause,
when a read needs a view of the store, or when enough changes or ticks have accumulated. If the
member crashes first, it replays them from the log. etcd's backend batches its commits in the same
way.

Committing a very large batch, such as the deletion of a million keys, would block the event loop. A
batch that turns out to be long is therefore restarted in a transaction that commits in a thread.

A compaction only marks old versions as obsolete, and a background *sweep* deletes them. If the
versions that await the sweep are about to fill the quota, only one small batch is applied per tick,
so that the sweep can catch up.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.base import faults
from kvstore.base.metrics import FastHistogram, exponential
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.member.leases.countdown import CheckpointCountdown
from kvstore.store.member.leases.lessor import Lessor
from kvstore.store.member.limits import (
    APPLY_BATCH_BYTES,
    APPLY_BATCH_CHANGES,
    APPLY_BATCH_ENTRIES,
    APPLY_SLICE_OPERATIONS,
    APPLY_SLICE_S,
    COMMIT_TIMEOUT_S,
    HELD_BATCH_BYTES,
    HELD_BATCH_ENTRIES,
    HELD_ENTRIES,
    HELD_ENTRY_BYTES,
    HELD_TICK_ENTRIES,
    HELD_TICKS,
    LONG_BATCH_SLICES,
    SLOW_APPLY_S,
    SMALL_BATCH_BYTES,
)
from kvstore.store.member.log_memory import LogMemory
from kvstore.store.member.observers import Observers
from kvstore.store.member.writes.proposals import Proposals
from kvstore.store.statemachine import (
    ApplyBatch,
    ApplyResult,
    Login,
    StateMachine,
    keys_named,
)
from kvstore.store.statemachine.command import CommandKind, kind_of
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.storage.errors import StorageError
from kvstore.store.watch.hub import WatchHub
from raft.node import RaftNode
from raft.types import ConfChangeKind, Entry, EntryKind

_LOG = logging.getLogger(__name__)
_MEMBER_KINDS: Final = frozenset(
    bytes((kind,)) for kind in (CommandKind.MEMBER_ATTRIBUTES, CommandKind.JOIN_INCARNATION)
)
"""Entry kinds that change what is known about a member."""
_PUT: Final = bytes((CommandKind.PUT,))
_ZNODES: Final = bytes((CommandKind.ZNODES,))
_QUOTA_STEPS: Final = 32
"""A batch may add at most the quota divided by this number, unless it is a single entry."""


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
        observers: Observers,
        hub: WatchHub,
        log_memory: LogMemory,
        clock: Callable[[], float],
        term: Callable[[], int],
        on_members: Callable[[], None],
        on_removed: Callable[[], None],
        call_from_thread: Callable[[Callable[[], None]], None] | None,
    ) -> None:
        """Creates an applier that continues from the applied index of `machine`.

        `call_from_thread` lets another thread run a callback on the event loop. If it is None, long
        batches are committed synchronously like all others.
        """
        self.machine = machine
        self.applied_index = machine.applied_index
        self._member_id = member_id
        self._raft = raft
        self._proposals = proposals
        self._lessor = lessor
        self._countdown = countdown
        countdown.reset(machine.leases)
        self._observers = observers
        self._hub = hub
        self._log_memory = log_memory
        self._clock = clock
        self._term = term
        self._on_members = on_members
        self._on_removed = on_removed
        self._call_from_thread = call_from_thread
        self._queue: deque[Entry] = deque()
        self._batch: ApplyBatch | None = None
        self._entries: list[Entry] = []
        self._slices = 0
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
        self._began = self._slice_ends_at = 0.0
        self.durations = FastHistogram(exponential(0.0001, 2, 20))
        """The apply duration of batches."""
        self.slow = 0
        """The number of batches that took longer than SLOW_APPLY_S."""
        self._auth = machine.auth
        self._paused = False
        self.max_file_bytes = sys.maxsize
        """No batch begins while the store file is larger (see `disk_space`)."""
        self._batch_bytes = 0
        self._applied_in_tick = False
        self.recorded: list[Entry] | None = None
        """While this is a list, every applied entry is appended to it, so that it can be replayed
        on a copy of the store."""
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
        """Whether applying is suspended because the store's file has no disk space to grow into.

        This is unrelated to held batches.
        """
        return self.machine.file_bytes > self.max_file_bytes

    @property
    def _may_begin(self) -> bool:
        """False while paused, while the store may not grow, or while compaction must catch up."""
        if self._paused or self.is_held:
            return False
        return not (self._applied_in_tick and self.machine.is_sweep_behind(1))

    @property
    def _max_held_entries(self) -> int:
        """The number of entries that may be held at a time.

        Held entries do not count toward the store's size yet, so a small quota lowers the limit.
        """
        quota_bytes = self.machine.config.quota_bytes
        if quota_bytes <= 0:
            return HELD_ENTRIES
        return min(HELD_ENTRIES, quota_bytes // _QUOTA_STEPS // HELD_ENTRY_BYTES)

    @property
    def _max_output_bytes(self) -> int:
        """The amount of data after which a batch ends. Even small entries can write a lot."""
        quota_bytes = self.machine.config.quota_bytes
        if quota_bytes <= 0:
            return APPLY_BATCH_BYTES
        return min(APPLY_BATCH_BYTES, max(2 * quota_bytes // _QUOTA_STEPS, 2 * SMALL_BATCH_BYTES))

    @property
    def commit_stalled(self) -> bool:
        """Whether a background commit has exceeded its timeout."""
        return self._committing and self._clock() - self._commit_began > COMMIT_TIMEOUT_S

    def queue(self, entries: Sequence[Entry]) -> None:
        """Queues newly committed entries."""
        self._queue.extend(entries)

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
        """Schedules a flush of the held entries.

        The flush is put off while writes keep arriving, until the entries are too many or too old.
        """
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
            self._raft.applied_to(self.applied_index)
            self._notify_auth(())
            self._observers.changed(None)

    def step(self) -> bool:
        """Applies one time slice of the queued entries. Returns whether more work is pending."""
        if self._committing:
            return False
        self._slice_ends_at = self._clock() + APPLY_SLICE_S
        # Begin the next batch.
        if self._batch is None:
            if self._flush_due or self._held_entries >= self._max_held_entries:
                self.flush()
            if not self._queue or not self._may_begin:
                return False
            if faults.maybe("apply.wait"):
                return True
            faults.point("apply.before")
            self._entries = self._next_entries()
            self._applied_in_tick = True
            self._began = self._clock()
            self._slices = 0
            hold = self._may_be_held()
            self._batch = self.machine.begin(self._entries, self._proposals.waiting, hold=hold)
            # A held batch is applied without yielding, because reads cannot run meanwhile.
            while hold and not self._batch.apply(APPLY_SLICE_OPERATIONS, self._is_late):
                if self._is_late():
                    self._shorten(self._batch)
        # Apply one slice.
        complete = self._batch.apply(APPLY_SLICE_OPERATIONS, self._is_late)
        self._slices += 1
        if (
            len(self._batch.changes) >= APPLY_BATCH_CHANGES
            or self._batch.output_bytes >= self._max_output_bytes
        ):
            self._shorten(self._batch)
        if complete:
            self._commit(self._batch)
        elif self._slices == LONG_BATCH_SLICES and self._call_from_thread is not None:
            # The batch has turned out to be long. Restart it in a transaction that can commit in a
            # thread, because redoing a few slices is better than blocking the event loop for the
            # commit.
            self._batch.abandon()
            waiting = self._proposals.waiting
            self._batch = self.machine.begin(self._entries, waiting, long=True)
        return self.busy

    def _is_late(self) -> bool:
        return self._clock() > self._slice_ends_at

    def _shorten(self, batch: ApplyBatch) -> None:
        """Ends the batch after its current entry, and returns the later ones to the queue."""
        last = self.applied_index + len(batch.results) + 1
        while self._entries[-1].index > last:
            self._queue.appendleft(self._entries.pop())
            self._batch_bytes -= len(self._queue[0].data)

    def _may_be_held(self) -> bool:
        """Returns whether the next batch may be held, and if so counts it among the held entries.

        A held batch is applied without yielding, so it must be small and have no large ranges.
        Membership entries are never held, and neither are revocations of leases, unless the lease
        belongs to an instance.
        """
        entries, machine = self._entries, self.machine
        size_bytes = self._batch_bytes
        max_changes = min(HELD_BATCH_ENTRIES, self._max_held_entries)
        if len(entries) > max_changes or size_bytes > HELD_BATCH_BYTES:
            return False
        changes = 0
        is_cached: Callable[[bytes], bool] = machine.is_cached
        for entry in entries:
            named = 1
            if entry.data[:1] != _PUT or entry.kind != EntryKind.NORMAL:
                named = keys_named(entry, self._is_cheap_read, machine.is_indexing, is_cached)
            changes += named
            if not named or changes > max_changes:
                return False
            if kind_of(entry.data) != _ZNODES:
                # This entry may overwrite a ZooKeeper node. A later entry would then have to decode
                # the node again, so it cannot count on the cache.
                is_cached = _is_never_cached
        self._held_entries += changes + size_bytes // HELD_ENTRY_BYTES
        return True

    def _is_cheap_read(self, request_id: int, encoded: bytes) -> bool:
        if request_id not in self._proposals.waiting:
            return True  # Only the member that responds executes a transaction's reads.
        read = RangeRequest.FromString(encoded)
        with self.machine.peek() as view:
            return view.is_small_range(read.key, read.range_end)

    def _commit(self, batch: ApplyBatch) -> None:
        """Commits the batch, in the background if it was restarted as a long batch."""
        call_from_thread = self._call_from_thread
        if call_from_thread is None or self._slices <= LONG_BATCH_SLICES:
            batch.commit()
            self._batch = None
            self._complete(batch)
            return
        self._committing = True
        self._commit_began = self._clock()
        batch.commit_in_background(
            lambda error: call_from_thread(lambda: self._committed(batch, error))
        )

    def _committed(self, batch: ApplyBatch, error: BaseException | None) -> None:
        if self._batch is not batch:
            return  # The batch was aborted by a shutdown.
        self._committing = False
        self._batch = None
        batch.committed(error)
        self._complete(batch)

    def _next_entries(self) -> list[Entry]:
        queue = self._queue
        entries: list[Entry] = []
        size = 0
        limit = 1 if faults.maybe("apply.one_entry") else APPLY_BATCH_ENTRIES
        max_bytes, quota_bytes = APPLY_BATCH_BYTES, self.machine.config.quota_bytes
        if quota_bytes > 0:
            max_bytes = SMALL_BATCH_BYTES if self.machine.is_sweep_behind(1) else max_bytes
            max_bytes = min(max_bytes, quota_bytes // _QUOTA_STEPS + 1)
        while queue and len(entries) < limit and size < max_bytes:
            entry = queue.popleft()
            size += len(entry.data)
            entries.append(entry)
        self._batch_bytes = size
        return entries

    def _complete(self, batch: ApplyBatch) -> None:
        """Completes the writes of an applied batch: notifies observers, clients and watchers."""
        faults.point("apply.after")
        entries, self._entries = self._entries, []
        self.applied_index = entries[-1].index
        self._record(entries, batch)

        # First update the member's own parts: users, membership, proposals, leases and Raft.
        if batch.logins or self.machine.auth is not self._auth:
            self._notify_auth(batch.logins)
        members_changed = False
        responses = []
        for result in batch.results:
            if result.conf_change is not None:
                self._conf_change(result)
                members_changed = True
            pending = self._proposals.settle(result.request_id)
            if pending is not None:
                responses.append((pending.done, result))
        self._proposals.requeue_lost(entries[-1].term)
        self._update_leases(entries, batch)
        self._raft.applied_to(self.applied_index)
        self._log_memory.trim()

        # Observers come first, so that a client finds its own write in every index.
        if batch.overflowed:
            self._observers.changed(None)
        elif batch.changes:
            self._observers.changed(batch.changes)

        # Then the proposers get their responses.
        for done, result in responses:
            if result.error is not None:
                done(None, result.error)
            else:
                done(result, None)

        # Watchers come last, because there can be thousands.
        if batch.overflowed:
            self._hub.publish_from_history()
        else:
            self._hub.publish(batch.changes)

        if members_changed or self._attributes_changed(entries):
            self._on_members()
        faults.point("apply.answered")

    def _record(self, entries: list[Entry], batch: ApplyBatch) -> None:
        """Records how long a batch took, and appends its entries to `recorded` if that is set."""
        if self.recorded is not None:
            self.recorded += entries
            self.recorded_bytes += max(self._batch_bytes, batch.output_bytes)
        took_s = self._clock() - self._began
        self.durations.add(took_s)
        if took_s > SLOW_APPLY_S:
            self.slow += 1

    def _notify_auth(self, logins: Sequence[Login]) -> None:
        self._auth = self.machine.auth
        self._observers.auth_changed(self._auth, logins)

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

    def _update_leases(self, entries: list[Entry], batch: ApplyBatch) -> None:
        if batch.leases:
            self._countdown.applied(batch.leases)
        if self._lessor.primary and (batch.granted or batch.revoked):
            self._update_deadlines(batch, inherited=entries[0].term < self._term())
        if self._lessor.awaits_checkpoints and entries[-1].term == self._term():
            self._lessor.restore(self._checkpoints(), self._clock())

    def _update_deadlines(self, batch: ApplyBatch, *, inherited: bool) -> None:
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


def _is_never_cached(_key: bytes) -> bool:
    return False


def _hex(ids: Sequence[int]) -> str:
    return "[" + " ".join(f"{node_id:x}" for node_id in ids) + "]"
