"""Notices that the leader's process has ended, long before an election timeout is over.

When a process dies, its machine closes its connections. So a follower that has no connection to the
leader, and has heard nothing from it for `Timing.lost_leader_s` since, gives it up
(`RaftNode.give_up_leader`). If that is a mistake, the others still hear the leader, and ignore the
pre-vote. A machine that dies as a whole closes nothing, and the election timeout has to find it.
"""

from __future__ import annotations

from collections.abc import Callable

from raft.node import RaftNode
from raft.types import NO_NODE

__all__ = ("LostLeader",)


class LostLeader:
    """Watches the connection of one follower to its leader."""

    def __init__(
        self, raft: RaftNode, connected_since: Callable[[int], float | None], patience_s: float
    ) -> None:
        self._raft = raft
        self._connected_since = connected_since
        self._patience_s = patience_s
        self._missed = NO_NODE
        self._missed_since = 0.0
        """The leader to which there is no connection and from which nothing came, and since when.
        This goes by the clock, because many ticks come at once after a pause."""

    def heard(self, peer_id: int) -> None:
        """A message of this peer has come."""
        if peer_id == self._missed:
            self._missed = NO_NODE

    def tick(self, now: float) -> None:
        """Gives the leader up once it has been missed for long enough."""
        raft = self._raft
        leader_id = raft.leader_id
        if leader_id in (NO_NODE, raft.node_id) or self._connected_since(leader_id) is not None:
            self._missed = NO_NODE
        elif leader_id != self._missed:
            self._missed, self._missed_since = leader_id, now
        elif now - self._missed_since >= self._patience_s:
            raft.give_up_leader()
