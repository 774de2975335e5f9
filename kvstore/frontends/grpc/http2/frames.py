"""HTTP/2 frame encoding and decoding. At most one incomplete frame is buffered.

Frame types and flags are bare integers rather than enums, because every call compares several of
them.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

from kvstore.frontends.grpc.http2.errors import ErrorCode, Http2Error

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
MAX_FRAME: Final = 16_384
"""Maximum frame payload in both directions. This is the protocol's minimum, so every client accepts
it."""

DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

ACK: Final = 0x1
END_STREAM: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY_FLAG: Final = 0x20

Frame = tuple[int, int, int, bytes]
"""(type, flags, stream id, payload)"""

_HEAD: Final = struct.Struct(">BHBBL")
_HEAD_BYTES: Final = _HEAD.size
_STREAM_MASK: Final = 0x7FFF_FFFF


class Setting:
    """The identifiers in SETTINGS frames."""

    HEADER_TABLE_SIZE: Final = 1
    ENABLE_PUSH: Final = 2
    MAX_CONCURRENT_STREAMS: Final = 3
    INITIAL_WINDOW_SIZE: Final = 4
    MAX_FRAME_SIZE: Final = 5
    MAX_HEADER_LIST_SIZE: Final = 6


class FrameSplitter:
    """Splits an arbitrarily chunked byte stream into frames."""

    __slots__ = ("_rest", "oversized")

    def __init__(self) -> None:
        self._rest = b""
        self.oversized = False
        """Whether the next frame exceeds the size limit, which makes the rest of the stream
        unreadable."""

    def feed(self, data: bytes) -> list[Frame]:
        """Returns the frames that are now complete, and buffers at most one partial frame."""
        if self.oversized:
            return []
        if self._rest:
            data = self._rest + data
        unpack = _HEAD.unpack_from
        frames: list[Frame] = []
        position, end = 0, len(data)
        while end - position >= _HEAD_BYTES:
            # The annotation lets mypyc use unboxed integers.
            head: tuple[int, int, int, int, int] = unpack(data, position)
            high, low, kind, flags, stream_id = head
            length = high << 16 | low
            if length > MAX_FRAME:
                self.oversized = True
                self._rest = b""
                return frames
            start = position + _HEAD_BYTES
            if start + length > end:
                break
            position = start + length
            frames.append((kind, flags, stream_id & _STREAM_MASK, data[start:position]))
        self._rest = data[position:] if position else data
        return frames


def strip(flags: int, payload: bytes, *, priority: bool = False) -> bytes:
    """Returns a DATA or HEADERS payload without its padding and priority fields. Raises
    Http2Error."""
    start, end = 0, len(payload)
    if flags & PADDED:
        if not payload:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "padded frame without a pad length")
        start, end = 1, end - payload[0]
    if priority and flags & PRIORITY_FLAG:
        if len(payload) < start + 5:
            raise Http2Error(ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short for a priority")
        start += 5
    if end < start:
        raise Http2Error(ErrorCode.PROTOCOL_ERROR, "padding exceeds the payload length")
    return payload[start:end]


def parse_settings(payload: bytes) -> list[tuple[int, int]]:
    """Returns (identifier, value) pairs. The payload length must be a multiple of six."""
    return list(struct.iter_unpack(">HL", payload))


def _frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    length = len(payload)
    return _HEAD.pack(length >> 16, length & 0xFFFF, kind, flags, stream_id) + payload


def data_head(length: int, stream_id: int, flags: int = 0) -> bytes:
    """Encodes the header of a DATA frame with a payload of `length` bytes."""
    return _HEAD.pack(0, length, DATA, flags, stream_id)


def headers(stream_id: int, block: bytes, *, end_stream: bool) -> bytes:
    """Encodes a header block as a HEADERS frame plus as many CONTINUATION frames as needed."""
    flags = END_STREAM if end_stream else 0
    if len(block) <= MAX_FRAME:
        return _frame(HEADERS, flags | END_HEADERS, stream_id, block)
    parts = [block[at : at + MAX_FRAME] for at in range(0, len(block), MAX_FRAME)]
    return b"".join(
        (
            _frame(HEADERS, flags, stream_id, parts[0]),
            *(_frame(CONTINUATION, 0, stream_id, part) for part in parts[1:-1]),
            _frame(CONTINUATION, END_HEADERS, stream_id, parts[-1]),
        )
    )


def settings(pairs: Iterable[tuple[int, int]]) -> bytes:
    """Encodes a SETTINGS frame from (identifier, value) pairs."""
    payload = b"".join(name.to_bytes(2, "big") + value.to_bytes(4, "big") for name, value in pairs)
    return _frame(SETTINGS, 0, 0, payload)


SETTINGS_ACK: Final = _frame(SETTINGS, ACK, 0, b"")


def ping(opaque: bytes, *, ack: bool) -> bytes:
    """Encodes a PING frame with eight bytes of opaque data."""
    return _frame(PING, ACK if ack else 0, 0, opaque)


def goaway(last_stream_id: int, code: ErrorCode, reason: str = "") -> bytes:
    """Encodes a GOAWAY frame with `reason` as human-readable debug data."""
    numbers = last_stream_id.to_bytes(4, "big") + code.to_bytes(4, "big")
    return _frame(GOAWAY, 0, 0, numbers + reason.encode())


def rst_stream(stream_id: int, code: ErrorCode) -> bytes:
    """Encodes an RST_STREAM frame."""
    return _frame(RST_STREAM, 0, stream_id, code.to_bytes(4, "big"))


def window_update(stream_id: int, increment: int) -> bytes:
    """Encodes a WINDOW_UPDATE frame. Stream 0 is the connection."""
    return _frame(WINDOW_UPDATE, 0, stream_id, increment.to_bytes(4, "big"))
