"""The client side of HTTP/2 for one unary gRPC call at a time. Does no I/O.

Error messages are worded like grpcio's, so that they do not depend on the transport.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

from kvstore.errors import Code

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PUSH_PROMISE = 0, 1, 3, 4, 5
_PING, _GOAWAY, _WINDOW_UPDATE, _CONTINUATION = 6, 7, 8, 9
_ACK, _END_STREAM, _END_HEADERS, _PADDED, _PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
_HEADER_TABLE_SIZE, _ENABLE_PUSH, _INITIAL_WINDOW_SIZE = 1, 2, 4

_HEAD_BYTES: Final = 9
_PREFIX_BYTES: Final = 5
_FRAME_BYTES_MAX: Final = 16_384
_HEADER_BYTES_MAX: Final = 65_536
_DEFAULT_WINDOW: Final = 65_535
_WINDOW_MAX: Final = 2**31 - 1
"""The receive window. It is also protobuf's size limit, so a response never waits for credit."""

_USUAL_SETTINGS: Final = {
    _HEADER_TABLE_SIZE: range(4096, 2**32),  # less would require a dynamic table size update
    _ENABLE_PUSH: range(1),
    3: range(1, 2**32),  # MAX_CONCURRENT_STREAMS
    _INITIAL_WINDOW_SIZE: range(_WINDOW_MAX + 1),
    5: range(_FRAME_BYTES_MAX, 2**24),  # MAX_FRAME_SIZE
    6: range(8192, 2**32),  # MAX_HEADER_LIST_SIZE
    8: range(2),  # ENABLE_CONNECT_PROTOCOL
    9: range(2),  # NO_RFC7540_PRIORITIES
}
"""The server's settings, by identifier, and the values that this client works with."""
_USUAL_CONNECTION_FRAMES: Final = (_SETTINGS, _PING, _GOAWAY, _WINDOW_UPDATE)
_PROTOCOL_VIOLATIONS: Final = (1, 3, 4, 5, 6, 9)
"""The error codes with which a server objects to the way that this client uses HTTP/2."""

OK_TRAILERS: Final = (
    b"\x00\x0bgrpc-status\x010",
    bytes.fromhex("00889acac8b21234da8f0130"),
    bytes.fromhex("00889acac8b21234da8f013000899acac8b5254207317f00"),
)
"""`grpc-status: 0` as kvstore and etcd encode it. Only other trailers need the `hpack` library,
which is slow to import. None of them refers to the dynamic table."""
_STATUS_200: Final = (b"\x88", b"\x20\x88")
"""The start of a header block with `:status: 200`, optionally after a table size update."""

_CODE_BY_RESET: Final = {
    7: Code.UNAVAILABLE,
    8: Code.CANCELLED,
    11: Code.RESOURCE_EXHAUSTED,
    12: Code.PERMISSION_DENIED,
}
_CODE_BY_HTTP_STATUS: Final = {
    "400": Code.INTERNAL,
    "401": Code.UNAUTHENTICATED,
    "403": Code.PERMISSION_DENIED,
    "404": Code.UNIMPLEMENTED,
    **dict.fromkeys(("429", "502", "503", "504"), Code.UNAVAILABLE),
}


class StatusError(Exception):
    """A call failed with a gRPC status. The server may have processed the request."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class _ProtocolError(StatusError):
    """The server sent something that this client cannot process."""


class NotProcessedError(Exception):
    """The request was not sent, or the server guarantees that it did not process it."""


class Http2Client:
    """One connection's protocol state. It cannot be used after it has raised an exception."""

    def __init__(self) -> None:
        self.ready = False
        """Whether the server's settings have arrived."""
        self.goaway = ""
        """A description of the server's GOAWAY frame, after which no call may start."""
        self.unusual = ""
        """Why further calls are left to grpcio. A call in flight continues, because the server may
        be processing it."""
        self.response: bytes | None = None
        """The response message, once the call has succeeded."""
        self._input = b""
        self._output = [_PREFACE]
        self._stream = -1
        self._active = False
        self._responded = False
        """Whether the server has begun to respond, and so can no longer disclaim the request."""
        self._initial_window = self._window = self._stream_window = _DEFAULT_WINDOW
        self._unsent = memoryview(b"")
        self._body = bytearray()
        self._consumed = 0
        self._block: bytes | None = None
        """A header block that awaits CONTINUATION frames."""
        self._block_ends_stream = False
        self._blocks: list[bytes] = []
        """All header blocks so far, because a later one may refer to their fields."""
        settings = (_HEADER_TABLE_SIZE, 0, _ENABLE_PUSH, 0, _INITIAL_WINDOW_SIZE, _WINDOW_MAX)
        self._send(_SETTINGS, 0, 0, struct.pack(">HLHLHL", *settings))
        self._send(_WINDOW_UPDATE, 0, 0, struct.pack(">L", _WINDOW_MAX - _DEFAULT_WINDOW))

    def start(self, headers: Iterable[tuple[str, str]], message: bytes) -> None:
        """Starts a call. The headers must be ASCII."""
        if self._consumed:
            self._send(_WINDOW_UPDATE, 0, 0, struct.pack(">L", self._consumed))
        self._stream += 2
        self._active, self._responded, self.response = True, False, None
        self._body, self._consumed = bytearray(), 0
        self._stream_window = self._initial_window
        self._unsent = memoryview(struct.pack(">BL", 0, len(message)) + message)
        block = b"".join(b"\0" + _literal(name) + _literal(value) for name, value in headers)
        for at in range(0, len(block), _FRAME_BYTES_MAX):
            end = at + _FRAME_BYTES_MAX
            flags = _END_HEADERS if end >= len(block) else 0
            self._send(_CONTINUATION if at else _HEADERS, flags, self._stream, block[at:end])

    def ping(self) -> None:
        """Queues a keepalive ping."""
        self._send(_PING, 0, 0, bytes(8))

    def take_output(self) -> bytes:
        """Returns the bytes to send, with as much of the request as flow control allows."""
        while self._active:
            size = min(len(self._unsent), self._window, self._stream_window, _FRAME_BYTES_MAX)
            if size <= 0:
                break
            chunk, self._unsent = self._unsent[:size], self._unsent[size:]
            self._window -= size
            self._stream_window -= size
            self._send(_DATA, 0 if self._unsent else _END_STREAM, self._stream, bytes(chunk))
        output, self._output = self._output, []
        return b"".join(output)

    def receive(self, data: bytes) -> None:
        """Processes bytes from the server. Raises StatusError or NotProcessedError."""
        try:
            self._receive(data)
        except _ProtocolError as error:
            self.unusual = error.message
            raise

    def _receive(self, data: bytes) -> None:
        data, at = self._input + data, 0
        while len(data) - at >= _HEAD_BYTES:
            size_and_kind, flags, stream = struct.unpack_from(">LBL", data, at)
            size, kind = divmod(size_and_kind, 256)
            if size > _FRAME_BYTES_MAX or not (self.ready or kind == _SETTINGS):
                raise _protocol_error("invalid frame header")
            end = at + _HEAD_BYTES + size
            if end > len(data):
                break
            was_active = self._active
            try:
                self._on_frame(kind, flags, stream & _WINDOW_MAX, data[end - size : end])
            except struct.error:
                raise _protocol_error(f"invalid length of a frame of type {kind}") from None
            at = end
            if was_active and not self._active:
                break  # nothing that follows may turn a success into a failure
        self._input = data[at:]

    def _send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self._output += struct.pack(">LBL", len(payload) << 8 | kind, flags, stream), payload

    def _on_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if (kind == _CONTINUATION) != (self._block is not None) or kind == _PUSH_PROMISE:
            raise _protocol_error(f"unexpected frame of type {kind}")
        if stream == 0:
            self._on_connection_frame(kind, flags, payload)
        elif stream == self._stream and self._active:
            self._on_stream_frame(kind, flags, payload)

    def _on_connection_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind not in _USUAL_CONNECTION_FRAMES:
            self.unusual = f"frame of type {kind}"
        elif kind == _SETTINGS and not flags & _ACK:
            for name, value in struct.iter_unpack(">HL", payload):
                if value not in _USUAL_SETTINGS.get(name, ()):
                    self.unusual = f"setting {name} is {value}"
                if name == _INITIAL_WINDOW_SIZE:
                    self._stream_window += value - self._initial_window
                    self._initial_window = value
            self._send(_SETTINGS, _ACK, 0, b"")
            self.ready = True
        elif kind == _PING and not flags & _ACK:
            self._send(_PING, _ACK, 0, payload)
        elif kind == _WINDOW_UPDATE:
            self._window += struct.unpack(">L", payload)[0] & _WINDOW_MAX
        elif kind == _GOAWAY:
            last_stream, code = struct.unpack_from(">LL", payload)
            text = payload[8:].decode(errors="replace")
            self.goaway = f"GOAWAY received; Error code: {code}; Debug Text: {text}"
            if code in _PROTOCOL_VIOLATIONS:
                self.unusual = self.goaway
            if self._active and not self._responded and last_stream & _WINDOW_MAX < self._stream:
                raise NotProcessedError(self.goaway)

    def _on_stream_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == _HEADERS and self._responded and not flags & _END_STREAM:
            raise _protocol_error("trailers do not end the stream")  # RFC 9113, section 8.1
        self._responded |= kind in (_DATA, _HEADERS)
        if kind == _DATA:
            self._consumed += len(payload)
            if self._consumed > _WINDOW_MAX:
                raise _protocol_error("flow control window exceeded")
            self._body += _unpadded(flags, payload)
            if flags & _END_STREAM:
                raise StatusError(Code.UNKNOWN, "No status received")
        elif kind == _HEADERS:
            self._block_ends_stream = bool(flags & _END_STREAM)
            self._on_fragment(flags, _unpadded(flags, payload)[5 if flags & _PRIORITY else 0 :])
        elif kind == _CONTINUATION:
            self._on_fragment(flags, payload)
        elif kind == _WINDOW_UPDATE:
            self._stream_window += struct.unpack(">L", payload)[0] & _WINDOW_MAX
        elif kind == _RST_STREAM:
            (code,) = struct.unpack(">L", payload)
            message = f"Stream removed (RST_STREAM (Received RST_STREAM with error code {code}))"
            if code in _PROTOCOL_VIOLATIONS:
                self.unusual = message
            raise StatusError(_CODE_BY_RESET.get(code, Code.INTERNAL), message)

    def _on_fragment(self, flags: int, fragment: bytes) -> None:
        block = self._block = (self._block or b"") + fragment
        if len(block) + sum(map(len, self._blocks)) > _HEADER_BYTES_MAX:
            raise _protocol_error(f"headers exceed {_HEADER_BYTES_MAX} bytes")
        if not flags & _END_HEADERS:
            return
        self._block = None
        self._blocks.append(block)
        if not self._block_ends_stream:
            if not block.startswith(_STATUS_200):
                _check_http_status(_decode_last(self._blocks))
            return
        if block not in OK_TRAILERS:
            _check_trailers(_decode_last(self._blocks))
        if self._body[:_PREFIX_BYTES] != struct.pack(">Bl", 0, len(self._body) - _PREFIX_BYTES):
            raise _ProtocolError(Code.INTERNAL, "the response is not one uncompressed message")
        self._active = False
        self.response = bytes(memoryview(self._body)[_PREFIX_BYTES:])
        self._body = bytearray()


def _protocol_error(problem: str) -> StatusError:
    return _ProtocolError(Code.UNAVAILABLE, f"Failed parsing HTTP/2 ({problem})")


def _literal(text: str) -> bytes:
    """Encodes an HPACK string without Huffman coding (RFC 7541, section 5.2)."""
    length = [min(len(text), 127)]
    if (rest := len(text) - 127) >= 0:
        while rest >= 128:
            length.append(rest % 128 + 128)
            rest //= 128
        length.append(rest)
    return bytes(length) + text.encode("ascii")


def _unpadded(flags: int, payload: bytes) -> bytes:
    if not flags & _PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise _protocol_error("invalid padding")
    return payload[1 : len(payload) - payload[0]]


def _decode_last(blocks: list[bytes]) -> dict[str, str]:
    import hpack

    decoder = hpack.Decoder(_HEADER_BYTES_MAX)
    try:
        *_, fields = (decoder.decode(block, raw=True) for block in blocks)
    except hpack.HPACKError:
        raise _protocol_error("invalid header block") from None
    return {
        bytes(name).decode(errors="replace"): bytes(value).decode(errors="replace")
        for name, value in fields
    }


def _check_http_status(fields: dict[str, str]) -> None:
    status = fields.get(":status", "200")
    if status != "200" and "grpc-status" not in fields:
        code = _CODE_BY_HTTP_STATUS.get(status, Code.UNKNOWN)
        raise StatusError(code, f"Received http2 header with status: {status}")


def _check_trailers(fields: dict[str, str]) -> None:
    from urllib.parse import unquote

    _check_http_status(fields)
    if "grpc-status" not in fields:
        raise StatusError(Code.UNKNOWN, "No status received")
    code = {str(each.value): each for each in Code}.get(fields["grpc-status"], Code.UNKNOWN)
    if code is not Code.OK:
        raise StatusError(code, unquote(fields.get("grpc-message", "")))
