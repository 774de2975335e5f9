"""Base class, error type and response helpers of the HTTP APIs."""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping
from http import HTTPStatus
from typing import Final, Protocol

from kvstore.base.audit_notes import note_error, note_retry
from kvstore.errors import USER_EMPTY, EtcdError, detach
from kvstore.frontends.http.bodies import UNSUPPORTED_ENCODING
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import NO_HEADERS, Response, header_lines, text_response
from kvstore.frontends.http.wait import Wait
from kvstore.store.member.users import AuthState

_PLAIN_HEADERS: Final = {"X-Content-Type-Options": "nosniff"}
_JSON_LINES: Final = header_lines({"Content-Type": "application/json; charset=utf-8"})
_ENCODINGS_LINES: Final = header_lines({"Accept-Encoding": "gzip, deflate"})
_DENIALS: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class ApiError(Exception):
    """A rejected request, with an HTTP status and a human-readable message."""

    def __init__(
        self, status: int, text: str = "", headers: Mapping[str, str] = NO_HEADERS
    ) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.headers = headers


class _AuthSource(Protocol):
    @property
    def state(self) -> AuthState: ...

    def is_outdated(self, state: AuthState, denial: Exception, /) -> Awaitable[bool]: ...


class HttpApi(ABC):
    """Base class of an HTTP API. Subclasses handle requests and format their own errors."""

    _auth_source: _AuthSource | None = None
    """Set by an API that checks permissions itself instead of calling gRPC methods."""

    async def handle(self, request: Request, *, may_retry: bool = True) -> Response | Wait:
        """Handles a request, converting exceptions to error responses.

        A request that was denied by an outdated authentication state is handled once more.
        """
        source = self._auth_source
        auth = source.state if source and may_retry else None
        try:
            if request.failure is not None:
                raise request.failure
            return await self._respond(request)
        except Exception as error:
            response = self._error_response(request, error)
            if isinstance(error, EtcdError) and response is not None:
                detach(error)
                if error.message.startswith(UNSUPPORTED_ENCODING):
                    lines = response.lines + _ENCODINGS_LINES
                    status = HTTPStatus.UNSUPPORTED_MEDIA_TYPE
                    response = Response(response.body, status, lines=lines)
            denied = response is not None and (response.status in _DENIALS or error == USER_EMPTY)
            if not (denied and source and auth and await source.is_outdated(auth, error)):
                if isinstance(error, EtcdError):
                    note_error(error)
                if response is None:
                    raise
                return response
        note_retry()
        return await self.handle(request, may_retry=False)

    @abstractmethod
    async def _respond(self, request: Request) -> Response | Wait:
        """Returns the response. Exceptions are passed to `_error_response`."""

    @abstractmethod
    def _error_response(self, request: Request, error: Exception) -> Response | None:
        """Returns the error response for an exception, or None to let it propagate."""


def plain_text(status: HTTPStatus, text: str) -> Response:
    """Returns a text/plain response with MIME sniffing disabled."""
    return text_response(text, status, _PLAIN_HEADERS)


def json_response(text: str, status: int = HTTPStatus.OK) -> Response:
    """Returns a response with serialized JSON."""
    return Response(text.encode(), status, lines=_JSON_LINES)


def gzip_body(body: bytes | bytearray) -> bytes:
    """Compresses a response body with gzip, favoring speed over size."""
    return zlib.compress(body, 1, wbits=31)
