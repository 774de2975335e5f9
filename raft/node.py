"""The public face of the core: calls go in, a Ready comes out, and the caller carries it out.

What the caller does with a Ready, and in which order, is in `raft/__init__.py`. In short:

    ready = node.ready()               after any number of inputs
    send(ready.messages)               at once
    write(ready.persist)               then node.persisted(ready.persist); one at a time
    apply(ready.committed)             then node.applied_to(index)
    and ready.reads, ready.snapshot_targets, ready.fetches
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raft import (
    confchange,
    core,
    election,
    fetching,
    learners,
    membership,
    proposals,
    reads,
    replication,
    snapshots,
    timers,
    transfer,
)
from raft.config import Config
from raft.limits import COMMITTED_ENTRIES_PER_READY_MAX
from raft.log import RaftLog
from raft.messages import Append, InstallSnapshot, Message
from raft.state import State
from raft.types import (
    ConfChange,
    ConfState,
    Entry,
    Fetch,
    Filed,
    HardState,
    ReadState,
    Role,
    SnapshotMeta,
)

__all__ = ("Config", "PeerProgress", "Persist", "RaftNode", "Ready")


class Persist(NamedTuple):
    """One write to disk: snapshot first, then entries and hard state together."""

    hard_state: HardState | None
    """Changed since the last Persist."""
    entries: list[Entry]
    """Replace everything from entries[0].index on."""
    snapshot: SnapshotMeta | None
    """An accepted snapshot, to be installed before the entries; the old log is void."""
    messages: list[Message]
    """Promises that come true with this write. The caller does not send them: persisted() moves
    them to the next Ready."""
    must_sync: bool
    """False if only the commit index has changed, and covers no new membership change. Losing it
    costs a little time and nothing else."""


class Ready(NamedTuple):
    """Everything the caller has to do, as of this call."""

    messages: list[Message]
    persist: Persist | None
    """None if there is nothing to write, and while an earlier Persist is outstanding."""
    committed: list[Entry]
    """Entries to apply, in order. They are on this node's disk already, and each comes once."""
    reads: list[ReadState]
    """The outcome of attempts to read."""
    snapshot_targets: list[int]
    """Peers that need a snapshot. The caller reports each one with report_snapshot()."""
    leader_id: int
    role: Role
    term: int
    fetches: list[Fetch]
    """Entries to read from the log's files. The caller gives each answer to fetched()."""


class PeerProgress(NamedTuple):
    """A follower as the leader sees it, for status pages."""

    match: int
    next: int
    state: str
    recent_active: bool


class RaftNode:
    """One member of a Raft group. Not thread-safe; owns no socket, file, clock or entropy."""

    __slots__ = ("_handed_hard_state", "_outstanding", "_soft", "_state")

    def __init__(
        self,
        config: Config,
        *,
        hard_state: HardState,
        conf: ConfState,
        snapshot: tuple[int, int],
        entries: Sequence[Entry],
        applied: int,
        filed: Filed | None = None,
    ) -> None:
        """A node as its disk remembers it, in the role of a follower.

        `snapshot`: (index, term) of the entry before entries[0]. `filed`: the part of the log up to
        there that can be fetched; None if there is none. `applied`: the index that the state
        machine has reached. `conf`: the configuration as of that index. Raises InvariantBroken if
        these do not fit together, and ConfChangeInvalid for an impossible configuration.
        """
        log = RaftLog(snapshot, entries, commit=hard_state.commit, applied=applied, filed=filed)
        self._state = State(config, hard_state, confchange.checked(conf), log)
        self._handed_hard_state = hard_state
        self._outstanding: Persist | None = None
        self._soft = self._soft_state()

    # -- inputs

    def tick(self) -> None:
        """Time moves on by one tick. Between two calls of ready() a timer fires once at most."""
        timers.tick(self._state)

    def step(self, message: Message) -> None:
        """Takes a message from a peer. Stale, duplicate and foreign ones are ignored.

        Raises InvariantBroken only if it proves that promises contradict each other.
        """
        core.step(self._state, message)

    def propose(self, datas: Sequence[bytes]) -> None:
        """Proposes one entry per payload; followers forward. Raises ProposalDropped."""
        proposals.propose(self._state, datas)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Proposes a membership change; followers forward. Raises ConfChangeRefused."""
        proposals.propose_conf_change(self._state, change)

    def read_index(self, context: int) -> None:
        """Asks for a read index. A ReadState with this context follows.

        Each attempt needs a new context (R6).
        """
        reads.read_index(self._state, context)

    def feed_learners(self, most: int) -> None:
        """Sends the next `most` learners what they lack. Call it now and then on a leader, for as
        long as `learners_wait`; no write waits for it."""
        learners.feed_learners(self._state, most)

    def committed_behind(self, peer: int, index: int, term: int) -> Append | None:
        """What is committed behind `index`, for a learner in `term`; None if it is not here."""
        return learners.committed_behind(self._state, peer, index, term)

    def take_committed(self, message: Append) -> None:
        """A learner takes what the `committed_behind` of another node has given."""
        learners.take_committed(self._state, message)

    def transfer_leader(self, target: int) -> None:
        """Hands leadership to `target`. The attempt is given up after an election timeout.

        Raises NotLeader or TransferRefused.
        """
        transfer.transfer_leader(self._state, target)

    def campaign(self) -> None:
        """Starts an election now, if this node may campaign; otherwise nothing happens."""
        election.campaign(self._state)

    def give_up_leader(self) -> None:
        """The caller has reason to think that the leader has ended. Unless it is heard again, this
        node votes for others from now on, and campaigns within a few ticks."""
        election.give_up_leader(self._state)

    def abstain(self, abstains: bool) -> None:
        """With True this node does not campaign from now on, whatever happens; with False it does.

        An election that it has not won yet is given up. A leader goes on leading.
        """
        election.abstain(self._state, abstains)

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """A membership change was applied: switches to, and returns, the new configuration.

        Raises ConfChangeInvalid for a change that no configuration allows.
        """
        return membership.apply_conf_change(self._state, change)

    def reject_conf_change(self) -> None:
        """A membership change was applied and found void; the next one may be proposed."""
        self._state.log.resolve_conf_change()

    def learn_commit(self, index: int, term: int) -> None:
        """Another node knows that this entry is committed: its `committed_within` says so (R16)."""
        membership.learn_commit(self._state, index, term)

    def applied_to(self, index: int) -> None:
        """The state machine has reached `index`."""
        self._state.log.applied_to(index)
        self._step_held_snapshot()

    def compact_log(self, index: int) -> None:
        """Forgets the entries up to `index` (at most applied_index): the files have lost them."""
        self._state.log.compact(index)

    def unload_log(self, index: int) -> None:
        """Drops entries up to `index` (at most stable_index) from memory: the files have them."""
        self._state.log.unload(index)

    def fetched(self, fetch: Fetch, entries: list[Entry]) -> None:
        """Takes the entries that a fetch asked for; none if a peer needs them and they are gone."""
        fetching.fetched(self._state, fetch, entries)

    def report_unreachable(self, peer: int) -> None:
        """Messages to `peer` were lost. A leader then probes it before it streams entries again."""
        replication.report_unreachable(self._state, peer)

    def report_snapshot(self, peer: int, index: int | None) -> None:
        """A snapshot at `index` was sent to `peer`, or (None) could not be sent."""
        snapshots.report_snapshot(self._state, peer, index)

    def snapshot_message(self, peer: int, meta: SnapshotMeta) -> InstallSnapshot:
        """The message that goes in front of a snapshot file. Raises NotLeader."""
        return snapshots.snapshot_message(self._state, peer, meta)

    # -- outputs

    def has_ready(self) -> bool:
        """Whether ready() would bring anything new."""
        state = self._state
        log = state.log
        return bool(
            state.now
            or state.flush
            or state.feeding.due
            or state.reads.done
            or state.reads.unsent
            or state.snapshot_targets
            or state.fetches
            or (log.handed < log.commit and self._has_committed())
            or (self._outstanding is None and self._has_persist())
            or (state.reads.waiting and self._can_begin_round())
            or self._soft != (state.leader_id, state.role, state.term)
        )

    def ready(self) -> Ready:
        """Takes everything that is due. Each item is handed out exactly once."""
        state = self._state
        state.fired_election = state.fired_beat = False
        reads.flush_reads(state)
        if state.flush or state.feeding.due:
            replication.flush_appends(state)
        persist = (
            self._take_persist() if self._outstanding is None and self._has_persist() else None
        )
        messages, state.now = state.now, []
        committed = state.log.take_committed(COMMITTED_ENTRIES_PER_READY_MAX)
        fetching.fetch_backlog(state)
        fetches, state.fetches = state.fetches, []
        done, state.reads.done = state.reads.done, []
        targets, state.snapshot_targets = state.snapshot_targets, []
        self._soft = leader_id, role, term = self._soft_state()
        return Ready(messages, persist, committed, done, targets, leader_id, role, term, fetches)

    def take_messages(self) -> list[Message]:
        """The messages that the next Ready would begin with, for a caller in a hurry."""
        messages, self._state.now = self._state.now, []
        return messages

    def persisted(self, persist: Persist) -> None:
        """This Persist is on disk, so the node's own vote and entries count, and promises leave."""
        assert persist is self._outstanding, "this Persist is not the outstanding one"
        self._outstanding = None
        state = self._state
        state.write_ends()
        if persist.hard_state is not None:
            state.disk = persist.hard_state
        if persist.must_sync:
            # The write also covers a commit index that was handed out before without a sync.
            state.commit_on_disk = self._handed_hard_state.commit
        if persist.entries:
            state.log.written()
        if persist.snapshot is not None:
            snapshots.installed(state, persist.snapshot)
        state.now += [message for message in persist.messages if message.term == state.term]
        election.count_own_vote(state)
        replication.count_own_entries(state)
        self._step_held_snapshot()

    def _has_committed(self) -> bool:
        """Whether there are entries to hand out, or to read back for that."""
        state = self._state
        log = state.log
        return log.has_committed() or (log.backlog() is not None and not state.fetching_backlog)

    def _has_persist(self) -> bool:
        state = self._state
        return bool(
            state.after
            or state.log.stable < state.log.last_index
            or state.pending_snapshot is not None
            or (state.term, state.vote, state.log.commit) != self._handed_hard_state
            or not membership.is_on_disk(state)
        )

    def _take_persist(self) -> Persist | None:
        """The next write; None if nothing has changed.

        Promises about what is on disk already then leave at once.
        """
        state = self._state
        hard_state: HardState | None = state.hard_state()
        before = self._handed_hard_state
        assert hard_state is not None
        conf_due = not membership.is_on_disk(state)
        must_sync = hard_state[:2] != before[:2] or conf_due
        if hard_state == before and not conf_due:
            hard_state = None
        else:
            self._handed_hard_state = hard_state
        entries = state.log.take_unstable() if state.log.stable < state.log.last_index else []
        snapshot = state.pending_snapshot
        promises, state.after = state.after, []
        if hard_state is None and not entries and snapshot is None:
            state.now += promises
            return None
        must_sync = must_sync or bool(entries) or snapshot is not None
        if snapshot is None:
            state.write_begins()  # Installing a snapshot may take any time.
        self._outstanding = Persist(hard_state, entries, snapshot, promises, must_sync)
        return self._outstanding

    def _can_begin_round(self) -> bool:
        return not self._state.reads.round_reads and reads.can_begin_round(self._state)

    def _soft_state(self) -> tuple[int, Role, int]:
        state = self._state
        return (state.leader_id, state.role, state.term)

    def _step_held_snapshot(self) -> None:
        message = snapshots.take_held(self._state)
        if message is not None:
            core.step(self._state, message)

    # -- state, for status and for tests

    @property
    def node_id(self) -> int:
        """This node."""
        return self._state.id

    @property
    def role(self) -> Role:
        """What this node is at this moment."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term. It may not be on disk yet."""
        return self._state.term

    @property
    def vote(self) -> int:
        """The node that this one voted for in the current term; 0 for nobody."""
        return self._state.vote

    @property
    def leader_id(self) -> int:
        """The leader as far as known; 0 for nobody."""
        return self._state.leader_id

    @property
    def transferee(self) -> int:
        """Leader: the node that is to take over leadership; 0 for nobody."""
        return self._state.transferee

    @property
    def offered(self) -> bool:
        """Leader: whether another node was asked in this term to take over. It may lead by now."""
        return self._state.offered

    @property
    def learners_wait(self) -> bool:
        """Leader: whether there may be learners that do not know the newest commit."""
        return self._state.feeding.waits

    @property
    def disk_hangs(self) -> bool:
        """Whether the outstanding Persist takes so long that it may never end.

        This node does not campaign then, and a leader hands over if the others do without it.
        """
        return self._state.disk_hangs

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return self._state.log.commit

    @property
    def applied_index(self) -> int:
        """The index that the state machine has reported."""
        return self._state.log.applied

    @property
    def last_index(self) -> int:
        """The last index of the log, on disk or not."""
        return self._state.log.last_index

    @property
    def first_index(self) -> int:
        """The first index still held in memory."""
        return self._state.log.first_index

    @property
    def floor_index(self) -> int:
        """The last index that is compacted: a follower without it needs a snapshot."""
        return self._state.log.floor_index

    @property
    def stable_index(self) -> int:
        """The last index that is on this node's disk."""
        return self._state.log.stable

    @property
    def conf(self) -> ConfState:
        """The configuration in use, as of the last change that was applied."""
        return self._state.conf

    @property
    def conf_on_disk(self) -> bool:
        """Whether this node would still have the configuration in use after a loss of power."""
        return membership.is_on_disk(self._state)

    @property
    def conf_in_doubt(self) -> bool:
        """Whether a membership change in the log may be committed without this node knowing it."""
        return membership.is_in_doubt(self._state)

    @property
    def filed_conf_changes(self) -> list[int]:
        """Indexes of the unapplied membership changes that are only in the caller's files."""
        log = self._state.log
        return [index for index in log.unresolved if index <= log.base_index]

    def voters_in_doubt(self, except_removal_of: int, filed: list[Entry]) -> bool:
        """Like `conf_in_doubt`, but only for changes of voters other than this one removal.
        `filed` holds the entries at `filed_conf_changes`."""
        return membership.voters_in_doubt(self._state, except_removal_of, filed)

    @property
    def wanted_snapshot(self) -> SnapshotMeta | None:
        """The received snapshot that is still needed, since it is accepted or waits.

        Any other one may be deleted.
        """
        state = self._state
        if state.held_snapshot is not None:
            return state.held_snapshot.meta
        return state.pending_snapshot

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`; None if it is compacted or not there yet."""
        return self._state.log.term_at(index)

    def committed_within(self, index: int, term: int) -> tuple[int, int]:
        """Index and term of the newest committed entry that a log which ends there can have."""
        return membership.committed_within(self._state, index, term)

    def progress(self) -> Mapping[int, PeerProgress]:
        """Leader: every member, itself included; empty otherwise."""
        return {
            peer: PeerProgress(p.match, p.next, p.state.name, p.recent_active)
            for peer, p in self._state.progress.items()
        }
