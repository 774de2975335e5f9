"""Serves a method table over HTTP/2 on TCP and Unix sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path

from kvstore.base.network.listeners import ConnectionListener
from kvstore.frontends.grpc import limits as api_limits
from kvstore.frontends.grpc.address import bind
from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.http2 import limits
from kvstore.frontends.grpc.http2.client_socket import ProtocolFactory, ServerState
from kvstore.frontends.grpc.http2.deadlines import Deadlines
from kvstore.frontends.grpc.http2.dispatch import Dispatcher


class Http2Transport:
    """An HTTP/2 server for one method table. Call `listen` for each address, then `start`, and
    finally `stop`.

    `min_client_ping_ms` is the minimum interval between client pings; 0 means no limit.
    `http_protocol` serves HTTP/1 connections and non-gRPC HTTP/2 requests. If it is None, they are
    rejected.
    """

    def __init__(
        self,
        table: MethodTable,
        *,
        max_request_bytes: int,
        max_concurrent_streams: int = limits.STREAMS_PER_CONNECTION,
        keepalive_time_ms: int = 7_200_000,
        keepalive_timeout_ms: int = 20_000,
        min_client_ping_ms: int = 0,
        http_protocol: ProtocolFactory | None = None,
    ) -> None:
        self._table = table
        self._max_message_bytes = max_request_bytes + api_limits.REQUEST_OVERHEAD_BYTES
        self._new_server = partial(
            ServerState,
            max_streams=max_concurrent_streams,
            keepalive_s=keepalive_time_ms / 1000,
            keepalive_timeout_s=keepalive_timeout_ms / 1000,
            http_protocol=http_protocol,
            min_ping_s=min_client_ping_ms / 1000,
        )
        self._http_protocol = http_protocol
        self._bound: list[tuple[ProtocolFactory, list[socket.socket]]] = []
        """Sockets that are bound but not yet serving."""
        self._listeners: list[ConnectionListener] = []
        self._paths: list[Path] = []
        self._server: ServerState | None = None

    def _server_state(self) -> ServerState:
        if self._server is None:
            loop = asyncio.get_running_loop()
            deadlines = Deadlines(loop.time, loop.call_later)
            self._server = self._new_server(
                Dispatcher(self._table, self._max_message_bytes, deadlines, self._http_protocol)
            )
            self._table.traffic.append(self._server.traffic)
        return self._server

    async def listen(
        self, target: str, wrap: Callable[[ProtocolFactory], ProtocolFactory] | None = None
    ) -> list[str]:
        """Binds `unix:/path` or every address of `host:port`, and returns the bound addresses.

        `wrap` wraps the protocol factory, to add TLS. Raises ListenError.
        """
        server = self._server_state()
        connect: ProtocolFactory = server.connect if wrap is None else wrap(server.connect)
        bound = await bind(target)
        self._bound.append((connect, list(bound.values())))
        if target.startswith("unix:"):
            self._paths.append(Path(target.removeprefix("unix:")))
        return list(bound)

    async def start(self) -> None:
        """Starts accepting connections."""
        for connect, listeners in self._bound:
            self._listeners.append(ConnectionListener("grpc", connect, listeners))
        self._bound.clear()

    async def stop(self, grace_s: float) -> None:
        """Stops accepting calls, waits up to `grace_s` seconds for open ones, and then fails
        them."""
        for acceptor in self._listeners:
            acceptor.close()
        for _, listeners in self._bound:
            for listener in listeners:
                listener.close()
        for path in self._paths:
            path.unlink(missing_ok=True)
        if self._server is not None:
            await self._server.stop(grace_s)
