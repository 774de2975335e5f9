"""The follower's side of replication: accepts or rejects appends and tracks the commit index."""

from __future__ import annotations

from collections.abc import Sequence

from raft.log import RaftLog
from raft.messages import Append, AppendReply, CommitNotice, Heartbeat, HeartbeatReply
from raft.state import State
from raft.types import Entry, new_tuple

__all__ = ("acknowledge", "connect", "handle_append", "handle_commit_notice", "handle_heartbeat")


def handle_append(state: State, message: Append) -> None:
    """Any role: appends entries from the current leader, or rejects them with a hint.

    The acknowledgment is sent once the entries are on disk.
    """
    state.follow(message.sender)
    log = state.log
    prev_index, prev_term = message.prev_index, message.prev_term
    last_new = connect(log, prev_index, prev_term, message.entries)
    if last_new is not None:
        log.commit_to(min(message.commit, last_new))
        acknowledge(state, message.sender, last_new)
        return
    log.check_committed(prev_index, prev_term)
    held = state.held_snapshot
    if held is not None and held.meta.index <= prev_index:
        return  # The entries follow a deferred snapshot. A rejection would trigger another one.
    hint = log.meeting_point(prev_index, prev_term)
    state.messages.append(
        AppendReply(state.id, message.sender, state.term, prev_index, True, *hint)
    )


def connect(log: RaftLog, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> int | None:
    """Appends entries after the entry at (prev_index, prev_term).

    Returns the last index up to which the log is known to match, or None on a mismatch.
    """
    if prev_index < log.commit:
        # The message is at least partly stale or duplicated. The logs match up to the commit index,
        # so only later entries are new.
        log.check_committed(prev_index, prev_term, entries)
        entries = entries[log.commit - prev_index :]
        prev_index, prev_term = log.commit, log.commit_term
    return log.try_append(prev_index, prev_term, entries)


def acknowledge(state: State, leader_id: int, index: int) -> None:
    """Acknowledges all entries up to `index` once they are durable."""
    reply = new_tuple(AppendReply, (state.id, leader_id, state.term, index, False, 0, 0))
    state.promise(reply, index)


def handle_commit_notice(state: State, message: CommitNotice) -> None:
    """Any role: advances the commit index as reported by the current leader."""
    state.follow(message.sender)
    state.log.commit_to(message.commit)


def handle_heartbeat(state: State, message: Heartbeat) -> None:
    """Any role: handles a heartbeat from the current leader."""
    state.follow(message.sender)
    state.log.commit_to(message.commit)
    read_id = 0 if state.repair_term else message.read_id
    state.messages.append(
        HeartbeatReply(state.id, message.sender, state.term, read_id, state.log.commit)
    )
