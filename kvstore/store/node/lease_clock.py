"""The clock by which leases and heartbeats expire. It stops while the leader is stalled.

A renewal waits until a quorum has confirmed the leader and all committed entries are applied. A
stalled disk, a defragmentation, a large delete or a paused process delays that through no fault of
the client. This clock therefore advances only as fast as the leader makes progress: it stops during
a stall and never catches up. Under a steady backlog it runs at full speed, so that leases still
expire on a busy leader.

Progress is sampled at each tick, so the clock may still run for the first two ticks of a stall.
"""

from __future__ import annotations

import math
from collections import deque

__all__ = ("LeaseClock",)


class LeaseClock:
    """Converts the member's monotonic time to lease time, which never runs faster or backwards."""

    def __init__(self, tick_s: float = 0.1) -> None:
        self._slack_s = 2 * tick_s
        self._stopped_s = 0.0
        self._runs_until = math.inf
        """The monotonic time at which the clock stops, unless a tick occurs first."""
        self._backlog: deque[tuple[float, int]] = deque()
        """The (time, commit index) of each tick whose commit index is not applied yet."""
        self._applied_at = 0.0
        """The latest time for which all entries committed by then are applied."""
        self._processed_at = 0.0
        """The latest time for which all renewals received by then could be processed."""
        self._last_tick = 0.0

    def at(self, now: float) -> float:
        """Returns the lease time at monotonic time `now`, which must not precede the last tick."""
        return (now if now < self._runs_until else self._runs_until) - self._stopped_s

    def tick(self, now: float, commit: int, applied: int, unconfirmed_since: float) -> None:
        """Samples the member's progress, and decides how far the clock may run until the next tick.

        `unconfirmed_since` is when the quorum round in flight was due, or infinity without one.
        """
        if now > self._runs_until:
            self._stopped_s += now - self._runs_until
        backlog = self._backlog
        if backlog and backlog[-1][1] == commit:
            backlog.pop()
        backlog.append((now, commit))
        while backlog and backlog[0][1] <= applied:
            self._applied_at = backlog.popleft()[0]
        processed_at = min(self._applied_at, unconfirmed_since)
        run_s = self._slack_s
        if processed_at < self._last_tick:
            run_s = min(run_s, max(0.0, processed_at - self._processed_at))
        self._runs_until = now + run_s
        self._processed_at = processed_at
        self._last_tick = now
