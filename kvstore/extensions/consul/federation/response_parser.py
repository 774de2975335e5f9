"""Incremental HTTP/1.1 response parser built on h11. Performs no I/O.

aiohttp's client is unsuitable here: it uses 15 KB per pending request, and thousands of blocking
queries may be pending. It also retries some writes, which could acquire a lock twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.extensions.consul.federation.limits import HEAD_BYTES_MAX

if TYPE_CHECKING:
    import h11


_HTTP_PREFIX: Final = b"HTTP/1."
_NO_BODY: Final = (204, 304)
_LINE_BYTES_MAX: Final = 1024
"""Maximum number of bytes buffered for an unterminated line of a chunked body."""


class BadResponseError(ConnectionError):
    """The response is malformed, too large or truncated."""


class ResponseHead(NamedTuple):
    """Status and headers of a response."""

    status: int
    headers: Mapping[str, str]
    """Headers by lowercase name. The values of a repeated header are joined with commas."""


class ResponseParser:
    """Parser for a single response. Pass received bytes to `feed`."""

    __slots__ = ("_head_bytes", "_parser", "_prefix", "_to_head", "done", "head", "keeps_alive")

    def __init__(self, *, to_head: bool = False) -> None:
        """Set `to_head` for a HEAD request, whose response never has a body."""
        self._parser: h11.Connection | None = None
        """Created when the first byte is received, so that pending requests use little memory."""
        self._prefix = b""
        self._head_bytes = 0
        self._to_head = to_head
        self.head: ResponseHead | None = None
        """None until the status line and all headers have been parsed."""
        self.done = False
        """Whether the response is complete."""
        self.keeps_alive = False
        """Whether the response is complete and the connection can be reused."""

    def feed(self, data: bytes) -> bytes:
        """Parses received bytes and returns the body bytes among them. Raises BadResponseError."""
        if not data:  # h11 would treat this as EOF
            return b""
        if self.done:
            self.keeps_alive = False
            return b""
        if self.head is None:
            # Fail early: a server of another protocol may never send the blank line that h11
            # waits for.
            self._prefix = (self._prefix + data[:40])[:40]
            if not _HTTP_PREFIX.startswith(self._prefix[: len(_HTTP_PREFIX)]):
                raise BadResponseError(f"response is not HTTP: {self._prefix!r}")
            self._head_bytes += len(data)
        return self._parse(data)

    def feed_eof(self) -> None:
        """Signals that the connection was closed. Raises BadResponseError if the response is
        truncated."""
        if self.head is not None and not self.done:
            try:
                self._parse(b"")
            except BadResponseError:
                pass
        self.keeps_alive = False
        if not self.done:
            raise BadResponseError("connection closed before the response was complete")

    def _parse(self, data: bytes) -> bytes:
        import h11

        parser = self._parser
        if parser is None:
            parser = self._parser = h11.Connection(h11.CLIENT, HEAD_BYTES_MAX)
            # The caller sends the real request. h11 needs only its method to frame the response.
            method = b"HEAD" if self._to_head else b"GET"
            parser.send(h11.Request(method=method, target=b"/", headers=[(b"host", b"")]))
            parser.send(h11.EndOfMessage())
        parser.receive_data(data)
        body: list[bytes] = []
        try:
            while (event := parser.next_event()) is not h11.NEED_DATA:
                if type(event) is h11.Data:
                    body.append(event.data)
                elif type(event) is h11.Response:
                    self._check_head_size(parser)
                    self.head = self._build_head(event)
                elif type(event) is h11.InformationalResponse:
                    self._check_head_size(parser)
                else:  # EndOfMessage
                    self.done = True
                    self.keeps_alive = (
                        parser.their_state is h11.DONE and not parser.trailing_data[0]
                    )
                    self._parser = None
                    return b"".join(body)
        except h11.RemoteProtocolError as error:
            raise BadResponseError(f"invalid HTTP response: {error!s:.100}") from None
        if self.head is not None:
            unterminated_line = parser.trailing_data[0].rpartition(b"\n")[2]
            if len(unterminated_line) > _LINE_BYTES_MAX:
                raise BadResponseError("line in chunked response is too long")
        return b"".join(body)

    def _check_head_size(self, parser: h11.Connection) -> None:
        """Limits the header block just parsed. h11 limits only blocks that are incomplete."""
        unparsed = len(parser.trailing_data[0])
        if self._head_bytes - unparsed > HEAD_BYTES_MAX:
            raise BadResponseError("response headers are too long")
        self._head_bytes = unparsed

    def _build_head(self, response: h11.Response) -> ResponseHead:
        headers: dict[str, str] = {}
        for raw_name, raw_value in response.headers:
            name, value = raw_name.decode("ascii"), raw_value.decode("utf-8", "replace")
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        has_body = not self._to_head and response.status_code not in _NO_BODY
        # h11 would ignore Content-Length, but the combination can indicate response splitting.
        if has_body and "transfer-encoding" in headers and "content-length" in headers:
            raise BadResponseError("response has both Transfer-Encoding and Content-Length")
        return ResponseHead(response.status_code, headers)
