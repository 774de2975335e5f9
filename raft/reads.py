"""Linearizable reads using ReadIndex (thesis 6.4), batched into rounds.

- A round starts with a new ID and the current commit index. Heartbeats carry the ID, and replies
  from a quorum prove that no other leader existed when the round started. A reply confirms only its
  own round (R6). Reads received during a round wait for the next one.
- A forwarded read needs no round if its sender and the leader form a quorum, as two of three voters
  do. Both were still in this term after the read arrived, which is all that a round would prove.
- A new leader's commit index may lag behind writes that its predecessor acknowledged, so no round
  starts until an entry of its own term is committed. Until then, reads are held, not dropped (R5).
- Every attempt produces exactly one ReadState, which has no index if the leader or term changed.
"""

from __future__ import annotations

from collections.abc import Iterable

from raft.learners import replicate_for_client
from raft.limits import FORWARDED_READ_TIMEOUTS, READS_WAITING_MAX
from raft.messages import ForwardRead, Heartbeat, ReadReply
from raft.quorum import has_quorum
from raft.state import State
from raft.types import NO_NODE, ReadState, Role

__all__ = (
    "can_begin_round",
    "check_round",
    "confirm",
    "expire_forwarded",
    "flush_reads",
    "handle_forward_read",
    "handle_read_reply",
    "read_index",
)


def read_index(state: State, context: int) -> None:
    """Starts a read attempt. `context` must be unique."""
    reads = state.reads
    if state.role is Role.LEADER:
        _enqueue(state, state.id, (context,))
    elif state.leader_id == NO_NODE or len(reads.forwarded) >= READS_WAITING_MAX:
        reads.done.append(ReadState(context, None))
    else:
        timeout_ticks = FORWARDED_READ_TIMEOUTS * state.config.election_ticks
        reads.forwarded[context] = state.ticks + timeout_ticks
        if not state.repair_term:  # the leader would count this node toward the read's quorum
            reads.unsent.append(context)


def _enqueue(state: State, requester: int, contexts: Iterable[int]) -> None:
    reads = state.reads
    for context in contexts:
        if len(reads.waiting) < READS_WAITING_MAX:
            reads.waiting.append((requester, context))
        elif requester == state.id:
            reads.done.append(ReadState(context, None))


def handle_forward_read(state: State, message: ForwardRead) -> None:
    """Leader: confirms a follower's reads, or queues them for the next round."""
    if can_begin_round(state) and has_quorum(state.conf.voters, {state.id, message.sender}):
        _reply(state, message.sender, state.log.commit, message.contexts)
    else:
        _enqueue(state, message.sender, message.contexts)


def _reply(state: State, requester: int, index: int, contexts: Iterable[int]) -> None:
    state.messages.append(ReadReply(state.id, requester, state.term, index, tuple(contexts)))
    replicate_for_client(state, requester)


def flush_reads(state: State) -> None:
    """Starts a round or forwards the queued reads. Called while building a Ready."""
    reads = state.reads
    if reads.unsent:
        state.messages.append(
            ForwardRead(state.id, state.leader_id, state.term, tuple(reads.unsent))
        )
        reads.unsent = []
    if reads.waiting and not reads.round_reads and can_begin_round(state):
        _begin_round(state)


def can_begin_round(state: State) -> bool:
    """Returns whether this is a leader whose commit index covers all acknowledged writes."""
    return state.role is Role.LEADER and state.log.commit >= state.term_start


def _begin_round(state: State) -> None:
    reads = state.reads
    reads.round_id += 1
    reads.round_index = state.log.commit
    reads.round_reads, reads.waiting = reads.waiting, []
    reads.round_acks = {state.id}
    if state.is_only_voter:
        check_round(state)
        return
    for peer in state.conf.voters:
        if peer != state.id:
            known = min(state.progress[peer].match, state.log.commit)
            state.messages.append(Heartbeat(state.id, peer, state.term, known, reads.round_id))


def confirm(state: State, peer: int, read_id: int) -> None:
    """Leader: records that `peer` confirmed round `read_id`."""
    reads = state.reads
    if reads.round_reads and read_id == reads.round_id:
        reads.round_acks.add(peer)
        check_round(state)


def check_round(state: State) -> None:
    """Completes the reads of the current round if a quorum has confirmed it."""
    reads = state.reads
    if not reads.round_reads or not has_quorum(state.conf.voters, reads.round_acks):
        return
    index = reads.round_index
    remote: dict[int, list[int]] = {}
    for requester, context in reads.round_reads:
        if requester == state.id:
            reads.done.append(ReadState(context, index))
        else:
            remote.setdefault(requester, []).append(context)
    for requester, contexts in remote.items():
        _reply(state, requester, index, contexts)
    reads.round_reads = []
    reads.round_acks = set()


def handle_read_reply(state: State, message: ReadReply) -> None:
    """Follower: completes the attempts that the current leader has confirmed."""
    if message.sender != state.leader_id:
        return
    for context in message.contexts:
        if state.reads.forwarded.pop(context, None) is not None:
            state.reads.done.append(ReadState(context, message.index))


def expire_forwarded(state: State) -> None:
    """Fails the forwarded attempts that have timed out. Called on every tick."""
    forwarded = state.reads.forwarded
    while forwarded:
        context = next(iter(forwarded))
        if forwarded[context] > state.ticks:
            return
        del forwarded[context]
        state.reads.done.append(ReadState(context, None))
