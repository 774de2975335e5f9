"""Detects that the leader's disk is persistently much slower than a majority of the others'.

The others then commit without the leader, but it applies only what it has written, so its own
clients and all lease renewals wait for its disk.

One entry at a time is timed from its proposal until it is committed, and until the leader has
written it. With equally slow disks, each takes between one and two writes, so a ratio of four
cannot occur and leadership does not move in circles.

The leader stays while a commit takes half an election timeout or more. An election takes two writes
in sequence, so the others might never complete one, and a slow leader is better than none.

A write is slow if it takes at least four times as long as its commit, plus three heartbeat
intervals. The leader transfers leadership once at least three slow writes add up to the threshold:
in kvstore, 5 s or five election timeouts, whichever is longer. Each fast write halves the sum, and
each transfer doubles the threshold until the member restarts, up to 64 times.
"""

from __future__ import annotations

from typing import Final

from raft.types import NO_NODE

__all__ = ("SlowDiskDetector",)

_RATIO: Final = 4
_MARGIN_TICKS: Final = 3
"""Covers the rounding of both times to ticks, and ignores delays that are too short to matter."""
_SAMPLES_MIN: Final = 3
_BACKOFF_MAX: Final = 64


class SlowDiskDetector:
    """Compares the leader's write latency with the commit latency."""

    __slots__ = (
        "_commit_ticks",
        "_election_ticks",
        "_index",
        "_last_index",
        "_own_ticks",
        "_slow_ticks",
        "_successor",
        "_threshold_ticks",
        "detections",
    )

    def __init__(self, threshold_ticks: int, election_ticks: int) -> None:
        """A disk is persistently slow once its slow writes add up to `threshold_ticks`."""
        self._threshold_ticks = threshold_ticks
        self._election_ticks = election_ticks
        self._last_index = 0
        """The last index of the log at the previous tick."""
        self._index = 0
        """The index of the entry that is being timed; 0 if there is none."""
        self._own_ticks = 0
        self._commit_ticks = 0
        self._successor = NO_NODE
        self._slow_ticks = 0
        self.detections = 0
        """Each one doubles the threshold, in case it is leadership itself that slows a disk."""

    def reset(self) -> None:
        """Discards the measurements after a change of role."""
        self._index = self._slow_ticks = 0

    def tick(self, last_index: int, commit: int, stable: int, up_to_date: list[int]) -> int:
        """Returns a voter with a faster disk if this node should transfer leadership, or 0.

        `up_to_date` lists the voters that have every committed entry. Successive transfers
        try them in turn, because one may be unable to campaign.
        """
        is_new, self._last_index = last_index > self._last_index, last_index
        if not self._index:
            if not is_new:
                return NO_NODE
            self._index, self._successor = last_index, NO_NODE
            self._own_ticks = self._commit_ticks = 0
        if stable < self._index:
            self._own_ticks += 1
            if commit < self._index:
                self._commit_ticks += 1
            elif self._successor == NO_NODE and up_to_date:
                self._successor = up_to_date[self.detections % len(up_to_date)]
            return NO_NODE
        self._index = 0
        if self._own_ticks < _RATIO * self._commit_ticks + _MARGIN_TICKS:
            self._slow_ticks //= 2
            return NO_NODE
        self._slow_ticks += min(self._own_ticks, -(-self._threshold_ticks // _SAMPLES_MIN))
        threshold_ticks = self._threshold_ticks * min(1 << self.detections, _BACKOFF_MAX)
        if self._slow_ticks < threshold_ticks or 2 * self._commit_ticks >= self._election_ticks:
            return NO_NODE
        self._slow_ticks = 0
        self.detections += 1
        return self._successor
