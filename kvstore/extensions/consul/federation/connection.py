"""Low-memory HTTP/1.1 client connection that handles one request at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from kvstore.extensions.consul.limits import (
    BUFFER_BYTES,
    HEAD_BYTES_MAX,
    READ_TIMEOUT_S,
    RESPONSE_TIMEOUT_S,
)

if TYPE_CHECKING:
    import h11


class Connection(asyncio.Protocol):
    """A client connection. Call `send`, then `head`, then `read_chunk` until it returns b"". All
    errors are OSErrors."""

    __slots__ = ("_body", "_error", "_parser", "_transport", "_waiter", "idle_since", "reused")

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._parser: ResponseParser | None = None
        self._body = b""
        self._error: ConnectionError | None = None
        self._waiter: asyncio.Future[None] | None = None
        self.reused = False
        """Whether the connection is being reused, in which case the server may be about to close
        it."""
        self.idle_since = 0.0

    # ---- protocol callbacks --------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass it
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._parser is None or self._parser.done:
            self.close()  # unsolicited data
            return
        try:
            self._body += self._parser.feed(data)
        except BadResponseError as error:
            self._error = error
            self.close()
        if len(self._body) > BUFFER_BYTES and self._transport is not None:
            self._transport.pause_reading()
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._parser is not None and self._error is None:
            try:
                self._parser.feed_eof()
            except BadResponseError as error:
                self._error = error
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # ---- client interface ----------------------------------------------------------------

    @property
    def is_free(self) -> bool:
        """Whether the connection can take another request."""
        return (
            self._transport is not None
            and len(self._body) <= BUFFER_BYTES  # or else reading is paused
            and (self._parser is None or (self._parser.done and self._parser.keeps_alive))
        )

    def send(self, request: bytes, *, is_head: bool = False) -> None:
        """Sends a complete request."""
        self.reused = self._parser is not None
        self._parser = ResponseParser(to_head=is_head)
        self._body = b""
        if self._transport is None:
            raise ConnectionResetError("connection is closed")
        self._transport.write(request)

    async def head(self, timeout_s: float = RESPONSE_TIMEOUT_S) -> ResponseHead:
        """Waits for the response's status and headers."""
        parser = self._parser
        assert parser is not None, "no request was sent"
        while parser.head is None:
            await self._wait_for_data(timeout_s)
        return parser.head

    async def read_chunk(self) -> bytes:
        """Returns the next chunk of the body, or b"" at the end."""
        parser = self._parser
        assert parser is not None, "no request was sent"
        while not self._body:
            if parser.done:
                return b""
            await self._wait_for_data(READ_TIMEOUT_S)
        read_chunk, self._body = self._body, b""
        if self._transport is not None and not self._transport.is_reading():
            self._transport.resume_reading()
        return read_chunk

    async def body(self, max_bytes: int) -> bytes:
        """Returns the whole body. Raises `BadResponseError` if it exceeds `max_bytes` bytes."""
        body = bytearray()
        while chunk := await self.read_chunk():
            body += chunk
            if len(body) > max_bytes:
                raise BadResponseError(f"response is larger than {max_bytes} bytes")
        return bytes(body)

    def close(self) -> None:
        """Aborts the connection. Pending reads fail with an error."""
        if self._transport is not None:
            self._transport.abort()  # triggers `connection_lost`
            self._transport = None

    async def _wait_for_data(self, timeout_s: float) -> None:
        """Waits until data is received or the connection closes."""
        if self._error is not None:
            raise self._error
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_s):
                await self._waiter
        except TimeoutError:
            raise TimeoutError(f"no response within {timeout_s:g} s") from None
        finally:
            self._waiter = None


# ---- response parser ----------------------------------------------------------------------------
# Incremental HTTP/1.1 response parser built on h11.
#
# aiohttp's client is unsuitable here: it uses 15 KB per pending request, and thousands of blocking
# queries may be pending. It also retries some writes, which could acquire a lock twice.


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
