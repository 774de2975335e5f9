"""Pre-encoded gRPC response headers and trailers."""

from __future__ import annotations

import re
import struct
from functools import lru_cache
from typing import Final

from kvstore.errors import DETAIL_METADATA, Code, EtcdError
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.compression import ACCEPTED
from kvstore.frontends.grpc.http2.headers import Field, encode

_HALF_ESCAPE: Final = re.compile(rb"%.?$")
_CONTENT_TYPE: Field = (b"content-type", b"application/grpc")
_STATUS_OK: Field = (b":status", b"200")

ACCEPT_ENCODING: Final[Field] = (b"grpc-accept-encoding", ACCEPTED)
"""Advertises the supported request encodings."""

RESPONSE_HEADERS: Final = encode([_STATUS_OK, _CONTENT_TYPE, ACCEPT_ENCODING])
"""The response headers that precede the first message."""

OK_TRAILERS: Final = encode([(b"grpc-status", b"0")])
"""The trailers of a successful call."""

PREFIX: Final = struct.Struct(">BL")
PREFIX_BYTES: Final = 5
"""Size of the message prefix: the compressed flag and the length."""

_UNARY_HEAD: Final = struct.Struct(f">5sL{len(RESPONSE_HEADERS)}sBHHLBL")
_RESPONSE_HEADERS_HEAD: Final = frames.headers(0, RESPONSE_HEADERS, end_stream=False)[:5]
_TAIL_HEAD: Final = frames.headers(0, OK_TRAILERS, end_stream=True)[:5]


def unary_head(
    stream_id: int,
    length: int,
    _pack: struct.Struct = _UNARY_HEAD,
    _head: bytes = _RESPONSE_HEADERS_HEAD,
) -> bytes:
    """Encodes everything that precedes a single-frame response message of `length` bytes."""
    framed = length + PREFIX_BYTES
    return _pack.pack(_head, stream_id, RESPONSE_HEADERS, 0, framed, 0, stream_id, 0, length)


def unary_tail(stream_id: int, _head: bytes = _TAIL_HEAD) -> bytes:
    """Encodes the trailers that follow a unary response message."""
    return _head + stream_id.to_bytes(4, "big") + OK_TRAILERS


def _percent_encode(text: str) -> bytes:
    """Percent-encodes a `grpc-message` value: every byte except printable ASCII, and also `%`,
    becomes %XX."""
    return b"".join(
        bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte
        for byte in text.encode("utf-8", "replace")
    )


def header_text(text: str) -> bytes:
    """Percent-encodes a text for a header, and truncates it if it is too long."""
    encoded = _percent_encode(text)
    if len(encoded) <= limits.MESSAGE_TEXT_BYTES:
        return encoded
    return _HALF_ESCAPE.sub(b"", encoded[: limits.MESSAGE_TEXT_BYTES])


def _status(code: Code, text: str) -> list[Field]:
    fields: list[Field] = [(b"grpc-status", b"%d" % code)]
    if text:
        fields.append((b"grpc-message", header_text(text)))
    return fields


@lru_cache(256)
def trailers(code: Code, text: str, extra: tuple[Field, ...] = ()) -> bytes:
    """Encodes the trailers of a stream that has already sent headers."""
    return encode([*_status(code, text), *extra])


@lru_cache(256)
def trailers_only(
    code: Code, text: str, http_status: int = 200, extra: tuple[Field, ...] = ()
) -> bytes:
    """Encodes a trailers-only response."""
    return encode([(b":status", b"%d" % http_status), _CONTENT_TYPE, *_status(code, text), *extra])


_OK: Final = trailers_only(Code.OK, "")


def final_block(error: EtcdError | None, *, started: bool) -> bytes:
    """Returns the final header block of a stream: trailers if `started` (headers were sent),
    otherwise a trailers-only response. None means status OK."""
    if error is None:
        return OK_TRAILERS if started else _OK
    extra: tuple[Field, ...] = ()
    if error.detail:
        extra = ((DETAIL_METADATA.encode(), header_text(error.detail)),)
    if started:
        return trailers(error.code, error.message, extra)
    return trailers_only(error.code, error.message, 200, extra)
