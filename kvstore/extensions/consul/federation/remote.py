"""Client for one remote datacenter's Consul API.

A server has failed if it does not respond, returns a 5xx status or reports that it has no leader.
It then moves to the end of the list, and a read-only request fails over to the next server. A write
is sent only once, on a new connection, because the server may be about to close an idle one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import ssl
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

from kvstore.base.network.name_lookups import connect_async
from kvstore.base.supervisor import Supervisor
from kvstore.extensions.consul.federation.connection import Connection
from kvstore.extensions.consul.federation.credentials import TlsContextLoader, read_token
from kvstore.extensions.consul.limits import (
    CONNECT_TIMEOUT_S,
    IDLE_CONNECTIONS_MAX,
    IDLE_S,
    MEASURE_TIMEOUT_S,
    PROBE_INTERVAL_S,
    REQUESTS_MAX,
    RESPONSE_TIMEOUT_S,
)
from kvstore.security.handshake_errors import describe_error

_LOG = logging.getLogger(__name__)
_SAFE: Final = frozenset(("GET", "HEAD", "OPTIONS"))
_READY_PATH: Final = "/v1/status/leader"
"""A cheap endpoint that needs no token."""
_READY_BYTES_MAX: Final = 4096


class DatacenterUnreachableError(ConnectionError):
    """No response was received. The message gives the cause and whether the request may have been
    executed."""


class _Server:
    """A remote server and its idle connections."""

    __slots__ = ("host", "idle", "name", "port", "secure", "url")

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.url = url
        self.name = url.partition("://")[2]
        """The value of the Host header."""
        self.host = parts.hostname or ""
        self.port = parts.port or 0
        self.secure = parts.scheme == "https"
        self.idle: deque[Connection] = deque()


class RemoteDatacenter:
    """A remote datacenter. Send requests with `request`, and call `close` at shutdown."""

    def __init__(
        self,
        name: str,
        urls: Sequence[str],
        tls_contexts: TlsContextLoader,
        supervisor: Supervisor,
        token_file: str = "",
    ) -> None:
        self.name = name
        self.round_trip_s: float | None = None
        """The last measured round-trip time, or None if unmeasured or unreachable."""
        self.succeeded = 0
        self.failed = 0
        self._servers = [_Server(url) for url in urls]
        """Ordered with the most recently failed server last."""
        self._tls_contexts = tls_contexts
        self._supervisor = supervisor
        self._token_file = token_file
        self._open: set[Connection] = set()
        self.is_unreachable = False
        """Whether the last request failed on every server."""
        self._is_probing = False
        self._probed_at = -math.inf
        self._closed = False

    @asynccontextmanager
    async def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        *,
        timeout_s: float = RESPONSE_TIMEOUT_S,
    ) -> AsyncIterator[Connection]:
        """Sends a request and yields the connection once the response headers are in. Leaving the
        context discards any unread body.

        `target` is the encoded path and query. Raises `DatacenterUnreachableError`.
        """
        with ExitStack() as stack:
            yield await self._send_with_failover(stack, method, target, headers, body, timeout_s)

    async def measure(self) -> None:
        """Measures the round-trip time of a request."""
        try:
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                for _ in range(2):  # the first request may include connection setup
                    started = _now()
                    async with self.request("GET", _READY_PATH, {}) as connection:
                        took_s = _now() - started
                        await connection.body(_READY_BYTES_MAX)
        except OSError:
            self.round_trip_s = None
        else:
            self.round_trip_s = took_s

    def probe_soon(self) -> None:
        """Starts a background probe of an unreachable datacenter, unless one ran recently."""
        if not self._is_probing and _now() > self._probed_at + PROBE_INTERVAL_S:
            self._is_probing, self._probed_at = True, _now()
            self._supervisor.start_once("probes", self._probe)

    async def _probe(self) -> None:
        try:
            async with self.request("GET", _READY_PATH, {}, timeout_s=PROBE_INTERVAL_S):
                pass
        except DatacenterUnreachableError:
            pass  # already counted in the metrics
        finally:
            self._is_probing = False

    async def token(self) -> str:
        """Returns the token for this member's own requests, or "". Raises `UnusableFileError`."""
        return await read_token(self._token_file)

    def close(self) -> None:
        """Closes all connections. In-flight requests fail with an error."""
        self._closed = True
        for connection in list(self._open):
            connection.close()

    # ---- requests ------------------------------------------------------------------------

    async def _send_with_failover(
        self,
        stack: ExitStack,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        timeout_s: float,
    ) -> Connection:
        """If all servers fail, returns the response with the lowest status, such as stale data.
        `stack` releases the connections."""
        if self._closed:
            raise DatacenterUnreachableError("this member is shutting down")
        if len(self._open) >= REQUESTS_MAX:
            raise DatacenterUnreachableError(
                f"too many in-flight requests to {self.name} (limit {REQUESTS_MAX})"
            )
        errors = []
        responses: dict[int, Connection] = {}
        for server in list(self._servers):
            request = encode_request(method, target, {"Host": server.name, **headers}, body)
            connection = None
            try:
                connection = await self._acquire(server, fresh=method not in _SAFE)
                connection = await self._send(server, connection, request, method, timeout_s)
            except OSError as error:
                self._demote(server)
                errors.append(f"{server.url}: {describe_os_error(error)}")
                if connection is not None and method not in _SAFE:
                    self.failed += 1
                    raise DatacenterUnreachableError(
                        f"{errors[-1]}; the request may or may not have been executed"
                    ) from None
                continue
            stack.callback(self._release, server, connection)
            status, fields = await connection.head()
            is_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR
            if not is_error and has_leader(fields):
                return self._succeeded(connection)
            self._demote(server)
            responses.setdefault(status, connection)
            # A blocking query has used up its wait time, and its client sends the next one anyway.
            if method not in _SAFE or (timeout_s > RESPONSE_TIMEOUT_S and not is_error):
                break
        if responses:
            return self._succeeded(responses[min(responses)])
        self.failed += 1
        reason = "; ".join(errors)
        if not self.is_unreachable and not self._closed:
            self.is_unreachable = True
            self._probed_at = _now()
            _LOG.warning("datacenter %s is unreachable: %s", self.name, reason)
        raise DatacenterUnreachableError(reason)

    def _demote(self, server: _Server) -> None:
        self._servers.sort(key=lambda each: each is server)

    def _succeeded(self, connection: Connection) -> Connection:
        self.succeeded += 1
        if self.is_unreachable:
            self.is_unreachable = False
            _LOG.info("datacenter %s is reachable again", self.name)
        return connection

    async def _send(
        self,
        server: _Server,
        connection: Connection,
        request: bytes,
        method: str,
        timeout_s: float,
    ) -> Connection:
        """Sends the request and waits for the response headers. Raises OSError."""
        while True:
            try:
                connection.send(request, is_head=method == "HEAD")
                await connection.head(timeout_s)
            except BaseException as error:
                self._drop(connection)
                if connection.reused and isinstance(error, ConnectionError) and not self._closed:
                    # The server closed the idle connection just as it was reused.
                    connection = await self._acquire(server, fresh=True)
                    continue
                raise
            return connection

    # ---- connections -----------------------------------------------------------------------

    async def _acquire(self, server: _Server, *, fresh: bool) -> Connection:
        """Returns an idle connection or opens a new one. Raises OSError."""
        oldest = _now() - IDLE_S
        while server.idle and not fresh:
            connection = server.idle.pop()
            if connection.is_free and connection.idle_since > oldest:
                return connection
            self._drop(connection)
        context = await self._tls_contexts.context() if server.secure else None
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            connection = await connect_async(Connection, server.host, server.port, context)
        self._open.add(connection)
        return connection

    def _release(self, server: _Server, connection: Connection) -> None:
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


def has_leader(headers: Mapping[str, str]) -> bool:
    """Returns False if a response reports that its server has no leader."""
    return headers.get("x-consul-knownleader") != "false"


def _now() -> float:
    return asyncio.get_running_loop().time()


def encode_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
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


def describe_os_error(error: OSError) -> str:
    """Returns a short description of a connection error."""
    if isinstance(error, ssl.SSLError):
        return describe_error(error)
    if isinstance(error, TimeoutError) and not error.args:
        return f"connect timed out after {CONNECT_TIMEOUT_S:g} s"
    if error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or type(error).__name__
