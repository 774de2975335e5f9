"""The base class of framed TCP connections between members."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Final, cast

from kvstore.store.peers.limits import HANDSHAKE_BYTES_MAX, SOCKET_BUFFER_BYTES
from kvstore.store.peers.wire import FrameError, FrameReader, unpack
from raft.errors import WireError

_TLS_START: Final = b"\x16\x03"


class FramedConnection(asyncio.Protocol, ABC):
    """A connection that carries frames. Subclasses handle received frames and disconnection."""

    def __init__(self) -> None:
        self._reader = FrameReader(HANDSHAKE_BYTES_MAX)
        self._transport: asyncio.Transport | None = None
        self._closed = False
        self._reason = ""
        self.remote = "unknown address"
        """The remote address, for logging."""
        self.writable = True
        """False while the socket applies backpressure. Further writes are buffered in memory."""

    # Methods that subclasses provide.

    def opened(self) -> None:
        """Called when the connection is established."""

    @abstractmethod
    def received(self, kind: int, fields: Sequence[Any]) -> None:
        """Called for each frame. Raising FrameError or WireError aborts the connection."""

    def drained(self) -> None:
        """Called when the socket becomes writable again."""

    @abstractmethod
    def ended(self, reason: str) -> None:
        """Called exactly once, when the connection has closed."""

    # Methods that subclasses use.

    def set_frame_limit(self, limit_bytes: int) -> None:
        """Sets the maximum size of received frames."""
        self._reader.limit_bytes = limit_bytes

    def write(self, data: bytes | memoryview) -> None:
        """Sends a frame or part of one, unless the connection is closing."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    def write_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        """Like `write`, for several parts, which take one system call and are not copied."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(parts)

    def unsent_bytes(self) -> int:
        """Returns the size of the write buffer."""
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def pause_receiving(self, paused: bool) -> None:
        """Pauses or resumes reading."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if paused and transport.is_reading():
            transport.pause_reading()
        elif not paused and not transport.is_reading():
            transport.resume_reading()

    def close(self, reason: str) -> None:
        """Closes the connection after flushing the write buffer."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.close()

    def abort(self, reason: str) -> None:
        """Closes the connection immediately."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()

    @property
    def closing(self) -> bool:
        """Whether the connection is closing or closed."""
        return self._transport is None or self._transport.is_closing()

    # Methods that asyncio calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement asyncio.Transport but do not inherit from it.
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(high=SOCKET_BUFFER_BYTES)
        # Read the address now, because it may be unavailable after the connection closes.
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple):
            self.remote = f"{name[0]}:{name[1]}"
        elif name is not None:
            self.remote = "a local process"
        raw = transport.get_extra_info("socket")
        if raw is not None:
            with contextlib.suppress(OSError):
                raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.opened()

    def data_received(self, data: bytes) -> None:
        try:
            for packed in self._reader.feed(data):
                if self.closing:
                    return
                self.received(*unpack(packed))
        except (FrameError, WireError) as error:
            if data.startswith(_TLS_START):
                self.abort("the peer uses TLS, but this listen URL is http://, not https://")
            else:
                self.abort(f"malformed data: {error}")

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        self.drained()

    def connection_lost(self, error: Exception | None) -> None:
        if self._closed:
            return
        self._closed = True
        if not self._reason:
            # The connections of a process that is killed with unread data are reset.
            is_closed = error is None or isinstance(error, ConnectionResetError)
            self._reason = "closed by the peer" if is_closed else str(error)
        self.ended(self._reason)
