"""Serves an aiohttp application on bound sockets and on the connections and streams that the
gRPC listener hands over."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import aiohttp
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler, Middleware

from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.slow_requests import SlowRequestLog
from kvstore.frontends.grpc.http2.http_stream import HttpStream
from kvstore.frontends.http.connection import Http1Context, HttpConnection
from kvstore.frontends.http.fast_path import FastPath, TracingMiddleware
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.http1 import HEAD_BYTES_MAX
from kvstore.frontends.http.http2 import Http2Protocol
from kvstore.frontends.http.messages import DIRECT
from kvstore.frontends.http.site import Site
from kvstore.frontends.http.websocket_limits import limited_protocol_factory

ProtocolFactory = Callable[[], asyncio.Protocol]

PORT = web.AppKey("port", str)
"""The application's listener type, such as `http` or `consul`."""
STOP_GRACE_S = 1.0
"""Time that in-flight requests get to finish during shutdown."""
IDLE_S = 75.0
"""Idle timeout of keep-alive connections."""
LINGER_S = 2.0
"""Time for which a request body is still drained after an early response, so that the client can
read it."""
_MATCHES_MAX = 64
"""The number of targets whose route is cached."""
_CATCH_ALL = [("*", "/{path}")]


def _is_server_error(record: logging.LogRecord) -> bool:
    """Filters out log records about malformed HTTP, which gets a 400, and about a disconnect before
    `100 Continue`. Logging them would let any client flood the log."""
    client_errors = (HttpProcessingError, aiohttp.ClientConnectionResetError)
    return not (record.exc_info and isinstance(record.exc_info[1], client_errors))


_LOG = logging.getLogger(__name__)
_LOG.addFilter(_is_server_error)


def _handler_of(app: web.Application) -> Handler:
    """Returns the application's router, wrapped in its middlewares."""

    matches: BoundedCache[tuple[str, str], web.UrlMappingMatchInfo] = BoundedCache(_MATCHES_MAX)

    async def route(request: Any) -> web.StreamResponse:
        target = request.method, request.raw_path
        if (match := matches.get(target)) is None:
            match = await app.router.resolve(request)
            # A POST has its parameters in the body, so a few targets recur.
            if request.method == "POST" and not (match.http_exception or request.query):
                matches.put(target, match)
        request.match_info = match
        return await match.handler(request)

    routes, handler = list(app.router.routes()), cast("Handler", route)
    if [(each.method, each.resource and each.resource.canonical) for each in routes] == _CATCH_ALL:
        handler = routes[0].handler  # the application has a router of its own
    for middleware in reversed(app.middlewares):
        handler = partial(cast("Any", middleware), handler=handler)
    return handler


class HttpServer:
    """Serves one application, and owns the sockets passed to `start`.

    Call `prepare`, then `start`, and finally `stop`. aiohttp itself serves an application that is
    not from `new_application`.
    """

    def __init__(
        self,
        app: web.Application,
        port: str = "http",
        middlewares: Sequence[Middleware] = (),
        slow_requests: SlowRequestLog | None = None,
    ) -> None:
        """`port` is the listener type used in logs and metrics. `middlewares` run before the
        application's own."""
        app.middlewares[:0] = middlewares
        app[PORT] = self._port = port
        samples = (each.sample for each in middlewares if isinstance(each, TracingMiddleware))
        self.fast_path = FastPath(port, next(samples, None))
        self._slow_requests = slow_requests or SlowRequestLog()
        self._site: Site | None = None
        app.on_shutdown.append(self._finish_requests)  # after the hooks that end blocking queries
        self._runner = web.AppRunner(
            app,
            shutdown_timeout=STOP_GRACE_S,
            handler_cancellation=True,  # cancel the handler when the client disconnects
        )
        self._factory: ProtocolFactory | None = None
        self._listeners: list[ConnectionListener] = []

    async def prepare(self) -> Callable[[], asyncio.Protocol]:
        """Sets up the application and returns the protocol factory for HTTP/1 connections."""
        await self._runner.setup()
        app, server = self._runner.app, self._runner.server
        assert server is not None  # set between the runner's setup and cleanup
        full = limited_protocol_factory(
            server,
            access_log=None,
            logger=_LOG,
            # After a WebSocket handshake has failed, aiohttp must not serve further requests.
            keepalive_timeout=0 if DIRECT in app else IDLE_S,
            max_line_size=HEAD_BYTES_MAX,
            max_field_size=HEAD_BYTES_MAX,
            lingering_time=LINGER_S,
            # aiohttp would decompress every body on the event loop, even one that is never read.
            # Handlers decompress on demand with `kvstore.frontends.http.bodies`.
            auto_decompress=False,
        )
        site = self._site = Site(app, _handler_of(app), self.fast_path, self._slow_requests)
        http1 = Http1Context(full, IDLE_S, LINGER_S, [])
        self._factory = lambda: FlowControl(
            HttpConnection(site, http1) if DIRECT in app else full()
        )
        return self._factory

    def stream_protocol(self, stream: HttpStream) -> asyncio.Protocol:
        """Returns the protocol that serves a request on an HTTP/2 stream."""
        assert self._site is not None  # see `prepare`
        return FlowControl(Http2Protocol(self._site, stream))

    async def start(
        self,
        sockets: Sequence[socket.socket],
        wrap: Callable[[ProtocolFactory], ProtocolFactory] | None = None,
    ) -> None:
        """Starts serving on additional sockets. `wrap` wraps the protocol factory, to add TLS."""
        assert self._factory is not None  # see `prepare`
        factory = self._factory if wrap is None else wrap(self._factory)
        self._listeners.append(ConnectionListener(self._port, factory, sockets))

    async def stop(self) -> None:
        """Closes the listeners and waits up to one second for in-flight requests."""
        for listener in self._listeners:
            listener.close()
        self.fast_path.close()
        await self._runner.cleanup()

    async def _finish_requests(self, _app: web.Application) -> None:
        connections = set() if self._site is None else self._site.connections
        for each in list(connections):
            if each.task is None:
                each.close()
        if tasks := [each.task for each in connections if each.task is not None]:
            await asyncio.wait(tasks, timeout=STOP_GRACE_S)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=STOP_GRACE_S)
