"""All HTTP of a server: probes while it starts, its own endpoints, and other registries' APIs.

Our own endpoints answer a moment later than gRPC, because their library takes longest to load.
Connections that come in before that are not refused: the ports listen, and what arrives waits.
The server says that it is ready once they answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import logging
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Final, cast

from kvstore.base.entrances import BACKLOG
from kvstore.base.loading import load
from kvstore.base.metrics import Metrics
from kvstore.doors.grpc.services.registration import Api
from kvstore.security.settings import Doorkeeper
from kvstore.server.config import ServerConfig
from kvstore.server.grpc import door_before
from kvstore.server.urls import ListenUrl
from kvstore.store.node.node import Node

if TYPE_CHECKING:
    from aiohttp.web import Request

    from kvstore.doors.http.server import HttpServer
    from kvstore.doors.http.surroundings import Surroundings
    from kvstore.doors.json.door import JsonDoor
    from kvstore.doors.web.door import PageDoor

__all__ = (
    "DoorServers",
    "HttpDoors",
    "answering_probes",
)

Listener = tuple[socket.socket, ListenUrl]
"""A bound socket, and the URL for which it was bound."""

_LOG = logging.getLogger(__name__)
_WAITING_BYTES_MAX = 64 * 1024
"""One connection may have this much waiting; the rest stays with the sender."""
_REGISTRY_APPS: Final = {
    "listen-consul": "kvstore.doors.consul.app",
    "listen-eureka": "kvstore.doors.eureka.app",
}
"""The module for each flag. Its `make_app` gets the surroundings."""
_QUICK_START_S: Final = 1.0
"""A start that takes no longer than this needs no pages of its own."""


class HttpDoors:
    """The servers of all HTTP endpoints, and of the endpoints for measurements alone."""

    def __init__(
        self,
        config: ServerConfig,
        node: Node,
        metrics: Metrics,
        api: Api,
        surroundings: Callable[[], Surroundings],
    ) -> None:
        """`surroundings` is called once the library for HTTP is loaded."""
        self._config = config
        self._surroundings = surroundings
        self._node = node
        self._metrics = metrics
        self._api = api
        self._servers: list[HttpServer] = []
        self._json: JsonDoor | None = None
        self._page: PageDoor | None = None
        self._connect: Callable[[], asyncio.Protocol] | None = None
        self._waiting: list[_Waiting] = []
        self._opening: asyncio.Task[None] | None = None
        self._tls: Doorkeeper | None = None

    def open(
        self,
        plain: Sequence[Listener],
        measurements: Sequence[Listener],
        tls: Doorkeeper | None = None,
    ) -> None:
        """Listens on these bound sockets at once, and answers as soon as that is possible.

        `tls` is for the sockets of https URLs.
        """
        self._tls = tls
        for listener, _ in (*plain, *measurements):
            listener.listen(BACKLOG)
        self._opening = asyncio.get_running_loop().create_task(self._open(plain, measurements))
        self._opening.add_done_callback(_complain)

    async def opened(self) -> None:
        """Returns once every page answers, or the log says why none does."""
        if self._opening is not None:
            await asyncio.wait((self._opening,))

    def connect(self) -> asyncio.Protocol:
        """Makes the protocol for a connection that came in at a client port."""
        if self._connect is not None:
            return self._connect()
        self._waiting.append(waiting := _Waiting())
        return waiting

    async def _open(self, plain: Sequence[Listener], measurements: Sequence[Listener]) -> None:
        await load("kvstore.doors.http.server")
        await load("kvstore.doors.http.app")
        surroundings = self._surroundings()
        if self._config.json_api:
            await load("kvstore.doors.json.door")
            self._json = self._make_json(surroundings)
        await load("kvstore.doors.web.door")
        everything, some = self._make(surroundings)
        self._servers = [everything, some]
        self._connect = await everything.prepare()
        for waiting in self._waiting:
            waiting.go_on(self._connect)
        self._waiting.clear()
        await _serve(everything, plain, self._tls)
        await some.prepare()
        await _serve(some, measurements, self._tls)

    def _make_json(self, surroundings: Surroundings) -> JsonDoor:
        from kvstore.doors.http.foreign_pages import ForeignPages
        from kvstore.doors.json.door import JsonDoor

        config, identities = self._config, self._api.identities
        pages = ForeignPages(surroundings)

        def refuse(request: Request) -> str:
            """While authentication is on, a page needs a user's token, which no browser adds by
            itself. So foreign pages are refused only while it is off."""
            refusal = None if identities.auth.enabled else pages.refusal(request)
            return "" if refusal is None else f"{refusal[0]}; see --cors"

        return JsonDoor(
            self._api.table,
            config.grpc.max_request_bytes,
            config.cors,
            lambda: identities.auth.enabled,
            refuse,
        )

    def _make(self, surroundings: Surroundings) -> tuple[HttpServer, HttpServer]:
        """Makes a server of all endpoints, and one of those for measurements."""
        from kvstore.doors.http.app import make_app
        from kvstore.doors.http.collectors import (
            HealthCollector,
            NodeCollector,
            OsCollector,
            PortsCollector,
        )
        from kvstore.doors.http.health import HealthChecks
        from kvstore.doors.http.server import HttpServer
        from kvstore.doors.web.door import PageDoor

        config, metrics = self._config, self._metrics
        for collector in (
            self._api.collector,
            NodeCollector(self._node),
            HealthCollector(metrics),
            OsCollector(),
            PortsCollector(),
        ):
            metrics.registry.register(collector)
        request_s = 5.0 + 2 * config.node.election_ms / 1000
        checks = HealthChecks(self._node, metrics, request_s)
        self._page = PageDoor(surroundings)
        more = (*(() if self._json is None else self._json.handlers), *self._page.handlers)
        everything, some = (
            HttpServer(
                make_app(
                    self._node,
                    metrics,
                    checks,
                    hosts=config.host_whitelist,
                    origins=config.cors,
                    with_version=is_all,
                    more=more if is_all else (),
                ),
                port,
            )
            for port, is_all in (("http", True), ("metrics", False))
        )
        return everything, some

    def end_calls(self) -> None:
        """Ends the calls of the APIs and refuses new ones; the other pages still answer."""
        if self._json is not None:
            self._json.stop()
        if self._page is not None:
            self._page.stop()

    async def stop(self) -> None:
        """Closes all servers and connections."""
        if self._opening is not None:
            self._opening.cancel()
            await asyncio.wait((self._opening,))
        for waiting in self._waiting:
            waiting.close()
        for server in self._servers:
            await server.stop()


async def _serve(server: HttpServer, listeners: Sequence[Listener], tls: Doorkeeper | None) -> None:
    for listener, url in listeners:
        await server.start([listener], door_before(url, tls))


def _complain(opening: asyncio.Task[None]) -> None:
    if not opening.cancelled() and (error := opening.exception()) is not None:
        _LOG.error("HTTP is not served; please report it", exc_info=error)


class _Waiting(asyncio.Protocol):
    """A connection that came in before its server was ready."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports behave like asyncio.Transport, but are of another class.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._data += data
        if self._transport is not None and len(self._data) > _WAITING_BYTES_MAX:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None

    def go_on(self, connect: Callable[[], asyncio.Protocol]) -> None:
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

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class DoorServers:
    """The HTTP servers for clients of other registries. A registry that nobody has asked for
    is not even loaded."""

    def __init__(self, surroundings: Surroundings, tls: Doorkeeper | None) -> None:
        self._surroundings = surroundings
        self._tls = tls
        self._servers: list[HttpServer] = []

    async def open(self, flag: str, bound: Sequence[Listener]) -> None:
        """Serves the API of a flag on the sockets that were bound for it."""
        await load("kvstore.doors.http.server")
        await load(_REGISTRY_APPS[flag])
        from kvstore.doors.http.server import HttpServer

        app = importlib.import_module(_REGISTRY_APPS[flag]).make_app(self._surroundings)
        server = HttpServer(app, flag.removeprefix("listen-"))
        self._servers.append(server)
        await server.prepare()
        await _serve(server, bound, self._tls)

    async def stop(self) -> None:
        """Closes the servers. Clients that wait for news get an answer first."""
        for server in self._servers:
            await server.stop()


@contextlib.asynccontextmanager
async def answering_probes(
    listeners: Sequence[Listener],
    tls: Doorkeeper | None,
    hosts: Sequence[str],
    waits_for: Callable[[], str],
    node: Node | None = None,
) -> AsyncIterator[None]:
    """Answers probes on these bound sockets inside the context, and leaves the
    sockets open after it.

    A founder may wait for others for hours, and a large store may have to be rebuilt. A probe that
    only asks whether the process lives must not end it meanwhile. With a started `node`, /metrics
    is served too.
    """
    serving = asyncio.get_running_loop().create_task(
        _serve_probes(listeners, tls, hosts, waits_for, node)
    )
    try:
        yield
    finally:
        serving.cancel()
        await asyncio.gather(serving, return_exceptions=True)


async def _serve_probes(
    listeners: Sequence[Listener],
    tls: Doorkeeper | None,
    hosts: Sequence[str],
    waits_for: Callable[[], str],
    node: Node | None,
) -> None:
    await asyncio.sleep(_QUICK_START_S)
    await load("kvstore.doors.http.server")
    await load("kvstore.doors.http.starting")
    from kvstore.doors.http.server import HttpServer
    from kvstore.doors.http.starting import make_starting_app

    server = HttpServer(make_starting_app(hosts, waits_for, node))
    try:
        await server.prepare()
        # These are second handles to the sockets. A client that connects after they were closed
        # waits for the real server.
        await _serve(server, [(each.dup(), url) for each, url in listeners], tls)
        await asyncio.Event().wait()
    finally:
        await server.stop()
