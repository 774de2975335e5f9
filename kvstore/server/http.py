"""The HTTP servers of a member: startup probes, and its own endpoints.

HTTP becomes available shortly after gRPC, because its modules load slowly. The ports are already
listening in the meantime, so early connections wait instead of being refused. The server reports
readiness once HTTP responds.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from kvstore.api.additions import Routes
from kvstore.base.async_import import load
from kvstore.base.network.listeners import BACKLOG
from kvstore.base.network.origins import OriginPolicy
from kvstore.base.tasks import cancel_and_wait
from kvstore.frontends.grpc.http2.http_stream import HttpStream
from kvstore.security.settings import TlsWrapper
from kvstore.server.binding import Listener, Ports, tls_wrapper
from kvstore.server.server_parts import ServerParts
from kvstore.store.member.member import Member

if TYPE_CHECKING:
    from kvstore.frontends.etcd_json.api import EtcdJsonApi
    from kvstore.frontends.http.server import HttpServer


_LOG = logging.getLogger(__name__)
_WAITING_BYTES_MAX = 64 * 1024
"""The maximum bytes buffered for an early connection before reading is paused."""
_QUICK_START_S: Final = 1.0
"""The startup probe server runs only if the startup takes longer than this."""


class HttpServers:
    """The main HTTP server and the metrics-only server."""

    def __init__(self, parts: ServerParts) -> None:
        self._config = parts.config
        self._parts = parts
        self._servers: list[HttpServer] = []
        self._routes: list[Routes] = []
        self._connect: Callable[[], asyncio.Protocol] | None = None
        self._waiting: dict[_EarlyConnection, HttpStream | None] = {}
        self._opening: asyncio.Task[None] | None = None

    def open(self, ports: Ports) -> asyncio.Task[None]:
        """Starts listening on the bound sockets, and returns the task that loads the handlers.

        The task ends when all endpoints respond, or when it has logged a failure.
        """
        for listener, _ in (*ports.http, *ports.metrics):
            listener.listen(BACKLOG)
        self._opening = asyncio.create_task(self._open(ports))
        self._opening.add_done_callback(_log_failure)
        return self._opening

    def connect(self, stream: HttpStream | None = None) -> asyncio.Protocol:
        """Returns the protocol for an HTTP/2 stream of a client port or, by default, for an HTTP/1
        connection."""
        if self._connect is None:
            waiting = _EarlyConnection()
            self._waiting[waiting] = stream
            return waiting
        main_server = self._servers[0]
        return self._connect() if stream is None else main_server.stream_protocol(stream)

    async def _open(self, ports: Ports) -> None:
        await load("kvstore.frontends.http.server", "kvstore.frontends.http.app")
        if self._config.json_api:
            await load("kvstore.frontends.etcd_json.api")
            self._routes.append(self._make_json())
        for open_routes in self._parts.additions.http_routes:
            self._routes.append(await open_routes())
        main_server, metrics_server = self._make()
        self._servers = [main_server, metrics_server]
        self._connect = await main_server.prepare()
        for waiting, stream in self._waiting.items():
            waiting.hand_over(partial(self.connect, stream))
        self._waiting.clear()
        await _serve(main_server, ports.http, self._parts.tls_acceptor("http"))
        await metrics_server.prepare()
        await _serve(metrics_server, ports.metrics, self._parts.tls_acceptor("http"))

    def _make_json(self) -> EtcdJsonApi:
        from kvstore.frontends.etcd_json.api import EtcdJsonApi

        max_request_bytes = self._config.grpc.max_request_bytes
        return EtcdJsonApi(self._parts.api.table, max_request_bytes, self._auth_enabled)

    def _auth_enabled(self) -> bool:
        return self._parts.api.authenticator.auth.enabled

    def _make(self) -> tuple[HttpServer, HttpServer]:
        """Creates the main server and the metrics-only server."""
        from kvstore.frontends.http.app import make_app
        from kvstore.frontends.http.collectors import (
            AccountCollector,
            HealthCollector,
            MemberCollector,
            OsCollector,
            PortsCollector,
        )
        from kvstore.frontends.http.health import HealthChecks
        from kvstore.frontends.http.server import HttpServer

        config, member, metrics = self._config, self._parts.member, self._parts.metrics
        for collector in (
            self._parts.api.collector,
            MemberCollector(member),
            HealthCollector(metrics),
            OsCollector(),
            PortsCollector(),
            AccountCollector(member),
        ):
            metrics.registry.register(collector)
        request_s = 5.0 + 2 * config.member.election_ms / 1000
        checks = HealthChecks(member, metrics, request_s)
        extra_handlers = [handler for each in self._routes for handler in each.handlers]
        main_server, metrics_server = (
            HttpServer(
                make_app(
                    member,
                    metrics,
                    checks,
                    policy=config.origin_policy,
                    requires_login=self._auth_enabled,
                    with_version=is_main,
                    extra_routes=extra_handlers if is_main else (),
                    cache=self._parts.registry.service.catalog.responses if is_main else None,
                ),
                port,
                self._parts.additions.middlewares if is_main else (),
                self._parts.api.table.slow_requests,
            )
            for port, is_main in (("http", True), ("metrics", False))
        )
        return main_server, metrics_server

    def cancel_requests(self) -> None:
        """Cancels in-flight API requests and rejects new ones. Other endpoints keep responding."""
        for each in self._routes:
            each.stop()

    async def stop(self) -> None:
        """Closes all servers and connections."""
        await cancel_and_wait(self._opening)
        for waiting in self._waiting:
            waiting.close()
        for server in self._servers:
            await server.stop()


async def _serve(server: HttpServer, listeners: Sequence[Listener], tls: TlsWrapper | None) -> None:
    for listener, url in listeners:
        await server.start([listener], tls_wrapper(url, tls))


def _log_failure(opening: asyncio.Task[None]) -> None:
    if not opening.cancelled() and (error := opening.exception()) is not None:
        _LOG.error("failed to start the HTTP server; please report this error", exc_info=error)


class _EarlyConnection(asyncio.Protocol):
    """A connection or stream that was accepted before its server was ready."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._data = b""
        self._eof = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement asyncio.Transport but do not inherit from it.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if self._transport is not None and len(self._data) > _WAITING_BYTES_MAX:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        self._eof = True
        return True

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None

    def hand_over(self, connect: Callable[[], asyncio.Protocol]) -> None:
        """Hands the connection over to its server."""
        transport, self._transport = self._transport, None
        if transport is None or transport.is_closing():
            return
        protocol = connect()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        transport.resume_reading()
        if self._data:
            protocol.data_received(self._data)
        if self._eof and not protocol.eof_received():
            transport.close()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def serving_probes(
    member: Member,
    listeners: Sequence[Listener],
    tls: TlsWrapper | None,
    policy: OriginPolicy,
    waits_for: Callable[[], str],
    *,
    has_started: bool,
) -> contextlib.AbstractAsyncContextManager[None]:
    """Serves health probes on the bound sockets while the context is active, and leaves them open.

    An initial member may wait hours for its peers, and a large store may need a rebuild. Liveness
    probes must pass meanwhile, so that the process is not killed. If the member `has_started`,
    /metrics is served too.
    """
    started_member = member if has_started else None
    needs_peers = partial(_needs_peers, member, has_started=has_started)
    serve = partial(_serve_probes, listeners, tls, policy, waits_for, needs_peers, started_member)
    return member.supervisor.running("startup probes", serve)


def _needs_peers(member: Member, *, has_started: bool) -> bool:
    """Returns whether the rest of a member's startup may depend on other members."""
    if len(member.config.initial_cluster) > 1:
        return True
    return len(member.machine.members) > 1 if has_started else bool(member.waits_for)


async def _serve_probes(
    listeners: Sequence[Listener],
    tls: TlsWrapper | None,
    policy: OriginPolicy,
    waits_for: Callable[[], str],
    needs_peers: Callable[[], bool],
    member: Member | None,
) -> None:
    await asyncio.sleep(_QUICK_START_S)
    await load("kvstore.frontends.http.server", "kvstore.frontends.http.app")
    from kvstore.frontends.http.app import make_starting_app
    from kvstore.frontends.http.server import HttpServer

    server = HttpServer(make_starting_app(policy, waits_for, needs_peers, member))
    try:
        await server.prepare()
        # Serve on duplicates of the sockets. After these are closed, new connections wait in the
        # accept queue for the main server.
        await _serve(server, [(each.dup(), url) for each, url in listeners], tls)
        await asyncio.Event().wait()
    finally:
        await server.stop()
