"""Leadership transfer: catches the target up, then instructs it to campaign (thesis 3.10).

A leader with a stalled disk transfers leadership once the others have committed entries that it
could not write. That proves that they form a majority with working disks. If they do not, it
remains the leader, so that reads are still served. It also transfers leadership if its disk works
but is much slower than the others' (`slow_disk`).

A removed leader also transfers leadership, but only once the others know of the removal (R11).
Suppose one of two voters is removed. The other has the removal entry but does not know yet that it
is committed. If the leader stopped now, the other would wait for its vote indefinitely.
"""

from __future__ import annotations

from raft.errors import NotLeader, TransferRejected
from raft.messages import TimeoutNow
from raft.quorum import has_quorum
from raft.state import State
from raft.types import NO_NODE, Role

__all__ = (
    "abort_late_transfer",
    "retire_when_known",
    "send_timeout_now_if_caught_up",
    "transfer_if_disk_slow",
    "transfer_if_disk_stalled",
    "transfer_leader",
)


def transfer_leader(state: State, target: int) -> None:
    """Starts a transfer to `target`. Proposals are rejected until it completes or is aborted.

    Raises NotLeader, or TransferRejected if `target` is not another voter.
    """
    if state.role is not Role.LEADER:
        raise NotLeader("only the leader can transfer leadership")
    if target == state.id:
        raise TransferRejected("this node is already the leader")
    if target not in state.conf.voters:
        raise TransferRejected(f"node {target} is not a voter")
    if state.transferee == target:
        return
    state.transferee = target
    state.transfer_elapsed = 0
    state.flush = True
    send_timeout_now_if_caught_up(state, target)


def send_timeout_now_if_caught_up(state: State, peer: int) -> None:
    """Sends TimeoutNow to the transfer target once its log has caught up."""
    if peer == state.transferee and state.progress[peer].match == state.log.last_index:
        state.sent_timeout_now = True
        state.messages.append(TimeoutNow(state.id, peer, state.term))


def abort_late_transfer(state: State) -> None:
    """Aborts a transfer after an election timeout. Called on every tick."""
    if state.transferee != NO_NODE:
        state.transfer_elapsed += 1
        if state.transfer_elapsed >= state.config.election_ticks:
            state.transferee = NO_NODE


def transfer_if_disk_stalled(state: State) -> None:
    """Transfers leadership if the disk is stalled and the others commit without it.

    Called on every tick of a leader. If a transfer fails, the next candidate is tried after another
    write timeout.
    """
    log = state.log
    if not state.disk_stalled or log.commit <= log.stable or state.transferee != NO_NODE:
        return
    rounds, rest = divmod(state.ticks - state.write_overdue_at, state.write_timeout_ticks)
    if rest:
        return  # Too early to try the next successor.
    progress = state.progress
    successors = [peer for peer in state.conf.voters if progress[peer].match > log.stable]
    successors.sort(key=lambda peer: progress[peer].match, reverse=True)
    transfer_leader(state, successors[rounds % len(successors)])


def transfer_if_disk_slow(state: State) -> None:
    """Transfers leadership if the disk is persistently slow. Called on every tick of a leader."""
    log, progress = state.log, state.progress
    up_to_date = [peer for peer in state.conf.voters if progress[peer].match >= log.commit]
    successor = state.slow_disk.tick(log.last_index, log.commit, log.stable, up_to_date)
    if successor != state.id and successor in state.conf.voters and state.transferee == NO_NODE:
        transfer_leader(state, successor)


def retire_when_known(state: State) -> None:
    """Steps down a removed leader once a majority of the others knows of the removal (R11)."""
    informed = [
        peer
        for peer in state.conf.voters
        if state.progress[peer].known_commit >= state.retire_index
    ]
    if not has_quorum(state.conf.voters, informed):
        return
    successor = max(informed, key=lambda peer: state.progress[peer].match)
    hand_over = TimeoutNow(state.id, successor, state.term)
    state.become_follower(state.term, NO_NODE)
    state.messages.append(hand_over)
