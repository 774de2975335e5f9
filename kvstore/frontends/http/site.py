"""Runs an application's handler for a request of either HTTP version."""

from __future__ import annotations

import asyncio
import logging
from time import monotonic
from typing import Any, Protocol, cast

from aiohttp import HttpVersion10, web
from aiohttp.typedefs import Handler

from kvstore.base.extension import without_secret_path
from kvstore.base.memory import CLIENT
from kvstore.base.slow_requests import SlowRequestLog
from kvstore.frontends.http.fast_path import FastPath
from kvstore.frontends.http.headers import header_list
from kvstore.frontends.http.messages import Request
from kvstore.registry.authorization import PRINCIPAL

_LOG = logging.getLogger(__name__)


class Connection(Protocol):
    """An HTTP/1 connection or an HTTP/2 stream."""

    task: asyncio.Task[None] | None
    """The task of the request in progress."""

    def close(self) -> None:
        """Closes it once the responses so far have been sent."""


class Site:
    """What the connections and streams of one server share."""

    def __init__(
        self, app: web.Application, handler: Handler, fast: FastPath, slow_requests: SlowRequestLog
    ) -> None:
        """`handler` is the application's middlewares and router."""
        self.app = app
        self.fast = fast
        self.slow_requests = slow_requests
        self.connections: set[Connection] = set()
        self._handler = handler
        self._hooks = list(app.on_response_prepare)

    async def respond(self, request: Request) -> web.StreamResponse | None:
        """Returns the handler's response, or None if it has failed in the middle of a stream.

        The caller sends the response, or only its end if `request.is_responding`.
        """
        CLIENT.set(request.channel.client)
        public = cast("web.Request", request)
        started_at: float = (request.exchange and request.exchange.started_at) or monotonic()
        try:
            if "Expect" in request.headers:
                _accept_expectation(request)
            response = await self._handler(public)
        except asyncio.CancelledError:
            self._log_if_slow(request, started_at, None)
            raise
        except Exception as error:
            response = _error_response(request, error)
            if request.is_responding:
                return None
        if not request.is_responding:
            for hook in self._hooks:
                await hook(public, response)
        self._log_if_slow(request, started_at, response)
        return response

    def _log_if_slow(self, request: Request, started_at: float, response: Any) -> None:
        if not request.is_timed:
            return
        user = principal.user if (principal := PRINCIPAL.get()) else ""
        if request.exchange is not None:
            request.exchange.user = user
        if (took_s := monotonic() - started_at) > self.slow_requests.threshold_s:
            size = len(response.body or b"") if hasattr(response, "body") else None
            self.log_slow(request, took_s, user, size)

    def log_slow(self, request: Request, took_s: float, user: str, size: int | None) -> None:
        """Records a slow request. `size` is that of the response's body, if it is known."""
        # These select a range of keys. Other parameters can contain tokens and values.
        target = {
            name: value.partition(";")[0]  # some clients separate parameters that way
            for name, value in request.query.items()
            if name in ("prefix", "recurse", "keys")
        }
        self.slow_requests.record(
            took_s,
            self.fast.port,
            request.channel.client,
            user,
            request.method,
            [{"path": without_secret_path(request.path), **target}],
            request.content_length,
            size,
        )


def _accept_expectation(request: Request) -> None:
    """Notes that the client waits for `100 Continue`, and rejects any other expectation."""
    expectations = set(header_list(request.headers, "Expect").replace(",", " ").split())
    if expectations and request.version != HttpVersion10:
        if expectations != {"100-continue"}:
            raise web.HTTPExpectationFailed
        request.channel.owes_continue = request.content_length != 0


def _error_response(request: Request, error: Exception) -> web.Response:
    if isinstance(error, web.HTTPException):
        return web.Response(status=error.status, body=error.body, headers=error.headers)
    if isinstance(error, TimeoutError):
        return web.HTTPGatewayTimeout()
    if not (isinstance(error, ConnectionError) and request.transport.is_closing()):
        _LOG.error("failed to handle an HTTP request; please report this error", exc_info=error)
    return web.HTTPInternalServerError()
