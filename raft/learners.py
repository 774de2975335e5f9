"""Schedules replication to learners so that it adds no write latency.

Writes never wait for learners, so there can be hundreds. Sending every write to each of them
immediately, as for voters, would saturate the leader. Two mechanisms reduce its load:

- The caller decides when to replicate to the next few learners (`replicate_to_learners`). Each
  receives everything since its last update in one message.
- The leader replicates to a few learners, which relay to the others (`committed_after`,
  `take_committed`). This needs no coordination: when a learner acknowledges entries that the leader
  did not send, the leader skips it for an election timeout. The leader takes over again after that,
  or if the learner falls behind.

Two kinds of learners bypass the schedule:

- A learner that forwarded a write or read, because its client waits for it to reach a certain entry
  (`record_client_wait`, `replicate_for_client`).
- A learner that is far behind, which receives the next batch as soon as it has stored the previous
  one (`replication.handle_append_reply`). It may be about to be promoted.

If the caller never calls `replicate_to_learners`, learners still receive entries along with their
heartbeats, which are less frequent than those of voters (`next_heartbeat_targets`).
"""

from __future__ import annotations

from raft.follower import acknowledge, connect
from raft.limits import LEARNER_BEATS_PER_TIMEOUT
from raft.messages import Append
from raft.progress import Progress, ProgressState
from raft.state import State
from raft.types import NO_NODE, Role

__all__ = (
    "committed_after",
    "next_heartbeat_targets",
    "record_client_wait",
    "record_relayed_entries",
    "replicate_for_client",
    "replicate_to_learners",
    "replicate_to_waiting_learners",
    "take_committed",
)


# -- replication from the leader


def replicate_to_learners(state: State, count: int) -> None:
    """Leader: schedules appends for the next `count` learners that lack the latest commit."""
    learners = state.conf.learners
    for _ in learners:
        if count <= 0:
            return
        peer = learners[state.learner_schedule.next % len(learners)]
        state.learner_schedule.next += 1
        progress = state.progress[peer]
        # In the other states the leader is waiting for a reply, which triggers its own append.
        if (
            progress.state is ProgressState.REPLICATE
            and progress.sent_commit < state.log.commit
            and progress.relayed_until <= state.ticks
        ):
            state.learner_schedule.due.add(peer)
            count -= 1
    state.learner_schedule.waits = False


def record_relayed_entries(state: State, progress: Progress) -> None:
    """Leader: records that a follower has entries that this leader did not send.

    The leader skips a learner only while its relay keeps up. Voters are never skipped.
    """
    keeps_up = progress.match >= progress.relay_target
    progress.relayed_until = state.ticks + state.config.election_ticks if keeps_up else 0
    progress.relay_target = state.log.commit


def record_client_wait(state: State, peer: int) -> None:
    """Leader: records that a client of `peer` is waiting for the current last entry."""
    state.progress[peer].forwarded_index = state.log.last_index
    if peer not in state.conf.voters:
        state.learner_schedule.client_waits[peer] = state.log.last_index


def replicate_to_waiting_learners(state: State) -> None:
    """Leader: after a commit, immediately updates the learners whose clients were waiting for
    it."""
    commit = state.log.commit
    for peer in [
        peer for peer, index in state.learner_schedule.client_waits.items() if index <= commit
    ]:
        del state.learner_schedule.client_waits[peer]
        replicate_for_client(state, peer)


def replicate_for_client(state: State, peer: int) -> None:
    """Leader: updates a learner immediately, because its client is waiting for committed
    entries."""
    progress = state.progress.get(peer)
    if progress is not None and peer not in state.conf.voters:
        progress.relayed_until = 0
        state.learner_schedule.due.add(peer)


def next_heartbeat_targets(state: State) -> list[int]:
    """Leader: returns the learners that receive this heartbeat, and schedules their appends.

    Learners only need to know the leader, so a few heartbeats per election timeout suffice. Each
    heartbeat goes to a different subset.
    """
    beats = state.config.election_ticks // state.config.heartbeat_ticks
    every = max(1, beats // LEARNER_BEATS_PER_TIMEOUT)
    chosen = list(state.conf.learners[state.learner_schedule.beats % every :: every])
    state.learner_schedule.beats += 1
    state.learner_schedule.due.update(chosen)
    return chosen


# Relaying: a node may relay entries that it knows are committed to a learner in the same term
# (R17). They were committed by a leader of that term or an earlier one, so the term's leader has
# them all and could have sent them itself.


def committed_after(state: State, peer: int, index: int, term: int) -> Append | None:
    """Returns an Append with the committed entries after `index` for learner `peer` in `term`.

    Returns None if no such entries are in memory or this node is in a different term.
    """
    log = state.log
    if state.term != term or state.leader_id == NO_NODE or state.learned_commit_term == term:
        return None
    if not log.base_index <= index < log.commit:
        return None
    prev_term = log.term_at(index)
    assert prev_term is not None, f"entry {index} is in memory but has no term"
    found, _ = log.slice_from(index + 1, state.config.max_append_bytes)
    entries = found[: log.commit - index]
    return Append(state.id, peer, term, index, prev_term, entries[-1].index, entries)


def take_committed(state: State, message: Append) -> None:
    """Learner: appends entries returned by another node's `committed_after`.

    It periodically acknowledges them to the leader, so that the leader does not send them too.
    """
    if state.term != message.term or state.role is not Role.FOLLOWER or state.is_voter:
        return
    last_new = connect(state.log, message.prev_index, message.prev_term, message.entries)
    if last_new is None:
        return  # The leader will find where the logs match.
    state.log.commit_to(last_new)
    if state.leader_id != NO_NODE and state.ticks >= state.report_at:
        state.report_at = state.ticks + state.config.election_ticks // 2
        acknowledge(state, state.leader_id, last_new)
