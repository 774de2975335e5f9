"""Snapshots for followers that need compacted entries (thesis 5).

The caller creates, sends and receives the files. This module lists the followers that need one
(`Ready.snapshot_targets`) and handles the result of the transfer. On the receiver, it decides
whether a verified snapshot replaces the log.
"""

from __future__ import annotations

from raft.errors import NotLeader
from raft.follower import acknowledge
from raft.membership import switch_conf
from raft.messages import InstallSnapshot
from raft.progress import ProgressState
from raft.state import State
from raft.types import Role, SnapshotMeta

__all__ = ("handle_install", "installed", "report_snapshot", "snapshot_message", "take_held")


def snapshot_message(state: State, peer: int, meta: SnapshotMeta) -> InstallSnapshot:
    """Returns the message that precedes the snapshot file. Raises NotLeader."""
    if state.role is not Role.LEADER:
        raise NotLeader("leadership was lost while the snapshot was being created")
    assert meta.index <= state.log.commit, f"snapshot at {meta.index} is not committed"
    return InstallSnapshot(state.id, peer, state.term, meta)


def report_snapshot(state: State, peer: int, index: int | None) -> None:
    """Leader: records that a snapshot at `index` was sent, or that sending failed (None).

    In both cases the next append waits for a reply from the follower. After a success it is still
    installing the snapshot, and after a failure an immediate retry would probably fail too.
    """
    progress = state.progress.get(peer)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    progress.become_probe(None if index is None else index + 1)
    progress.probe_sent = True


def handle_install(state: State, message: InstallSnapshot) -> None:
    """Any role: handles a verified snapshot from the current leader (R13)."""
    state.follow(message.sender)
    log, meta = state.log, message.meta
    if meta.index <= log.commit:
        log.check_committed(meta.index, meta.term)
        acknowledge(state, message.sender, log.commit)
    elif log.term_at(meta.index) == meta.term:
        # The log already covers the snapshot. Keep it and just advance the commit index.
        log.commit_to(meta.index)
        acknowledge(state, message.sender, log.commit)
    elif log.applied < log.applying or state.pending_snapshot is not None:
        # Defer the snapshot: the configuration must not change while entries are being applied.
        state.held_snapshot = message
    else:
        log.restore(meta.index, meta.term)
        state.pending_snapshot = meta
        switch_conf(state, meta.conf)
        acknowledge(state, message.sender, meta.index)


def installed(state: State, meta: SnapshotMeta) -> None:
    """Records that the caller has installed the snapshot in the state machine."""
    if state.pending_snapshot == meta:
        state.pending_snapshot = None
        state.log.applied_to(meta.index)


def take_held(state: State) -> InstallSnapshot | None:
    """Returns the deferred snapshot, if any, once nothing is being applied or installed."""
    message = state.held_snapshot
    if message is None or state.pending_snapshot is not None:
        return None
    if state.log.applied < state.log.applying:
        return None
    state.held_snapshot = None
    return message
