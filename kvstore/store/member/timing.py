"""A member's timing parameters, and the choice of error for a write that times out."""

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
from kvstore.store.member.limits import CONFIRMED_S, DISK_TIMEOUT_S, REQUEST_TIMEOUT_BASE_S
from raft.limits import WRITE_STALL_TIMEOUTS
from raft.types import NO_NODE


@dataclass(frozen=True, slots=True)
class Timing:
    """Derives durations in seconds from Raft's tick settings."""

    tick_ms: int
    election_ticks: int

    @property
    def tick_s(self) -> float:
        """The tick interval in seconds, which is also the heartbeat interval."""
        return self.tick_ms / 1000

    @property
    def election_s(self) -> float:
        """The election timeout in seconds."""
        return self.tick_s * self.election_ticks

    @property
    def confirmed_s(self) -> float:
        """The time after a quorum confirmation during which a leader assumes that it is unique."""
        return min(self.tick_s, CONFIRMED_S)

    @property
    def lost_leader_s(self) -> float:
        """The time after which a follower gives up on a disconnected leader.

        It exceeds the `confirmed_s` of any leader, regardless of that leader's settings.
        """
        return 1.5 * max(self.tick_s, self.election_s / 10, CONFIRMED_S)

    @property
    def disk_stall_timeouts(self) -> int:
        """The number of election timeouts after which a busy disk is considered stalled.

        The election timeout is tuned for the network, not the disk, so this is at least
        `DISK_TIMEOUT_S`.
        """
        return max(WRITE_STALL_TIMEOUTS, ceil(DISK_TIMEOUT_S / self.election_s))

    @property
    def disk_stall_s(self) -> float:
        """`disk_stall_timeouts` in seconds."""
        return self.disk_stall_timeouts * self.election_s

    @property
    def request_s(self) -> float:
        """The request timeout."""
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
    """Returns the error for a write that arrived at `started` and timed out.

    A new leader shortly after the write indicates a leader failure. A leader or quorum that was not
    connected throughout indicates a lost connection.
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
