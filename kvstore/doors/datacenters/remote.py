"""Client for one remote datacenter's Consul API. Uses the first reachable server.

Read-only requests fail over to the next server. A write is sent only once, on a new connection,
because the server may be about to close an idle one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import ssl
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final
from urllib.parse import urlsplit

from kvstore.doors.datacenters.connection import Connection
from kvstore.doors.datacenters.limits import (
    AWAY_S,
    CONNECT_S,
    IDLE_CONNECTIONS_MAX,
    IDLE_S,
    MEASURE_S,
    PATIENCE_S,
    REQUESTS_MAX,
)
from kvstore.doors.datacenters.trust import Trust, read_token
from kvstore.security.handshake_errors import cause

__all__ = ("Remote", "Unreachable")

_LOG = logging.getLogger(__name__)
_SAFE: Final = frozenset(("GET", "HEAD", "OPTIONS"))
_TRY_ANOTHER: Final = frozenset((502, 503, 504))
"""Statuses from a server, or a proxy in front of it, that is temporarily unavailable."""
_READY_PATH: Final = "/v1/status/leader"
"""A cheap endpoint that needs no token."""
_READY_BYTES_MAX: Final = 4096


class Unreachable(ConnectionError):  # noqa: N818
    """No response was received. The message gives the cause and whether the request may have been
    executed."""


class _Server:
    """A remote server and its idle connections."""

    __slots__ = ("host", "idle", "port", "secure", "url")

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.url = url
        self.host = parts.hostname or ""
        self.port = parts.port or 0
        self.secure = parts.scheme == "https"
        self.idle: deque[Connection] = deque()

    @property
    def name(self) -> str:
        """The value of the Host header."""
        return self.url.partition("://")[2]


class Remote:
    """A remote datacenter. Send requests with `ask`, and call `close` at shutdown."""

    def __init__(self, name: str, urls: Sequence[str], trust: Trust, token_file: str = "") -> None:
        self.name = name
        self.round_trip_s: float | None = None
        """The last measured round-trip time, or None if unmeasured or unreachable."""
        self.answered = 0
        self.failed = 0
        self._servers = [_Server(url) for url in urls]
        """Ordered with the most recently successful server first."""
        self._trust = trust
        self._token_file = token_file
        self._open: set[Connection] = set()
        self.is_away = False
        """Whether the last request failed on every server."""
        self._looking: asyncio.Task[None] | None = None
        self._looked_at = -math.inf
        self._closed = False

    @asynccontextmanager
    async def ask(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        *,
        patience_s: float = PATIENCE_S,
    ) -> AsyncIterator[Connection]:
        """Sends a request and yields the connection once the response headers are in. Leaving the
        context discards any unread body.

        `target` is the encoded path and query. Raises `Unreachable`.
        """
        server, connection = await self._ask(method, target, headers, body, patience_s)
        try:
            yield connection
        finally:
            self._let_go(server, connection)

    async def measure(self) -> None:
        """Measures the round-trip time of a request."""
        try:
            async with asyncio.timeout(MEASURE_S):
                for _ in range(2):  # the first request may include connection setup
                    began = _now()
                    async with self.ask("GET", _READY_PATH, {}) as connection:
                        took_s = _now() - began
                        await connection.body(_READY_BYTES_MAX)
        except OSError:
            self.round_trip_s = None
        else:
            self.round_trip_s = took_s

    def look_again(self) -> None:
        """Starts a background probe of an unreachable datacenter, unless one ran recently."""
        if self._looking is None and _now() > self._looked_at + AWAY_S and not self._closed:
            self._looked_at = _now()
            self._looking = asyncio.get_running_loop().create_task(self._look())

    async def _look(self) -> None:
        try:
            async with self.ask("GET", _READY_PATH, {}, patience_s=AWAY_S):
                pass
        except Unreachable:
            pass  # already counted in the metrics
        finally:
            self._looking = None

    async def token(self) -> str:
        """Returns the token for this member's own requests, or "". Raises `UnusableFile`."""
        return await read_token(self._token_file)

    def close(self) -> None:
        """Closes all connections. In-flight requests fail with an error."""
        self._closed = True
        if self._looking is not None:
            self._looking.cancel()
        for connection in list(self._open):
            connection.close()

    # ---- requests ------------------------------------------------------------------------

    async def _ask(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes, patience_s: float
    ) -> tuple[_Server, Connection]:
        if self._closed:
            raise Unreachable("this member is shutting down")
        if len(self._open) >= REQUESTS_MAX:
            raise Unreachable(f"too many in-flight requests to {self.name} (limit {REQUESTS_MAX})")
        problems = []
        servers = list(self._servers)
        last = servers[-1]
        for server in servers:
            request = _request(method, target, {"Host": server.name, **headers}, body)
            try:
                connection = await self._connected(server, fresh=method not in _SAFE)
            except OSError as error:
                problems.append(f"{server.url}: {_said(error)}")
                continue
            try:
                connection = await self._answered(server, connection, request, method, patience_s)
            except OSError as error:
                problems.append(f"{server.url}: {_said(error)}")
                if method not in _SAFE:
                    self.failed += 1
                    raise Unreachable(
                        f"{problems[-1]}; the request may or may not have been executed"
                    ) from None
                continue
            status = (await connection.head()).status
            if status in _TRY_ANOTHER and method in _SAFE and server is not last:
                problems.append(f"{server.url}: {status}")
                self._drop(connection)
                continue
            self._succeeded(server)
            return server, connection
        self.failed += 1
        why = "; ".join(problems)
        if not self.is_away and not self._closed:
            self.is_away = True
            self._looked_at = _now()
            _LOG.warning("datacenter %s is unreachable: %s", self.name, why)
        raise Unreachable(why)

    def _succeeded(self, server: _Server) -> None:
        self.answered += 1
        if self._servers[0] is not server:
            self._servers.remove(server)
            self._servers.insert(0, server)
        if self.is_away:
            self.is_away = False
            _LOG.info("datacenter %s is reachable again", self.name)

    async def _answered(
        self,
        server: _Server,
        connection: Connection,
        request: bytes,
        method: str,
        patience_s: float,
    ) -> Connection:
        """Sends the request and waits for the response headers. Raises OSError."""
        while True:
            try:
                connection.send(request, is_head=method == "HEAD")
                await connection.head(patience_s)
            except BaseException as error:
                self._drop(connection)
                if connection.used and isinstance(error, ConnectionError) and not self._closed:
                    # The server closed the idle connection just as it was reused.
                    connection = await self._connected(server, fresh=True)
                    continue
                raise
            return connection

    # ---- connections -----------------------------------------------------------------------

    async def _connected(self, server: _Server, *, fresh: bool) -> Connection:
        """Returns an idle connection or opens a new one. Raises OSError."""
        oldest = _now() - IDLE_S
        while server.idle and not fresh:
            connection = server.idle.pop()
            if connection.is_free and connection.idle_since > oldest:
                return connection
            self._drop(connection)
        context = await self._trust.context() if server.secure else None
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(CONNECT_S):
            _, connection = await loop.create_connection(
                Connection, server.host, server.port, ssl=context
            )
        self._open.add(connection)
        return connection

    def _let_go(self, server: _Server, connection: Connection) -> None:
        if not connection.is_free or self._closed:
            self._drop(connection)
            return
        connection.idle_since = _now()
        server.idle.append(connection)
        if len(server.idle) > IDLE_CONNECTIONS_MAX:
            self._drop(server.idle.popleft())

    def _drop(self, connection: Connection) -> None:
        self._open.discard(connection)
        connection.close()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Serializes a request."""
    lines = [
        f"{method} {target} HTTP/1.1",
        *(f"{name}: {value}" for name, value in headers.items()),
    ]
    if body or method not in _SAFE:
        lines.append(f"Content-Length: {len(body)}")
    for line in lines:
        if "\r" in line or "\n" in line:
            raise ValueError(f"request line or header contains a line break: {line!r:.80}")
    return "\r\n".join((*lines, "", "")).encode("utf-8", "surrogateescape") + body


def _said(error: OSError) -> str:
    """Returns a short description of a connection error."""
    if isinstance(error, ssl.SSLError):
        return cause(error)
    if isinstance(error, TimeoutError) and not error.args:
        return f"connect timed out after {CONNECT_S:g} s"
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or type(error).__name__
