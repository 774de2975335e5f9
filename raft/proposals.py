"""Appends, forwards or rejects proposals.

A forwarded proposal is appended in the term in which it was sent, or never. Once an entry of a
later term is committed, the sender can therefore determine the outcome from its own log. During a
leadership transfer, or while too much data is uncommitted, the leader holds forwarded proposals in
order until it can append them or its term ends. It never appends one after a later one from the
same sender.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, repeat

from raft.errors import (
    ConfChangeRejected,
    DropReason,
    ProposalDropped,
    RejectReason,
)
from raft.learners import record_client_wait
from raft.limits import ENTRY_MEMORY_BYTES
from raft.membership import append_conf_change, check_conf_change
from raft.messages import ForwardConfChange, ForwardProposal
from raft.state import State
from raft.types import NO_NODE, ConfChange, EntryKind, Role, new_entry

__all__ = (
    "handle_forward_conf_change",
    "handle_forward_proposal",
    "propose",
    "propose_conf_change",
    "take_held_forwards",
)


def propose(state: State, datas: Sequence[bytes]) -> None:
    """Appends one entry per payload, or forwards them to the leader. Raises ProposalDropped."""
    if not datas:
        return
    if state.id not in state.members:
        raise ProposalDropped(DropReason.NOT_A_MEMBER)
    if state.role is Role.LEADER:
        _append(state, datas)
        return
    if state.leader_id == NO_NODE:
        raise ProposalDropped(DropReason.NO_LEADER)
    serial = _next_serial(state)
    state.messages.append(
        ForwardProposal(
            state.id, state.leader_id, state.term, state.forward_epoch, serial, tuple(datas)
        )
    )


def _append(state: State, datas: Sequence[bytes]) -> None:
    if state.transferee != NO_NODE:
        raise ProposalDropped(DropReason.TRANSFERRING)
    size_bytes = _memory_bytes(datas)
    total_bytes = state.uncommitted_bytes + size_bytes
    # Accept an oversized batch when nothing else is uncommitted, or it could never succeed.
    if state.uncommitted_bytes and total_bytes > state.pace.limit_bytes:
        raise ProposalDropped(DropReason.TOO_MUCH_UNCOMMITTED)
    log = state.log
    first = log.last_index + 1
    fields = zip(count(first), repeat(state.term), repeat(int(EntryKind.NORMAL)), datas)
    log.append(list(map(new_entry, fields)))
    state.uncommitted_bytes = total_bytes
    state.uncommitted.append((log.last_index, size_bytes))
    state.pace.proposed(log.last_index, total_bytes, state.ticks)
    state.flush = True


def _memory_bytes(datas: Sequence[bytes]) -> int:
    """Returns the memory used by entries with these payloads."""
    return sum(map(len, datas)) + ENTRY_MEMORY_BYTES * len(datas)


def propose_conf_change(state: State, change: ConfChange) -> None:
    """Appends or forwards a membership change. Raises ConfChangeRejected."""
    if state.id not in state.members:
        raise ConfChangeRejected(RejectReason.NOT_A_MEMBER)
    if state.role is Role.LEADER:
        check_conf_change(state, change)
        append_conf_change(state, change)
        return
    if state.leader_id == NO_NODE:
        raise ConfChangeRejected(RejectReason.NO_LEADER)
    serial = _next_serial(state)
    state.messages.append(
        ForwardConfChange(
            state.id, state.leader_id, state.term, state.forward_epoch, serial, change.encode()
        )
    )


def _next_serial(state: State) -> int:
    state.forward_serial += 1
    return state.forward_serial


def _is_new(state: State, message: ForwardProposal | ForwardConfChange) -> bool:
    """Returns whether a forwarded message is new. Duplicates must not be appended again."""
    source = (message.sender, message.epoch)
    if message.serial <= state.forwards_seen.get(source, 0):
        return False
    state.forwards_seen[source] = message.serial
    return True


def handle_forward_proposal(state: State, message: ForwardProposal) -> None:
    """Leader: appends a follower's proposals.

    Those that cannot be appended yet are held, up to the limit for uncommitted data.
    """
    if not _is_new(state, message):
        return
    size_bytes = _memory_bytes(message.datas)
    held_bytes = state.held_forward_bytes + size_bytes
    if not state.held_forwards or held_bytes <= state.config.max_uncommitted_bytes:
        state.held_forwards.append(message.datas)
        state.held_forward_bytes = held_bytes
        take_held_forwards(state)
        record_client_wait(state, message.sender)


def take_held_forwards(state: State) -> None:
    """Leader: appends as many held proposals as possible."""
    held = state.held_forwards
    while held:
        try:
            propose(state, held[0])
        except ProposalDropped:
            return
        state.held_forward_bytes -= _memory_bytes(held.popleft())


def handle_forward_conf_change(state: State, message: ForwardConfChange) -> None:
    """Leader: appends a follower's membership change.

    A rejected change is dropped silently and times out on the follower.
    """
    if _is_new(state, message):
        try:
            propose_conf_change(state, ConfChange.decode(message.data))
        except ConfChangeRejected, ValueError:
            return
        record_client_wait(state, message.sender)
