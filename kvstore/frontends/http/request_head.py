"""Parses a request line and its headers for the fast path, with `httptools`.

Only plain HTTP/1.1 keep-alive requests are accepted, whose length is the same for every parser.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from hashlib import blake2b
from types import MappingProxyType
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

HEAD_BYTES_MAX: Final = 8000
HEADERS_MAX: Final = 64
"""Maximum size of a request line with its headers. Both are below aiohttp's limits."""
HEADS_MAX: Final = 16_384
"""Parsed request heads kept per server. Each takes about 300 bytes, whatever its length."""
WRITE_BODY_BYTES_MAX: Final = 16 * 1024
"""Maximum body of a PUT. It is below all the sizes at which `bodies` applies a limit."""

HEAD_END: Final = b"\r\n\r\n"

_REQUEST_LINE: Final = re.compile(
    rb"(GET|PUT|POST|DELETE|HEAD|PATCH|OPTIONS) /[!-~]* HTTP/1\.1\r\n"
)
_BLOCKING: Final = re.compile(rb"[?&]index=[1-9]")
_UNUSUAL: Final = frozenset(
    (b"transfer-encoding", b"upgrade", b"expect", b"proxy-connection", b"grpc-metadata-traceparent")
)
_TRACE_CONTEXT: Final = frozenset((b"traceparent", b"tracestate"))
_PER_REQUEST: Final = _TRACE_CONTEXT | {
    b"b3",
    b"baggage",
    b"x-amzn-trace-id",
    b"x-b3-parentspanid",
    b"x-b3-sampled",
    b"x-b3-spanid",
    b"x-b3-traceid",
    b"x-request-id",
}
"""Headers that differ in every request of a client or proxy, and that no handler reads."""
_NO_CONTEXT: Final[Mapping[str, str]] = MappingProxyType({})


class RequestHead:
    """What the fast path needs to know about a request."""

    __slots__ = ("body_bytes", "key", "may_block", "trace_context")

    def __init__(self, body_bytes: int) -> None:
        self.body_bytes = body_bytes
        self.key = b""
        """Equal for equivalent requests. Empty unless this is a GET without a body, or a PUT
        with a small one. The body is not part of the key."""
        self.may_block = False
        """Whether the request looks like a blocking query."""
        self.trace_context = _NO_CONTEXT
        """The W3C trace context headers."""


class _Headers:
    """Collects the callbacks of one parser."""

    __slots__ = ("complete", "pairs")

    def __init__(self) -> None:
        self.pairs: list[tuple[bytes, bytes]] = []
        self.complete = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        self.pairs.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.complete += 1


class HeadParser:
    """Parses request heads, and remembers those that clients are likely to repeat.

    A head can contain a password, so only its salted hash is kept.
    """

    def __init__(self) -> None:
        self._salted = blake2b(secrets.token_bytes(16), digest_size=20)
        self._known: dict[bytes, RequestHead] = {}

    def parse(self, data: bytes) -> RequestHead | None:
        """Parses bytes that end with their first `HEAD_END`. Returns None for anything unusual."""
        digest = self._digest(data)
        head = self._known.get(digest)
        if head is not None:
            return head
        line = _REQUEST_LINE.match(data)
        if line is None or (headers := _headers_of(data)) is None:
            return None
        body_bytes = _body_bytes(headers)
        if body_bytes is None:
            return None
        head = RequestHead(body_bytes)
        if line[1] == b"PUT" and 0 < body_bytes <= WRITE_BODY_BYTES_MAX:
            headers = [each for each in headers if each[0] != b"content-length"]
        elif line[1] != b"GET" or body_bytes:
            return head
        head.may_block = _BLOCKING.search(line[0]) is not None
        relevant = [b"%b:%b\n" % each for each in headers if each[0] not in _PER_REQUEST]
        head.key = self._digest(line[0] + b"".join(relevant))
        if len(relevant) < len(headers):
            head.trace_context = {
                name.decode(): value.decode("utf-8", "surrogateescape")
                for name, value in reversed(headers)  # the first one applies
                if name in _TRACE_CONTEXT
            }
        else:
            if len(self._known) >= HEADS_MAX:
                self._known.clear()
            self._known[digest] = head
        return head

    def _digest(self, data: bytes) -> bytes:
        hasher = self._salted.copy()
        hasher.update(data)
        return hasher.digest()


def _headers_of(data: bytes) -> list[tuple[bytes, bytes]] | None:
    """Returns the headers with lowercase names, if each is valid and on a line of its own."""
    headers = _Headers()
    try:
        HttpRequestParser(headers).feed_data(data)
    except (HttpParserError, HttpParserUpgrade):
        return None
    count = len(headers.pairs)
    plain_lines = data.count(b"\r\n") == data.count(b"\n") == data.count(b"\r") == count + 2
    if headers.complete != 1 or not plain_lines or count > HEADERS_MAX:
        return None
    return headers.pairs


def _body_bytes(headers: list[tuple[bytes, bytes]]) -> int | None:
    """Returns the length of the body, or None if a header affects framing in another way."""
    length = None
    for name, value in headers:
        if name == b"content-length":
            if length is not None or not value.isdigit() or len(value) > 18:
                return None
            length = int(value)
        elif name in _UNUSUAL or (name == b"connection" and value.lower() != b"keep-alive"):
            return None
    return length or 0
