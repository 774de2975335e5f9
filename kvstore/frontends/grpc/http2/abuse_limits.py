"""Flood protection against frames that cost CPU but carry no requests: pings, empty frames and
resets.

A connection that exceeds a limit is closed.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.errors import ErrorCode, Http2Error


class FloodDetector:
    """Counts the overhead frames of one connection. The clock is read only when a count exceeds its
    limit."""

    __slots__ = (
        "_clock",
        "_frames",
        "_frames_progress",
        "_frames_since",
        "_late_resets",
        "_resets",
        "_resets_opened",
        "_resets_since",
    )

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._frames = self._frames_progress = 0
        self._resets = self._resets_opened = self._late_resets = 0
        self._frames_since = self._resets_since = clock()

    def frame(self, progress: int, weight: int = 1) -> None:
        """Counts an overhead frame, such as a PING, SETTINGS or empty frame, `weight` times.

        `progress` is the number of streams opened plus DATA frames sent, and raises the allowance.
        Raises Http2Error if the limit is exceeded.
        """
        self._frames += weight
        if self._frames <= limits.OVERHEAD_FRAMES + progress - self._frames_progress:
            return
        now = self._clock()
        if now - self._frames_since < limits.FLOOD_PERIOD_S:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many pings or empty frames")
        self._frames, self._frames_since, self._frames_progress = 0, now, progress

    def reset(self, opened: int, *, late: bool) -> None:
        """Counts a client reset, given the total number of streams `opened`. Raises Http2Error if
        the limit is exceeded.

        A `late` reset follows the stream's response, which is how Go's KeepAliveOnce closes every
        stream. One such reset per stream is free.
        """
        if late and self._late_resets < opened:
            self._late_resets += 1
            return
        self._resets += 1
        completed = opened - self._resets_opened - self._resets
        if self._resets <= limits.RESETS + max(completed, 0):
            return
        now = self._clock()
        if now - self._resets_since < limits.FLOOD_PERIOD_S:
            raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too many stream resets")
        self._resets, self._resets_since, self._resets_opened = 0, now, opened


class PingPolicy:
    """Keepalive enforcement for one connection. Pings must be `min_time_s` apart; 0 disables the
    check."""

    __slots__ = ("_clock", "_last_at", "_min_time_s", "_sent", "_strikes")

    def __init__(self, clock: Callable[[], float], min_time_s: float) -> None:
        self._clock = clock
        self._min_time_s = min_time_s
        self._last_at = float("-inf")
        self._sent = 0
        self._strikes = 0

    def ping(self, sent: int, busy: bool) -> None:
        """Records a client ping, and raises Http2Error if the client pings too often.

        `sent` increases with every DATA and HEADERS frame sent, because a client may ping after
        those to estimate bandwidth. `busy` is whether it has calls in flight. gRPC clients
        recognize the error text `too_many_pings` and back off.
        """
        if not self._min_time_s:
            return
        now = self._clock()
        interval_s, self._last_at = now - self._last_at, now
        if sent != self._sent:
            self._sent, self._strikes = sent, 0
        elif interval_s < (self._min_time_s if busy else limits.IDLE_PING_S):
            self._strikes += 1
            if self._strikes > limits.PING_STRIKES:
                raise Http2Error(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")
