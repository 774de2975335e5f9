"""The response that a handler returns, and the dependencies that let the server cache it."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

type Check = Callable[[], bool]

NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})
WITHOUT_BODY: Final = (204, 304)
_TEXT_TYPE: Final = "\r\nContent-Type: text/plain; charset=utf-8"
_REASONS: Final = {each.value: each.phrase for each in HTTPStatus}


class ReadBarrier:
    """What a request must wait for before it may get a response that it has not built itself.

    It keeps a read linearizable. Requests that arrive together share one call of `wait`.
    """

    __slots__ = ("is_skipped", "wait")

    def __init__(
        self, wait: Callable[[], Awaitable[None]], is_skipped: Check | None = None
    ) -> None:
        self.wait = wait
        """Waits until the local state has every change that was committed before the call. Raises
        EtcdError."""
        self.is_skipped = is_skipped
        """Returns whether a request that arrives now need not wait."""

    def is_needed(self) -> bool:
        """Returns whether a request that arrives now must wait."""
        return self.is_skipped is None or not self.is_skipped()


class Dependencies:
    """The conditions under which equivalent requests may get a response without its handler.

    They are ignored unless the request is an authenticated GET and the status is 200 or 404. A
    response that depends on the client's address must have none.
    """

    __slots__ = ("barrier", "is_current")

    def __init__(self, is_current: Check, barrier: ReadBarrier | None = None) -> None:
        self.is_current = is_current
        """Returns whether the handler, if it ran now, would return the same response. It runs for
        every request, so it must be quick and must not raise."""
        self.barrier = barrier


class Response:
    """A complete response, or the head of one that `Request.start_stream` sends."""

    __slots__ = ("body", "dependencies", "is_chunked", "lines", "status")

    def __init__(
        self,
        body: bytes | bytearray = b"",
        status: int = 200,
        headers: Mapping[str, str] = NO_HEADERS,
        lines: str = "",
        dependencies: Dependencies | None = None,
    ) -> None:
        """Header names must be capitalized, as in `Content-Type`. `lines` has further headers from
        `header_lines`, so that constant ones are encoded only once."""
        self.body = body
        self.status = status
        self.lines = lines if headers is NO_HEADERS else lines + header_lines(headers)
        """All headers, each after a line break."""
        self.dependencies = dependencies
        """If it is set, the server caches the response."""
        self.is_chunked = False
        """Whether HTTP/1.1 sends the body as one chunk instead of with its length."""

    def header(self, name: str) -> str:
        """Returns the value of a header, or "" if the response lacks it."""
        return self.lines.partition(f"\r\n{name}: ")[2].partition("\r\n")[0]

    def with_lines(self, lines: str) -> Response:
        """Returns a copy with further headers from `header_lines`."""
        copy = Response(self.body, self.status, NO_HEADERS, self.lines + lines, self.dependencies)
        copy.is_chunked = self.is_chunked
        return copy

    def all_lines(self, length: int | None, method: str) -> str:
        """Returns `lines` with the headers that describe the body. `length` is that of the body, if
        it is known, and `method` is the request's."""
        lines = self.lines
        if self.status in WITHOUT_BODY:
            return lines
        if length != 0 and "\r\nContent-Type:" not in lines and method != "HEAD":
            lines += "\r\nContent-Type: application/octet-stream"
        return lines if length is None else f"{lines}\r\nContent-Length: {length}"


def text_response(
    text: str, status: int = 200, headers: Mapping[str, str] = NO_HEADERS
) -> Response:
    """Returns a text/plain response."""
    return Response(text.encode(), status, headers, _TEXT_TYPE)


def status_response(status: int, headers: Mapping[str, str] = NO_HEADERS) -> Response:
    """Returns a response whose text only names its status."""
    return text_response(f"{status}: {reason_of(status)}", status, headers)


def reason_of(status: int) -> str:
    """Returns the standard phrase for a status, or "" if there is none."""
    return _REASONS.get(status, "")


def header_lines(headers: Mapping[str, str]) -> str:
    """Encodes headers as in `Response.lines`. Raises ValueError if one could add another."""
    lines = "".join([f"\r\n{name}: {value}" for name, value in headers.items()])
    if lines.count("\r") != len(headers) or lines.count("\n") != len(headers):
        raise ValueError("a response header contains a line break")
    return lines


def current_second() -> int:
    """Returns the Unix time, which only the Date header may use."""
    return int(time.time())


@lru_cache(maxsize=1)
def http_date(second: int) -> str:
    """Returns the value of the Date header at a Unix time."""
    return formatdate(second, usegmt=True)
