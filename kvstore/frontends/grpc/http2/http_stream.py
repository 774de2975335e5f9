"""The stream of a request that is not a gRPC call, which the HTTP server answers."""

from __future__ import annotations

import asyncio
from typing import Any

from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.flow import ReceiveWindow
from kvstore.frontends.grpc.http2.headers import Field, encode
from kvstore.frontends.grpc.http2.output import SendState
from kvstore.frontends.grpc.http2.requests import HOP_BY_HOP, Request, format_timeout
from kvstore.frontends.grpc.http2.sender import Sender, SendingStream


class _RawSender(Sender):
    """A sender for raw bytes, without gRPC's message prefixes and trailers."""

    __slots__ = ()

    def send(self, messages: list[bytes]) -> int:
        size = sum(map(len, messages))
        if self.done or not size:
            return size
        self._queue.extend(each for each in messages if each)
        self._enqueued(size, 0)
        return size

    def _close(self) -> None:
        self.done = True
        self._connection.out.append(frames.data_head(0, self._stream_id, frames.END_STREAM))
        self._connection.end(self._stream_id)


class HttpStream(SendingStream):
    """One request, and the transport of the protocol that serves it.

    The protocol finds the request's headers in `fields`, and takes its body with `read`. It calls
    `send_headers`, writes the response's body as to any transport, sets `is_complete`, and closes
    the transport.
    """

    def __init__(
        self, connection: Connection, stream_id: int, request: Request, timeout_s: float | None
    ) -> None:
        super().__init__(_RawSender(connection, stream_id), stream_id)
        self._connection = connection
        self.fields: list[Field] = list(request.fields)
        if timeout_s is not None:
            self.fields.append((b"grpc-timeout", format_timeout(timeout_s)))
        self.content_length = request.content_length
        """The declared length of the request's body, or -1 if there is none."""
        self.has_whole_body = False
        """Whether the request's body has been received, and has its declared length."""
        self.is_complete = False
        """Whether the whole response has been written. Until then, `close` resets the stream."""
        self._body_bytes = 0
        """Bytes of the request body received so far."""
        self._unread = bytearray()
        self._buffered_bytes = 0
        """The flow-controlled size of `_unread`, which includes padding."""
        self._arrival: asyncio.Future[None] | None = None
        self._window = ReceiveWindow(limits.STREAM_WINDOW_BYTES)
        self._writing_paused = False
        self._high_water = limits.SOCKET_BUFFER_BYTES
        self._closing = False
        self._protocol: asyncio.Protocol | None = None

    # Interface for the connection.

    def serve_with(self, protocol: asyncio.Protocol) -> None:
        """Opens the stream, and passes it to the protocol."""
        self._connection.streams[self._stream_id] = self
        self._protocol = protocol
        protocol.connection_made(self)  # type: ignore[arg-type]

    def data(self, payload: bytes, size: int, end: bool) -> None:
        if not self._window.take(size):
            self._connection.reset(self._stream_id, ErrorCode.FLOW_CONTROL_ERROR)
            return
        if self._closing:
            return
        self._buffered_bytes += size
        self._connection.add_buffered(size)
        if self._connection.exceeds_request_limit:
            self._connection.reset(self._stream_id, ErrorCode.ENHANCE_YOUR_CALM)
            return
        self._body_bytes += len(payload)
        if 0 <= self.content_length < self._body_bytes:
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        self._unread += payload
        self._wake_reader()
        if end:
            self.half_closed()

    def half_closed(self) -> None:
        if self._closing:
            return
        if self._body_bytes < self.content_length:
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
        else:
            self.has_whole_body = True
            self._wake_reader()

    def drain(self) -> SendState:
        state = self._sender.drain()
        if self._writing_paused and self._sender.queued <= self._high_water // 4:
            self._writing_paused = False
            if self._protocol is not None:
                self._protocol.resume_writing()
        return state

    def lost(self) -> None:
        self._sender.discard()
        self._detach()

    def _wake_reader(self) -> None:
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    def _release_unread(self) -> None:
        """Drops the unread bytes, and lets the client send as many again."""
        self._unread.clear()
        size, self._buffered_bytes = self._buffered_bytes, 0
        self._connection.add_buffered(-size)
        increment = self._window.release(size)
        if increment and self.open and not self._closing:
            self._connection.send_window_update(self._stream_id, increment)

    def _detach(self) -> None:
        """Detaches the protocol from the stream."""
        self._closing = True
        self.has_whole_body = False  # what is dropped here must not look like the end of the body
        self._release_unread()
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            asyncio.get_running_loop().call_soon(protocol.connection_lost, None)

    # Interface for the protocol.

    def read(self) -> bytes:
        """Returns the part of the request's body that has arrived since the last call."""
        data = bytes(self._unread)
        self._release_unread()
        return data

    def wait(self) -> asyncio.Future[None]:
        """Returns a future that completes when more of the body arrives, or its end."""
        arrival: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._arrival = arrival
        return arrival

    def send_headers(self, status: int, fields: list[Field]) -> None:
        """Sends the headers of a final or an informational response. Names are in lower case."""
        if self._closing:
            return
        allowed = [(name, value) for name, value in fields if name not in HOP_BY_HOP]
        block = encode([(b":status", b"%d" % status), *allowed])
        self._sender.started = status >= 200
        self._connection.write_headers(self._stream_id, block, end_stream=False)

    # asyncio.Transport interface.

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._connection.extra_info(name, default)

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._closing

    def set_write_buffer_limits(self, high: int) -> None:
        self._high_water = high

    def get_write_buffer_size(self) -> int:
        return self._sender.queued

    def pause_reading(self) -> None:
        """Does nothing, because only `read` replenishes the client's window."""

    def resume_reading(self) -> None:
        """Does nothing, like `pause_reading`."""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing:
            return
        self._sender.send([bytes(data)])
        if self._sender.queued:
            self._connection.mark_ready(self._stream_id, self)
        if not self._writing_paused and self._sender.queued > self._high_water:
            self._writing_paused = True
            if self._protocol is not None:
                self._protocol.pause_writing()

    def close(self) -> None:
        if self.is_complete and not self._closing:
            self._sender.finish()
            self._detach()
        else:
            self.abort()

    def abort(self) -> None:
        if not self._closing:
            self._connection.reset(self._stream_id, ErrorCode.INTERNAL_ERROR)
