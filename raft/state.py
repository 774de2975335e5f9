"""A node's mutable state, role transitions and two outgoing message queues.

1. Protocol decisions belong in the topic modules (`election`, `replication`, ...). Transitions only
   reset state that the new role must not inherit.
2. `messages` holds messages that can be sent immediately. `messages_after_persist` holds messages
   that depend on a write: they are attached to a Persist and sent when it completes (R8). The same
   applies to a node's own vote and entries: they count toward a quorum only once `disk` and
   `log.stable` show that they are durable.
3. (term, vote) never moves backward, a node votes once per term, and a leader never modifies an
   entry that it has appended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raft.config import Config
from raft.errors import InvariantBroken
from raft.limits import CAMPAIGN_STAGGER_TICKS
from raft.log import RaftLog
from raft.messages import AppendReply, InstallSnapshot, Message
from raft.pace import Pace
from raft.progress import Progress
from raft.slow_disk import SlowDiskDetector
from raft.types import (
    NO_NODE,
    ConfState,
    Fetch,
    HardState,
    ReadState,
    Role,
    SnapshotMeta,
    new_tuple,
)

__all__ = ("LearnerSchedule", "ReadQueue", "State")


class ReadQueue:
    """Pending read attempts. `reads` advances them and `State` fails them."""

    __slots__ = (
        "done",
        "forwarded",
        "round_acks",
        "round_id",
        "round_index",
        "round_reads",
        "unsent",
        "waiting",
    )

    def __init__(self) -> None:
        self.waiting: list[tuple[int, int]] = []
        """Leader: the (requester, context) pairs waiting for the next round."""
        self.round_id = 0
        """Leader: the ID of the latest round. IDs are never reused within a process."""
        self.round_index = 0
        self.round_reads: list[tuple[int, int]] = []
        """Leader: the reads of the current round; empty if none is in progress."""
        self.round_acks: set[int] = set()
        self.unsent: list[int] = []
        """Follower: the contexts to forward to the leader on the next flush."""
        self.forwarded: dict[int, int] = {}
        """Follower: maps each forwarded context to its deadline tick, in chronological order."""
        self.done: list[ReadState] = []

    def fail_all(self, self_id: int) -> None:
        """Fails all local attempts after a change of leader or term.

        Attempts from other nodes are dropped, because those nodes detect the change themselves.
        """
        own = [
            context
            for requester, context in self.round_reads + self.waiting
            if requester == self_id
        ]
        for context in (*own, *self.forwarded):
            self.done.append(ReadState(context, None))
        self.waiting = []
        self.round_reads = []
        self.round_acks = set()
        self.unsent = []
        self.forwarded = {}


class LearnerSchedule:
    """Leader: the replication schedule for learners, maintained by `learners`."""

    __slots__ = ("beats", "client_waits", "due", "next", "waits")

    def __init__(self) -> None:
        self.due: set[int] = set()
        """The learners to update in the next Ready."""
        self.waits = False
        """Whether entries were committed since all learners were last updated."""
        self.next = 0
        """The round-robin position. It only increases, and is used modulo the number of
        learners."""
        self.beats = 0
        """The number of heartbeat rounds that this leader has sent."""
        self.client_waits: dict[int, int] = {}
        """The learners with waiting clients, and the index that each needs committed."""


class State:
    """The state of one node. Internal to the package; callers use `node.RaftNode`."""

    __slots__ = (
        "campaigns_suppressed",
        "commit_on_disk",
        "conf",
        "config",
        "disk",
        "election_elapsed",
        "election_timeout",
        "fetches",
        "fetching_backlog",
        "fired_election",
        "fired_heartbeat",
        "flush",
        "forward_epoch",
        "forward_serial",
        "forwards_seen",
        "heartbeat_elapsed",
        "held_forward_bytes",
        "held_forwards",
        "held_snapshot",
        "id",
        "leader_id",
        "learned_commit_term",
        "learner_schedule",
        "log",
        "lost_term",
        "members",
        "messages",
        "messages_after_persist",
        "pace",
        "pending_snapshot",
        "progress",
        "reads",
        "repair_term",
        "report_at",
        "retire_index",
        "role",
        "sent_timeout_now",
        "slow_disk",
        "snapshot_targets",
        "term",
        "term_start",
        "ticks",
        "transfer_elapsed",
        "transferee",
        "uncommitted",
        "uncommitted_bytes",
        "vote",
        "voter_progress",
        "votes",
        "write_overdue_at",
    )

    def __init__(self, config: Config, hard_state: HardState, conf: ConfState, log: RaftLog):
        self.config = config
        self.id = config.node_id
        self.log = log

        # Persisted state.
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.disk = hard_state
        """The hard state whose term and vote are known to be durable. Its commit index may not
        be."""
        self.commit_on_disk = hard_state.commit
        """The commit index that is known to be durable. The commit index is persisted lazily."""
        if log.last_term > self.term:
            raise InvariantBroken(
                f"the log has an entry of term {log.last_term}, but only term {self.term} was "
                "recorded: the hard state is older than the log"
            )
        self.role = Role.FOLLOWER
        self.leader_id = NO_NODE
        self.conf = ConfState(())
        self.members: frozenset[int] = frozenset()

        # Leader only; empty otherwise.
        self.progress: dict[int, Progress] = {}
        self.voter_progress: list[Progress] = []
        self.term_start = 0
        """The index of this leader's initial empty entry. Commit >= term_start means that an entry
        of its own term is committed."""
        self.learner_schedule = LearnerSchedule()
        self.uncommitted_bytes = 0
        self.uncommitted: deque[tuple[int, int]] = deque()
        """The last index and size of each proposal batch that is uncommitted or not yet locally
        stable."""
        self.pace = Pace(config.max_uncommitted_bytes, config.election_ticks)
        """Limits `uncommitted_bytes`."""
        self.slow_disk = SlowDiskDetector(self.write_timeout_ticks, config.election_ticks)
        self.transferee = NO_NODE
        self.transfer_elapsed = 0
        self.sent_timeout_now = False
        """Whether another node was sent TimeoutNow in this term. It may campaign at any time."""
        self.retire_index = 0
        """Nonzero if this leader was removed. It steps down once a majority of the others knows
        that this index is committed."""
        self.forwards_seen: dict[tuple[int, int], int] = {}
        """The latest forwarded serial per (follower, epoch). Detects duplicates, including those
        sent before a follower restarted."""
        self.held_forwards: deque[Sequence[bytes]] = deque()
        """Forwarded proposals that cannot be appended yet."""
        self.held_forward_bytes = 0

        # Relaying to learners; see `learners`.
        self.report_at = 0
        """Learner: the earliest tick at which to acknowledge relayed entries to the leader."""
        self.learned_commit_term = 0
        """The term in which this node learned a commit index from another node. Those entries may
        have been committed in a later term."""

        # Elections and timers.
        self.votes: dict[int, bool] = {}
        self.campaigns_suppressed = False
        """Whether the caller has disabled campaigning. The node still votes."""
        self.lost_term = 0
        """The term whose leader this node has given up on; 0 if it has had contact since."""
        self.ticks = 0
        self.write_overdue_at = 0
        """The tick at which the outstanding write is considered stalled; 0 if there is none."""
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.election_timeout = 0
        # A stall produces a burst of ticks. A timer that has fired is suppressed until the caller
        # takes the messages, so a burst causes at most one election or quorum check (R14).
        self.fired_election = False
        self.fired_heartbeat = False

        # Requests that this node forwards to the leader.
        self.reads = ReadQueue()
        self.forward_epoch = config.random(2**32)
        """Distinguishes this process's forwarded messages from those sent before a restart."""
        self.forward_serial = 0

        # Output for the next Ready, and deferred work.
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.flush = False
        """Whether the leader has appends for voters. They are created when the caller takes a
        Ready, so that all entries proposed until then share one message per follower."""
        self.pending_snapshot: SnapshotMeta | None = None
        """An accepted snapshot that has not been reported as installed."""
        self.held_snapshot: InstallSnapshot | None = None
        """A snapshot received while entries were being applied, to be processed afterward."""
        self.snapshot_targets: list[int] = []
        self.fetches: list[Fetch] = []
        """Pending reads from the caller's log files; see `fetching`."""
        self.fetching_backlog = False
        """Whether entries to apply locally are being fetched."""
        self.repair_term: int = config.repair_term  # 0 once the repair has ended
        self.check_repaired()
        self.set_conf(conf)
        self._restart_election_timer()

    def check_repaired(self) -> None:
        """Ends a repair once the disk has an entry of a leader that was elected after the loss."""
        assert self.term >= self.repair_term, "a repair must start in its term"
        stable_term = self.log.term_at(self.log.stable) or 0
        if stable_term >= self.repair_term and self.pending_snapshot is None:
            self.repair_term = 0

    # -- configuration

    def set_conf(self, conf: ConfState) -> None:
        """Switches the configuration. A leader also adds and removes follower progress."""
        self.conf = conf
        self.members = frozenset(conf.voters + conf.learners)
        if self.role is not Role.LEADER:
            return
        for peer in [peer for peer in self.progress if peer not in self.members]:
            del self.progress[peer]
        for peer in sorted(self.members):
            if peer not in self.progress:
                # Treat a new node as active until the next quorum check. Otherwise adding it could
                # make the leader step down before they have communicated.
                self.progress[peer] = Progress(
                    match=0, next_index=self.log.last_index + 1, recent_active=True
                )
        self.voter_progress = [self.progress[voter] for voter in conf.voters]

    def serve(self, peer: int) -> None:
        """Leader: schedules an append to `peer` for the next Ready."""
        if peer in self.conf.voters:
            self.flush = True
        else:
            self.learner_schedule.due.add(peer)

    def serve_all(self) -> None:
        """Leader: schedules appends to all peers for the next Ready."""
        self.flush = True
        for learner in self.conf.learners:
            self.progress[learner].relayed_until = 0
            self.learner_schedule.due.add(learner)

    @property
    def is_voter(self) -> bool:
        """Whether this node is a voter in its current configuration."""
        return self.id in self.conf.voters

    @property
    def is_only_voter(self) -> bool:
        """Whether this node is a quorum by itself."""
        return self.conf.voters == (self.id,)

    # -- role transitions

    def become_follower(self, term: int, leader_id: int) -> None:
        """Becomes a follower in `term`. `leader_id` is NO_NODE if the leader is unknown."""
        self._reset(term)
        self.role = Role.FOLLOWER
        self.leader_id = leader_id

    def become_pre_candidate(self) -> None:
        """Starts a pre-vote, leaving the term and vote unchanged."""
        assert self.role is not Role.LEADER, "a leader cannot become a pre-candidate"
        self._reset(self.term)
        self.role = Role.PRE_CANDIDATE

    def become_candidate(self) -> None:
        """Starts a new term and votes for itself. The vote is counted once it is on disk."""
        assert self.role is not Role.LEADER, "a leader cannot become a candidate"
        self._reset(self.term + 1)
        self.role = Role.CANDIDATE
        self.vote = self.id

    def become_leader(self) -> None:
        """Becomes the leader. The caller must append the empty entry at `term_start`."""
        assert self.role is Role.CANDIDATE, f"a {self.role.name} cannot become leader"
        assert self.disk.term == self.term, "became leader before its own vote was on disk"
        self._reset(self.term)
        self.role = Role.LEADER
        self.leader_id = self.id
        last = self.log.last_index
        self.term_start = last + 1
        for peer in sorted(self.members):
            self.progress[peer] = Progress(match=0, next_index=last + 1, recent_active=False)
        own = self.progress[self.id]
        own.become_replicate()
        own.advance(self.log.stable)
        own.recent_active = True
        self.voter_progress = [self.progress[voter] for voter in self.conf.voters]

    def _reset(self, term: int) -> None:
        """Resets the state that a new role must not inherit."""
        assert term >= self.term, f"term would go back from {self.term} to {term}"
        if term != self.term:
            self.term = term
            self.vote = NO_NODE
            # Pending replies from an older term are useless to their receivers, and the entries
            # that they acknowledge may be overwritten before they are sent.
            self.messages_after_persist.clear()
        self.reads.fail_all(self.id)
        self.leader_id = NO_NODE
        self.votes = {}
        self.progress = {}
        self.voter_progress = []
        self.term_start = 0
        self.uncommitted_bytes = 0
        self.uncommitted.clear()
        self.pace.forget()
        self.slow_disk.reset()
        self.transferee = NO_NODE
        self.sent_timeout_now = False
        self.retire_index = 0
        self.forwards_seen = {}
        self.held_forwards.clear()
        self.held_forward_bytes = 0
        self.flush = False
        self.learner_schedule = LearnerSchedule()
        self.snapshot_targets = []
        self.heartbeat_elapsed = 0
        self._restart_election_timer()

    def _restart_election_timer(self) -> None:
        base = self.config.election_ticks
        self.election_elapsed = 0
        spread = self.config.random(base)
        self.election_timeout = base + spread
        if self.has_lost_leader:
            # The others may notice later. A pre-vote disturbs no one, so repeat it until they do.
            retry = 2 * CAMPAIGN_STAGGER_TICKS + spread % CAMPAIGN_STAGGER_TICKS
            self.election_timeout = min(self.election_timeout, retry)

    @property
    def has_lost_leader(self) -> bool:
        """Whether this node has given up on its term's leader, and no election has begun since."""
        return 0 < self.lost_term == self.term

    def follow(self, leader_id: int) -> None:
        """Handles a message from the current term's leader: follows it and resets the timer."""
        if self.lost_term:
            self.lost_term = 0
            self._restart_election_timer()
        if self.role is not Role.FOLLOWER:
            if self.role is Role.LEADER:
                raise InvariantBroken(f"nodes {self.id} and {leader_id} both lead term {self.term}")
            self.become_follower(self.term, leader_id)
        elif self.leader_id != leader_id:
            if self.leader_id != NO_NODE:
                raise InvariantBroken(
                    f"nodes {self.leader_id} and {leader_id} both lead term {self.term}"
                )
            self.leader_id = leader_id
        self.election_elapsed = 0

    def forget_leader(self) -> None:
        """Clears the leader after an election timeout on a node that may not campaign."""
        if self.leader_id != NO_NODE:
            self.leader_id = NO_NODE
            self.reads.fail_all(self.id)

    def has_active_leader(self) -> bool:
        """Returns whether the leader was active within an election timeout, which blocks votes."""
        return (
            self.config.check_quorum
            and self.leader_id != NO_NODE
            and self.election_elapsed < self.config.election_ticks
        )

    # -- disk writes

    def write_begins(self) -> None:
        """Starts the stall timer for a disk write, which `write_ends` stops."""
        self.write_overdue_at = self.ticks + self.write_timeout_ticks

    def write_ends(self) -> None:
        """Stops the stall timer."""
        self.write_overdue_at = 0

    @property
    def write_timeout_ticks(self) -> int:
        """The number of ticks after which a write is considered stalled."""
        return self.config.write_stall_timeouts * self.config.election_ticks

    @property
    def disk_stalled(self) -> bool:
        """Whether the outstanding write is considered stalled."""
        return 0 < self.write_overdue_at <= self.ticks

    # -- outgoing messages

    def promise(self, message: Message, index: int = 0) -> None:
        """Queues a message to send once the term, vote and log up to `index` are on disk."""
        if (
            index <= self.log.stable
            and self.disk.term == self.term
            and self.disk.vote == self.vote
            and self.pending_snapshot is None
        ):
            self.messages.append(message)
            return
        queue = self.messages_after_persist
        if queue and type(message) is AppendReply:
            # Acknowledgments are cumulative, so send only the latest of a burst.
            last = queue[-1]
            if type(last) is AppendReply and last.to == message.to and last.index <= message.index:
                queue[-1] = message
                return
        queue.append(message)

    def hard_state(self) -> HardState:
        """Returns the state that must be durable before `messages_after_persist` are sent."""
        hard_state: HardState = new_tuple(HardState, (self.term, self.vote, self.log.commit))
        return hard_state
