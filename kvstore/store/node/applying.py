"""From committed entries to answers: the half of a member that moves the state machine.

Entries are applied in batches, each one store transaction, each in slices so that Raft, ticks
and the disk go on between them. When a batch is committed its consequences follow in one go:
Raft learns the new applied index and membership, proposers get their answers, watchers their
events, the lessor its leases. Nothing of a batch is visible before all of it is.

A small batch that changes single keys is not committed to the store by itself. It is *held* (see
`machine`): it counts as applied, and the store gets it with others, at the next tick, when somebody
reads, or when enough has come together. etcd's store does the same, and for the same reason: to
commit costs as much as to apply. What a crash takes from the store is still in the log.

A batch that turns out to be long (a delete of a million keys takes seconds) is treated with
care: it is begun anew in a transaction whose commit, itself half a second, runs in a thread
while the loop goes on; and proposers of the entries behind it are answered as soon as the
outcome is certain (see `early_answers`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import Final

from kvstore.base import faults
from kvstore.base.metrics import Durations, exponential
from kvstore.store.machine import ApplyBatch, AuthState, Change, Login, Machine, Result, keys_named
from kvstore.store.machine.command import CommandKind
from kvstore.store.node.early_answers import Foresight
from kvstore.store.node.lease_deadlines import Lessor
from kvstore.store.node.limits import (
    ANSWERED_FIRST_ENTRIES,
    APPLY_BATCH_BYTES,
    APPLY_BATCH_ENTRIES,
    APPLY_SLICE_OPERATIONS,
    COMMIT_PATIENCE_S,
    FORESIGHT_AFTER_SLICES,
    HELD_BATCH_BYTES,
    HELD_BATCH_ENTRIES,
    HELD_ENTRIES,
    HELD_ENTRY_BYTES,
    LONG_BATCH_SLICES,
    SLOW_APPLY_S,
)
from kvstore.store.node.log_memory import LogMemory
from kvstore.store.node.proposals import Proposals
from kvstore.store.storage.errors import StorageError
from kvstore.store.watch.hub import WatchHub
from raft.node import RaftNode
from raft.types import ConfChangeKind, Entry, EntryKind

__all__ = ("Applier",)

_LOG = logging.getLogger(__name__)
_ANSWER_ONLY: Final = frozenset(
    bytes((kind,)) for kind in (CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN)
)
"""Kinds of entries (by their first byte) that concern nobody but their proposer and watchers."""
_PUT: Final = bytes((CommandKind.PUT,))


class Applier:
    """The queue of committed entries and the batch under way.

    Invariants: `applied_index` is the machine's; the queue continues it without a gap.
    """

    def __init__(
        self,
        machine: Machine,
        *,
        member_id: int,
        raft: RaftNode,
        proposals: Proposals,
        lessor: Lessor,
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
        self._answered = 0
        """How many results of the batch were given out before its commit."""
        self._unsettled = 0
        """How many entries the store does not have yet. Large ones count as several."""
        self._overdue = False
        """The store gets those entries now."""
        self._committing = False
        self._commit_began = 0.0
        self._foresight = Foresight()
        self.on_loop: Callable[[Callable[[], None]], None] | None = None
        """Calls something on the loop from any thread. None means that there is no loop, and that
        commits happen in place."""
        self._began = 0.0
        self.durations = Durations(exponential(0.0001, 2, 20))
        """How long batches took, for the metrics."""
        self.slow = 0
        """How many batches took longer than SLOW_APPLY_S, for the metrics."""
        self.on_changes: Callable[[Sequence[Change] | None], None] = lambda _changes: None
        """Gets what was just committed, before anybody who could look at it is answered. None means
        that there is too much to list, or that the whole state was replaced."""
        self.on_auth: Callable[[AuthState, Sequence[Login]], None] = lambda _auth, _logins: None
        """Gets users, roles and rights after each change, and the new logins, before
        anybody is answered."""
        self._auth = machine.auth
        self.write_answers: Callable[[], None] | None = None
        """Sends at once what was answered. None means that nothing can do so, and then early
        answers are of no use."""
        self._paused = False
        self._batch_bytes = 0

    @property
    def idle(self) -> bool:
        """True when no store transaction is open."""
        return self._batch is None

    @property
    def busy(self) -> bool:
        """True when `step` has something to do."""
        if self._batch is not None:
            return not self._committing
        return self._overdue or (bool(self._queue) and not self._paused)

    @property
    def commit_hangs(self) -> bool:
        """Whether a commit in the background has taken so long that it may never end."""
        return self._committing and self._clock() - self._commit_began > COMMIT_PATIENCE_S

    @property
    def owes(self) -> bool:
        """Whether some client was already told the outcome of an entry that is not applied yet."""
        return self._foresight.outstanding

    @property
    def settled_index(self) -> int:
        """Entries up to here are applied, or their outcome is certain."""
        return self._foresight.index if self._foresight.outstanding else self.applied_index

    def queue(self, entries: Sequence[Entry]) -> None:
        """Takes over newly committed entries."""
        self._queue.extend(entries)
        if self._looks_ahead:
            self._look_ahead()
        elif self._batch is None and not self._paused:
            self._answer_first()

    def abandon(self) -> None:
        """Drops the batch under way, because the member stops."""
        self._paused = True
        if self._batch is not None:
            self._batch.abandon()
            self._batch = None
        self._committing = False
        try:
            self.settle()
        except StorageError as error:
            _LOG.warning("the store does not have the last entries, but the log does: %s", error)

    def pause(self) -> None:
        """Begins no further batch, because a snapshot is about to replace the state."""
        self._paused = True
        self.settle()

    def tick(self) -> None:
        """Has the held entries brought into the store. So they are held for one tick at most."""
        self._overdue = self.machine.holds

    def settle(self) -> None:
        """Brings the held entries into the store, for those who read it without the machine.

        Raises StorageError, and then this member has to end.
        """
        self._unsettled = 0
        self._overdue = False
        if self.machine.holds:
            self.machine.settle()

    def replace(self, machine: Machine) -> None:
        """Goes on from another machine's state. Committed entries that it covers are dropped."""
        assert self._batch is None, "the state was replaced under an open transaction"
        assert machine.applied_index >= self.applied_index, "the state was replaced by an older"
        self.machine = machine
        self._paused = False
        if machine.applied_index > self.applied_index:
            self.applied_index = machine.applied_index
            self._proposals.lose_sight()
            while self._queue and self._queue[0].index <= self.applied_index:
                self._queue.popleft()
            self._foresight.forget(self.applied_index)
            self._raft.applied_to(self.applied_index)
            self._tell_auth(())
            self.on_changes(None)

    def step(self) -> bool:
        """Applies about APPLY_SLICE_OPERATIONS. Returns True if more is waiting."""
        if self._committing:
            return False
        # Begin the next batch.
        if self._batch is None:
            if self._overdue or self._unsettled >= HELD_ENTRIES:
                self.settle()
            if self._paused or not self._queue:
                return False
            if not self.owes and faults.maybe("apply.wait"):
                return True
            faults.point("apply.before")
            self._answer_first()
            self._entries = self._next_entries()
            self._began = self._clock()
            self._slices = 0
            self._answered = 0
            hold = self._may_be_held()
            self._batch = self.machine.begin(self._entries, self._proposals.waiting, hold=hold)
            if hold:
                # It is applied in one go, because nobody can read meanwhile.
                while not self._batch.apply(APPLY_SLICE_OPERATIONS):
                    pass
        # Apply one slice. If the batch turns out to be long, answer whoever waits behind it.
        complete = self._batch.apply(APPLY_SLICE_OPERATIONS)
        self._slices += 1
        if self._slices > FORESIGHT_AFTER_SLICES:
            if not complete:
                self._answer_finished(self._batch)
            self._look_ahead()
        if complete:
            self._commit(self._batch)
        elif self._slices == LONG_BATCH_SLICES and self.on_loop is not None:
            # What was done so far costs little, compared with a commit on the loop.
            self._batch.abandon()
            waiting = self._proposals.waiting
            self._batch = self.machine.begin(self._entries, waiting, long=True)
        return self.busy

    def _may_be_held(self) -> bool:
        """Whether the batch is small and names all keys that it changes, so that it is surely
        applied in one go. (Entries about members never get ahead of the store, and those about
        leases only if an instance is on the lease.)"""
        entries = self._entries
        size_bytes = self._batch_bytes
        if len(entries) > HELD_BATCH_ENTRIES or size_bytes > HELD_BATCH_BYTES:
            return False
        changes = 0
        for entry in entries:
            named = 1
            if entry.data[:1] != _PUT or entry.kind != EntryKind.NORMAL:
                named = keys_named(entry)
            changes += named
            if not named or changes > HELD_BATCH_ENTRIES:
                return False
        self._unsettled += changes + size_bytes // HELD_ENTRY_BYTES
        return True

    def _commit(self, batch: ApplyBatch) -> None:
        """Commits the batch here, or in the background if it was begun anew for that."""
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
            return  # The batch was abandoned meanwhile, because the member stops.
        self._committing = False
        self._batch = None
        batch.committed(error)
        self._finish(batch)

    @property
    def _looks_ahead(self) -> bool:
        """Whether new entries are looked at as they come. They are while a long batch is applied,
        and until all that was foreseen behind it is applied."""
        return self._foresight.outstanding or (
            self._batch is not None and self._slices > FORESIGHT_AFTER_SLICES
        )

    def _answer_first(self) -> None:
        """Answers the puts of a small batch whose outcome is certain. The apply comes right after.

        This is safe because nothing else runs on the loop between the two.
        """
        machine = self.machine
        few = len(self._queue) <= ANSWERED_FIRST_ENTRIES and len(self._proposals) > 0
        if not few or self.write_answers is None or machine.alarms or machine.auth.enabled:
            return
        self._foresight.anchor(self.applied_index, machine.revision)
        if self._look_ahead():
            self.write_answers()

    def _answer_finished(self, batch: ApplyBatch) -> None:
        """Answers the clients that wait for entries in front of the one that takes so long.

        Their results are final: they follow from the log, whether or not they are committed to
        the store. (Entries about leases and members concern others than their proposer, so they
        wait for the commit.)
        """
        settle = self._proposals.settle
        for place in range(self._answered, len(batch.results)):
            entry = self._entries[place]
            if entry.kind == EntryKind.NORMAL and entry.data[:1] in _ANSWER_ONLY:
                result = batch.results[place]
                pending = settle(result.request_id)
                if pending is not None:
                    pending.done(None if result.error else result, result.error)
        self._answered = max(self._answered, len(batch.results))

    def _look_ahead(self) -> bool:
        """Answers clients whose entry has a certain outcome although it is not applied yet.

        Returns whether there were any.
        """
        foresight, batch, queue = self._foresight, self._batch, self._queue
        if batch is not None:
            certain = batch.certain
            if certain is not None:
                foresight.anchor(*certain)
        here: Sequence[Entry] = self._entries if batch is not None else ()
        last = queue[-1].index if queue else here[-1].index if here else 0
        if foresight.index < self.applied_index or foresight.index >= last:
            return False
        # Neither list has gaps, so the place of the next entry can be computed.
        skip_here = foresight.index + 1 - here[0].index if here else 0
        skip_queue = foresight.index + 1 - queue[0].index if queue else 0
        ahead = chain(here[max(skip_here, 0) :], islice(queue, max(skip_queue, 0), None))
        settle = self._proposals.settle
        answered = False
        for result in foresight.look(ahead):
            pending = settle(result.request_id)
            if pending is not None:
                pending.done(result, None)
                answered = True
        return answered

    def _next_entries(self) -> list[Entry]:
        queue = self._queue
        entries: list[Entry] = []
        size = 0
        limit = 1 if faults.maybe("apply.one_entry") else APPLY_BATCH_ENTRIES
        while queue and len(entries) < limit and size < APPLY_BATCH_BYTES:
            entry = queue.popleft()
            size += len(entry.data)
            entries.append(entry)
        self._batch_bytes = size
        return entries

    def _finish(self, batch: ApplyBatch) -> None:
        """The batch is committed, so everybody concerned learns of it."""
        faults.point("apply.after")
        entries, self._entries = self._entries, []
        took_s = self._clock() - self._began
        self.durations.add(took_s)
        if took_s > SLOW_APPLY_S:
            self.slow += 1
        # Note what the batch has changed, and who waits for its results.
        self._foresight.check(entries[0].index, batch.results)
        self.applied_index = entries[-1].index
        if batch.logins or self.machine.auth is not self._auth:
            self._tell_auth(batch.logins)
        members_changed = False
        answers = []
        settle = self._proposals.settle
        for result in batch.results:
            if result.conf_change is not None:
                self._conf_change(result)
                members_changed = True
            pending = settle(result.request_id)
            if pending is not None:
                answers.append((pending.done, result))
        self._proposals.outlive(entries[-1].term)
        if self._lessor.primary and (batch.granted or batch.revoked):
            self._leases(batch, inherited=entries[0].term < self._term())
        # Raft and the layer on top learn of it first, then clients get their answers, then
        # watchers their events.
        self._raft.applied_to(self.applied_index)
        self._log_memory.trim()
        if batch.overflowed or batch.changes:
            self.on_changes(None if batch.overflowed else batch.changes)
        for done, result in answers:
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

    def _tell_auth(self, logins: Sequence[Login]) -> None:
        self._auth = self.machine.auth
        self.on_auth(self._auth, logins)

    def _conf_change(self, result: Result) -> None:
        """Raft switches its configuration when the change is applied, and not before."""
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
        """Keeps the lessor's deadlines in step with the leases that exist.

        `inherited`: the batch holds entries of an earlier leader. Nobody here knows how long ago
        that leader answered renewals of their leases, so these get an election timeout more.
        """
        lessor = self._lessor
        for lease_id in batch.revoked:
            lessor.revoked(lease_id)
        now = self._clock()
        for lease_id, lease in batch.granted.items():
            lessor.granted(lease_id, lease.ttl_s, now, inherited=inherited)

    @staticmethod
    def _attributes_changed(entries: Sequence[Entry]) -> bool:
        kind = CommandKind.MEMBER_ATTRIBUTES
        return any(entry.data and entry.data[0] == kind for entry in entries)


def _hex(ids: Sequence[int]) -> str:
    return "[" + " ".join(f"{node_id:x}" for node_id in ids) + "]"
