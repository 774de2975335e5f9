"""Detects that the leader's process has died, well before the election timeout.

When a process dies, the kernel closes its connections. A follower that has had no connection to the
leader and no message from it for `Timing.lost_leader_s` therefore gives up on it
(`RaftNode.report_leader_lost`). A false positive is harmless: the other members still have contact
with the leader and ignore the pre-vote. If the whole host fails, no connections are closed, and the
election timeout applies.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.node import RaftNode
from raft.types import NO_NODE


class LostLeaderDetector:
    """Monitors a follower's connection to its leader."""

    def __init__(
        self, raft: RaftNode, connected_since: Callable[[int], float | None], timeout_s: float
    ) -> None:
        self._raft = raft
        self._connected_since = connected_since
        self._timeout_s = timeout_s
        self._missed = NO_NODE
        self._missed_since = 0.0
        """The leader that is disconnected, and since when. This uses the clock instead of ticks,
        because ticks arrive in bursts after a stall."""

    def on_message(self, peer_id: int) -> None:
        """Records that a message from this peer was received."""
        if peer_id == self._missed:
            self._missed = NO_NODE

    def tick(self, now: float) -> None:
        """Gives up on the leader once it has been disconnected for long enough."""
        raft = self._raft
        leader_id = raft.leader_id
        if leader_id in (NO_NODE, raft.node_id) or self._connected_since(leader_id) is not None:
            self._missed = NO_NODE
        elif leader_id != self._missed:
            self._missed, self._missed_since = leader_id, now
        elif now - self._missed_since >= self._timeout_s:
            raft.report_leader_lost()
