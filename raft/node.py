"""The public interface of the package: a node takes inputs and returns the work that they cause.

The node performs no I/O itself. It describes the work in a `Ready`, which the caller carries out.
`raft/__init__.py` has the full procedure. In short:

    ready = node.ready()               after any number of inputs
    send(ready.messages)               immediately
    write(ready.persist)               then node.persisted(ready.persist); one at a time
    apply(ready.committed)             then node.applied_to(index)
    and handle ready.reads, ready.snapshot_targets and ready.fetches

A docstring in this package that starts with a role, such as "Leader:", applies only in that role.
References such as R6 are to the numbered rules in `raft/__init__.py`.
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
    HardState,
    ReadState,
    Role,
    SnapshotMeta,
    UnloadedLog,
    new_tuple,
)

__all__ = ("Config", "PeerProgress", "Persist", "RaftNode", "Ready")


class Persist(NamedTuple):
    """One disk write: the snapshot first, then the entries and hard state together."""

    hard_state: HardState | None
    """The hard state, if it has changed since the last Persist."""
    entries: list[Entry]
    """Entries that replace the log from entries[0].index onward."""
    snapshot: SnapshotMeta | None
    """An accepted snapshot to install before the entries. It supersedes the old log."""
    messages: list[Message]
    """Messages that depend on this write. The caller must not send them; persisted() moves them to
    the next Ready."""
    must_sync: bool
    """False if only the commit index has changed and it covers no new membership change. Losing
    such a write only causes a short delay."""


class Ready(NamedTuple):
    """The work that the caller must perform."""

    messages: list[Message]
    persist: Persist | None
    """None if there is nothing to write or an earlier Persist is outstanding."""
    committed: list[Entry]
    """Entries to apply in order. They are already on this node's disk, and each is returned
    once."""
    reads: list[ReadState]
    """The results of read attempts."""
    snapshot_targets: list[int]
    """Peers that need a snapshot. The caller must call report_snapshot() for each."""
    leader_id: int
    role: Role
    term: int
    fetches: list[Fetch]
    """Entries to read from the log files. The caller passes each result to fetched()."""


class PeerProgress(NamedTuple):
    """A follower's replication progress, for status reporting."""

    match: int
    next: int
    state: str
    recent_active: bool


class RaftNode:
    """One member of a Raft group. Not thread-safe. It has no I/O, clock or source of entropy."""

    __slots__ = ("_last_hard_state", "_outstanding", "_soft", "_state")

    def __init__(
        self,
        config: Config,
        *,
        hard_state: HardState,
        conf: ConfState,
        snapshot: tuple[int, int],
        entries: Sequence[Entry],
        applied: int,
        unloaded: UnloadedLog | None = None,
    ) -> None:
        """Restores a node from its persisted state, as a follower.

        `snapshot` is the (index, term) of the entry before entries[0]. `unloaded` describes the
        part of the log up to there that can be fetched, if any. `applied` is the state machine's
        index, and `conf` is the configuration at that index.

        Raises InvariantBroken if these are inconsistent, and ConfChangeInvalid if the configuration
        is invalid.
        """
        log = RaftLog(
            snapshot, entries, commit=hard_state.commit, applied=applied, unloaded=unloaded
        )
        self._state = State(config, hard_state, confchange.checked(conf), log)
        self._last_hard_state = hard_state
        self._outstanding: Persist | None = None
        self._soft = self._soft_state()

    # -- inputs

    def tick(self) -> None:
        """Advances time by one tick. Each timer fires at most once between calls to ready()."""
        timers.tick(self._state)

    def step(self, message: Message) -> None:
        """Processes a message from a peer, ignoring stale, duplicate and misaddressed ones.

        Raises InvariantBroken only if the message proves a safety violation.
        """
        core.step(self._state, message)

    def propose(self, datas: Sequence[bytes]) -> None:
        """Proposes one entry per payload. A follower forwards them. Raises ProposalDropped."""
        proposals.propose(self._state, datas)

    def propose_conf_change(self, change: ConfChange) -> None:
        """Proposes a membership change. A follower forwards it. Raises ConfChangeRejected."""
        proposals.propose_conf_change(self._state, change)

    def read_index(self, context: int) -> None:
        """Requests a read index. A later Ready contains a ReadState with this context.

        Each attempt needs a unique context (R6).
        """
        reads.read_index(self._state, context)

    def replicate_to_learners(self, count: int) -> None:
        """Sends missing entries to the next `count` learners.

        Call it periodically on a leader while `has_lagging_learners` is true. Writes do not depend
        on it.
        """
        learners.replicate_to_learners(self._state, count)

    def committed_after(self, peer: int, index: int, term: int) -> Append | None:
        """Returns the committed entries after `index`, so that this node can relay them to a
        learner.

        `term` is the learner's term. Returns None if this node cannot supply the entries (see R17).
        """
        return learners.committed_after(self._state, peer, index, term)

    def take_committed(self, message: Append) -> None:
        """Learner: appends entries returned by another node's `committed_after`."""
        learners.take_committed(self._state, message)

    def transfer_leader(self, target: int) -> None:
        """Transfers leadership to `target`, aborting after an election timeout.

        Raises NotLeader or TransferRejected.
        """
        transfer.transfer_leader(self._state, target)

    def campaign(self) -> None:
        """Starts an election, or does nothing if this node may not campaign."""
        election.campaign(self._state)

    def report_leader_lost(self) -> None:
        """Reports that the leader has probably failed.

        Unless the leader sends another message, this node grants votes to others and campaigns
        within a few ticks.
        """
        election.report_leader_lost(self._state)

    def suppress_campaigns(self, suppressed: bool) -> None:
        """Disables (True) or re-enables (False) campaigning.

        Disabling it abandons an election in progress, but a leader remains the leader.
        """
        election.suppress_campaigns(self._state, suppressed)

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Applies a committed membership change and returns the new configuration.

        Raises ConfChangeInvalid if the change is invalid.
        """
        return membership.apply_conf_change(self._state, change)

    def reject_conf_change(self) -> None:
        """Skips a committed membership change as invalid, so that the next one can be proposed."""
        self._state.log.resolve_conf_change()

    def learn_commit(self, index: int, term: int) -> None:
        """Advances the commit index to an entry that another node has reported as committed.

        `index` and `term` are the result of that node's `committed_within` (R16).
        """
        membership.learn_commit(self._state, index, term)

    def applied_to(self, index: int) -> None:
        """Reports that the state machine has reached `index`."""
        self._state.log.applied_to(index)
        self._step_held_snapshot()

    def compact_log(self, index: int) -> None:
        """Reports that the caller has deleted the entries up to `index` from disk.

        `index` must not exceed `applied_index`. A follower that needs them now gets a snapshot.
        """
        self._state.log.compact(index)

    def unload_log(self, index: int) -> None:
        """Evicts entries up to `index` (at most stable_index) from memory. They remain on disk."""
        self._state.log.unload(index)

    def fetched(self, fetch: Fetch, entries: list[Entry]) -> None:
        """Delivers the entries that the caller has read from the log files for `fetch`.

        The list is empty if a peer needed the entries, but they have been compacted meanwhile.
        """
        fetching.fetched(self._state, fetch, entries)

    def report_unreachable(self, peer: int) -> None:
        """Reports that messages to `peer` were lost. A leader probes it before streaming again."""
        replication.report_unreachable(self._state, peer)

    def prefer_snapshot(self, peer: int) -> None:
        """Asks the leader to send `peer` a snapshot instead of the entries that it lacks.

        If sending the snapshot fails, the leader sends the entries after all.
        """
        replication.prefer_snapshot(self._state, peer)

    def report_snapshot(self, peer: int, index: int | None) -> None:
        """Reports that a snapshot at `index` was sent to `peer`, or that sending failed (None)."""
        snapshots.report_snapshot(self._state, peer, index)

    def snapshot_message(self, peer: int, meta: SnapshotMeta) -> InstallSnapshot:
        """Returns the message that precedes a snapshot file. Raises NotLeader."""
        return snapshots.snapshot_message(self._state, peer, meta)

    # -- outputs

    def has_ready(self) -> bool:
        """Returns whether ready() would return anything new."""
        state = self._state
        log = state.log
        return bool(
            state.messages
            or state.flush
            or state.learner_schedule.due
            or state.reads.done
            or state.reads.unsent
            or state.snapshot_targets
            or state.fetches
            or (log.applying < log.commit and self._has_committed())
            or (self._outstanding is None and self._has_persist())
            or (state.reads.waiting and self._can_begin_round())
            or self._soft != (state.leader_id, state.role, state.term)
        )

    def ready(self) -> Ready:
        """Returns all pending work. Each item is returned exactly once."""
        state = self._state
        state.fired_election = state.fired_heartbeat = False
        reads.flush_reads(state)
        if state.flush or state.learner_schedule.due:
            replication.flush_appends(state)
        persist = (
            self._take_persist() if self._outstanding is None and self._has_persist() else None
        )
        messages, state.messages = state.messages, []
        committed = state.log.take_committed(COMMITTED_ENTRIES_PER_READY_MAX)
        fetching.fetch_backlog(state)
        fetches, state.fetches = state.fetches, []
        done, state.reads.done = state.reads.done, []
        targets, state.snapshot_targets = state.snapshot_targets, []
        self._soft = leader_id, role, term = self._soft_state()
        fields = messages, persist, committed, done, targets, leader_id, role, term, fetches
        ready: Ready = new_tuple(Ready, fields)
        return ready

    def take_messages(self) -> list[Message]:
        """Returns the messages queued so far, so that they can be sent before the next Ready."""
        state = self._state
        messages, state.messages = state.messages, []
        if messages:
            # Only `ready` normally lets the timers fire again, and the caller may not call it now
            # that the messages are gone.
            state.fired_election = state.fired_heartbeat = False
        return messages

    def persisted(self, persist: Persist) -> None:
        """Reports a completed Persist. The node's own vote and entries now count toward a quorum.

        Messages that depended on the write are released.
        """
        assert persist is self._outstanding, "this Persist is not the outstanding one"
        self._outstanding = None
        state = self._state
        state.write_ends()
        if persist.hard_state is not None:
            state.disk = persist.hard_state
        if persist.must_sync:
            # The sync also covers any commit index that was written earlier without one.
            state.commit_on_disk = self._last_hard_state.commit
        if persist.entries:
            state.log.written()
        if persist.snapshot is not None:
            snapshots.installed(state, persist.snapshot)
        if state.repair_term:
            state.check_repaired()
        state.messages += [message for message in persist.messages if message.term == state.term]
        election.count_own_vote(state)
        replication.count_own_entries(state)
        self._step_held_snapshot()

    def _has_committed(self) -> bool:
        """Returns whether there are committed entries to return or to fetch."""
        state = self._state
        log = state.log
        return log.has_committed() or (log.backlog() is not None and not state.fetching_backlog)

    def _has_persist(self) -> bool:
        state = self._state
        return bool(
            state.messages_after_persist
            or state.log.stable < state.log.last_index
            or state.pending_snapshot is not None
            or (state.term, state.vote, state.log.commit) != self._last_hard_state
            or not membership.is_on_disk(state)
        )

    def _take_persist(self) -> Persist | None:
        """Returns the next disk write, or None if nothing needs to be written.

        If nothing does, the messages that were waiting for a write are released immediately,
        because the state that they depend on is already on disk.
        """
        state = self._state
        hard_state: HardState | None = state.hard_state()
        before = self._last_hard_state
        assert hard_state is not None
        conf_due = not membership.is_on_disk(state)
        must_sync = hard_state[:2] != before[:2] or conf_due
        if hard_state == before and not conf_due:
            hard_state = None
        else:
            self._last_hard_state = hard_state
        entries = state.log.take_unstable() if state.log.stable < state.log.last_index else []
        snapshot = state.pending_snapshot
        dependent, state.messages_after_persist = state.messages_after_persist, []
        if hard_state is None and not entries and snapshot is None:
            state.messages += dependent
            return None
        must_sync = must_sync or bool(entries) or snapshot is not None
        if snapshot is None:
            state.write_begins()  # Installing a snapshot can take arbitrarily long.
        persist: Persist = new_tuple(Persist, (hard_state, entries, snapshot, dependent, must_sync))
        self._outstanding = persist
        return persist

    def _can_begin_round(self) -> bool:
        return not self._state.reads.round_reads and reads.can_begin_round(self._state)

    def _soft_state(self) -> tuple[int, Role, int]:
        state = self._state
        return (state.leader_id, state.role, state.term)

    def _step_held_snapshot(self) -> None:
        message = snapshots.take_held(self._state)
        if message is not None:
            core.step(self._state, message)

    # -- accessors for status reporting and tests

    @property
    def node_id(self) -> int:
        """This node's ID."""
        return self._state.id

    @property
    def role(self) -> Role:
        """The current role."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term, which may not be on disk yet."""
        return self._state.term

    @property
    def vote(self) -> int:
        """The node voted for in the current term; 0 if none."""
        return self._state.vote

    @property
    def leader_id(self) -> int:
        """The current leader; 0 if unknown."""
        return self._state.leader_id

    @property
    def ticks_since_leader(self) -> int:
        """The ticks since a follower's last message from its leader; 0 in any other role."""
        return self._state.election_elapsed if self._state.role is Role.FOLLOWER else 0

    @property
    def transferee(self) -> int:
        """Leader: the target of a leadership transfer; 0 if none."""
        return self._state.transferee

    @property
    def sent_timeout_now(self) -> bool:
        """Leader: whether it has told another node to campaign (TimeoutNow) in this term.

        If it has, that node may already be the leader of a later term.
        """
        return self._state.sent_timeout_now

    @property
    def has_lagging_learners(self) -> bool:
        """Leader: whether some learners may lack the latest commit."""
        return self._state.learner_schedule.waits

    @property
    def disk_stalled(self) -> bool:
        """Whether the outstanding Persist has taken so long that the disk is considered stalled.

        The node then does not campaign, and a leader transfers leadership if the others can commit
        without it.
        """
        return self._state.disk_stalled

    @property
    def repairing(self) -> bool:
        """Whether this node may lack entries that it acknowledged; see `Config.repair_term`."""
        return self._state.repair_term > 0

    @property
    def slow_disk_detections(self) -> int:
        """How often this node has started a leadership transfer because its disk was slow."""
        return self._state.slow_disk.detections

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return self._state.log.commit

    @property
    def applied_index(self) -> int:
        """The last index reported as applied."""
        return self._state.log.applied

    @property
    def last_index(self) -> int:
        """The last index of the log, whether or not it is on disk."""
        return self._state.log.last_index

    @property
    def first_index(self) -> int:
        """The first index in memory."""
        return self._state.log.first_index

    @property
    def floor_index(self) -> int:
        """The last compacted index. A follower that lacks it needs a snapshot."""
        return self._state.log.floor_index

    @property
    def stable_index(self) -> int:
        """The last index on this node's disk."""
        return self._state.log.stable

    @property
    def replicated_index(self) -> int:
        """The last applied index that this node does not expect to send to any other node.

        It is 0 on a learner, because a learner relays entries without knowing which nodes lack
        them.
        """
        state = self._state
        index = state.log.applied if state.is_voter else 0
        for progress in state.progress.values():
            index = min(index, progress.match)
        return index

    @property
    def conf(self) -> ConfState:
        """The current configuration, as of the last applied change."""
        return self._state.conf

    @property
    def conf_on_disk(self) -> bool:
        """Whether the current configuration would survive a power loss."""
        return membership.is_on_disk(self._state)

    @property
    def conf_in_doubt(self) -> bool:
        """Whether the log has a membership change that may be committed without this node
        knowing."""
        return membership.is_in_doubt(self._state)

    @property
    def unloaded_conf_changes(self) -> list[int]:
        """The indexes of unapplied membership changes that are on disk but not in memory."""
        log = self._state.log
        return [index for index in log.unresolved if index <= log.base_index]

    def voters_in_doubt(self, except_removal_of: int, unloaded: list[Entry]) -> bool:
        """Like `conf_in_doubt`, but considers only the changes that affect the set of voters.

        The removal of the node `except_removal_of` is ignored. `unloaded` contains the entries at
        `unloaded_conf_changes`, which the caller has read from disk.
        """
        return membership.voters_in_doubt(self._state, except_removal_of, unloaded)

    @property
    def pending_snapshot(self) -> SnapshotMeta | None:
        """The received snapshot that this node is installing or will install later, if any.

        The caller must keep its file, and may delete that of any other received snapshot.
        """
        state = self._state
        if state.held_snapshot is not None:
            return state.held_snapshot.meta
        return state.pending_snapshot

    def term_at(self, index: int) -> int | None:
        """Returns the term of the entry at `index`, or None if it is compacted or beyond the
        log."""
        return self._state.log.term_at(index)

    def forwarded_index(self, peer: int) -> int:
        """Leader: returns the index of the last entry that `peer` has forwarded; 0 if none."""
        progress = self._state.progress.get(peer)
        return 0 if progress is None else progress.forwarded_index

    def committed_within(self, index: int, term: int) -> tuple[int, int]:
        """Tells another node how much of its log is known to be committed (R16).

        `index` and `term` identify the last entry of that node's log. The result is the (index,
        term) of the latest committed entry that its log could contain.
        """
        return membership.committed_within(self._state, index, term)

    def progress(self) -> Mapping[int, PeerProgress]:
        """Returns the progress of every member, including this one; empty unless leading."""
        return {
            peer: PeerProgress(p.match, p.next, p.state.name, p.recent_active)
            for peer, p in self._state.progress.items()
        }
