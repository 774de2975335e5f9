"""The core of a member, which connects Raft to the state machine and to waiting clients.

The core has no I/O, clock or event loop of its own. A *driver* passes it ticks, messages, writes
and reads, and then calls `turn`. That runs Raft once on all queued input, sends the resulting
messages through a callback, and returns a `Work` that tells the driver what to write to disk. The
server (`kvstore.store.member.loop`) and the simulator drive the same core.

    inputs                       turn()                          the driver
    write(), read()   ──►  queue ─► raft ─► Ready ─► Work  ──►   messages: send now
    receive(messages) ──►                    │                   persist: write + fdatasync,
    tick()            ──►                    │                            then persisted()
    persisted()       ──►                    ▼                   snapshot_targets: create, send
                            committed entries, reads
                            apply_slice() ─┴─► machine ─► observers, responses, watchers

Rules:

1. Raft withholds votes and acknowledgments until `persisted` is called.
2. At most one write to the write-ahead log (WAL) is in flight, and the entries that arrive
   meanwhile form the next one. The leader also keeps clients' writes queued during that time, so
   that each WAL write corresponds to one append message per follower.
3. Only the member that proposed an entry responds to the client, after it has applied the entry.
4. A new commit index causes no WAL write of its own, unless it covers a membership change. It is
   written with the next entries. After a crash, the store's applied index is more recent anyway.
5. The state and the applied index change in one transaction. Raft is notified only afterwards.

See `membership.validator` for the membership rules, and `data` for files and startup.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvstore.errors import (
    NO_LEADER,
    NOT_ENOUGH_STARTED,
    NOT_PRIMARY_LESSOR,
    PROPOSAL_DROPPED,
    REQUEST_TOO_LARGE,
    STOPPED,
    TOO_MANY_REQUESTS,
    EtcdError,
)
from kvstore.store.member.applier import Applier
from kvstore.store.member.callbacks import Done
from kvstore.store.member.leases.checkpointer import LeaseCheckpointer
from kvstore.store.member.leases.countdown import CheckpointCountdown
from kvstore.store.member.leases.expirer import LeaseExpirer
from kvstore.store.member.leases.lessor import Lessor
from kvstore.store.member.leases.stalls import StallHistory
from kvstore.store.member.limits import MAX_APPLY_LAG_ENTRIES
from kvstore.store.member.log_memory import LogMemory
from kvstore.store.member.observers import Observers
from kvstore.store.member.reads.read_jobs import Read, ReadJobs
from kvstore.store.member.reads.read_rounds import ReadRounds
from kvstore.store.member.stages import StageRecorder
from kvstore.store.member.timing import Timing, timeout_error
from kvstore.store.member.writes.proposals import Pending, Proposals, RequestIds
from kvstore.store.member.writes.quota_tracker import QuotaTracker
from kvstore.store.statemachine import ApplyResult, Principal, StateMachine
from kvstore.store.statemachine.auth.principal import MEMBER, is_member
from kvstore.store.statemachine.command import CommandKind, encode, encode_as
from kvstore.store.statemachine.features import AUTH, ZOOKEEPER, ZOOKEEPER_DISABLED
from kvstore.store.storage.wal.log import WalBatch
from kvstore.store.watch.hub import WatchHub
from raft.errors import ConfChangeRejected, DropReason, ProposalDropped
from raft.messages import Message
from raft.node import Persist, RaftNode
from raft.types import NO_NODE, ConfChange, Entry, Fetch, HardState, Role

_LOG = logging.getLogger(__name__)
_INTERNAL_KINDS: Final = frozenset(
    (
        CommandKind.BATCH,
        CommandKind.RESERVE_BATCH,
        CommandKind.MEMBER_ATTRIBUTES,
        CommandKind.METERED,
    )
)
_READY_ROUNDS: Final = 8
"""The maximum number of Ready values per turn. Processing one may produce another."""
_LED_TICKS: Final = 2
"""A member counts lease checkpoints down only if it has received a message from its leader within
this many ticks. Without a leader, clients cannot renew their leases."""

_Ready = Callable[[EtcdError | None], None]
LogWriter = Callable[[HardState | None, Sequence[Entry]], WalBatch]
"""Encodes a hard state and entries for the WAL and chains their checksums (`Wal.encode`)."""


class MemberCore:
    """The state of one running member. See the module docstring for its rules."""

    def __init__(
        self,
        *,
        member_id: int,
        raft: RaftNode,
        encode_log: LogWriter,
        hard_state: HardState,
        machine: StateMachine,
        hub: WatchHub,
        timing: Timing,
        clock: Callable[[], float],
        request_ids: RequestIds,
        connected_since: Callable[[int], float | None],
        max_request_bytes: int,
        catchup_entries: int,
        wall_s: Callable[[], float] = lambda: 0.0,
        lease_checkpoints: bool = False,
        on_members: Callable[[], None] = lambda: None,
        call_from_thread: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        """Creates the core and its parts.

        `clock` returns monotonic time. `wall_s` returns Unix time, which dates the journal and
        reveals that the host was suspended. `on_members` is called when the cluster's members
        change. See `Applier` for `call_from_thread`.
        """
        self._on_members = on_members
        self.observers = Observers()
        self._wall_s = wall_s
        self.member_id = member_id
        self.raft = raft
        self.hub = hub
        self.timing = timing
        self.clock = clock
        self.hard_state = hard_state
        self.jobs = ReadJobs(lambda: self.machine, clock)
        self.quota = QuotaTracker(machine, lambda: self.machine, raft, self.jobs, clock)
        self.proposals = Proposals(request_ids, timing.request_s, self.quota)
        self.stalls = StallHistory(timing.tick_s)
        self.lessor = Lessor(
            lambda id_: id_ in self.applier.machine.leases,
            self._is_renewable,
            timing.election_s,
            self.observers,
            self.stalls,
        )
        self._countdown = CheckpointCountdown(clock)
        self.rounds = ReadRounds(raft.read_index, timing.request_s, request_ids.next, wall_s)
        self.log_memory = LogMemory(raft, catchup_entries)
        self.applier = Applier(
            machine,
            member_id=member_id,
            raft=raft,
            proposals=self.proposals,
            lessor=self.lessor,
            countdown=self._countdown,
            observers=self.observers,
            hub=hub,
            log_memory=self.log_memory,
            clock=clock,
            term=lambda: self.term,
            on_members=on_members,
            on_removed=self._mark_removed,
            call_from_thread=call_from_thread,
        )
        self.persisting: Persist | None = None
        self.term = raft.term
        self.leader_id = NO_NODE
        self.leader_lost_at: float | None = None
        """When this member last went from knowing a leader to knowing none."""
        self.role = Role.FOLLOWER
        self.leader_seen_at = -1e9
        """The clock time at which this member learned of the current leader."""
        self.leader_changes = 0
        self.failed_proposals = 0
        self.removed = False
        """Whether the entry that removes this member has been applied."""
        self.recorder: StageRecorder | None = None  # set while tracing is enabled
        self.expirer = LeaseExpirer(
            self.lessor, partial(self._write_as_leader, CommandKind.LEASE_EXPIRE), wall_s
        )
        self.checkpointer = LeaseCheckpointer(
            self.lessor,
            self._countdown,
            propose=partial(self._write_as_leader, CommandKind.LEADER_CHECKPOINTS),
            term=lambda: self.term,
            clock=clock,
            election_s=timing.election_s,
            writes_checkpoints=lease_checkpoints,
        )
        self._confirmed_s = timing.confirmed_s
        self.lost_leader = LostLeaderDetector(raft, connected_since, timing.lost_leader_s)
        self._connected_since = connected_since
        self._max_request_bytes = max_request_bytes
        self._inbox: deque[Sequence[Message]] = deque()
        self._log_writer = encode_log
        self._confirming: dict[_Ready, None] = {}
        self._unwritten = False
        self._hold_writes = False
        self._full_at: int | None = None
        """The commit index at which Raft last rejected proposals because its log was full."""
        self._may_have_lost_writes = False
        self._probe_id = 0
        """The request ID of the latest write that probes for lost ones."""
        self._stopped = False

    def _is_renewable(self, lease_id: int) -> bool:
        lease = self.applier.machine.leases.get(lease_id)
        return lease is not None and not lease.ended

    def record_stages(self, is_turning: Callable[[], bool]) -> None:
        """Starts measuring the stages of traced requests."""
        self.recorder = StageRecorder(is_turning)

    def _mark_removed(self) -> None:
        self.removed = True

    # ---- requests --------------------------------------------------------------------------

    @property
    def machine(self) -> StateMachine:
        """The state machine. Installing a snapshot replaces this object."""
        return self.applier.machine

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""
        return self.role is Role.LEADER

    @property
    def is_stopped(self) -> bool:
        """Whether `close` has been called."""
        return self._stopped

    @property
    def is_applying_backlog(self) -> bool:
        """Whether so many committed entries are not applied yet that writes are rejected."""
        return self.raft.commit_index - self.applier.applied_index > MAX_APPLY_LAG_ENTRIES

    @property
    def has_work(self) -> bool:
        """Whether `turn` has work to do."""
        return (
            bool(self._inbox)
            or self.raft.has_ready()
            or self.rounds.delay_turns > 0
            or (self.proposals.queued > 0 and self._may_propose())
        )

    def current_machine(self) -> StateMachine:
        """Returns `machine`, for components that outlive its replacement by a snapshot."""
        return self.applier.machine

    def write(
        self,
        kind: int,
        payload: bytes,
        done: Done[ApplyResult],
        principal: Principal | None = None,
        term: int = 0,
        growth_bytes: int = 0,
    ) -> None:
        """Queues a command for the log, and calls `done` once this member has applied it.

        `principal` identifies the client, whose permissions are checked when the entry is applied.
        If `term` is nonzero, the write fails instead of being proposed in any other term. A command
        that adds more to the store than its own size passes that amount as `growth_bytes`.
        """
        # Internal commands have their own limits, and must not fail on the client request limit.
        is_request = kind not in _INTERNAL_KINDS and not is_member(principal)
        if not self._admits(len(payload) if is_request else 0, done):
            return
        if kind == CommandKind.ZNODES and ZOOKEEPER not in self.machine.features:
            done(None, ZOOKEEPER_DISABLED)
            return
        request_id = self.proposals.new_id()
        if principal is None or AUTH not in self.machine.features:
            data = encode(kind, request_id, payload)
        else:
            data = encode_as(principal.packed, kind, request_id, payload)
        if self.recorder is not None:
            done = self.recorder.write(data, done)
        self.proposals.wait(request_id, done, self.clock(), len(payload), growth_bytes).term = term
        self.proposals.enqueue(request_id, data)

    def _write_as_leader(self, kind: int, payload: bytes, done: Done[ApplyResult]) -> None:
        """Queues a command of the leader itself, such as a lease expiry, for the current term only.

        Unlike `write`, this never rejects the command because of overload. The callers limit their
        own rate.
        """
        request_id = self.proposals.new_id()
        self.proposals.wait(request_id, done, self.clock(), len(payload)).term = self.term
        self.proposals.enqueue(request_id, encode(kind, request_id, payload))

    def _admits(self, request_bytes: int, done: Done[ApplyResult]) -> bool:
        """Returns whether another write is accepted. If not, passes the error to `done`."""
        error: EtcdError | None = None
        if self._stopped:
            error = STOPPED
        elif self.is_applying_backlog:
            error = TOO_MANY_REQUESTS
        elif request_bytes > self._max_request_bytes:
            error = REQUEST_TOO_LARGE
        elif self.proposals.full:
            error = TOO_MANY_REQUESTS
        if error is not None:
            self.failed_proposals += 1
            done(None, error)
        return error is None

    def change_membership(
        self, build: Callable[[int], ConfChange], done: Done[ApplyResult]
    ) -> bool:
        """Proposes the change that `build` creates. Returns False if it must be retried later."""
        request_id = self.proposals.new_id()
        change = build(request_id)
        try:
            self.raft.propose_conf_change(change)
        except ConfChangeRejected as error:
            if error.retryable and not self._stopped:
                return False
            # Earlier checks ruled out all other causes, so the change would leave no voter.
            done(None, STOPPED if self._stopped else NOT_ENOUGH_STARTED)
            return True
        self.proposals.wait(request_id, done, self.clock())
        self.proposals.proposed([(request_id, b"")], self.raft.term)
        return True

    def read(self, read: Read, *, linearizable: bool = True) -> None:
        """Queues a linearizable read or, if `linearizable` is False, a read of the local state."""
        if self.recorder is not None:
            read = self.recorder.read(read)
        if self._stopped:
            read.done(None, STOPPED)
        elif linearizable:
            self.confirm(lambda error: self._confirmed(read, error))
        else:
            self.jobs.add(read)

    def peek(self, keys: Sequence[bytes]) -> list[bytes | None] | None:
        """Returns the encoded KeyValue of each key from the local state, without waiting.

        The result can be stale. Returns None if the store is closed or about to be replaced.
        """
        if self._stopped or self.jobs.paused:
            return None
        with self.machine.peek() as view:
            return [view.previous(key, view.revision) for key in keys]

    def _confirmed(self, read: Read, error: EtcdError | None) -> None:
        if error is None:
            self.jobs.add(read)
        else:
            read.done(None, error)

    def confirm(self, ready: _Ready, *, applied: bool = True) -> None:
        """Calls `ready(None)` once a quorum has confirmed the leader after this call.

        With `applied`, it also waits until all entries committed before the call are applied.
        """
        if self.recorder is not None:
            ready = self.recorder.confirm(ready)
        if self._stopped:
            ready(STOPPED)
        else:
            self.rounds.add(ready, self.clock(), applied=applied)

    def confirm_leadership(self, ready: _Ready, *, applied: bool = True) -> None:
        """Like `confirm`, but fails as soon as this member stops being the leader.

        Lease renewals use it. They must be forwarded to the next leader at once, instead of waiting
        for this member, whose disk may be the reason why it was deposed.
        """
        self._confirming[ready] = None
        self.confirm(partial(self._finish_confirming, ready), applied=applied)

    def _finish_confirming(self, ready: _Ready, error: EtcdError | None) -> None:
        if ready in self._confirming:
            del self._confirming[ready]
            ready(error)

    def try_renew(self, lease_id: int) -> int:
        """Renews a lease if this leader can do so without waiting. Returns the TTL, or 0 if not."""
        now = self.clock()
        return self.lessor.try_renew(lease_id, now) if self._may_renew(now) else 0

    def renew(self, lease_ids: Sequence[int], done: Done[list[int]], *, wait: bool = True) -> bool:
        """Renews leases on the leader, and passes their TTLs to `done` (see `Lessor.renew`).

        A deposed leader must not renew a lease, so this first waits for a quorum to confirm the
        leadership, unless a quorum has just done so. Returns whether the driver must run a turn.
        """
        now = self.clock()
        if self._may_renew(now) and not self._must_be_up_to_date(lease_ids):
            self.lessor.renew(lease_ids, now, done, wait=wait)
            return self.lessor.wake_at <= now

        def ready(error: EtcdError | None) -> None:
            if error is not None:
                done(None, error)
            else:
                self.lessor.renew(lease_ids, self.clock(), done, wait=wait)

        self.lessor.received(lease_ids, now)
        self.confirm_leadership(ready, applied=self._must_be_up_to_date(lease_ids))
        return True

    def _may_renew(self, now: float) -> bool:
        """Returns whether this leader may renew leases without asking a quorum first.

        It may if a quorum has confirmed it within `Timing.confirmed_s`, because those members will
        not elect another leader so soon. A leadership transfer is the exception, so starting one
        disables this shortcut for the rest of the term. Even if another leader were elected, it
        would give every lease its full TTL plus an election timeout, which outlasts this renewal.
        """
        is_recent = self.rounds.confirmed_within(self._confirmed_s, now)
        return is_recent and not self.raft.sent_timeout_now and self._has_applied_all()

    def _has_applied_all(self) -> bool:
        """Returns whether all committed entries are applied, including those of earlier terms."""
        applier = self.applier
        caught_up = applier.applied_index >= self.raft.commit_index
        return caught_up and applier.machine.applied_term == self.term

    def _must_be_up_to_date(self, lease_ids: Sequence[int]) -> bool:
        """Returns whether these renewals must wait until all committed entries are applied.

        If a lease is unknown, an entry that is not applied yet may grant it. If it is known, such
        an entry may revoke it, and a client may already have been told so by an earlier leader or
        by a faster follower.
        """
        leases = self.machine.leases
        return not self._has_applied_all() or any(each not in leases for each in lease_ids)

    # ---- inputs ----------------------------------------------------------------------------

    def receive(self, messages: Sequence[Message]) -> None:
        """Queues decoded messages from one peer for the next turn."""
        self._inbox.append(messages)
        if messages:
            self.lost_leader.on_message(messages[0].sender)

    def report_unreachable(self, peer_id: int) -> None:
        """Reports that messages to a peer may have been lost."""
        self.raft.report_unreachable(peer_id)
        if self.leader_id in (peer_id, NO_NODE):
            self._may_have_lost_writes = True

    def _probe_for_lost_writes(self) -> None:
        """Forwards an empty transaction, which reveals the lost writes (see `writes.proposals`)."""
        proposals = self.proposals
        proposals.settle(self._probe_id)
        if self.is_leader or not proposals.has_in_flight():
            return
        request_id = self._probe_id = proposals.new_id()
        if AUTH in self.machine.features:
            data = encode_as(MEMBER.packed, CommandKind.TXN, request_id, b"")
        else:
            data = encode(CommandKind.TXN, request_id, b"")
        proposals.wait(request_id, self._probed, self.clock()).term = self.term
        proposals.enqueue(request_id, data)

    def _probed(self, result: ApplyResult | None, _error: EtcdError | None) -> None:
        if result is not None:
            self.proposals.requeue_overtaken(result.request_id)

    def tick(self) -> None:
        """Advances Raft's timers by one tick, and fails the requests that have timed out."""
        now = self.clock()
        slow_disk_detections = self.raft.slow_disk_detections
        self.raft.tick()
        if self.raft.slow_disk_detections > slow_disk_detections:
            _LOG.warning("the disk is much slower than the followers'; transferring leadership")
        self.lost_leader.tick(now)
        self._hold_writes = False
        if self._full_at is not None:
            for pending in self.proposals.take_overdue(now):
                self.failed_proposals += 1
                pending.done(None, TOO_MANY_REQUESTS)
        self._full_at = None
        for pending in self.proposals.expired(now):
            self.failed_proposals += 1
            pending.done(None, self._timeout_error(pending))
        if self._may_have_lost_writes and self.lost_leader.in_contact():
            self._may_have_lost_writes = False
            self._probe_for_lost_writes()
        self.rounds.tick(now, has_leader=self.leader_id != NO_NODE, is_leader=self.is_leader)
        self.applier.tick()
        is_led = self.leader_id != NO_NODE and self.raft.ticks_since_leader <= _LED_TICKS
        self._countdown.tick(now, is_led)
        if self.lessor.primary:
            self._tick_leases(now)

    def _tick_leases(self, now: float) -> None:
        """Records whether the leader is stalled, and makes the next turn check the lease
        deadlines."""
        # While reads are paused, a renewal cannot pass its permission check. That is a stall even
        # if there is nothing to apply, so report the applied index as behind.
        applied = -1 if self.jobs.paused else self.applier.applied_index
        waiting_since = min(self.rounds.waiting_since, self.checkpointer.waiting_since)
        self.stalls.tick(now, self.raft.commit_index, applied, waiting_since)
        self.checkpointer.tick()
        self.lessor.wake()

    def _propose_lease_entries(self, now: float) -> None:
        """Proposes the expiries and checkpoints that are due, unless reads are paused."""
        self.lessor.wake_at = math.inf
        if not self.jobs.paused:
            self.expirer.run(self.machine, self.term, now)
            self.checkpointer.run(self.machine, now)

    def persisted(self, persist: Persist) -> None:
        """Reports that the in-flight persist is durable."""
        assert persist is self.persisting, "reported a persist that is not in flight"
        self.persisting = None
        self._hold_writes = False
        self._full_at = None
        self.raft.persisted(persist)
        self.log_memory.trim()

    def hard_state_after_snapshot(self, persist: Persist) -> HardState:
        """Returns the hard state with which to reset the WAL to `persist.snapshot`.

        The commit index is capped at the snapshot, because it must never be persisted before the
        entries that it covers.
        """
        assert persist.snapshot is not None
        return self.hard_state._replace(commit=persist.snapshot.index)

    def installed(self, persist: Persist, machine: StateMachine) -> WalBatch | None:
        """Reports that the snapshot of `persist` is installed. Returns the batch to write next."""
        assert persist is self.persisting, "reported a snapshot that is not being installed"
        assert persist.snapshot is not None
        assert machine.applied_index >= persist.snapshot.index, "an older state was installed"
        self.lessor.demote()
        self.resume(machine)
        self._on_members()
        self._unwritten = self.hard_state != self.hard_state_after_snapshot(persist)
        return self._encode_log(persist.entries) if persist.entries else None

    def pause(self) -> None:
        """Pauses applies and reads, because the store is about to be replaced."""
        self.jobs.paused = True
        self.applier.pause()

    def resume(self, machine: StateMachine) -> None:
        """Resumes applies and reads on the state machine of the new store."""
        self.applier.replace(machine)
        self.jobs.paused = False

    def reject_leaderless_writes(self) -> None:
        """Rejects the writes that are waiting for a leader, so that clients can fail over."""
        if self.leader_id == NO_NODE:
            for pending in self.proposals.withdraw():
                self.failed_proposals += 1
                pending.done(None, NO_LEADER)

    def close(self) -> None:
        """Fails all pending requests with "server stopped", and rejects new ones."""
        self._stopped = True
        self.reject_leaderless_writes()
        for pending in self.proposals.close():
            pending.done(None, STOPPED)
        self.rounds.close(STOPPED)
        self.jobs.abandon(STOPPED)
        self.applier.abandon()
        self.hub.restored()  # Makes replaying watchers release their view.
        self.lessor.demote()

    # ---- the turn --------------------------------------------------------------------------

    def turn(self, send: Callable[[list[Message]], None]) -> Work:
        """Passes the queued input to Raft, and returns the work for the driver.

        Messages go to `send` as soon as they are ready, so that peers can process them during the
        rest of the turn.
        """
        raft = self.raft
        targets: list[int] = []
        fetches: list[Fetch] = []
        persist: Persist | None = None
        while self._inbox:
            for message in self._inbox.popleft():
                raft.step(message)
        now = self.clock()
        self.rounds.count_turn(now)
        for _ in range(_READY_ROUNDS):
            self._sync_with_raft()
            if self.lessor.wake_at <= now:
                self._propose_lease_entries(now)
            self._propose_queued()
            self.rounds.flush(now, has_leader=self.leader_id != NO_NODE)
            if not raft.has_ready():
                break
            ready = raft.ready()
            if ready.messages:
                send(ready.messages)
            targets.extend(ready.snapshot_targets)
            fetches.extend(ready.fetches)
            for context, index in ready.reads:
                self.rounds.outcome(context, index)
            if ready.committed:
                if self.recorder is not None:
                    self.recorder.committed(ready.committed)
                self.applier.queue(ready.committed)
            if ready.persist is not None:
                persist = self._take_persist(ready.persist) or persist
                if persist is not None and not ready.reads:
                    break  # Start the WAL write first; the rest can wait for the next turn.
        self.rounds.release(self.applier.applied_index)
        batch = None if persist is None else self._encode(persist)
        return Work(persist, batch, targets, fetches)

    def _take_persist(self, persist: Persist) -> Persist | None:
        """Starts one of Raft's disk writes, and returns it for the driver to perform.

        If only the commit index has changed, reports it to Raft as done and returns None (rule 4).
        """
        assert self.persisting is None, "a persist is already in flight"
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
            self._unwritten = True
        if not (persist.must_sync or persist.entries or persist.snapshot):
            self.raft.persisted(persist)
            return None
        self.persisting = persist
        return persist

    def _encode(self, persist: Persist) -> WalBatch | None:
        """Encodes a persist for the WAL, or returns None if a snapshot must be installed first."""
        self._hold_writes = True
        if persist.snapshot is not None:
            self.pause()
            return None
        return self._encode_log(persist.entries)

    def _encode_log(self, entries: Sequence[Entry]) -> WalBatch:
        hard_state = self.hard_state if self._unwritten else None
        self._unwritten = False
        batch = self._log_writer(hard_state, entries)
        if entries:
            self.log_memory.add(entries[0].index, entries[-1].index, len(batch.records))
        return batch

    def final_batch(self) -> WalBatch | None:
        """Returns the unwritten hard state, if any, to persist at a clean shutdown."""
        return self._encode_log(()) if self._unwritten else None

    def _may_propose(self) -> bool:
        """Returns whether the queued writes may be passed to Raft now.

        A leader keeps them queued during a WAL write (rule 2), and while too much of its log is
        uncommitted. The next tick ends both waits, so that a slow disk on the leader does not leave
        the followers idle. A leader also keeps writes queued during a leadership transfer.
        """
        if self.leader_id == NO_NODE or self.proposals.throttled:
            return False
        if not self.is_leader:
            return True
        raft = self.raft
        return not (
            self._hold_writes or self._full_at == raft.commit_index or raft.transferee != NO_NODE
        )

    def _propose_queued(self) -> None:
        """Proposes the queued writes. Those that Raft cannot accept yet stay queued."""
        while self.proposals.queued and self._may_propose():
            chunk = self.proposals.valid_in(self.raft.term, self.proposals.take_chunk())
            if not chunk:
                continue
            try:
                self.raft.propose([data for _, data in chunk])
            except ProposalDropped as dropped:
                if dropped.reason is not DropReason.NOT_A_MEMBER or self.raft.leader_id == NO_NODE:
                    self.proposals.put_back(chunk)
                    if dropped.reason is DropReason.TOO_MUCH_UNCOMMITTED:
                        # Wait for the next commit or WAL write. The queue limits reject any excess.
                        self._full_at = self.raft.commit_index
                    return
                for request_id, _ in chunk:
                    pending = self.proposals.settle(request_id)
                    self.failed_proposals += 1
                    if pending is not None:
                        pending.done(None, PROPOSAL_DROPPED)
            else:
                self.proposals.proposed(chunk, self.raft.term)
                if self.recorder is not None:
                    self.recorder.proposed(chunk, self.is_leader)

    def _sync_with_raft(self) -> None:
        """Copies Raft's term, leader and role, and notifies the components that depend on them."""
        raft = self.raft
        self.term = raft.term
        if raft.leader_id == self.leader_id and raft.role is self.role:
            return
        now = self.clock()
        new_leader = raft.leader_id not in (NO_NODE, self.leader_id)
        was_leader = self.is_leader
        if raft.leader_id == NO_NODE and self.leader_id != NO_NODE:
            self.leader_lost_at = now
        self.leader_id = raft.leader_id
        self.role = raft.role
        if new_leader:
            self.leader_seen_at = now
            self.leader_changes += 1
            self.rounds.leader_changed()
            self.checkpointer.leader_changed(now)
        if self.is_leader and not was_leader:
            _LOG.info("became leader in term %d", self.term)
            self.stalls.reset(now)
            leases = self.machine.leases
            self.lessor.promote(((id_, lease.ttl_s) for id_, lease in leases.items()), now)
            self.observers.leadership_changed(True)
        elif was_leader and not self.is_leader:
            _LOG.info("lost leadership in term %d", self.term)
            self.lessor.demote()
            self.observers.leadership_changed(False)
            for ready in list(self._confirming):
                self._finish_confirming(ready, NOT_PRIMARY_LESSOR)

    # ---- applying --------------------------------------------------------------------------

    def apply_slice(self) -> bool:
        """Applies one slice of the committed entries. Returns whether more are pending."""
        more = self.applier.step()
        self.rounds.release(self.applier.applied_index)
        return more

    def _timeout_error(self, pending: Pending) -> EtcdError:
        """Returns etcd's timeout error that names the likely cause, such as a leader failure."""
        return timeout_error(
            pending.started,
            own_id=self.member_id,
            leader_id=self.leader_id,
            leader_seen_at=self.leader_seen_at,
            election_s=self.timing.election_s,
            voters=self.raft.conf.voters,
            connected_since=self._connected_since,
        )


# ---- work ---------------------------------------------------------------------------------------
# The output of one step of a member: the I/O that its driver must perform.


class Work:
    """The I/O that one turn requests."""

    def __init__(
        self,
        persist: Persist | None,
        batch: WalBatch | None,
        snapshot_targets: list[int],
        fetches: list[Fetch],
    ) -> None:
        self.persist = persist
        """The state to persist, after which the driver calls `persisted`. If it has a `snapshot`,
        the driver first installs that and calls `installed`, which returns the batch to write."""
        self.batch = batch
        """`persist` encoded for the WAL, or None if a snapshot must be installed first."""
        self.snapshot_targets = snapshot_targets
        """The peers that need a snapshot. The outcome is reported to `raft.report_snapshot`."""
        self.fetches = fetches
        """The entries to read from the WAL and pass to `raft.fetched`."""


# ---- lost leader --------------------------------------------------------------------------------
# Detects that the leader's process has died, well before the election timeout.
#
# When a process dies, the kernel closes its connections. A follower that has had no connection to
# the leader and no message from it for `Timing.lost_leader_s` therefore gives up on it
# (`RaftNode.report_leader_lost`). A false positive is harmless: the other members still have
# contact with the leader and ignore the pre-vote. If the whole host fails, no connections are
# closed, and the election timeout applies.


class LostLeaderDetector:
    """Monitors a follower's connection to its leader."""

    def __init__(
        self, raft: RaftNode, connected_since: Callable[[int], float | None], timeout_s: float
    ) -> None:
        self._raft = raft
        self._connected_since = connected_since
        self._timeout_s = timeout_s
        self._missed = NO_NODE
        self._missed_since = 0.0
        """The leader that is disconnected, and since when. This uses the clock instead of ticks,
        because ticks arrive in bursts after a stall."""
        self.isolated_ticks = math.inf
        """The ticks since `in_contact` was last true."""

    def in_contact(self) -> bool:
        """Returns whether this member is the leader or has a connection to it."""
        leader_id = self._raft.leader_id
        return leader_id == self._raft.node_id or self._connected_since(leader_id) is not None

    def on_message(self, peer_id: int) -> None:
        """Records that a message from this peer was received."""
        if peer_id == self._missed:
            self._missed = NO_NODE

    def tick(self, now: float) -> None:
        """Gives up on the leader once it has been disconnected for long enough."""
        raft = self._raft
        leader_id = raft.leader_id
        self.isolated_ticks = 0.0 if self.in_contact() else self.isolated_ticks + 1
        if leader_id == NO_NODE or not self.isolated_ticks:
            self._missed = NO_NODE
        elif leader_id != self._missed:
            self._missed, self._missed_since = leader_id, now
        elif now - self._missed_since >= self._timeout_s:
            raft.report_leader_lost()
