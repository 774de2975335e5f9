"""The base class of the HTTP APIs, which converts their exceptions to responses."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable
from http import HTTPStatus
from typing import Final, Protocol

from mypy_extensions import mypyc_attr

from kvstore.base.audit_notes import note_error, note_retry
from kvstore.errors import USER_EMPTY, EtcdError, detach
from kvstore.frontends.http.bodies import UNSUPPORTED_ENCODING
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response, header_lines
from kvstore.frontends.http.wait import Wait
from kvstore.store.member.users import AuthState

_ENCODINGS_LINES: Final = header_lines({"Accept-Encoding": "gzip, deflate"})
_DENIALS: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


class _AuthSource(Protocol):
    @property
    def state(self) -> AuthState: ...

    def is_outdated(self, state: AuthState, denial: Exception, /) -> Awaitable[bool]: ...


@mypyc_attr(allow_interpreted_subclasses=True)
class HttpApi(ABC):
    """Base class of an HTTP API. Subclasses handle requests and format their own errors."""

    def __init__(self, auth_source: _AuthSource | None = None) -> None:
        """An API that checks permissions itself, instead of calling gRPC methods, passes
        `auth_source`."""
        self._auth_source = auth_source

    async def handle(self, request: Request, *, may_retry: bool = True) -> Response | Wait:
        """Handles a request, converting exceptions to error responses.

        A request that was denied by an outdated authentication state is handled once more.
        """
        source = self._auth_source
        auth = source.state if source is not None and may_retry else None
        try:
            if request.failure is not None:
                raise request.failure
            return await self._respond(request)
        except Exception as error:
            response = self._response_to(request, error)
            if response is None:
                _note_failure(error)
                raise
            failure = error.with_traceback(None)  # the traceback refers to this frame
        is_denied = response.status in _DENIALS or failure == USER_EMPTY
        if is_denied and source and auth and await source.is_outdated(auth, failure):
            note_retry()
            return await self.handle(request, may_retry=False)
        _note_failure(failure)
        return response

    def _response_to(self, request: Request, error: Exception) -> Response | None:
        """Returns `_error_response`, adjusted for the errors that all APIs report alike."""
        response = self._error_response(request, error)
        if isinstance(error, EtcdError) and response is not None:
            detach(error)
            if error.message.startswith(UNSUPPORTED_ENCODING):
                lines = response.lines + _ENCODINGS_LINES
                return Response(response.body, HTTPStatus.UNSUPPORTED_MEDIA_TYPE, lines=lines)
        return response

    @abstractmethod
    def _respond(self, request: Request) -> Awaitable[Response | Wait]:
        """Returns the response. Exceptions are passed to `_error_response`."""

    @abstractmethod
    def _error_response(self, request: Request, error: Exception) -> Response | None:
        """Returns the error response for an exception, or None to let it propagate."""


def _note_failure(error: Exception) -> None:
    if isinstance(error, EtcdError):
        note_error(error)
