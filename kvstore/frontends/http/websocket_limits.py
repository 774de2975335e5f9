"""Size and time limits for partly received WebSocket messages on all HTTP ports.

Without them, aiohttp would buffer an incomplete message, up to the maximum message size,
indefinitely.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

from aiohttp import web

from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.network.read_timeout import READ_TIMEOUT_S, read_timeout_s
from kvstore.errors import Code, EtcdError

_MESSAGE_TIMEOUT: Final = EtcdError(
    Code.DEADLINE_EXCEEDED, f"message not received within {READ_TIMEOUT_S:g} s"
)
_TRY_AGAIN_LATER: Final = 1013
_REASON_BYTES_MAX: Final = 123
_CLOSE: Final = 0x88
_LENGTHS: Final = {126: 2, 127: 8}
"""Size of the extended payload length field, by the 7-bit length that announces it."""


class WebSocketLimiter:
    """Wraps aiohttp's WebSocket reader and closes the connection if a message is too large or too
    slow."""

    def __init__(self, reader: Any, transport: asyncio.Transport) -> None:
        self._reader = reader
        self._transport = transport
        self._reservation = Reservation(MEMORY.requests)
        self._started_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._head = bytearray()
        """The partly received frame header."""
        self._length = 0
        """Payload length of the current frame."""
        self._remaining = 0
        """Bytes remaining in the current frame."""
        self._size = 0
        """Bytes received of the current incomplete message."""

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Applies the limits and passes the data to the wrapped reader."""
        self._scan(data)
        try:
            self._reservation.resize(self._size)
        except EtcdError as error:
            self._close(error)
            return False, b""
        if self._size and self._timer is None:
            loop = asyncio.get_running_loop()
            self._started_at = loop.time()
            self._timer = loop.call_later(read_timeout_s(0), self._check_timeout)
        result: tuple[bool, bytes] = self._reader.feed_data(data)
        return result

    def feed_eof(self) -> None:
        """Releases the budget when the client disconnects."""
        self._cancel_timer()
        self._reservation.release()
        self._reader.feed_eof()

    def _scan(self, data: bytes) -> None:
        """Tracks frame boundaries in the received data."""
        offset = 0
        while offset < len(data):
            if self._remaining:
                step = min(self._remaining, len(data) - offset)
                self._remaining -= step
                self._size += step
                offset += step
            else:
                self._head.append(data[offset])
                offset += 1
                if not self._parse_header():
                    continue
            if not self._remaining:
                self._frame_ended()

    def _parse_header(self) -> bool:
        head = self._head
        if len(head) < 2:
            return False
        short = head[1] & 0x7F
        wide = _LENGTHS.get(short, 0)
        if len(head) < 2 + wide:
            return False
        length = int.from_bytes(head[2:], "big") if wide else short
        # Treat the masking key as part of the payload.
        self._length = self._remaining = length + (4 if head[1] & 0x80 else 0)
        return True

    def _frame_ended(self) -> None:
        first = self._head[0]
        self._head.clear()
        if first & 0x08:  # control frames may be interleaved with the fragments of a message
            self._size -= self._length
        elif first & 0x80:  # final fragment
            self._size = 0
        if not self._size:
            self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_timeout(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = self._started_at + read_timeout_s(self._size)
        if loop.time() < deadline:
            self._timer = loop.call_at(deadline, self._check_timeout)
        else:
            self._close(_MESSAGE_TIMEOUT)

    def _close(self, error: EtcdError) -> None:
        """Sends a close frame with the error and closes the connection."""
        self._cancel_timer()
        reason = error.message.encode()[:_REASON_BYTES_MAX]
        head = bytes((_CLOSE, 2 + len(reason))) + _TRY_AGAIN_LATER.to_bytes(2, "big")
        self._transport.write(head + reason)
        self._transport.close()


class LimitedRequestHandler(web.RequestHandler):
    """An aiohttp request handler that wraps the reader when a connection is upgraded to a
    WebSocket."""

    is_upgraded = False

    def set_parser(self, parser: Any, *args: Any, **kwargs: Any) -> None:
        self.is_upgraded = True
        transport = cast("asyncio.Transport", self.transport)
        limited = parser if transport is None else WebSocketLimiter(parser, transport)
        super().set_parser(cast("Any", limited), *args, **kwargs)
