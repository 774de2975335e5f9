"""Delay-based flow control for bulk data to a peer.

Sockets, proxies and routers between two members can each buffer megabytes and drain them at the
speed of the link. All other traffic queues behind that data, including heartbeats. The peer
therefore acknowledges the bytes that it has received (`Acknowledger`), and the sender limits the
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
    ACK_BYTES,
    ACK_MIN_INTERVAL_S,
    ACK_TIMEOUT_S,
    TARGET_DELAY_S,
    WINDOW_BYTES,
)
from kvstore.store.peers.wire import FrameKind, frame

_MIN_BYTES, _INITIAL_BYTES, _MAX_BYTES = WINDOW_BYTES
_GROWTH_MAX: Final = 2.0
_INCREASE_BYTES: Final = ACK_BYTES
_INCREASE_DIVISOR: Final = 8
"""The additive increase per measurement, in bytes and capped at this fraction of the window."""
_FAR_S: Final = TARGET_DELAY_S * 1.2
"""A minimum round-trip time above this indicates distance instead of queuing."""


class Window:
    """The send window of one connection."""

    __slots__ = (
        "_acknowledged",
        "_full",
        "_mark",
        "_marked_at",
        "_sent",
        "min_rtt_s",
        "size_bytes",
    )

    def __init__(self, min_rtt_s: float = 0.0) -> None:
        self.min_rtt_s = min_rtt_s
        """The minimum round-trip time observed for a small message to this peer."""
        self.size_bytes = _INITIAL_BYTES
        self._sent = 0
        self._acknowledged = 0
        self._full = False
        """Whether the window has limited sending since the last adjustment."""
        self._mark = -1
        """The byte offset whose acknowledgment completes the current measurement, or -1."""
        self._marked_at = 0.0

    def available(self) -> int:
        """Returns the number of bytes that may be sent now. `acknowledge` opens the window."""
        return self.size_bytes - self._sent + self._acknowledged

    def is_open(self) -> bool:
        """Returns whether more may be sent now. If not, the window is limiting the sender."""
        if self._sent - self._acknowledged < self.size_bytes:
            return True
        self._full = True
        return False

    def sent(self, size_bytes: int, now: float) -> None:
        """Records that `size_bytes` were sent."""
        # Measure only writes that are large enough to trigger an acknowledgment by themselves.
        if self._mark < 0 and size_bytes >= ACK_BYTES:
            self._mark, self._marked_at = self._sent + size_bytes - ACK_BYTES, now
        self._sent += size_bytes

    def acknowledge(self, total_bytes: int, now: float) -> None:
        """Processes a cumulative acknowledgment from the peer."""
        self._acknowledged = max(self._acknowledged, min(total_bytes, self._sent))
        if 0 <= self._mark < self._acknowledged:
            self._adapt(now - self._marked_at)
            self._mark = -1

    def _adapt(self, delay_s: float) -> None:
        target_s = TARGET_DELAY_S
        if self.min_rtt_s > _FAR_S:
            target_s += self.min_rtt_s
        change = target_s / max(delay_s, 1e-6)
        if change < 1 or self._full:
            increase = min(_INCREASE_BYTES, self.size_bytes // _INCREASE_DIVISOR)
            size_bytes = int(self.size_bytes * min(change, _GROWTH_MAX)) + increase
            self.size_bytes = min(max(size_bytes, _MIN_BYTES), _MAX_BYTES)
        self._full = False


class Acknowledger:
    """The receiving side of flow control, which sends cumulative acknowledgments."""

    __slots__ = ("_loop", "_received_bytes", "_reported_at", "_reported_bytes", "_timer", "_write")

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._loop = asyncio.get_running_loop()
        self._received_bytes = self._reported_bytes = 0
        self._reported_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def on_received(self, size_bytes: int) -> None:
        """Records received bytes, and acknowledges them promptly or, if few, occasionally."""
        self._received_bytes += size_bytes
        if self._timer is not None:
            return
        delay_s = self._reported_at - self._loop.time()
        if self._received_bytes - self._reported_bytes >= ACK_BYTES:
            delay_s += ACK_MIN_INTERVAL_S
        else:
            delay_s += ACK_TIMEOUT_S
            if delay_s > 0:
                return
        if delay_s > 0:
            self._timer = self._loop.call_later(delay_s, self._send_ack)
        else:
            self._send_ack()

    def _send_ack(self) -> None:
        self._timer = None
        self._reported_bytes, self._reported_at = self._received_bytes, self._loop.time()
        self._write(frame(FrameKind.TAKEN, self._received_bytes))
