"""The request that a handler gets over both HTTP versions, and the responses that it returns.

Handlers are written for aiohttp, whose own request and response writer take longer than most of
them. `Request` has the attributes of `aiohttp.web.Request` that they use. A handler returns an
`aiohttp.web.Response`, or streams its response with `start_stream`. The modules `http1` and `http2`
each implement `Body` and `ResponseWriter`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from email.utils import formatdate
from functools import lru_cache
from typing import Any, Final, Protocol, cast
from urllib.parse import quote, unquote_plus

from aiohttp import web
from aiohttp.typedefs import Middleware
from multidict import CIMultiDict, MultiDict
from yarl import URL

from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.frontends.http.fast_path import Exchange
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.security.settings import certificate_user

type WriteChunk = Callable[[bytes], Awaitable[None]]

LINE_BYTES_MAX: Final = 8 * 1024 + 64
"""Maximum size of a request line or a `:path`, or of a line between the chunks of a body."""
HEADERS_MAX: Final = 128
METHOD_SYNTAX: Final = r"[!#-'*+.^-`|~0-9A-Za-z-]{1,32}"
TARGET_SYNTAX: Final = r"(?:[A-Za-z]+://[^/?#\0- ]+|(?=[/*]))([^\0- \x7f]*)"
"""Its group is the path with the query."""
WITHOUT_BODY: Final = (204, 304)
DIRECT: Final = web.AppKey("direct", bool)
_COOKIES_MAX: Final = 1024
_ADJUSTED_HEADERS: Final = ("Connection", "Content-Length", "Content-Type", "Transfer-Encoding")


class BadRequestError(Exception):
    """The client has sent malformed HTTP, so its connection or stream must end."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status

    def response(self) -> Response:
        """Returns the response that reports the error."""
        body = f"{web.Response(status=self.status).reason}: {self}\n".encode()
        return Response(self.status, {"Content-Type": "text/plain; charset=utf-8"}, body, "")


def new_application(middlewares: Sequence[Middleware] = ()) -> web.Application:
    """Returns an application whose handlers keep to this module's subset of aiohttp."""
    app = web.Application(middlewares=middlewares)
    app[DIRECT] = True
    return app


class Channel:
    """The connection or stream on which a request has arrived."""

    def __init__(self, transport: FlowControl) -> None:
        self.transport = transport
        self.secure = transport.get_extra_info("sslcontext") is not None
        self.user, self.peer = certificate_user(transport), transport.get_extra_info("peername")
        self.client = peer_name(transport)
        """The client's address in gRPC's format."""
        self.writable: asyncio.Event | None = None
        """Exists while the client is not reading."""
        self.owes_continue = False
        """Whether the client waits for `100 Continue` before it sends the current body."""

    def pause_writing(self) -> None:
        """Makes a handler wait after its next write."""
        self.writable = asyncio.Event()

    def resume_writing(self) -> None:
        """Wakes a handler that waits for the client to read."""
        writable, self.writable = self.writable, None
        if writable is not None:
            writable.set()


class Body(Protocol):
    """A request's body, with the methods of `aiohttp.StreamReader`."""

    def is_eof(self) -> bool:
        """Returns whether `read_nowait` would return all the rest."""

    def read_nowait(self) -> bytes:
        """Returns the bytes that have been received."""

    def readany(self) -> Awaitable[bytes]:
        """Returns the next bytes, or none at the end. Raises `BadRequestError`."""


class ResponseWriter(Protocol):
    """Sends a response while its handler runs."""

    def start(self, response: Any, length: int | None) -> None:
        """Sends the status and the headers. `length` is that of the body, if it is known."""

    def write(self, data: bytes | bytearray) -> Awaitable[None]:
        """Writes part of the body, and waits while the client is not reading."""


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
        response.headers.update(header_pairs(lines))


def header_pairs(lines: str) -> list[tuple[str, str]]:
    """Returns the names and values of headers that are given like `fixed`."""
    parts = [each.partition(": ") for each in lines.split("\r\n")[1:]]
    return [(name, value) for name, _, value in parts]


class Request:
    """A request whose head has been received. As in aiohttp, handlers store values in it."""

    def __init__(
        self,
        app: web.Application,
        channel: Channel,
        method: str,
        target: str,
        version: object,
        headers: CIMultiDict[str],
        content_length: int | None,
        content: Body,
        writer: ResponseWriter,
    ) -> None:
        """`target` is the path with its query, and `version` an `aiohttp.HttpVersion`."""
        self.app = app
        self.channel = channel
        self.transport = channel.transport
        self.secure = channel.secure
        self.method = method
        self.raw_path = target
        self.version = version
        self.headers = headers
        self.content_length = content_length
        self.content = content
        self.writer = writer
        self._path, _, self._query = target.partition("#")[0].partition("?")
        self.query = _parse_query(self._query) if self._query else _NO_QUERY
        self.match_info: Mapping[str, str] = _NO_QUERY
        self.exchange: Exchange | None = None
        self.is_responding = False
        """Whether the response has started."""
        self.is_timed = True
        self._values: dict[object, Any] = {}

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __getitem__(self, key: object) -> Any:
        return self._values[key]

    def __setitem__(self, key: object, value: Any) -> None:
        self._values[key] = value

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


def quote_target(target: str) -> str:
    """Percent-encodes the bytes outside ASCII, which curl sends as they are."""
    return (target if target.isascii() else quote(target, bytes(range(128)), "latin-1")) or "/"


def head_of(response: Any, length: int | None, method: str) -> tuple[int, dict[str, str], str]:
    """Returns a response's status, `headers` and `fixed`, including the headers that describe its
    body. `length` is that of the body, if it is known, and `method` is the request's."""
    headers: dict[str, str]
    if isinstance(response, Response):
        status, headers, fixed = response.status, response.headers, response.fixed
    else:
        status, (headers, fixed) = int(response.status), _headers_of(response)
    if status not in WITHOUT_BODY:
        if length is not None:
            headers["Content-Length"] = str(length)
        if length != 0 and "Content-Type" not in headers and method != "HEAD":
            headers["Content-Type"] = "application/octet-stream"
    return status, headers, fixed


def check_header(name: str, value: str) -> None:
    """Raises ValueError if a response header could add another one."""
    if "\n" in name or "\r" in name or "\n" in value or "\r" in value:
        raise ValueError("a response header contains a line break")


def header_line(name: str, value: str) -> str:
    """Returns a header after a line break, as in `Response.fixed`."""
    check_header(name, value)
    return f"\r\n{name}: {value}"


def current_second() -> int:
    """Returns the Unix time, which only the Date header may use."""
    return int(time.time())


@lru_cache(maxsize=1)
def http_date(second: int) -> str:
    """Returns the value of the Date header at a Unix time."""
    return formatdate(second, usegmt=True)


def _headers_of(response: Any) -> tuple[dict[str, str], str]:
    """Returns the headers of an aiohttp response as `Response` has them."""
    for cookie in response.cookies.values():
        response.headers.add("Set-Cookie", cookie.OutputString())
    rest = response.headers.copy()
    headers = {name: str(rest.pop(name)) for name in _ADJUSTED_HEADERS if name in rest}
    return headers, "".join([header_line(str(name), str(value)) for name, value in rest.items()])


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
    own.writer.start(response, getattr(response, "content_length", None))
    own.is_responding = True
    return own.writer.write
