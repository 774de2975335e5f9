"""Serves an application on bound sockets and on the connections and streams that the gRPC listener
hands over."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.slow_requests import SlowRequestLog
from kvstore.frontends.grpc.http2.http_stream import HttpStream
from kvstore.frontends.http.application import Application, Middleware, TracingMiddleware
from kvstore.frontends.http.connection import HttpConnection
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.handler_batch import HandlerBatch
from kvstore.frontends.http.http2 import Http2Protocol
from kvstore.frontends.http.site import Site
from kvstore.registry.response_cache import ResponseCache

ProtocolFactory = Callable[[], asyncio.Protocol]

STOP_GRACE_S = 1.0
"""Time that in-flight requests get to finish during shutdown."""
IDLE_S = 75.0
"""Idle timeout of keep-alive connections."""


class HttpServer:
    """Serves one application, and owns the sockets passed to `start`.

    Call `prepare`, then `start`, and finally `stop`.
    """

    def __init__(
        self,
        app: Application,
        port: str = "http",
        middlewares: Sequence[Middleware] = (),
        slow_requests: SlowRequestLog | None = None,
    ) -> None:
        """`port` is the listener type used in logs and metrics. `middlewares` run before the
        application's own."""
        self.app = app
        handler = app.handler
        for middleware in reversed((*middlewares, *app.middlewares)):
            handler = middleware(handler)
        samples = (each.sample for each in middlewares if isinstance(each, TracingMiddleware))
        self.site = Site(
            port,
            handler,
            next(samples, None),
            app.cache or ResponseCache(),
            slow_requests or SlowRequestLog(),
        )
        self._batch = HandlerBatch()
        self._lifespan = AsyncExitStack()
        self._listeners: list[ConnectionListener] = []

    async def prepare(self) -> ProtocolFactory:
        """Starts the application, and returns the protocol factory for HTTP/1 connections."""
        await self._lifespan.enter_async_context(self.app.lifespan())
        return self._connect

    def _connect(self) -> asyncio.Protocol:
        return FlowControl(HttpConnection(self.site, self._batch, IDLE_S))

    def stream_protocol(self, stream: HttpStream) -> asyncio.Protocol:
        """Returns the protocol that serves a request on an HTTP/2 stream."""
        return FlowControl(Http2Protocol(self.site, stream))

    async def start(
        self,
        sockets: Sequence[socket.socket],
        wrap: Callable[[ProtocolFactory], ProtocolFactory] | None = None,
    ) -> None:
        """Starts serving on additional sockets. `wrap` wraps the protocol factory, to add TLS."""
        factory = self._connect if wrap is None else wrap(self._connect)
        self._listeners.append(ConnectionListener(self.site.port, factory, sockets))

    async def stop(self) -> None:
        """Closes the listeners, responds to the parked queries, waits up to one second for
        in-flight requests, and stops the application."""
        for listener in self._listeners:
            listener.close()
        self.site.close()
        self._batch.run()
        await self._finish_requests()
        await self._lifespan.aclose()

    async def _finish_requests(self) -> None:
        connections = self.site.connections
        for each in list(connections):
            if each.task is None:
                each.close()
        if tasks := [each.task for each in connections if each.task is not None]:
            await asyncio.wait(tasks, timeout=STOP_GRACE_S)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=STOP_GRACE_S)
