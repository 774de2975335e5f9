"""The request that a handler gets over both HTTP versions.

The modules `http1` and `http2` each implement `Body` and `ResponseWriter`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol

from multidict import CIMultiDict, MultiDict
from yarl import URL

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.frontends.http.channel import Channel
from kvstore.frontends.http.request_line import RequestLine
from kvstore.frontends.http.response import Check, Response
from kvstore.frontends.http.wait import WaitEnd

type WriteChunk = Callable[[bytes], Awaitable[None]]
type CacheKey = tuple[object, ...]
"""Equal for equivalent requests: those with the same target, the same headers (apart from trace and
request IDs), the same local address, the same use of TLS and the same certificate user."""

_COOKIES_MAX: Final = 1024


class Body(Protocol):
    """A request's body, as it is received."""

    def is_eof(self) -> bool:
        """Returns whether `read_nowait` would return all the rest."""

    def read_nowait(self) -> bytes:
        """Returns the bytes that have been received."""

    def readany(self) -> Awaitable[bytes]:
        """Returns the next bytes, or none at the end. Raises `BadRequestError`."""


class ResponseWriter(Protocol):
    """Sends a response while its handler runs."""

    def start(self, response: Response, length: int | None) -> None:
        """Sends the status and the headers. `length` is that of the body, if it is known."""

    def write(self, data: bytes | bytearray) -> Awaitable[None]:
        """Writes part of the body, and waits while the client is not reading."""

    def switch_protocol(self, protocol: asyncio.Protocol, head: bytes) -> bool:
        """Passes the connection to `protocol`, which first receives `head`. Returns False unless
        the request is a WebSocket handshake."""


class Request:
    """A request whose head has been received."""

    def __init__(
        self,
        channel: Channel,
        line: RequestLine,
        headers: CIMultiDict[str],
        parsed_headers: dict[object, Any],
        content_length: int | None,
        content: Body,
        writer: ResponseWriter,
    ) -> None:
        """Requests that share `headers` also share `parsed_headers`, for `parse_headers`."""
        self.channel = channel
        self.line = line
        self.method = line.method
        self.headers = headers
        self._parsed_headers = parsed_headers
        self.content_length = content_length
        self.content = content
        self.writer = writer

        self.body: bytes | None = None
        """The body, once it has been read whole. A request can be handled more than once."""
        self.is_body_consumed = False
        """Set once reading has begun. After an error, only an unknown rest of the body is left."""
        self.response_lines = ""
        """Headers from `header_lines` that any response gets, even a stream or an error."""
        self.is_responding = False
        """Whether the response has started."""
        self.is_timed = True
        """False if the request waits by design, or is logged elsewhere if it is slow."""
        self.acquires_lock = False
        """Whether it waits for a lock, which a disconnected client must not get."""
        self.trace: object = None
        """The trace, if the request is sampled."""

        self.cache_key: CacheKey | None = None
        """None if the response must not be shared. A middleware that must see every such request
        clears it."""
        self.is_repeated = False
        """Whether the server would cache the response, because it expects the request again."""
        self.is_authorized: Check | None = None
        """Returns whether the credential still has the same permissions. `HttpAuthenticator` sets
        it. Without it, the response is not shared."""
        self.limits: UserLimits | None = None
        """The quotas of its user, which `AuthenticatedApi` sets. The server applies them to its
        wait, and to the requests that share that wait or its response."""
        self.is_counted = False
        """Whether it has been counted for its user. A request can be handled more than once."""

        self.started_at = 0.0
        """When it was first handled or parked, by `time.monotonic`."""
        self.deadline: float | None = None
        """The loop time at which the request times out, once it has been parked."""
        self.wait_end: WaitEnd | None = None
        """Set if the request has been parked in a `Wait`."""
        self.failure: EtcdError | None = None
        """The error of a wait or a read barrier in which the request has been parked."""

    @property
    def path(self) -> str:
        """The decoded path."""
        path = self.line.encoded_path
        return URL.build(path=path, encoded=True).path if "%" in path else path

    @property
    def query(self) -> MultiDict[str]:
        """The decoded parameters. Do not modify them."""
        return self.line.query

    @property
    def cookies(self) -> Mapping[str, str]:
        text = ";".join(self.headers.getall("Cookie", ()))
        pairs = (each.partition("=") for each in text.split(";", _COOKIES_MAX))
        return {name.strip(): value.strip().strip('"') for name, equals, value in pairs if equals}

    @property
    def may_wait(self) -> bool:
        """Whether the handler may return a `Wait`."""
        return self.wait_end is None or self.wait_end is WaitEnd.CHANGE

    def parse_headers[T](self, parse: Callable[[CIMultiDict[str]], T]) -> T:
        """Returns `parse(headers)`, which must not be None or depend on anything else.

        A client sends the same headers again and again, so the result is kept with them.
        """
        value: T | None = self._parsed_headers.get(parse)
        if value is None:
            value = parse(self.headers)
            self._parsed_headers[parse] = value
        return value

    def buffered_body(self, max_bytes: int) -> bytes | None:
        """Returns the body if it is uncompressed, has at most `max_bytes` and has been received."""
        length = self.content_length
        if length is None or length > max_bytes or self.parse_headers(_is_encoded):
            return None
        if not self.is_body_consumed and self.content.is_eof():
            self.is_body_consumed = True
            self.body = self.content.read_nowait()
        return self.body

    def start_stream(self, response: Response, length: int | None = None) -> WriteChunk:
        """Sends a response's head, and returns a function that writes its body. The body ends when
        the handler returns that response. `length` is that of the body, if it is known."""
        self.writer.start(response.with_lines(self.response_lines), length)
        self.is_responding = True
        return self.writer.write


def _is_encoded(headers: CIMultiDict[str]) -> bool:
    return "Content-Encoding" in headers
