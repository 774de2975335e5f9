"""Parses HTTP/1 requests, whose headers `httptools` validates, and encodes HTTP/1 responses."""

from __future__ import annotations

import asyncio
import re
import secrets
from hashlib import blake2b
from typing import Any, Final

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict

from kvstore.base.bounded_cache import BoundedCache
from kvstore.frontends.http.channel import Channel
from kvstore.frontends.http.flow_control import SMALL_BYTES, Buffer, FlowControl
from kvstore.frontends.http.headers import header_list
from kvstore.frontends.http.request_line import (
    HEADERS_MAX,
    LINE_BYTES_MAX,
    METHOD_SYNTAX,
    TARGET_SYNTAX,
    BadRequestError,
    RequestLine,
)
from kvstore.frontends.http.response import (
    WITHOUT_BODY,
    Response,
    current_second,
    http_date,
    reason_of,
)

HEAD_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a request line with its headers."""
HEAD_END: Final = b"\r\n\r\n"
CHUNKED: Final = -1
LAST_CHUNK: Final = b"0\r\n\r\n"

_LINE: Final = re.compile(rf"({METHOD_SYNTAX}) +{TARGET_SYNTAX} +HTTP/([0-9])\.([0-9])")
_LINE_START: Final = re.compile(rf"{METHOD_SYNTAX}(?: |\Z)".encode())
_BARE_LINE_FEED: Final = re.compile(rb"\n(?<!\r\n)")
_HIDDEN_FRAMING: Final = re.compile(
    rb"\n(?<!\r\n)(?:content-length|transfer-encoding)", re.IGNORECASE
)
_SINGLETONS: Final = ("Host", "Transfer-Encoding")
"""Of other headers, the first applies, as in Go. Terraform sends Content-Type twice."""
_PER_REQUEST: Final = re.compile(
    rb"\r\n(?:traceparent|tracestate|b3|baggage|x-amzn-trace-id|x-b3-[a-z]+|x-request-id):[^\r]*",
    re.IGNORECASE,
)
"""Headers that differ in every request of a client or proxy, and that no handler reads."""
_CACHED_HEAD_BYTES_MAX: Final = 512
_LOGIN: Final = re.compile(rb"authorization:|cookie:|sec-websocket-protocol:", re.IGNORECASE)
_SALT: Final = secrets.token_bytes(16)
_CHUNK_SIZE: Final = re.compile(rb"0*([0-9a-fA-F]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_TRAILER: Final = re.compile(
    rb"(?!content-length:|transfer-encoding:)[!-9;-~]+:[^\r\n\0]*", re.IGNORECASE
)
"""A trailer must not contain framing, because a proxy could then end the request elsewhere."""
_LINES_PER_ITERATION: Final = 256


def validate(start: bytes) -> None:
    """Raises `BadRequestError` unless an incomplete head can still get a valid request line."""
    line, is_complete, _ = start.partition(b"\n")
    line = line.removesuffix(b"\r")
    if is_complete or len(line) > LINE_BYTES_MAX or not _LINE_START.match(line):
        parse_line(line)


def parse_line(line: bytes) -> RequestLine:
    """Parses a request line without its line end. Raises `BadRequestError`."""
    if len(line) > LINE_BYTES_MAX:
        raise BadRequestError(f"the request line exceeds {LINE_BYTES_MAX} bytes", 414)
    if (found := _LINE.fullmatch(line.decode("latin-1"))) is None:
        raise BadRequestError("invalid request line")
    if found[3] != "1":
        raise BadRequestError(f"cannot serve HTTP/{found[3]}.{found[4]}; use HTTP/1.1", 505)
    return RequestLine(found[1], found[2], found[4] == "0")


def _with_crlf(raw: bytes) -> bytes:
    """Returns header lines, each after CRLF, although shell scripts often send only LF.

    If a request has both, a proxy may have taken an LF for part of a value, and may disagree about
    where the request ends. It is then the last one on its connection.
    """
    if raw.startswith(b"\r") and _BARE_LINE_FEED.search(raw):
        if _HIDDEN_FRAMING.search(raw):
            raise BadRequestError("the length of the body is ambiguous; end all lines with CRLF")
        raw += b"\r\nConnection: close"
    return _BARE_LINE_FEED.sub(b"\r\n", raw)


class RequestHead:
    """A request's headers. Requests with the same bytes share them, so do not modify them."""

    __slots__ = (
        "body_bytes", "connection", "encoded", "has_host", "headers", "is_websocket", "key",
        "parsed",
    )  # fmt: skip

    def __init__(self, raw: bytes) -> None:
        """`raw` extends from the end of the request line up to the end of the last header."""
        if raw.count(b"\n") > HEADERS_MAX:
            raise BadRequestError(f"the request has more than {HEADERS_MAX} headers", 431)
        raw = _with_crlf(raw)
        self.encoded = raw + HEAD_END
        """The bytes that follow the request line of a request with these headers."""
        try:
            HttpRequestParser(None).feed_data(b"PUT / HTTP/1.1" + self.encoded)
        except HttpParserUpgrade:
            pass
        except HttpParserError as error:
            raise BadRequestError(str(error)) from None
        lines = raw.decode(errors="surrogateescape").split("\r\n")[1:]
        headers = self.headers = CIMultiDict[str]()
        for line in lines:
            name, _, value = line.partition(":")
            if " " in name or "\t" in name or "\n" in value or "\r" in value:
                raise BadRequestError("invalid header line")
            headers.add(name, value.strip(" \t"))
        for name in _SINGLETONS:
            if len(headers.getall(name, ())) > 1:
                raise BadRequestError(f"duplicate {name} header")
        self.has_host = "Host" in headers
        self.parsed: dict[object, Any] = {}
        """See `Request.parse_headers`."""
        self.body_bytes = int(headers.get("Content-Length", "").lstrip("0") or 0)
        """The length of the body, or `CHUNKED`."""
        if (coding := headers.get("Transfer-Encoding")) is not None:
            if coding.lower() != "chunked":
                raise BadRequestError("unsupported Transfer-Encoding; use chunked", 501)
            self.body_bytes = CHUNKED
        self.connection = set(header_list(headers, "Connection").replace(",", " ").split())
        self.is_websocket = (
            headers.get("Upgrade", "").lower() == "websocket" and not self.body_bytes
        )
        if self.is_websocket:  # if the handshake fails, frames must not be taken for requests
            self.connection.add("close")
        self.key = b""
        """Equal for equivalent headers, or empty if the response cannot be cached. It is a salted
        hash, because a header can contain a password."""
        is_plain = not ("Content-Encoding" in headers or "Expect" in headers)
        if is_plain and not self.body_bytes and "close" not in self.connection:
            self.key = blake2b(_PER_REQUEST.sub(b"", raw), digest_size=20, salt=_SALT).digest()


_HEADS: Final[BoundedCache[bytes, RequestHead]] = BoundedCache(256)


def parse_head(raw: bytes) -> RequestHead:
    """Parses headers. Caches short ones, unless they can contain a password or a login."""
    if (head := _HEADS.get(raw)) is None:
        head = RequestHead(raw)
        if len(raw) <= _CACHED_HEAD_BYTES_MAX and not _LOGIN.search(raw):
            _HEADS.put(raw, head)
    return head


class Http1Channel(Channel):
    """A connection with its unparsed input."""

    def __init__(self, transport: FlowControl, port: str) -> None:
        super().__init__(transport, port)
        self.websocket: Any = None
        """The `LimitedRequestHandler` that has the connection after a WebSocket handshake."""
        self.input = bytearray()
        self.ended = self._is_full = False
        self._arrival: asyncio.Future[None] | None = None

    def send_continue(self) -> None:
        """Requests the body, if the client waits for that."""
        if self.owes_continue and not self.transport.is_closing():
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self.owes_continue = False

    def feed(self, data: Buffer) -> None:
        """Adds input, and wakes a handler that waits for it."""
        self.input += data
        if len(self.input) > HEAD_BYTES_MAX and not (self._is_full or self.ended):
            self._is_full = True
            self.transport.pause_reading()
        if self._arrival is not None and not self._arrival.done():
            self._arrival.set_result(None)

    def take(self, size: int) -> bytes:
        """Removes and returns up to `size` bytes."""
        if size >= len(self.input):
            data = bytes(self.input)
            self.input.clear()
        else:
            data = bytes(self.input[:size])
            del self.input[:size]
        if self._is_full and len(self.input) <= HEAD_BYTES_MAX and not self.ended:
            self._is_full = False
            self.transport.resume_reading()
        return data

    async def wait(self) -> None:
        """Waits for more input."""
        if self.ended:
            raise BadRequestError("the request is incomplete")
        self._arrival = asyncio.get_running_loop().create_future()
        await self._arrival


class Http1Body:
    """Reads a request's body from its channel. Implements `Body`."""

    __slots__ = ("_channel", "_lines", "_next_line", "left")

    def __init__(self, channel: Http1Channel, length: int) -> None:
        self._channel = channel
        self.left = 0 if length == CHUNKED else length
        """The unread bytes of the body, or of the current chunk."""
        self._next_line = "size" if length == CHUNKED else ""
        self._lines = 0

    @property
    def is_unread(self) -> bool:
        """Whether a part of the body has yet to be taken from the channel."""
        return self.left > 0 or not self.is_eof()

    def is_eof(self) -> bool:
        return not self._next_line and self.left <= len(self._channel.input)

    def read_nowait(self) -> bytes:
        self._channel.send_continue()
        data = self._channel.take(self.left)
        self.left -= len(data)
        return data

    async def readany(self) -> bytes:
        self._channel.send_continue()
        while self._next_line and not self.left:
            await self._read_line()
        while self.left and not self._channel.input:
            await self._channel.wait()
        return self.read_nowait()

    async def _read_line(self) -> None:
        """Reads a chunk's size, the end of a chunk, or a trailer. An invalid line stays unread."""
        channel = self._channel
        self._lines += 1
        if not self._lines % _LINES_PER_ITERATION:
            await asyncio.sleep(0)
        while (end := channel.input.find(b"\n", 0, LINE_BYTES_MAX)) < 0:
            if len(channel.input) >= LINE_BYTES_MAX:
                raise BadRequestError("invalid chunk")
            await channel.wait()
        line = bytes(channel.input[: end + 1]).removesuffix(b"\r\n")
        if self._next_line == "size" and (size := _CHUNK_SIZE.fullmatch(line)):
            self.left = int(size[1], 16)
            self._next_line = "end" if self.left else "trailer"
        elif self._next_line != "size" and not line:
            self._next_line = "size" if self._next_line == "end" else ""
        elif self._next_line != "trailer" or not _TRAILER.fullmatch(line):
            raise BadRequestError("invalid chunk")
        channel.take(end + 1)


class Http1Writer:
    """Encodes the responses of one connection. Implements `ResponseWriter`."""

    __slots__ = ("_channel", "_is_http10", "_is_websocket", "_method", "keep_alive", "unsent")

    def __init__(self, channel: Http1Channel) -> None:
        self._channel = channel
        self._method = ""
        self._is_http10 = False
        self._is_websocket = False
        self.keep_alive = True
        self.unsent: int | None = 0
        """What the response still has to send: a length, `CHUNKED`, or None if it is unknown."""

    def reset(self, line: RequestLine, head: RequestHead) -> None:
        """Prepares the response to a new request."""
        self._method = line.method
        self._is_http10 = line.is_http10
        self._is_websocket = head.is_websocket
        self.unsent = 0
        self.keep_alive = "close" not in head.connection
        if line.is_http10:
            self.keep_alive &= "keep-alive" in head.connection and head.body_bytes != CHUNKED

    def encode_head(self, response: Response, length: int | None) -> bytes:
        """Returns the status line and the headers, for `send`, and sets `unsent`."""
        lines, is_http10 = response.all_lines(length, self._method), self._is_http10
        if response.status in WITHOUT_BODY:
            length = 0
        elif length is None and is_http10:
            self.keep_alive = False
        elif length is None:
            length = CHUNKED
            lines += "\r\nTransfer-Encoding: chunked"
        if self._channel.owes_continue:  # the client may or may not send the body now
            self.keep_alive = self._channel.owes_continue = False
        if self.keep_alive == is_http10:
            lines += "\r\nConnection: keep-alive" if is_http10 else "\r\nConnection: close"
        self.unsent = 0 if self._method == "HEAD" else length
        return (_status_line(response.status, is_http10) + lines).encode("utf-8", "surrogateescape")

    def encode_body(self, body: bytes | bytearray) -> bytes | bytearray:
        """Returns a whole body as it follows the head from `encode_head`."""
        if self.unsent == CHUNKED:
            return _chunk(body) + LAST_CHUNK
        return b"" if self.unsent == 0 else body

    def start(self, response: Response, length: int | None) -> None:
        channel = self._channel
        channel.send_continue()  # the handler may read the body while it responds
        channel.transport.cork()  # a short stream is complete within this event loop iteration
        send(channel.transport, self.encode_head(response, length), b"")

    def switch_protocol(self, protocol: asyncio.Protocol, head: bytes) -> bool:
        channel = self._channel
        if self._is_websocket:
            channel.websocket = protocol
            protocol.connection_made(channel.transport.as_transport())
            protocol.data_received(head + channel.take(len(channel.input)))
        return self._is_websocket

    async def write(self, data: bytes | bytearray) -> None:
        channel = self._channel
        if channel.transport.is_closing():
            raise ConnectionResetError("the client has disconnected")
        if self.unsent == CHUNKED:
            data = _chunk(data)
        elif self.unsent is not None:
            data = data[: self.unsent]
            self.unsent -= len(data)
        if data:
            channel.transport.write(data)
        if channel.writable is not None:
            await channel.writable.wait()


def _chunk(data: bytes | bytearray) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), bytes(data)) if data else b""


def send_error(transport: FlowControl, error: BadRequestError) -> None:
    """Writes the response to a malformed request, which is the last one on its connection."""
    response = error.response()
    lines = response.all_lines(len(response.body), "") + "\r\nConnection: close"
    send(transport, (_status_line(error.status, False) + lines).encode(), response.body)


def send(transport: FlowControl, head: bytes, body: bytes | bytearray) -> bool:
    """Writes a response with the current date. A large body is not copied. Returns False if the
    connection is closing."""
    if transport.is_closing():
        return False
    date = _DATE_LINE.current()
    if len(body) <= SMALL_BYTES:
        transport.write(b"".join((head, date, body)))
    else:
        transport.write(head + date)
        transport.write(body)
    return True


def _status_line(status: int, is_http10: bool) -> str:
    if status == 200 and not is_http10:
        return "HTTP/1.1 200 OK"
    return f"HTTP/1.{0 if is_http10 else 1} {status} {reason_of(status)}"


class _DateLine:
    """The Date header with the end of the head, encoded once per second."""

    def __init__(self) -> None:
        self._second = -1
        self._encoded = b""

    def current(self) -> bytes:
        if (second := current_second()) != self._second:
            self._second = second
            self._encoded = f"\r\nDate: {http_date(second)}\r\n\r\n".encode()
        return self._encoded


_DATE_LINE: Final = _DateLine()
