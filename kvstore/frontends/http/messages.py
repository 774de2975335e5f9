"""Parses HTTP/1 requests, whose headers `httptools` validates, and encodes responses.

Handlers are written for aiohttp, whose own request and response writer take longer than most of
them. `Request` has the attributes of `aiohttp.web.Request` that they use. A handler returns an
`aiohttp.web.Response`, or streams its response with `start_stream`.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from email.utils import formatdate
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final, cast
from urllib.parse import quote, unquote_plus

from aiohttp import HttpVersion10, HttpVersion11, web
from aiohttp.typedefs import Middleware
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict, MultiDict
from yarl import URL

from kvstore.base.bounded_cache import BoundedCache
from kvstore.frontends.http.fast_path import Exchange
from kvstore.frontends.http.flow_control import SMALL_BYTES, Buffer, FlowControl
from kvstore.frontends.http.headers import header_list
from kvstore.security.settings import certificate_user

LINE_BYTES_MAX: Final = 8 * 1024 + 64
"""Maximum size of a request line, or of a line between the chunks of a body."""
HEADERS_MAX: Final = 128
HEAD_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a request line with its headers."""
HEAD_END: Final = b"\r\n\r\n"
CHUNKED: Final = -1

_METHOD: Final = r"[!#-'*+.^-`|~0-9A-Za-z-]{1,32}"
_LINE: Final = re.compile(
    rf"({_METHOD}) +(?:[A-Za-z]+://[^/?#\0- ]+|(?=[/*]))([^\0- \x7f]*) +HTTP/([0-9])\.([0-9])"
)
_LINE_START: Final = re.compile(rf"{_METHOD}(?: |\Z)".encode())
_BARE_LINE_FEED: Final = re.compile(rb"\n(?<!\r\n)")
_HIDDEN_FRAMING: Final = re.compile(
    rb"\n(?<!\r\n)(?:content-length|transfer-encoding)", re.IGNORECASE
)
_COOKIES_MAX: Final = 1024
_SINGLETONS: Final = ("Host", "Transfer-Encoding")
"""Of other headers, the first applies, as in Go. Terraform sends Content-Type twice."""
_PER_REQUEST: Final = re.compile(
    rb"\r\n(?:traceparent|tracestate|b3|baggage|x-amzn-trace-id|x-b3-[a-z]+|x-request-id):[^\r]*",
    re.IGNORECASE,
)
"""Headers that differ in every request of a client or proxy, and that no handler reads."""
_CACHED_HEAD_BYTES_MAX: Final = 512
_CALLBACK_BODY_BYTES_MAX: Final = 4 * 1024
_LOGIN: Final = re.compile(rb"authorization:|cookie:|sec-websocket-protocol:", re.IGNORECASE)
_SALT: Final = secrets.token_bytes(16)


class BadRequestError(Exception):
    """The client has sent malformed HTTP, so the connection cannot be used any further."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status

    def send_to(self, transport: asyncio.WriteTransport) -> None:
        """Writes the response."""
        body = f"{web.Response(status=self.status).reason}: {self}\n".encode()
        head = (
            f"{_status_line(self.status, False)}\r\nContent-Type: text/plain; charset=utf-8\r\n"
            f"Connection: close\r\nContent-Length: {len(body)}"
        )
        send(transport, head.encode(), body)


def validate(start: bytes) -> None:
    """Raises `BadRequestError` unless an incomplete head can still get a valid request line."""
    line, is_complete, _ = start.partition(b"\n")
    line = line.removesuffix(b"\r")
    if is_complete or len(line) > LINE_BYTES_MAX or not _LINE_START.match(line):
        parse_line(line)


def parse_line(line: bytes) -> tuple[str, str, bool]:
    """Returns the method, the path with its query, and whether the version is HTTP/1.0.

    Bytes outside ASCII, which curl sends as they are, are percent-encoded.
    """
    if len(line) > LINE_BYTES_MAX:
        raise BadRequestError(f"the request line exceeds {LINE_BYTES_MAX} bytes", 414)
    if (found := _LINE.fullmatch(line.decode("latin-1"))) is None:
        raise BadRequestError("invalid request line")
    if found[3] != "1":
        raise BadRequestError(f"cannot serve HTTP/{found[3]}.{found[4]}; use HTTP/1.1", 505)
    target = found[2] if line.isascii() else quote(found[2], bytes(range(128)), "latin-1")
    return found[1], target or "/", found[4] == "0"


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

    __slots__ = ("body_bytes", "connection", "expects", "headers", "is_websocket", "key", "raw")

    def __init__(self, raw: bytes) -> None:
        """`raw` extends from the end of the request line up to the end of the last header."""
        if raw.count(b"\n") > HEADERS_MAX:
            raise BadRequestError(f"the request has more than {HEADERS_MAX} headers", 431)
        raw = self.raw = _with_crlf(raw)
        try:
            HttpRequestParser(None).feed_data(b"PUT / HTTP/1.1%b\r\n\r\n" % raw)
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
        self.body_bytes = int(headers.get("Content-Length", "").lstrip("0") or 0)
        """The length of the body, or `CHUNKED`."""
        if (coding := headers.get("Transfer-Encoding")) is not None:
            if coding.lower() != "chunked":
                raise BadRequestError("unsupported Transfer-Encoding; use chunked", 501)
            self.body_bytes = CHUNKED
        self.connection = set(header_list(headers, "Connection").replace(",", " ").split())
        self.expects = set(header_list(headers, "Expect").replace(",", " ").split())
        self.is_websocket = (
            headers.get("Upgrade", "").lower() == "websocket" and not self.body_bytes
        )
        self.key = b""
        """Equal for equivalent headers, or empty if the response cannot be cached. It is a salted
        hash, because a header can contain a password."""
        is_plain = not ("Content-Encoding" in headers or "Expect" in headers)
        is_short = 0 <= self.body_bytes <= _CALLBACK_BODY_BYTES_MAX
        if is_plain and is_short and "close" not in self.connection:
            self.key = blake2b(_PER_REQUEST.sub(b"", raw), digest_size=20, salt=_SALT).digest()


_HEADS: Final[BoundedCache[bytes, RequestHead]] = BoundedCache(256)


def parse_head(raw: bytes) -> RequestHead:
    """Parses headers. Caches short ones, unless they can contain a password or a login.

    Without the cache, Consul's `health` on new connections takes 1.19 times the CPU time on a
    two-core host.
    """
    if (head := _HEADS.get(raw)) is None:
        head = RequestHead(raw)
        if len(raw) <= _CACHED_HEAD_BYTES_MAX and not _LOGIN.search(raw):
            _HEADS.put(raw, head)
    return head


type WriteChunk = Callable[[bytes], Awaitable[None]]
_CHUNK_SIZE: Final = re.compile(rb"0*([0-9a-fA-F]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_TRAILER: Final = re.compile(rb"[!-9;-~]+:[^\r\n\0]*")
_LINES_PER_ITERATION: Final = 256
_ADJUSTED_HEADERS: Final = ("Connection", "Content-Length", "Content-Type", "Transfer-Encoding")
_WITHOUT_BODY: Final = (204, 304)
DIRECT: Final = web.AppKey("direct", bool)


def new_application(middlewares: Sequence[Middleware] = ()) -> web.Application:
    """Returns an application whose handlers keep to this module's subset of aiohttp."""
    app = web.Application(middlewares=middlewares)
    app[DIRECT] = True
    return app


class Channel:
    """A connection's unparsed input, and the state of its transport."""

    def __init__(self, transport: FlowControl) -> None:
        self.transport = transport
        self.secure = transport.get_extra_info("sslcontext") is not None
        self.user, self.peer = certificate_user(transport), transport.get_extra_info("peername")
        self.input = bytearray()
        self.ended = self._is_full = False
        self._arrival: asyncio.Future[None] | None = None
        self.writable: asyncio.Event | None = None
        """Exists while the client is not reading."""
        self.owes_continue = False
        """Whether the client waits for `100 Continue` before it sends the current body."""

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
        data = bytes(self.input if size >= len(self.input) else self.input[:size])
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


class Body:
    """Reads a request's body from its channel, with the methods of `aiohttp.StreamReader`."""

    __slots__ = ("_channel", "_lines", "_next_line", "left")

    def __init__(self, channel: Channel, length: int) -> None:
        self._channel = channel
        self.left = 0 if length == CHUNKED else length
        """The unread bytes of the body, or of the current chunk."""
        self._next_line = "size" if length == CHUNKED else ""
        self._lines = 0

    def is_eof(self) -> bool:
        """Returns whether `read_nowait` would return all the rest."""
        return not self._next_line and self.left <= len(self._channel.input)

    def read_nowait(self) -> bytes:
        self._channel.send_continue()
        data = self._channel.take(self.left)
        self.left -= len(data)
        return data

    async def readany(self) -> bytes:
        """Returns the next bytes, or none at the end. Raises `BadRequestError`."""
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


class Response:
    """The part of `aiohttp.web.Response` that most responses need."""

    __slots__ = ("body", "fixed", "headers", "status")

    def __init__(
        self, status: int, headers: dict[str, str], body: bytes | None, fixed: str
    ) -> None:
        self.status = status
        self.fixed = fixed
        self.headers = headers
        self.body = body


def make_response(
    request: object, status: int, headers: dict[str, str], body: bytes | None, fixed: str = ""
) -> web.Response:
    """Returns a response in less time than aiohttp takes. Header names must be capitalized.
    `fixed` has further header lines, each after a line break. They are not validated.
    A `body` of None is for `start_stream`."""
    if isinstance(request, Request):
        return cast("web.Response", Response(status, headers, body, fixed))
    response = (
        web.StreamResponse(status=status, headers=headers)
        if body is None
        else web.Response(status=status, headers=headers, body=body)
    )
    add_header_lines(response, fixed)
    return cast("web.Response", response)


def add_header_lines(response: Any, lines: str) -> None:
    """Adds headers, given like `fixed`, to either kind of response."""
    if isinstance(response, Response):
        response.fixed += lines
    else:
        response.headers.update([each.partition(": ")[::2] for each in lines.split("\r\n")[1:]])


class Request:
    """A request whose head has been received. As in aiohttp, handlers store values in it."""

    def __init__(
        self, app: web.Application, channel: Channel, line: bytes, head: RequestHead
    ) -> None:
        self.app = app
        self.channel = channel
        self.transport = channel.transport
        self.secure = channel.secure
        self.method, self.raw_path, self._is_old = parse_line(line)
        self.keep_alive = "close" not in head.connection
        if self._is_old:
            self.keep_alive &= "keep-alive" in head.connection and head.body_bytes != CHUNKED
        elif "Host" not in head.headers:
            raise BadRequestError("the Host header is missing")
        self.headers = head.headers
        self.content_length = None if head.body_bytes == CHUNKED else head.body_bytes
        self.content = Body(channel, head.body_bytes)
        self._path, _, self._query = self.raw_path.partition("#")[0].partition("?")
        self.query = _parse_query(self._query) if self._query else _NO_QUERY
        self.match_info: Mapping[str, str] = _NO_QUERY
        self.exchange: Exchange | None = None
        self.is_responding = False
        self.response_head = b""
        self.is_timed = True
        self.unsent: int | None = 0
        """What a streamed response still has to send: a length, `CHUNKED`, or None if unknown."""
        self._values: dict[object, Any] = {}

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __getitem__(self, key: object) -> Any:
        return self._values[key]

    def __setitem__(self, key: object, value: Any) -> None:
        self._values[key] = value

    @property
    def has_unread_body(self) -> bool:
        return self.content.left > 0 or not self.content.is_eof()

    @property
    def version(self) -> object:
        return HttpVersion10 if self._is_old else HttpVersion11

    @property
    def rel_url(self) -> URL:
        return URL.build(path=self._path, query_string=self._query, encoded=True)

    @property
    def path(self) -> str:
        return self.rel_url.path if "%" in self._path else self._path

    @property
    def cookies(self) -> Mapping[str, str]:
        text = ";".join(self.headers.getall("Cookie", ()))
        pairs = (each.partition("=") for each in text.split(";", _COOKIES_MAX))
        return {name.strip(): value.strip().strip('"') for name, equals, value in pairs if equals}

    def encode_head(self, response: Any, length: int | None) -> bytes:
        """Returns the status line and the headers, for `send`, and sets `unsent`."""
        headers: dict[str, str]
        if isinstance(response, Response):
            status, headers, fixed = response.status, response.headers, response.fixed
        else:
            status, (headers, fixed) = int(response.status), _headers_of(response)
        is_old = self._is_old
        parts = [_status_line(status, is_old), fixed]
        if status in _WITHOUT_BODY:
            length = 0
        elif length is not None:
            headers["Content-Length"] = str(length)
        elif is_old:
            self.keep_alive = False
        else:
            length, headers["Transfer-Encoding"] = CHUNKED, "chunked"
        if length != 0 and "Content-Type" not in headers and self.method != "HEAD":
            headers["Content-Type"] = "application/octet-stream"
        if self.channel.owes_continue:  # the client may or may not send the body now
            self.keep_alive = self.channel.owes_continue = False
        if self.keep_alive == is_old:
            headers["Connection"] = "keep-alive" if is_old else "close"
        parts += [_header_line(name, value) for name, value in headers.items()]
        self.is_responding, self.unsent = True, 0 if self.method == "HEAD" else length
        self.response_head = "".join(parts).encode("utf-8", "surrogateescape")
        return self.response_head

    async def write_chunk(self, data: bytes | bytearray) -> None:
        """Writes part of a streamed response, and waits while the client is not reading."""
        if self.transport.is_closing():
            raise ConnectionResetError("the client has disconnected")
        if self.unsent == CHUNKED:
            data = data and b"%x\r\n%b\r\n" % (len(data), bytes(data))
        elif self.unsent is not None:
            data = data[: self.unsent]
            self.unsent -= len(data)
        if data:
            self.transport.write(data)
        if self.channel.writable is not None:
            await self.channel.writable.wait()


def _header_line(name: str, value: str) -> str:
    if "\n" in name or "\r" in name or "\n" in value or "\r" in value:
        raise ValueError("a response header contains a line break")
    return f"\r\n{name}: {value}"


def _headers_of(response: Any) -> tuple[dict[str, str], str]:
    """Returns the headers of an aiohttp response as `Response` has them."""
    for cookie in response.cookies.values():
        response.headers.add("Set-Cookie", cookie.OutputString())
    rest = response.headers.copy()
    headers = {name: str(rest.pop(name)) for name in _ADJUSTED_HEADERS if name in rest}
    return headers, "".join([_header_line(str(name), str(value)) for name, value in rest.items()])


def channel_of(request: Any) -> Channel | None:
    """Returns what is known about a request's connection, or None if that has been lost."""
    if isinstance(request, Request):
        return request.channel
    return None if request.transport is None else Channel(request.transport)


def exempt_from_slow_log(request: Any) -> None:
    """Marks a request that waits by design, or that is logged elsewhere if it is slow."""
    if isinstance(request, Request):
        request.is_timed = False


def _parse_query(text: str) -> MultiDict[str]:
    parts = [each.partition("=") for each in text.split("&") if each]
    pairs = [(name, value) for name, _, value in parts]
    if "%" in text or "+" in text:
        pairs = [(unquote_plus(name), unquote_plus(value)) for name, value in pairs]
    return MultiDict(pairs)


_NO_QUERY: Final = _parse_query("")


async def start_stream(request: web.Request, response: web.StreamResponse) -> WriteChunk:
    """Sends a response's headers, and returns a function that writes its body. The body ends when
    the handler returns."""
    own: object = request
    if not isinstance(own, Request):  # after a WebSocket handshake, aiohttp has the connection
        await response.prepare(request)
        return response.write
    await request.app.on_response_prepare.send(request, response)
    own.channel.send_continue()  # the handler may read the body while it responds
    own.transport.cork()  # a short stream is complete within this event loop iteration
    send(own.transport, own.encode_head(response, getattr(response, "content_length", None)), b"")
    return own.write_chunk


def send(transport: asyncio.WriteTransport, head: bytes, body: bytes | bytearray) -> None:
    """Writes a response with the current date. A large body is not copied."""
    if transport.is_closing():
        return
    date = _date_line(int(time.time()))
    if len(body) <= SMALL_BYTES:
        transport.write(b"".join((head, date, body)))
    else:
        transport.write(head + date)
        transport.write(body)


@lru_cache
def _status_line(status: int, is_old: bool) -> str:
    return f"HTTP/1.{0 if is_old else 1} {status} {web.Response(status=status).reason}"


@lru_cache(maxsize=1)
def _date_line(second: int) -> bytes:
    return f"\r\nDate: {formatdate(second, usegmt=True)}\r\n\r\n".encode()
