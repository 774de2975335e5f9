"""In-process members with one HTTP front end each.

async with http_frontends(tmp_path, make_app, "a", "b", "c") as cluster:
    response = await cluster.get("/v1/status/leader")
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web

from kvstore.doors.grpc.gateway_calls import Calls
from kvstore.doors.grpc.services.registration import Api, build_api
from kvstore.doors.http.callers import Callers
from kvstore.doors.http.server import HttpServer
from kvstore.doors.http.surroundings import Surroundings
from kvstore.security.settings import LoginConfig
from tests.unit.registry.world import World, world

__all__ = ("Answered", "Doors", "doors")


@dataclass
class Answered:
    """A fully read HTTP response."""

    status: int
    headers: Any
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


class Doors:
    """The running front ends, by member name."""

    def __init__(self, made: World, session: aiohttp.ClientSession) -> None:
        self.world = made
        self.session = session
        self.urls: dict[str, str] = {}
        self.apis: dict[str, Api] = {}

    async def ask(self, method: str, path: str, *, member: str = "", **options: Any) -> Answered:
        """Sends a request to `member`, by default the first. `options` are passed to aiohttp."""
        url = self.urls[member or next(iter(self.urls))]
        async with self.session.request(method, url + path, **options) as response:
            return Answered(response.status, response.headers, await response.read())

    async def get(self, path: str, **options: Any) -> Answered:
        return await self.ask("GET", path, **options)

    async def put(self, path: str, **options: Any) -> Answered:
        return await self.ask("PUT", path, **options)


@asynccontextmanager
async def doors(
    directory: Path,
    make_app: Callable[[Surroundings], web.Application],
    *names: str,
    check_networks: Sequence[Any] | None = None,
    logins: LoginConfig | None = None,
    **fields: Any,
) -> AsyncIterator[Doors]:
    """Starts the named members, or one by default. `fields` are passed to `Surroundings`."""
    servers: list[HttpServer] = []
    async with (
        world(directory, *(names or ("a",)), check_networks=check_networks) as made,
        aiohttp.ClientSession(auto_decompress=False) as session,
    ):
        opened = Doors(made, session)
        try:
            for name, registry in made.registries.items():
                api = build_api(registry.node, registry.service, logins)
                given = {"datacenter": "dc1", "host": "127.0.0.1", **fields}
                surroundings = Surroundings(
                    registry.node,
                    registry.service,
                    Calls(api.table),
                    Callers(api.identities),
                    **given,
                )
                server = HttpServer(make_app(surroundings))
                servers.append(server)
                await server.prepare()
                listener = socket.create_server(("127.0.0.1", 0))
                await server.start([listener])
                opened.urls[name] = f"http://127.0.0.1:{listener.getsockname()[1]}"
                opened.apis[name] = api
            yield opened
        finally:
            for server in servers:
                await server.stop()
