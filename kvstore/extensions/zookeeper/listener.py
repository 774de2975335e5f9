"""Accepts ZooKeeper connections, and does the work that they share."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.api.tcp_listener import TcpListener
from kvstore.base.network.listeners import MakeProtocol
from kvstore.extensions.zookeeper.access import AccessPolicy
from kvstore.extensions.zookeeper.commands import FourLetterCommands
from kvstore.extensions.zookeeper.connection import Connection
from kvstore.extensions.zookeeper.metrics import ZooKeeperMetrics
from kvstore.extensions.zookeeper.server import ZooKeeperServer

_LOG = logging.getLogger(__name__)
_SWEEP_S: Final = 1.0
_WARNING_INTERVAL_S: Final = 10.0


class ZooKeeperListener:
    """Connects sockets to a `ZooKeeperServer`."""

    def __init__(self, context: ExtensionContext, server: ZooKeeperServer) -> None:
        self.server = server
        self.policy = AccessPolicy(context, server.settings)
        self.metrics = ZooKeeperMetrics(server)
        self.run_command: Callable[[str], Awaitable[str]] = FourLetterCommands(context, self).run
        self.connections: dict[Connection, None] = {}
        self.ports: dict[bool, int] = {}
        """The first plaintext (False) and TLS (True) port."""
        self._loop = asyncio.get_running_loop()
        self._listeners: list[TcpListener] = []
        self._unflushed: list[Connection] = []
        self._warned_at: dict[str, float] = {}
        self._stopped = False
        self._sweep_timer = self._loop.call_later(_SWEEP_S, self._sweep)
        context.access.subscribe(self._on_auth_change)
        if server.settings.required_schemes and not self.policy.enabled:
            _LOG.warning(
                "ZooKeeper clients must authenticate, but the etcd API gives its clients the same "
                "nodes while authentication is disabled; run `kvstore auth enable`"
            )

    def listen(self, open_listener: Callable[[MakeProtocol], TcpListener]) -> None:
        """Starts accepting connections, and takes ownership of the listener."""
        listener = open_listener(partial(Connection, self))
        self._listeners.append(listener)
        self.ports = listener.ports | self.ports

    def add(self, connection: Connection) -> None:
        """Tracks a new connection."""
        self.connections[connection] = None
        if self._stopped:
            connection.abort()

    async def stop(self) -> None:
        """Closes all connections. Their sessions continue on other members."""
        self._stopped = True
        self._sweep_timer.cancel()
        for listener in self._listeners:
            listener.close()
        for connection in list(self.connections):
            connection.flush()
            connection.abort()
        # The transports need one event loop iteration to finish closing.
        await asyncio.sleep(0)

    def flush_soon(self, connection: Connection) -> None:
        """Flushes a connection after the current callback, together with all others."""
        if not self._unflushed:
            self._loop.call_soon(self._flush)
        self._unflushed.append(connection)

    def _flush(self) -> None:
        connections, self._unflushed = self._unflushed, []
        for connection in connections:
            connection.flush()

    def warn(self, address: str, message: str) -> None:
        """Logs a client's mistake. Messages that start alike are rate-limited together."""
        now, kind = monotonic(), message.partition(" ")[0]
        if now - self._warned_at.get(kind, float("-inf")) >= _WARNING_INTERVAL_S:
            self._warned_at[kind] = now
            _LOG.warning("ZooKeeper client %s: %s", address or "on a local socket", message)

    def _on_auth_change(self) -> None:
        for connection in list(self.connections):
            connection.auth_changed()

    def _sweep(self) -> None:
        self._sweep_timer = self._loop.call_later(_SWEEP_S, self._sweep)
        now, stale = monotonic(), self.policy.stale
        for connection in list(self.connections):
            if stale:
                connection.abort()
            else:
                connection.check_limits(now)
