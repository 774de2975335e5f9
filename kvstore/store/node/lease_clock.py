"""The clock that leases and heartbeats expire by, which stops while the leader is stalled.

A renewal waits until a quorum has confirmed the leader and all committed entries are applied. A
stalled disk, a defragmentation, a large delete or a paused process delays that through no fault of
the client. So this clock advances only as fast as the leader makes progress: it stops during a
stall and never makes the time up. Under a steady backlog it runs at full speed, so that leases
still expire on a busy leader.

Progress is sampled at each tick, so the first two ticks of a stall may still count.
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
        """The monotonic time at which the clock stops, unless a tick comes first."""
        self._backlog: deque[tuple[float, int]] = deque()
        """(time, commit index) of the ticks whose commit index is not applied yet."""
        self._applied_at = 0.0
        """Everything that was committed at this time is applied."""
        self._processed_at = 0.0
        """Every renewal that arrived by this time could be processed."""
        self._last_tick = 0.0

    def at(self, now: float) -> float:
        """Lease time at the monotonic time `now`, which is not before the last tick."""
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
