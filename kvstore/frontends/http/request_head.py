"""Parses a request line and its headers with `httptools`."""

from __future__ import annotations

import re
import secrets
from hashlib import blake2b
from typing import Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict

LINE_BYTES_MAX: Final = 8 * 1024 + 64
HEADERS_MAX: Final = 128
HEAD_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a request line with its headers."""
HEAD_END: Final = b"\r\n\r\n"
CHUNKED: Final = -1

_PLAIN_LINE: Final = re.compile(r"(GET|PUT|POST|DELETE) (/[!-~]*) HTTP/1\.(1)")
_LINE: Final = re.compile(r"([A-Z_-]+) +(?:[A-Za-z]+://[^/?# ]+|(?=[/*]))([^ ]*) +HTTP/1\.([01])")
_SINGLETONS: Final = ("Host", "Transfer-Encoding")
"""Of other headers, the first applies, as in Go. Terraform sends Content-Type twice."""
_PER_REQUEST: Final = re.compile(
    rb"\r\n(?:traceparent|tracestate|b3|baggage|x-amzn-trace-id|x-b3-[a-z]+|x-request-id):[^\r]*",
    re.IGNORECASE,
)
"""Headers that differ in every request of a client or proxy, and that no handler reads."""
_SALT: Final = secrets.token_bytes(16)


class BadRequestError(Exception):
    """The client has sent malformed HTTP, so the connection cannot be used any further."""


def validate(data: bytes | bytearray) -> None:
    """Raises `BadRequestError` unless the bytes are the start of a request."""
    try:
        HttpRequestParser(None).feed_data(data)
    except HttpParserUpgrade:
        pass
    except HttpParserError as error:
        raise BadRequestError(str(error)) from None


def parse_line(line: bytes) -> tuple[str, str, bool]:
    """Returns the method, the path with its query, and whether the version is HTTP/1.0."""
    text = line.decode(errors="surrogateescape")
    if len(line) > LINE_BYTES_MAX:
        raise BadRequestError(f"the request line exceeds {LINE_BYTES_MAX} bytes")
    if (found := _PLAIN_LINE.fullmatch(text)) is None:
        validate(line + HEAD_END)
        if (found := _LINE.fullmatch(text)) is None:
            raise BadRequestError("invalid request line")
    return found[1], found[2] or "/", found[3] == "0"


class RequestHead:
    """A request's headers. A connection reuses them while its client sends the same bytes."""

    __slots__ = ("body_bytes", "connection", "headers", "key", "raw")

    def __init__(self, raw: bytes) -> None:
        """`raw` extends from the end of the request line up to `HEAD_END`."""
        lines = raw.decode(errors="surrogateescape").split("\r\n")[1:]
        too_long = len(raw) > LINE_BYTES_MAX and max(map(len, lines)) > LINE_BYTES_MAX
        if too_long or len(lines) > HEADERS_MAX or len(raw) > HEAD_BYTES_MAX:
            raise BadRequestError("too many headers, or a header is too long")
        validate(b"PUT / HTTP/1.1%b\r\n\r\n" % raw)
        self.raw = raw
        headers = self.headers = CIMultiDict[str]()
        for line in lines:
            name, _, value = line.partition(":")
            if " " in name or "\t" in name or "\n" in value or "\r" in value:
                raise BadRequestError("invalid header line")
            headers.add(name, value.strip(" \t"))
        for name in _SINGLETONS:
            if len(headers.getall(name, ())) > 1:
                raise BadRequestError(f"duplicate {name} header")
        self.body_bytes = int(headers.get("Content-Length", "").lstrip("0") or 0)
        """The length of the body, or `CHUNKED`."""
        if (coding := headers.get("Transfer-Encoding")) is not None:
            if coding.lower() != "chunked":
                raise BadRequestError("unsupported Transfer-Encoding; use chunked")
            self.body_bytes = CHUNKED
        self.connection = (
            " ".join(headers.getall("Connection", ())).lower().replace(",", " ").split()
        )
        self.key = b""
        """Equal for equivalent headers, or empty if the response cannot be cached. It is a salted
        hash, because a header can contain a password."""
        if not (self.body_bytes or "close" in self.connection or "Expect" in headers):
            self.key = blake2b(_PER_REQUEST.sub(b"", raw), digest_size=20, salt=_SALT).digest()
