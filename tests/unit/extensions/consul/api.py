"""Test client for the Consul API of in-process members."""

from __future__ import annotations

import gzip
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.extensions.consul.app import make_app
from tests.support.in_process.frontends import Frontends, HttpResponse, http_frontends

__all__ = ("ConsulClient", "json_of", "serving")


_NO_TIMEOUT = aiohttp.ClientTimeout()


def json_of(response: HttpResponse) -> Any:
    """Returns a response's JSON body."""
    zipped = response.headers.get("Content-Encoding") == "gzip"
    return json.loads(gzip.decompress(response.body) if zipped else response.body)


class ConsulClient:
    """A Consul API client. `get` returns parsed JSON, and `request` the full response."""

    def __init__(self, frontends: Frontends, member: str = "", **headers: str) -> None:
        self.opened = frontends
        self._member = member
        self._headers = headers

    def __call__(self, member: str = "", **headers: str) -> ConsulClient:
        """Returns a copy for another member or with additional headers."""
        return ConsulClient(self.opened, member or self._member, **{**self._headers, **headers})

    async def request(self, method: str, path: str, body: Any = None) -> HttpResponse:
        data = body if isinstance(body, (bytes, type(None))) else json.dumps(body).encode()
        return await self.opened.request(
            method,
            f"/v1/{path}",
            member=self._member,
            data=data,
            headers=self._headers,
            timeout=_NO_TIMEOUT,
        )

    async def put(self, path: str, body: Any = None) -> None:
        """Sends a write and asserts that it succeeds."""
        response = await self.request("PUT", path, body)
        assert response.status == 200, response.text

    async def rejected(self, path: str, body: Any = None, method: str = "PUT") -> tuple[int, str]:
        response = await self.request(method, path, body)
        assert response.status != 200
        assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
        return response.status, response.text

    async def get(self, path: str) -> Any:
        response = await self.request("GET", path)
        assert response.status == 200, response.text
        return json_of(response)

    async def index(self, path: str) -> int:
        """Returns the X-Consul-Index of a path."""
        return int((await self.request("GET", path)).headers["X-Consul-Index"])

    async def register(self, service: str, **fields: Any) -> None:
        await self.put("agent/service/register", {"Name": service, **fields})

    async def statuses(self) -> dict[str, str]:
        """Returns the status of each of the agent's checks."""
        return {id_: check["Status"] for id_, check in (await self.get("agent/checks")).items()}


@asynccontextmanager
async def serving(directory: Path, *names: str, **fields: Any) -> AsyncIterator[ConsulClient]:
    """Starts members with `http_frontends` and yields a client."""
    async with http_frontends(directory, make_app, *names, **fields) as frontends:
        yield ConsulClient(frontends)
