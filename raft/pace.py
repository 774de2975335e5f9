"""Limits uncommitted data to what the leader can commit within an election timeout.

The network or the followers' disks may be slow. If the leader appends faster than it can replicate,
the link fills with writes whose clients have already timed out, and their retries queue up behind
them. Every write is then replicated, but none completes in time. A write that waits before entering
the log can still be canceled.
"""

from __future__ import annotations

from typing import Final

from raft.limits import UNCOMMITTED_BYTES_MIN

__all__ = ("Pace",)

_SAMPLE_BYTES_MIN: Final = 4096
"""A smaller sample measures only latency, which a lower limit would not reduce."""


class Pace:
    """An adaptive limit, adjusted by sampling the commit latency of one proposal at a time."""

    __slots__ = ("_mark", "_mark_bytes", "_marked_at", "_most_bytes", "_ticks", "limit_bytes")

    def __init__(self, most_bytes: int, ticks: int) -> None:
        """Starts at the maximum. The limit shrinks if a commit takes longer than `ticks`."""
        self.limit_bytes = self._most_bytes = most_bytes
        self._ticks = ticks
        self._mark = 0
        """The last index of the sampled proposal; 0 if there is none."""
        self._mark_bytes = 0
        self._marked_at = 0

    def proposed(self, index: int, uncommitted_bytes: int, now: int) -> None:
        """Records a proposal that ends at `index`. `uncommitted_bytes` includes it."""
        if not self._mark:
            self._mark, self._mark_bytes, self._marked_at = index, uncommitted_bytes, now

    def committed(self, index: int, now: int) -> None:
        """Records a commit up to `index` and adjusts the limit."""
        if not 0 < self._mark <= index:
            return
        self._mark = 0
        waited = now - self._marked_at
        if waited > self._ticks and self._mark_bytes >= _SAMPLE_BYTES_MIN:
            fitting_bytes = self._mark_bytes * self._ticks // waited
            self.limit_bytes = min(max(fitting_bytes, UNCOMMITTED_BYTES_MIN), self._most_bytes)
        elif 2 * waited <= self._ticks:
            self.limit_bytes = min(2 * self.limit_bytes, self._most_bytes)

    def forget(self) -> None:
        """Discards the sample after a loss of leadership, since it may never commit."""
        self._mark = 0
