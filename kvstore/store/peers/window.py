"""Delay-based flow control for bulk data to a peer.

Sockets, proxies and routers between two members can each buffer megabytes and drain them at the
speed of the link. All other traffic queues behind that data, including heartbeats. The peer
therefore acknowledges the bytes that it has received (`Reports`), and the sender limits the
unacknowledged bytes to a short time's worth (`Window`).

The algorithm is that of FAST TCP. With each delay measurement, the window is scaled by the ratio of
the target delay to the measured one, and then increased by a constant. The constant makes
connections that share a link converge to equal shares.

`Window` does no I/O. The caller passes the time, in seconds of any clock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvstore.store.peers.limits import (
    TAKEN_REPORT_BYTES,
    TAKEN_REPORT_S,
    TAKEN_REPORTS_PAUSE_S,
    UNDER_WAY_BYTES,
    UNDER_WAY_S,
)
from kvstore.store.peers.wire import Kind, frame

__all__ = ("Reports", "Window")

_LEAST, _FIRST, _MOST = UNDER_WAY_BYTES
_GROWTH_MAX: Final = 2.0
_GIFT_BYTES: Final = TAKEN_REPORT_BYTES
_GIFT_PART: Final = 8
"""The additive increase per measurement, in bytes and capped at this fraction of the window."""
_FAR_S: Final = UNDER_WAY_S * 1.2
"""A minimum round-trip time above this indicates distance instead of queuing."""


class Window:
    """The send window of one connection."""

    __slots__ = ("_full", "_mark", "_marked_at", "_sent", "_taken", "nearest_s", "size_bytes")

    def __init__(self, nearest_s: float = 0.0) -> None:
        self.nearest_s = nearest_s
        """The minimum round-trip time observed for a small message to this peer."""
        self.size_bytes = _FIRST
        self._sent = 0
        self._taken = 0
        self._full = False
        """Whether the window has limited sending since the last adjustment."""
        self._mark = -1
        """The byte offset whose acknowledgment completes the current measurement, or -1."""
        self._marked_at = 0.0

    def room(self) -> int:
        """Returns the number of bytes that may be sent now. `taken` opens the window."""
        return self.size_bytes - self._sent + self._taken

    def is_short(self) -> None:
        """Records that the window is limiting the sender."""
        self._full = True

    def sent(self, size_bytes: int, now: float) -> None:
        """Records that `size_bytes` were sent."""
        # Measure only writes that are large enough to trigger an acknowledgment by themselves.
        if self._mark < 0 and size_bytes >= TAKEN_REPORT_BYTES:
            self._mark, self._marked_at = self._sent + size_bytes - TAKEN_REPORT_BYTES, now
        self._sent += size_bytes

    def taken(self, total_bytes: int, now: float) -> None:
        """Processes a cumulative acknowledgment from the peer."""
        self._taken = max(self._taken, min(total_bytes, self._sent))
        if 0 <= self._mark < self._taken:
            self._adapt(now - self._marked_at)
            self._mark = -1

    def _adapt(self, delay_s: float) -> None:
        wanted_s = UNDER_WAY_S
        if self.nearest_s > _FAR_S:
            wanted_s += self.nearest_s
        change = wanted_s / max(delay_s, 1e-6)
        if change < 1 or self._full:
            gift_bytes = min(_GIFT_BYTES, self.size_bytes // _GIFT_PART)
            size_bytes = int(self.size_bytes * min(change, _GROWTH_MAX)) + gift_bytes
            self.size_bytes = min(max(size_bytes, _LEAST), _MOST)
        self._full = False


class Reports:
    """The receiving side of flow control, which sends cumulative acknowledgments."""

    __slots__ = ("_loop", "_reported_at", "_reported_bytes", "_taken_bytes", "_timer", "_write")

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._taken_bytes = self._reported_bytes = 0
        self._reported_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def took(self, size_bytes: int) -> None:
        """Records received bytes, and acknowledges them promptly or, if few, occasionally."""
        self._taken_bytes += size_bytes
        if self._timer is not None:
            return
        pause_s = self._reported_at - self._loop.time()
        if self._taken_bytes - self._reported_bytes >= TAKEN_REPORT_BYTES:
            pause_s += TAKEN_REPORTS_PAUSE_S
        else:
            pause_s += TAKEN_REPORT_S
            if pause_s > 0:
                return
        if pause_s > 0:
            self._timer = self._loop.call_later(pause_s, self._tell)
        else:
            self._tell()

    def _tell(self) -> None:
        self._timer = None
        self._reported_bytes, self._reported_at = self._taken_bytes, self._loop.time()
        self._write(frame(Kind.TAKEN, self._taken_bytes))
