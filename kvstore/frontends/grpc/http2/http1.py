"""Translates HTTP/2 request headers to HTTP/1.1."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvstore.frontends.grpc.http2.headers import Field

LINE_END: Final = b"\r\n"
HEAD_END: Final = b"\r\n\r\n"

HOP_BY_HOP: Final = frozenset(
    (b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade")
)
"""Hop-by-hop headers, which HTTP/2 forbids."""

_REPLACED: Final = frozenset((b"cookie", b"content-length", b"te"))
_MILLISECONDS_MAX: Final = 99_999_999
"""A `grpc-timeout` value has at most eight digits."""


def http1_head(fields: Sequence[Field]) -> bytes:
    """Returns the request line and headers, always with chunked transfer encoding.

    The fields must already be validated: no value may contain a line break.
    """
    pseudo = {name: value for name, value in fields if name[:1] == b":"}
    lines = [
        b"%b %b HTTP/1.1" % (pseudo[b":method"], pseudo[b":path"].replace(b" ", b"%20")),
        b"connection: close",
        b"transfer-encoding: chunked",
    ]
    if b":authority" in pseudo:
        lines.append(b"host: " + pseudo[b":authority"])
    # HTTP/2 may split the cookie header into several fields.
    cookies = b"; ".join(value for name, value in fields if name == b"cookie")
    if cookies:
        lines.append(b"cookie: " + cookies)
    replaced = _REPLACED | {b"host"} if b":authority" in pseudo else _REPLACED
    lines += [
        name + b": " + value for name, value in fields if name[:1] != b":" and name not in replaced
    ]
    return LINE_END.join(lines) + HEAD_END


def deadline_line(timeout_s: float) -> bytes:
    """Returns the `grpc-timeout` header line for a timeout."""
    milliseconds = int(timeout_s * 1000)
    if milliseconds <= _MILLISECONDS_MAX:
        return b"grpc-timeout: %dm\r\n" % milliseconds
    return b"grpc-timeout: %dS\r\n" % min(int(timeout_s), _MILLISECONDS_MAX)
