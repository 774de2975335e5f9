"""In-process members with one HTTP front end each.

async with http_frontends(tmp_path, make_app, "a", "b", "c") as cluster:
    response = await cluster.get("/v1/status/leader")
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.api.context import ExtensionContext
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.server import HttpServer
from kvstore.security.settings import LoginConfig
from tests.support import token_kinds
from tests.support.in_process.apis import ApiWithContext, build_api
from tests.unit.registry.cluster import RegistryCluster, registry_cluster

__all__ = ("HttpResponse", "Frontends", "http_frontends")


@dataclass
class HttpResponse:
    """A fully read HTTP response."""

    status: int
    headers: Any
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()


class Frontends:
    """The running front ends, by member name."""

    def __init__(self, cluster: RegistryCluster, session: aiohttp.ClientSession) -> None:
        self.world = cluster
        self.session = session
        self.urls: dict[str, str] = {}
        self.apis: dict[str, ApiWithContext] = {}
        self.servers: dict[str, HttpServer] = {}
        self.serve: Callable[[str], Awaitable[None]]

    async def restart(self, name: str) -> None:
        """Restarts a member on its data directory. It gets a new URL."""
        nodes = self.world.nodes
        await self.servers.pop(name).stop()
        await self.world.registries.pop(name).stop()
        await nodes.by_name[name].stop()
        await nodes.start(name, nodes.urls(*nodes.by_name))
        await self.world.add(name)
        await self.serve(name)

    async def request(
        self, method: str, path: str, *, member: str = "", **options: Any
    ) -> HttpResponse:
        """Sends a request to `member`, by default the first. `options` are passed to aiohttp."""
        url = self.urls[member or next(iter(self.urls))]
        async with self.session.request(method, url + path, **options) as response:
            return HttpResponse(response.status, response.headers, await response.read())

    async def get(self, path: str, **options: Any) -> HttpResponse:
        return await self.request("GET", path, **options)

    async def put(self, path: str, **options: Any) -> HttpResponse:
        return await self.request("PUT", path, **options)


@asynccontextmanager
async def http_frontends(
    directory: Path,
    make_app: Callable[[ExtensionContext], Application],
    *names: str,
    check_networks: Sequence[Any] | None = None,
    logins: LoginConfig | None = None,
    settings: Mapping[str, Any] | None = None,
    **fields: Any,
) -> AsyncIterator[Frontends]:
    """Starts the named members, or one by default.

    `settings` are passed to `MemberConfig`, and `fields` to `context_of`.
    """
    async with (
        registry_cluster(
            directory, *(names or ("a",)), check_networks=check_networks, **(settings or {})
        ) as cluster,
        aiohttp.ClientSession(auto_decompress=False) as session,
    ):
        frontends = Frontends(cluster, session)

        async def serve(name: str) -> None:
            registry = cluster.registries[name]
            api_logins = token_kinds.logins(logins)
            api_logins = token_kinds.logins(logins)
            api = build_api(registry.member, registry.service, api_logins, **fields)
            server = frontends.servers[name] = HttpServer(make_app(api.context))
            await server.prepare()
            listener = socket.create_server(("127.0.0.1", 0))
            await server.start([listener])
            frontends.urls[name] = f"http://127.0.0.1:{listener.getsockname()[1]}"
            frontends.apis[name] = api

        frontends.serve = serve
        try:
            for name in cluster.registries:
                await serve(name)
            yield frontends
        finally:
            for server in frontends.servers.values():
                await server.stop()
