"""The entry point for all messages: checks the sender and the term, and calls the handler."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raft import election, follower, proposals, reads, replication, snapshots
from raft.messages import (
    Append,
    AppendReply,
    CommitNotice,
    ForwardConfChange,
    ForwardProposal,
    ForwardRead,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVoteReply,
    ReadReply,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.state import State
from raft.types import NO_NODE, Role

__all__ = ("HANDLERS", "step")

type Handler = Callable[[State, Any], None]

# Messages from a leader. A node that receives one in its current term becomes the sender's
# follower.
_FROM_LEADER: Final[dict[type[Any], Handler]] = {
    Append: follower.handle_append,
    CommitNotice: follower.handle_commit_notice,
    Heartbeat: follower.handle_heartbeat,
    InstallSnapshot: snapshots.handle_install,
}
_FOR_ALL: Final[dict[type[Any], Handler]] = {
    **_FROM_LEADER,
    RequestPreVote: election.handle_pre_vote,
    RequestVote: election.handle_vote,
}

# Messages that are not in the table, such as a late reply to a previous role, are ignored.
HANDLERS: Final[dict[Role, dict[type[Any], Handler]]] = {
    Role.FOLLOWER: {
        **_FOR_ALL,
        ReadReply: reads.handle_read_reply,
        TimeoutNow: election.handle_timeout_now,
    },
    Role.PRE_CANDIDATE: {**_FOR_ALL, PreVoteReply: election.handle_pre_vote_reply},
    Role.CANDIDATE: {**_FOR_ALL, VoteReply: election.handle_vote_reply},
    Role.LEADER: {
        **_FOR_ALL,
        AppendReply: replication.handle_append_reply,
        HeartbeatReply: replication.handle_heartbeat_reply,
        ForwardProposal: proposals.handle_forward_proposal,
        ForwardConfChange: proposals.handle_forward_conf_change,
        ForwardRead: reads.handle_forward_read,
    },
}

_MEMBERS_ONLY: Final = frozenset(
    (
        PreVoteReply,
        VoteReply,
        AppendReply,
        HeartbeatReply,
        ForwardProposal,
        ForwardConfChange,
        ForwardRead,
    )
)
"""Messages that are accepted only from members of the current configuration. A removed node may
still send them, even with a higher term, and must not disrupt the cluster. All other messages may
come from a node that this one does not know yet."""


def step(state: State, message: Message) -> None:
    """Processes a message. Stale, duplicate and misaddressed messages have no effect."""
    kind = type(message)
    if message.to != state.id or message.sender == state.id:
        return
    if kind in _MEMBERS_ONLY and message.sender not in state.members:
        return
    if message.term != state.term:
        if message.term < state.term:
            _reply_to_lower_term(state, message)
            return
        if not _enter_higher_term(state, message):
            return
    handler = HANDLERS[state.role].get(kind)
    if handler is not None:
        handler(state, message)


def _enter_higher_term(state: State, message: Message) -> bool:
    """Adopts the message's term if the message proves that some node has entered it.

    Returns False if the message must be ignored. Pre-vote requests and grants carry a term that no
    node has entered yet.
    """
    match message:
        case RequestPreVote():
            return not state.has_active_leader()
        case PreVoteReply(granted=True):
            return True
        case TimeoutNow() if state.role is Role.LEADER:
            # A node has lost its log. A new term discards what it had acknowledged.
            state.become_follower(message.term, NO_NODE)
            election.campaign(state, forced=True)
            return False
        case RequestVote(forced=False) if state.has_active_leader():
            return False
        case Append() | CommitNotice() | Heartbeat() | InstallSnapshot():
            state.become_follower(message.term, message.sender)
        case _:
            # Only a message from the leader or a granted vote resets the election timer. If every
            # new term did, a node with the longest log and the longest timeout would never
            # campaign.
            waited = state.election_elapsed if state.role is Role.FOLLOWER else 0
            state.become_follower(message.term, NO_NODE)
            state.election_elapsed = waited
    return True


def _reply_to_lower_term(state: State, message: Message) -> None:
    """Informs a stale sender of the current term, so that no node stays locked out (R7).

    The reply makes an old leader behind a partial partition step down, and updates a
    pre-candidate's term.
    """
    sender = message.sender
    match message:
        case Append() | CommitNotice() | Heartbeat() | InstallSnapshot():
            if state.repair_term:
                state.messages.append(TimeoutNow(state.id, sender, state.term))
            else:
                state.messages.append(HeartbeatReply(state.id, sender, state.term, 0, 0))
        case RequestPreVote():
            state.messages.append(PreVoteReply(state.id, sender, state.term, False))
        case RequestVote():
            state.messages.append(VoteReply(state.id, sender, state.term, False))
        case _:
            pass
