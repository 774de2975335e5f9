"""The time constants of a member, and the kind of timeout that a late write is answered with."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import ceil

from kvstore.errors import (
    TIMEOUT,
    TIMEOUT_CONNECTION_LOST,
    TIMEOUT_LEADER_FAILURE,
    EtcdError,
)
from kvstore.store.node.limits import CONFIRMED_S, DISK_PATIENCE_S, REQUEST_TIMEOUT_BASE_S
from raft.limits import WRITE_PATIENCE_TIMEOUTS
from raft.types import NO_NODE

__all__ = ("Timing", "timeout_error")


@dataclass(frozen=True, slots=True)
class Timing:
    """Ticks are Raft's time, and seconds are the clock's."""

    tick_ms: int
    election_ticks: int

    @property
    def tick_s(self) -> float:
        """Seconds between two ticks; the leader sends heartbeats this often."""
        return self.tick_ms / 1000

    @property
    def election_s(self) -> float:
        """The election timeout in seconds."""
        return self.tick_s * self.election_ticks

    @property
    def confirmed_s(self) -> float:
        """For this long after a majority has confirmed it, a leader counts on being the only
        one."""
        return min(self.tick_s, CONFIRMED_S)

    @property
    def lost_leader_s(self) -> float:
        """For this long a follower misses a leader whose connection has ended, before it gives it
        up. That is longer than the `confirmed_s` of any leader, whatever its settings are."""
        return 1.5 * max(self.tick_s, self.election_s / 10, CONFIRMED_S)

    @property
    def disk_patience_timeouts(self) -> int:
        """After this many election timeouts, a disk that is still busy counts as one that hangs.

        How slow a disk can be has nothing to do with the network, for which the election timeout
        was chosen. So this lasts at least DISK_PATIENCE_S.
        """
        return max(WRITE_PATIENCE_TIMEOUTS, ceil(DISK_PATIENCE_S / self.election_s))

    @property
    def disk_patience_s(self) -> float:
        """The same time in seconds."""
        return self.disk_patience_timeouts * self.election_s

    @property
    def request_s(self) -> float:
        """How long a request may wait for its outcome."""
        return REQUEST_TIMEOUT_BASE_S + 2 * self.election_s


def timeout_error(
    started: float,
    *,
    own_id: int,
    leader_id: int,
    leader_seen_at: float,
    election_s: float,
    voters: Sequence[int],
    connected_since: Callable[[int], float | None],
) -> EtcdError:
    """The error for a client whose write arrived at `started` and was never answered.

    If a leader became known shortly after the write, the one before it has failed. If the leader,
    or a quorum, was not connected all the while, the connection was lost.
    """

    def connected(peer: int) -> bool:
        since = connected_since(peer)
        return peer == own_id or (since is not None and since <= started)

    if leader_seen_at - 2 * election_s < started < leader_seen_at:
        return TIMEOUT_LEADER_FAILURE
    if leader_id == NO_NODE:
        return TIMEOUT
    if leader_id == own_id:
        reached = sum(1 for voter in voters if connected(voter))
        return TIMEOUT if reached > len(voters) // 2 else TIMEOUT_CONNECTION_LOST
    return TIMEOUT if connected(leader_id) else TIMEOUT_CONNECTION_LOST
