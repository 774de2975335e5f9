"""When learners get what they lack, and from whom: neither costs a write any time.

No write waits for a learner, so there may be hundreds of them. If the leader sent every write to
each of them at once, as it does for voters, it would do little else. Two things keep it free:

- The caller says when some learners are to be fed (`feed_learners`). Each gets in one message what
  has gathered since its last turn.
- The leader feeds a few, and these feed the others (`committed_behind`, `take_committed`). Nobody
  has to arrange that: a leader that hears of entries which it has not sent leaves the learner alone
  for an election timeout. It takes over again after that, or when the learner falls behind.

Some learners do not wait for their turn:
- one through which somebody writes or reads, because that client waits until the learner has
  reached a certain entry (`asks_for_client`, `feed_for_client`);
- one that is far behind, which gets the next piece as soon as it has stored the one before
  (`replication.handle_append_reply`). It may be about to become a voter.

A caller that never feeds learners still feeds them with their heartbeats, which are rarer than
those of voters (`beat`).
"""

from __future__ import annotations

from raft.follower import acknowledge, connect
from raft.limits import LEARNER_BEATS_PER_TIMEOUT
from raft.messages import Append
from raft.progress import Progress, ProgressState
from raft.state import State
from raft.types import NO_NODE, Role

__all__ = (
    "asks_for_client",
    "beat",
    "committed_behind",
    "feed_askers",
    "feed_for_client",
    "feed_learners",
    "got_from_others",
    "take_committed",
)


# -- the leader's side


def feed_learners(state: State, most: int) -> None:
    """Leader: the next `most` learners that do not know the newest commit get what they lack."""
    learners = state.conf.learners
    for _ in learners:
        if most <= 0:
            return
        peer = learners[state.feeding.next % len(learners)]
        state.feeding.next += 1
        progress = state.progress[peer]
        # In the other states the leader waits for an answer, which is worth a message of its own.
        if (
            progress.state is ProgressState.REPLICATE
            and progress.sent_commit < state.log.commit
            and progress.helped_until <= state.ticks
        ):
            state.feeding.due.add(peer)
            most -= 1
    state.feeding.waits = False


def got_from_others(state: State, progress: Progress) -> None:
    """Leader: a follower has entries that this leader did not send. (Voters get them anyway.)

    The leader leaves it to its source only while that source keeps up.
    """
    keeps_up = progress.match >= progress.relay_target
    progress.helped_until = state.ticks + state.config.election_ticks if keeps_up else 0
    progress.relay_target = state.log.commit


def asks_for_client(state: State, peer: int) -> None:
    """Leader: a client of this follower waits until the follower has the present end of the log."""
    if peer not in state.conf.voters:
        state.feeding.askers[peer] = state.log.last_index


def feed_askers(state: State) -> None:
    """Leader: more is committed. Learners whose clients have waited for it get it at once."""
    commit = state.log.commit
    for peer in [peer for peer, index in state.feeding.askers.items() if index <= commit]:
        del state.feeding.askers[peer]
        feed_for_client(state, peer)


def feed_for_client(state: State, peer: int) -> None:
    """Leader: a client waits until this follower has what is committed."""
    progress = state.progress.get(peer)
    if progress is not None and peer not in state.conf.voters:
        progress.helped_until = 0
        state.feeding.due.add(peer)


def beat(state: State) -> list[int]:
    """Leader: the learners that get a heartbeat this time, with what they lack.

    They only need to know who leads. So a few heartbeats in an election timeout are enough, and
    each time it is the turn of others.
    """
    beats = state.config.election_ticks // state.config.heartbeat_ticks
    every = max(1, beats // LEARNER_BEATS_PER_TIMEOUT)
    chosen = list(state.conf.learners[state.feeding.beats % every :: every])
    state.feeding.beats += 1
    state.feeding.due.update(chosen)
    return chosen


# -- between others
#
# A node may pass on what it knows to be committed, to a learner that is in the same term (R17). A
# leader of that term, or of an earlier one, has committed it. So the leader of the term has all of
# it, and might have sent it itself.


def committed_behind(state: State, peer: int, index: int, term: int) -> Append | None:
    """The committed entries behind `index`, for the learner `peer`, which is in `term`.

    None if there are none in memory, or if this node is in another term.
    """
    log = state.log
    if state.term != term or state.leader_id == NO_NODE or state.hearsay_term == term:
        return None
    if not log.base_index <= index < log.commit:
        return None
    prev_term = log.term_at(index)
    assert prev_term is not None, f"entry {index} is in memory, and has no term"
    found, _ = log.slice_from(index + 1, state.config.max_append_bytes)
    entries = found[: log.commit - index]
    return Append(state.id, peer, term, index, prev_term, entries[-1].index, entries)


def take_committed(state: State, message: Append) -> None:
    """Learner: takes what `committed_behind` of another node has given.

    The leader is told now and then, so that it need not send the same.
    """
    if state.term != message.term or state.role is not Role.FOLLOWER or state.is_voter:
        return
    last_new = connect(state.log, message.prev_index, message.prev_term, message.entries)
    if last_new is None:
        return  # The leader finds out where the logs meet.
    state.log.commit_to(last_new)
    if state.leader_id != NO_NODE and state.ticks >= state.report_at:
        state.report_at = state.ticks + state.config.election_ticks // 2
        acknowledge(state, state.leader_id, last_new)
