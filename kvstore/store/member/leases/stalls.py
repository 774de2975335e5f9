"""Measures the leader's stalls, by which leases and heartbeats are extended.

A renewal waits until a quorum has confirmed the leader and all committed entries are applied. A
slow disk, a defragmentation, a large delete or a paused process delays that through no fault of the
client. A deadline is therefore postponed by the *longest* stall since the last renewal:

- A stall in progress grows as fast as time passes, so nothing expires before the leader has
  processed the renewals that arrived in time.
- Stalls are not added up, so a leader that is always behind expires leases late by its largest
  backlog, and not by a multiple of their TTL.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

_IGNORED_TICKS: Final = 2
"""Progress is sampled at each tick, so shorter delays look like normal operation."""


class StallHistory:
    """The stalls since this member became the leader. All times are on its monotonic clock."""

    def __init__(self, tick_s: float = 0.1) -> None:
        self._tick_s = tick_s
        self._ignored_s = (_IGNORED_TICKS + 0.5) * tick_s
        self._backlog: list[tuple[float, int]] = []
        """The (time, commit index) of each tick whose commit index is not applied yet."""
        self._applied_at = 0.0
        """The latest time for which all entries committed by then are applied."""
        self._processed_at = float("inf")
        """The latest time for which all renewals received by then could be processed."""
        self._ends: list[float] = []
        self._lengths: list[float] = []
        """The stalls that no later one matches in length, oldest and longest first. Lengths differ
        by about a tick or more, which limits their number."""

    def reset(self, now: float) -> None:
        """Discards the history, because this member has just become the leader."""
        self._backlog.clear()
        self._ends.clear()
        self._lengths.clear()
        self._applied_at = self._processed_at = now

    def tick(self, now: float, commit: int, applied: int, waiting_since: float) -> None:
        """Samples the leader's progress.

        `waiting_since` is when the oldest request that waits for the leader arrived, or infinity.
        """
        # The stall may have ended at any time since the last tick.
        self._record(now, now - self._processed_at)
        backlog = self._backlog
        if backlog and backlog[-1][1] == commit:
            backlog.pop()
        backlog.append((now, commit))
        while backlog and backlog[0][1] <= applied:
            self._applied_at = backlog.pop(0)[0]
        self._processed_at = min(self._applied_at, waiting_since)

    def _record(self, end: float, length_s: float) -> None:
        if length_s <= self._ignored_s:
            return
        ends, lengths = self._ends, self._lengths
        longest_s = length_s
        while lengths and lengths[-1] <= length_s + self._tick_s / 2:
            ends.pop()
            longest_s = max(longest_s, lengths.pop())
        ends.append(end)
        lengths.append(longest_s)

    def longest_since(self, since: float, now: float) -> float:
        """Returns the length of the longest stall, counting only its part after `since`."""
        longest_s = 0.0
        if now - self._processed_at > self._ignored_s:
            # A stall may be in progress, and only the next tick records it.
            longest_s = max(0.0, now - max(self._processed_at, since))
        ends, lengths = self._ends, self._lengths
        for position in range(bisect_right(ends, since), len(ends)):
            if lengths[position] <= longest_s:
                break
            longest_s = max(longest_s, min(lengths[position], ends[position] - since))
        return longest_s
