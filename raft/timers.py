"""Tick handling for each role: heartbeats, quorum checks and election timeouts."""

from __future__ import annotations

from raft.election import campaign, may_campaign
from raft.proposals import take_held_forwards
from raft.quorum import has_quorum
from raft.reads import expire_forwarded
from raft.replication import broadcast_heartbeat
from raft.state import State
from raft.transfer import abort_late_transfer, transfer_if_disk_slow, transfer_if_disk_stalled
from raft.types import NO_NODE, Role

__all__ = ("tick",)


def tick(state: State) -> None:
    """Advances time by one tick."""
    state.ticks += 1
    if state.role is Role.LEADER:
        _tick_leader(state)
    else:
        expire_forwarded(state)
        _tick_follower(state)


def _tick_follower(state: State) -> None:
    if state.fired_election:
        return
    state.election_elapsed += 1
    if state.election_elapsed < state.election_timeout:
        return
    if may_campaign(state):
        state.fired_election = True
        campaign(state)
    else:
        # Do not mark the timer as fired: there may be no Ready, and the next tick must check again.
        state.forget_leader()


def _tick_leader(state: State) -> None:
    abort_late_transfer(state)
    transfer_if_disk_stalled(state)
    transfer_if_disk_slow(state)
    take_held_forwards(state)
    if not state.fired_election:
        state.election_elapsed += 1
        if state.election_elapsed >= state.config.election_ticks:
            state.election_elapsed = 0
            state.fired_election = True
            if state.config.check_quorum and not _quorum_is_active(state):
                state.become_follower(state.term, NO_NODE)
                return
    state.heartbeat_elapsed += 1
    if state.heartbeat_elapsed >= state.config.heartbeat_ticks and not state.fired_heartbeat:
        state.heartbeat_elapsed = 0
        broadcast_heartbeat(state)
        # If no message was queued (only learners, none of them due), there may be no Ready to reset
        # the flag.
        state.fired_heartbeat = bool(state.messages)


def _quorum_is_active(state: State) -> bool:
    """Returns whether a majority was active since the last check, and resets the activity flags."""
    active = {peer for peer, progress in state.progress.items() if progress.recent_active}
    for peer, progress in state.progress.items():
        progress.recent_active = peer == state.id
    return has_quorum(state.conf.voters, active)
