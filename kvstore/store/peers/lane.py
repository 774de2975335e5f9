"""One connection to a peer. Pings tell whether the peer is there, and large frames go in pieces."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Protocol

from kvstore.base.metrics import Tally
from kvstore.errors import Code, EtcdError
from kvstore.store.peers.dialling import Outgoing
from kvstore.store.peers.limits import (
    FRAME_BYTES_TARGET,
    PING_S,
    PING_TIMEOUT_MAX_S,
    PING_TIMEOUT_S,
    SOCKET_BUFFER_BYTES,
)
from kvstore.store.peers.window import Window
from kvstore.store.peers.wire import Kind, check_types, frame

__all__ = ("Lane", "Owner")


class Owner(Protocol):
    """The owner of a connection, and what it is told."""

    sent_bytes: Tally

    def flush(self) -> None:
        """The connection takes more again (`takes_more`)."""

    def heard(self, number: int, payload: bytes, error: EtcdError | None) -> None:
        """A question was answered."""

    def measured(self, round_trip_s: float) -> None:
        """A ping was answered, and nothing large was in its way."""


class Lane(Outgoing):
    """A connection for messages and questions."""

    def __init__(self, owner: Owner, window: Window | None = None) -> None:
        """With a `window`, the peer reports what it takes, and no more than that is under way."""
        super().__init__()
        self._owner = owner
        self._sent_bytes = owner.sent_bytes
        self._window = window
        self._rest: memoryview | None = None
        """The rest of a frame that has left in part."""
        self._ping: float | None = None
        """When the ping left that is not answered yet."""
        self._pings = 0
        self._heard_at = 0.0
        """When the peer last sent anything."""
        self._timer: asyncio.TimerHandle | None = None

    # ---- sending ---------------------------------------------------------------------------

    @property
    def takes_more(self) -> bool:
        """Whether another frame can leave. If not, the owner is told later."""
        if not self.writable or self._rest is not None:
            return False
        window = self._window
        if window is None or window.room() > 0:
            return True
        window.is_short()
        return False

    @property
    def frame_bytes(self) -> int:
        """How much goes into a frame. The peer sees nothing of a frame before all of it has come,
        so frames are smaller on a slow link."""
        if self._window is None:
            return FRAME_BYTES_TARGET
        return min(FRAME_BYTES_TARGET, self._window.size_bytes)

    def send(self, data: bytes) -> None:
        """Sends a frame after `takes_more` has said yes. It leaves at once, or as fast as
        the peer takes it."""
        if self._window is None or len(data) <= self._window.room():
            self.write(data)
        else:
            self._rest = memoryview(data)
            self._send_rest()

    def _send_rest(self) -> None:
        window = self._window
        while window is not None and self._rest is not None and self.writable:
            room_bytes = min(window.room(), SOCKET_BUFFER_BYTES)
            if room_bytes <= 0:
                window.is_short()
                return
            piece, rest = self._rest[:room_bytes], self._rest[room_bytes:]
            self._rest = rest if len(rest) else None
            self.write(piece)

    def write(self, data: bytes | memoryview) -> None:
        super().write(data)
        self._sent_bytes.value += len(data)
        if self._window is not None:
            self._window.sent(len(data), time.perf_counter())

    def drained(self) -> None:
        self._send_rest()
        if self.takes_more:
            self._owner.flush()

    # ---- what the peer says ----------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        self._heard_at = time.perf_counter()
        super().data_received(data)

    def answered(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == Kind.PONG:
            check_types(fields, int)
            if self._ping is not None and fields[0] == self._pings:
                if self._window is None:
                    self._owner.measured(time.perf_counter() - self._ping)
                self._ping = None
        elif kind == Kind.TAKEN and self._window is not None:
            check_types(fields, int)
            self._window.taken(fields[0], time.perf_counter())
            self.drained()
        elif kind == Kind.ANSWER:
            check_types(fields, int, bytes)
            self._owner.heard(fields[0], fields[1], None)
        elif kind == Kind.FAILURE:
            check_types(fields, int, int, str)
            code = Code(fields[1]) if fields[1] in tuple(Code) else Code.UNKNOWN
            self._owner.heard(fields[0], b"", EtcdError(code, fields[2]))
        else:
            super().answered(kind, fields)

    def ended(self, reason: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
        super().ended(reason)

    # ---- whether it is there ---------------------------------------------------------------

    def watch(self) -> None:
        """Pings the peer from now on, and ends the connection if nothing comes from it."""
        now = time.perf_counter()
        if self._ping is None and self._rest is None:
            self._pings += 1
            # This is not the loop's clock, because uvloop's goes in steps of 1 ms, which is longer
            # than a round trip on a LAN.
            self._ping = now
            self.write(frame(Kind.PING, self._pings))
        elif now - max(self._heard_at, self._ping or 0.0) >= PING_TIMEOUT_S:
            self.abort(f"no answer for {PING_TIMEOUT_S:g} s")
            return
        elif self._ping is not None and now - self._ping >= PING_TIMEOUT_MAX_S:
            self.abort(f"what it sends is no answer for {PING_TIMEOUT_MAX_S:g} s")
            return
        self._timer = asyncio.get_running_loop().call_later(PING_S, self.watch)
