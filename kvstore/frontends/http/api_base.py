"""Base class, error type and response helpers of the HTTP APIs."""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

from aiohttp import web

from kvstore.base.audit_notes import note_error, note_retry
from kvstore.errors import EtcdError, detach
from kvstore.frontends.http.bodies import UNSUPPORTED_ENCODING
from kvstore.frontends.http.fast_path import exchange_of
from kvstore.store.member.users import Users

NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})
_PLAIN_HEADERS: Final = {"X-Content-Type-Options": "nosniff"}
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


class HttpApi(ABC):
    """Base class of an HTTP API. Subclasses handle requests and format their own errors."""

    users: Users | None = None
    """Set by an API that checks permissions itself instead of calling gRPC methods."""

    async def handle(self, request: web.Request, *, may_retry: bool = True) -> web.StreamResponse:
        """Handles a request, converting exceptions to error responses.

        A request that was denied by an outdated authentication state is handled once more.
        """
        auth = self.users.state if self.users and may_retry else None
        try:
            if (exchange := exchange_of(request)) and exchange.failure is not None:
                raise exchange.failure
            return await self._respond(request)
        except Exception as error:
            response = self._error_response(request, error)
            if isinstance(error, EtcdError) and response is not None:
                detach(error)
                if error.message.startswith(UNSUPPORTED_ENCODING):
                    response.set_status(HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
                    response.headers["Accept-Encoding"] = "gzip, deflate"
            denied = response is not None and response.status in _DENIALS
            if not (denied and self.users and auth and await self.users.is_outdated(auth)):
                if isinstance(error, EtcdError):
                    note_error(error)
                if response is None:
                    raise
                return response
        note_retry()
        return await self.handle(request, may_retry=False)

    @abstractmethod
    async def _respond(self, request: web.Request) -> web.StreamResponse:
        """Returns the response. Exceptions are passed to `_error_response`."""

    @abstractmethod
    def _error_response(self, request: web.Request, error: Exception) -> web.Response | None:
        """Returns the error response for an exception, or None to let it propagate."""


def plain_text(status: HTTPStatus, text: str) -> web.Response:
    """Returns a text/plain response with MIME sniffing disabled."""
    return web.Response(status=status, text=text, headers=_PLAIN_HEADERS)


def gzip_body(body: bytes | bytearray) -> bytes:
    """Compresses a response body with gzip, favoring speed over size."""
    return zlib.compress(body, 1, wbits=31)
