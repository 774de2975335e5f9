"""Leader election: pre-votes, votes and the winner's first entry (thesis 3.4, 9.6).

- A node does not campaign while it has a committed but unapplied membership change (R2), because
  its quorum might not overlap the current one.
- Learners reply to vote requests (R3), because a learner may not know yet that it was promoted.
  Votes from learners are never counted.
- A node with a stalled disk could not persist its vote, so it neither campaigns nor grants
  pre-votes.
- A node with an active leader ignores vote requests, unless that leader requested the election.
- A node that may have lost its log does not rely on it alone to evaluate candidates
  (`votes_from_term`). One that is known to have lost it neither votes nor campaigns
  (`repair_term`).
"""

from __future__ import annotations

from raft.limits import CAMPAIGN_STAGGER_TICKS
from raft.messages import (
    PreVoteReply,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.quorum import VoteResult, vote_result
from raft.replication import append_first_entry
from raft.state import State
from raft.types import NO_NODE, Role

__all__ = (
    "campaign",
    "count_own_vote",
    "handle_pre_vote",
    "handle_pre_vote_reply",
    "handle_timeout_now",
    "handle_vote",
    "handle_vote_reply",
    "may_campaign",
    "report_leader_lost",
    "suppress_campaigns",
)


def may_campaign(state: State) -> bool:
    """Returns whether this node may campaign."""
    return (
        state.is_voter
        and not state.repair_term
        and not state.campaigns_suppressed
        and not state.disk_stalled
        and state.pending_snapshot is None
        and not state.log.has_unapplied_committed_change()
    )


def campaign(state: State, *, forced: bool = False) -> None:
    """Starts an election if this node may campaign.

    `forced` means that the previous leader requested the election, which skips the pre-vote.
    """
    if state.role is Role.LEADER or not may_campaign(state):
        return
    if state.config.pre_vote and not forced:
        _start_pre_vote(state)
    else:
        _start_vote(state, forced=forced)


def suppress_campaigns(state: State, suppressed: bool) -> None:
    """Disables or re-enables campaigning. Disabling it abandons any election in progress."""
    state.campaigns_suppressed = suppressed
    if suppressed and state.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
        state.become_follower(state.term, NO_NODE)


def report_leader_lost(state: State) -> None:
    """Follower: nearly expires the election timer, until the leader sends another message.

    Voters campaign at staggered times to avoid a split vote, and repeat a failed pre-vote within a
    few ticks. This does nothing without pre-vote, because a false alarm would then depose a healthy
    leader.
    """
    base = state.config.election_ticks
    follows = state.role is Role.FOLLOWER and state.leader_id != NO_NODE
    if follows and state.config.pre_vote and not state.has_lost_leader:
        state.lost_term = state.term
        ahead = [each for each in state.conf.voters if each < state.id and each != state.leader_id]
        state.election_elapsed = base
        state.election_timeout = base + 1 + CAMPAIGN_STAGGER_TICKS * len(ahead)


def _start_pre_vote(state: State) -> None:
    state.become_pre_candidate()
    state.votes[state.id] = True
    log = state.log
    for peer in state.conf.voters:
        if peer != state.id:
            state.messages.append(
                RequestPreVote(state.id, peer, state.term + 1, log.last_index, log.last_term)
            )
    _tally(state)


def _start_vote(state: State, *, forced: bool) -> None:
    """Enters a new term and requests votes once the term and log are on disk.

    Otherwise a node could crash, lose entries that it had advertised, campaign again in the same
    term, and win with votes that were granted to the longer log.
    """
    state.become_candidate()
    log = state.log
    for peer in state.conf.voters:
        if peer != state.id:
            request = RequestVote(state.id, peer, state.term, log.last_index, log.last_term, forced)
            state.promise(request, log.last_index)


def count_own_vote(state: State) -> None:
    """Counts the candidate's own vote if the completed Persist made it durable."""
    if (
        state.role is Role.CANDIDATE
        and state.id not in state.votes
        and (state.disk.term, state.disk.vote) == (state.term, state.id)
    ):
        state.votes[state.id] = True
        _tally(state)


def _tally(state: State) -> None:
    result = vote_result(state.conf.voters, state.votes)
    if result is VoteResult.LOST:
        state.become_follower(state.term, NO_NODE)
    elif result is VoteResult.WON:
        if state.role is Role.PRE_CANDIDATE:
            _start_vote(state, forced=False)
        elif state.id in state.votes:
            state.become_leader()
            append_first_entry(state)


def handle_pre_vote(state: State, message: RequestPreVote) -> None:
    """Any role: replies as it would to a vote request, without changing its term or vote."""
    free = message.term > state.term or _has_free_vote(state, message.sender)
    able = free and not state.disk_stalled
    granted = able and _is_log_acceptable(state, message)
    term = message.term if granted else state.term
    state.messages.append(PreVoteReply(state.id, message.sender, term, granted))
    if granted and state.has_lost_leader and state.role is Role.PRE_CANDIDATE:
        _yield_if_outranked(state, message)


def _yield_if_outranked(state: State, rival: RequestPreVote) -> None:
    """Abandons a repeated pre-vote that has crossed a better one, which would split the vote."""
    log = state.log
    if (rival.last_term, rival.last_index, state.id) > (
        log.last_term,
        log.last_index,
        rival.sender,
    ):
        state.become_follower(state.term, NO_NODE)


def handle_vote(state: State, message: RequestVote) -> None:
    """Any role: grants at most one vote per term, and only if the candidate's log is up to date."""
    granted = _has_free_vote(state, message.sender) and _is_log_acceptable(state, message)
    reply = VoteReply(state.id, message.sender, state.term, granted)
    if granted:
        state.vote = message.sender
        state.election_elapsed = 0
        state.promise(reply)
    else:
        state.messages.append(reply)


def _has_free_vote(state: State, candidate: int) -> bool:
    if state.vote == candidate:
        return True
    return state.vote == NO_NODE and state.leader_id == NO_NODE


def _is_log_acceptable(state: State, candidate: RequestPreVote | RequestVote) -> bool:
    """Returns whether the candidate has every entry that this node may have helped to commit."""
    return (
        not state.repair_term
        and candidate.last_term >= state.config.votes_from_term
        and state.log.is_up_to_date(candidate.last_index, candidate.last_term)
    )


def handle_pre_vote_reply(state: State, message: PreVoteReply) -> None:
    """Pre-candidate: tallies the reply."""
    if message.granted != (message.term == state.term + 1):
        return  # A late grant from another term's pre-vote.
    state.votes.setdefault(message.sender, message.granted)
    _tally(state)


def handle_vote_reply(state: State, message: VoteReply) -> None:
    """Candidate: tallies the reply."""
    state.votes.setdefault(message.sender, message.granted)
    _tally(state)


def handle_timeout_now(state: State, message: TimeoutNow) -> None:
    """Follower: campaigns immediately, because the leader is transferring leadership."""
    if message.sender == state.leader_id:
        campaign(state, forced=True)
