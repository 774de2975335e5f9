"""One connection to a peer, with liveness pings and chunked sending of large frames."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Protocol

from kvstore.base.metrics import FastCounter
from kvstore.errors import Code, EtcdError
from kvstore.store.peers.dialer import OutboundConnection
from kvstore.store.peers.limits import (
    FRAME_BYTES_TARGET,
    PING_S,
    PING_TIMEOUT_MAX_S,
    PING_TIMEOUT_S,
    SOCKET_BUFFER_BYTES,
)
from kvstore.store.peers.window import Window
from kvstore.store.peers.wire import FrameKind, check_types, frame


class ChannelOwner(Protocol):
    """The callbacks of a connection's owner."""

    sent_bytes: FastCounter

    def flush(self) -> None:
        """Called when the connection can accept frames again (`can_send`)."""

    def on_response(self, number: int, payload: bytes, error: EtcdError | None) -> None:
        """Called with the response to an RPC."""

    def measured(self, round_trip_s: float) -> None:
        """Called with the round-trip time of a ping that was not queued behind large frames."""


class Channel(OutboundConnection):
    """A connection for Raft messages and RPCs."""

    def __init__(self, owner: ChannelOwner, window: Window | None = None) -> None:
        """A `window` limits the bytes that the peer has not acknowledged."""
        super().__init__()
        self._owner = owner
        self._sent_bytes = owner.sent_bytes
        self._window = window
        self._rest: memoryview | None = None
        """The unsent remainder of a partly sent frame."""
        self._ping: float | None = None
        """The send time of the outstanding ping, or None."""
        self._pings = 0
        self._received_at = 0.0
        """The time at which data was last received."""
        self._timer: asyncio.TimerHandle | None = None

    # ---- sending ---------------------------------------------------------------------------

    @property
    def can_send(self) -> bool:
        """Whether another frame can be sent. If not, the owner's `flush` is called later."""
        if not self.writable or self._rest is not None:
            return False
        return self._window is None or self._window.is_open()

    @property
    def frame_bytes(self) -> int:
        """The target frame size. It is smaller on slow links, because the peer can process only
        complete frames."""
        if self._window is None:
            return FRAME_BYTES_TARGET
        return min(FRAME_BYTES_TARGET, self._window.size_bytes)

    def send(self, data: bytes) -> None:
        """Sends a frame, in chunks if the window requires it. `can_send` must be True."""
        if self._window is None or len(data) <= self._window.available():
            self.write(data)
        else:
            self._rest = memoryview(data)
            self._send_rest()

    def _send_rest(self) -> None:
        window = self._window
        while window is not None and self._rest is not None and self.writable and window.is_open():
            available = min(window.available(), SOCKET_BUFFER_BYTES)
            chunk, rest = self._rest[:available], self._rest[available:]
            self._rest = rest if len(rest) else None
            self.write(chunk)

    def write(self, data: bytes | memoryview) -> None:
        super().write(data)
        self._sent_bytes.value += len(data)
        if self._window is not None:
            self._window.sent(len(data), time.perf_counter())

    def drained(self) -> None:
        self._send_rest()
        if self.can_send:
            self._owner.flush()

    # ---- receiving -------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._received_at = time.perf_counter()
        super().data_received(data)

    def on_reply(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == FrameKind.PONG:
            check_types(fields, int)
            if self._ping is not None and fields[0] == self._pings:
                if self._window is None:
                    self._owner.measured(time.perf_counter() - self._ping)
                self._ping = None
        elif kind == FrameKind.TAKEN and self._window is not None:
            check_types(fields, int)
            self._window.acknowledge(fields[0], time.perf_counter())
            self.drained()
        elif kind == FrameKind.REPLY:
            check_types(fields, int, bytes)
            self._owner.on_response(fields[0], fields[1], None)
        elif kind == FrameKind.FAILURE:
            check_types(fields, int, int, str)
            code = Code(fields[1]) if fields[1] in tuple(Code) else Code.UNKNOWN
            self._owner.on_response(fields[0], b"", EtcdError(code, fields[2]))
        else:
            super().on_reply(kind, fields)

    def ended(self, reason: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
        super().ended(reason)

    # ---- liveness --------------------------------------------------------------------------

    def watch(self) -> None:
        """Pings the peer periodically, and aborts the connection if it stops responding."""
        now = time.perf_counter()
        if self._ping is None and self._rest is None:
            self._pings += 1
            # Avoid the loop's clock: uvloop's has a resolution of 1 ms, which exceeds a LAN round
            # trip.
            self._ping = now
            self.write(frame(FrameKind.PING, self._pings))
        elif now - max(self._received_at, self._ping or 0.0) >= PING_TIMEOUT_S:
            self.abort(f"no response for {PING_TIMEOUT_S:g} s")
            return
        elif self._ping is not None and now - self._ping >= PING_TIMEOUT_MAX_S:
            self.abort(f"no ping response for {PING_TIMEOUT_MAX_S:g} s despite other traffic")
            return
        self._timer = asyncio.get_running_loop().call_later(PING_S, self.watch)
