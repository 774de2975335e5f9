"""Fuzz target for the HTTP/2 parser of the CLI's direct client."""

from __future__ import annotations

import struct

from hpack import Encoder

from kvstore.cli.direct.http2 import OK_TRAILERS, Http2Client, NotProcessedError, StatusError
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">LBL", len(payload) << 8 | kind, flags, stream) + payload


_HEADERS = _frame(1, 4, 1, b"\x20\x88")
_MESSAGE = _frame(0, 0, 1, b"\0\0\0\0\2ab")
_ERROR = Encoder().encode([(":status", "200"), ("grpc-status", "14"), ("grpc-message", "a%20b")])
_CONTROL = (
    _frame(4, 0, 0, struct.pack(">HL", 4, 10)),
    _frame(6, 0, 0, bytes(8)),
    _frame(7, 0, 0, struct.pack(">LL", 1, 0)),
    _frame(7, 0, 0, bytes(8)),
    _frame(8, 0, 0, struct.pack(">L", 9)),
    _frame(8, 0, 1, struct.pack(">L", 9)),
    _frame(3, 0, 1, struct.pack(">L", 7)),
)


def _seeds() -> list[bytes]:
    return [
        *(_HEADERS + _MESSAGE + _frame(1, 5, 1, each) for each in OK_TRAILERS),
        *(each + _HEADERS + _MESSAGE + _frame(1, 5, 1, OK_TRAILERS[0]) for each in _CONTROL),
        _frame(1, 1, 1, _ERROR[:9]) + _frame(9, 4, 1, _ERROR[9:]),
        _frame(1, 0x2C, 1, b"\1" + bytes(5) + b"\x8d\0") + _frame(0, 9, 1, b"\1a\0"),
    ]


def _receive(data: bytes, chunk: int) -> bytes | Exception | None:
    client = Http2Client()
    client.receive(_frame(4, 0, 0))
    client.start([(":path", "/a")], bytes(70_000))
    try:
        for at in range(0, len(data), chunk):
            client.take_output()
            client.receive(data[at : at + chunk])
            if client.response is not None:
                break
    except (StatusError, NotProcessedError) as error:
        return error
    return client.response


def _feed(data: bytes) -> None:
    """The result must not depend on how the bytes are split into reads."""
    result = _receive(data, len(data) or 1)
    assert repr(result) == repr(_receive(data, 7 + len(data) // 100))
    if isinstance(result, Exception):
        raise result


TARGETS = (
    Target(
        "direct client frames",
        stateless(_feed),
        (StatusError, NotProcessedError),
        _seeds,
        (*_CONTROL, _HEADERS, _MESSAGE),
        cost=10,
    ),
)
