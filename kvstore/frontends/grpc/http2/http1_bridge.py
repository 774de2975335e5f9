"""Serves non-gRPC HTTP/2 requests through the HTTP/1 handlers.

Each request is re-encoded as HTTP/1 and fed to a protocol that uses the stream as its transport,
and the protocol's HTTP/1 output is parsed back into frames. Every HTTP/1 endpoint on the port
therefore supports HTTP/2 without changes. The translation costs about 0.1 ms per request and does
not affect gRPC calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.connection import Connection
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.grpc.http2.flow import ReceiveWindow
from kvstore.frontends.grpc.http2.headers import Field, encode
from kvstore.frontends.grpc.http2.output import SendState
from kvstore.frontends.grpc.http2.requests import (
    HEAD_END,
    HOP_BY_HOP,
    LINE_END,
    Request,
    deadline_line,
)
from kvstore.frontends.grpc.http2.sender import Sender, SendingStream

_LAST_CHUNK: Final = b"0\r\n\r\n"


class _RawSender(Sender):
    """A sender for raw bytes, without gRPC's message prefixes and trailers."""

    __slots__ = ()

    def send(self, messages: Sequence[bytes]) -> int:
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


class Http1BridgeStream(SendingStream):
    """The stream of one non-gRPC request, and the transport of the HTTP/1 protocol that serves
    it."""

    def __init__(
        self,
        connection: Connection,
        stream_id: int,
        request: Request,
        timeout_s: float | None,
        connect: Callable[[], Any],
    ) -> None:
        super().__init__(_RawSender(connection, stream_id), stream_id)
        self._connection = connection
        head = request.head
        self._content_length = request.content_length
        self._body_bytes = 0
        """Bytes of the request body received so far."""
        self._has_body = not head.startswith(b"HEAD ")
        self._window = ReceiveWindow(limits.STREAM_WINDOW_BYTES)
        self._response = bytearray()
        self._remaining = 0
        """Bytes remaining in the current chunk or in the body. -1 means until the connection
        closes."""
        self._chunked = False
        self._pending = bytearray()
        """Request bytes received while the protocol had paused reading."""
        self._buffered_bytes = 0
        self._reading = True
        self._writing_paused = False
        self._high_water = limits.SOCKET_BUFFER_BYTES
        self._closing = False
        connection.streams[stream_id] = self
        self._protocol: asyncio.Protocol | None = connect()
        self._protocol.connection_made(self)
        if timeout_s is not None:
            head = head.removesuffix(LINE_END) + deadline_line(timeout_s) + LINE_END
        self._forward(head)

    # Interface for the connection.

    def data(self, payload: bytes, size: int, end: bool) -> None:
        if not self._window.take(size):
            self._connection.reset(self._stream_id, ErrorCode.FLOW_CONTROL_ERROR)
            return
        self._buffered_bytes += size
        self._connection.add_buffered(size)
        if self._connection.exceeds_request_limit:
            self._connection.reset(self._stream_id, ErrorCode.ENHANCE_YOUR_CALM)
            return
        self._body_bytes += len(payload)
        if 0 <= self._content_length < self._body_bytes:
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
            return
        if payload:
            self._forward(b"%x\r\n%b\r\n" % (len(payload), payload))
        if end:
            self.half_closed()
        self._release_window()

    def half_closed(self) -> None:
        if self._body_bytes < self._content_length:
            self._connection.reset(self._stream_id, ErrorCode.PROTOCOL_ERROR)
        else:
            self._forward(_LAST_CHUNK)

    def drain(self) -> SendState:
        state = self._sender.drain()
        self._maybe_resume_writing()
        return state

    def lost(self) -> None:
        self._sender.discard()
        self._detach()

    def _forward(self, data: bytes) -> None:
        if self._pending or not self._reading:
            self._pending += data
        elif self._protocol is not None:
            self._protocol.data_received(data)

    def _forward_pending(self) -> None:
        if self._pending and self._reading and self._protocol is not None:
            pending, self._pending = bytes(self._pending), bytearray()
            self._protocol.data_received(pending)
            self._release_window()

    def _release_window(self) -> None:
        """Replenishes the client's window for the bytes that the protocol has consumed."""
        if self._pending:
            return
        consumed, self._buffered_bytes = self._buffered_bytes, 0
        self._connection.add_buffered(-consumed)
        increment = self._window.release(consumed)
        if increment and self.open and not self._closing:
            self._connection.send_window_update(self._stream_id, increment)

    def _maybe_resume_writing(self) -> None:
        if self._writing_paused and self._sender.queued <= self._high_water // 4:
            self._writing_paused = False
            if self._protocol is not None:
                self._protocol.resume_writing()

    def _detach(self) -> None:
        """Detaches the protocol from the stream."""
        self._closing = self._reading = True
        self._pending.clear()
        self._release_window()
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            asyncio.get_running_loop().call_soon(protocol.connection_lost, None)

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
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        if self._pending:
            # Deferred, because a transport must not call back into its protocol reentrantly.
            asyncio.get_running_loop().call_soon(self._forward_pending)

    def writelines(self, parts: Sequence[bytes]) -> None:
        self.write(b"".join(parts))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing:
            return
        self._response += data
        while self._response and not self._closing and self._parse_next():
            pass
        if self._sender.queued:
            self._connection.mark_ready(self._stream_id, self)
        if not self._writing_paused and self._sender.queued > self._high_water:
            self._writing_paused = True
            if self._protocol is not None:
                self._protocol.pause_writing()

    def close(self) -> None:
        """Closes the stream. This completes a response of unknown length and aborts any other."""
        if self._remaining < 0 and not self._closing:
            self._finish()
        else:
            self.abort()

    def abort(self) -> None:
        if not self._closing:
            self._connection.reset(self._stream_id, ErrorCode.INTERNAL_ERROR)

    # Response parsing.

    def _parse_next(self) -> bool:
        """Parses the next part of the response. Returns False if more data is needed."""
        if not self._sender.started:
            return self._read_head()
        if self._remaining:
            return self._read_body()
        line = self._read_until(LINE_END)
        if not line:  # incomplete line, or the CRLF after the previous chunk
            return line is not None
        self._remaining = int(line.partition(b";")[0], 16)
        if not self._remaining:
            self._finish()
        return True

    def _read_until(self, delimiter: bytes) -> bytes | None:
        """Consumes and returns the bytes up to `delimiter`, or returns None if `delimiter` has not
        been received."""
        end = self._response.find(delimiter)
        if end < 0:
            return None
        data = bytes(self._response[:end])
        del self._response[: end + len(delimiter)]
        return data

    def _read_head(self) -> bool:
        head = self._read_until(HEAD_END)
        if head is None:
            return False
        first, *lines = head.split(LINE_END)
        status = first.split(b" ")[1]
        fields: list[Field] = [(b":status", status)]
        length = -1
        for line in lines:
            name, _, value = line.partition(b":")
            name, value = name.lower(), value.strip()
            if name == b"content-length":
                length = int(value)
            elif name == b"transfer-encoding":
                self._chunked = True
            if name not in HOP_BY_HOP:
                fields.append((name, value))
        is_final = status[:1] != b"1"
        self._sender.started = is_final
        self._connection.write_headers(self._stream_id, encode(fields), end_stream=False)
        if is_final:
            self._remaining = 0 if self._chunked else length
            if not self._has_body or status in (b"204", b"304") or (not length):
                self._finish()
        return True

    def _read_body(self) -> bool:
        count = (
            len(self._response)
            if self._remaining < 0
            else min(self._remaining, len(self._response))
        )
        self._sender.send((bytes(self._response[:count]),))
        del self._response[:count]
        if self._remaining > 0:
            self._remaining -= count
            if not self._remaining and not self._chunked:
                self._finish()
        return True

    def _finish(self) -> None:
        """Completes the response."""
        self._sender.finish()
        self._detach()
