"""Size and time limits for partly received WebSocket messages on all HTTP ports.

Without them, aiohttp would buffer an incomplete message, up to the maximum message size,
indefinitely.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from aiohttp import web

from kvstore.base.arriving import ARRIVAL_S, Part, arrival_s
from kvstore.errors import Code, EtcdError

__all__ = ("Scales", "weighing")

_SLOW: Final = EtcdError(Code.DEADLINE_EXCEEDED, f"message not received within {ARRIVAL_S:g} s")
_TRY_AGAIN_LATER: Final = 1013
_REASON_BYTES_MAX: Final = 123
_CLOSE: Final = 0x88
_LENGTHS: Final = {126: 2, 127: 8}
"""Size of the extended payload length field, by the 7-bit length that announces it."""


class Scales:
    """Wraps aiohttp's WebSocket reader and closes the connection if a message is too large or too
    slow."""

    def __init__(self, reader: Any, transport: asyncio.Transport) -> None:
        self._reader = reader
        self._transport = transport
        self._part = Part()
        self._began = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._head = bytearray()
        """The partly received frame header."""
        self._length = 0
        """Payload length of the current frame."""
        self._left = 0
        """Bytes remaining in the current frame."""
        self._size = 0
        """Bytes received of the current incomplete message."""

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Applies the limits and passes the data to the wrapped reader."""
        self._follow(data)
        try:
            self._part.hold(self._size)
        except EtcdError as error:
            self._end(error)
            return False, b""
        if self._size and self._timer is None:
            loop = asyncio.get_running_loop()
            self._began = loop.time()
            self._timer = loop.call_later(arrival_s(0), self._due)
        found: tuple[bool, bytes] = self._reader.feed_data(data)
        return found

    def feed_eof(self) -> None:
        """Releases the budget when the client disconnects."""
        self._rest()
        self._part.free()
        self._reader.feed_eof()

    def _follow(self, data: bytes) -> None:
        """Tracks frame boundaries in the received data."""
        at = 0
        while at < len(data):
            if self._left:
                step = min(self._left, len(data) - at)
                self._left -= step
                self._size += step
                at += step
            else:
                self._head.append(data[at])
                at += 1
                if not self._head_is_whole():
                    continue
            if not self._left:
                self._frame_ended()

    def _head_is_whole(self) -> bool:
        head = self._head
        if len(head) < 2:
            return False
        short = head[1] & 0x7F
        wide = _LENGTHS.get(short, 0)
        if len(head) < 2 + wide:
            return False
        self._left = int.from_bytes(head[2:], "big") if wide else short
        self._left += 4 if head[1] & 0x80 else 0  # treat the masking key as part of the payload
        self._length = self._left
        return True

    def _frame_ended(self) -> None:
        first = self._head[0]
        self._head.clear()
        if first & 0x08:  # control frames may be interleaved with the fragments of a message
            self._size -= self._length
        elif first & 0x80:  # final fragment
            self._size = 0
        if not self._size:
            self._rest()

    def _rest(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _due(self) -> None:
        loop = asyncio.get_running_loop()
        ends = self._began + arrival_s(self._size)
        if loop.time() < ends:
            self._timer = loop.call_at(ends, self._due)
        else:
            self._end(_SLOW)

    def _end(self, error: EtcdError) -> None:
        """Sends a close frame with the error and closes the connection."""
        self._rest()
        reason = error.message.encode()[:_REASON_BYTES_MAX]
        head = bytes((_CLOSE, 2 + len(reason))) + _TRY_AGAIN_LATER.to_bytes(2, "big")
        self._transport.write(head + reason)
        self._transport.close()


class _Weighing(web.RequestHandler):
    """An aiohttp request handler that wraps the reader when a connection is upgraded to a
    WebSocket."""

    __slots__ = ()

    def set_parser(self, parser: Any, *others: Any, **named: Any) -> None:
        transport = cast("asyncio.Transport", self.transport)
        weighed = parser if transport is None else Scales(parser, transport)
        super().set_parser(cast("Any", weighed), *others, **named)


def weighing(server: web.Server, **options: Any) -> Callable[[], asyncio.Protocol]:
    """Returns a protocol factory for `server` that enforces the WebSocket message limits.

    `options` are passed to `aiohttp.web.RequestHandler`.
    """
    return partial(_Weighing, server, loop=asyncio.get_running_loop(), **options)
