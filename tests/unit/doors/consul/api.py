"""Test client for the Consul API of in-process members."""

from __future__ import annotations

import gzip
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from kvstore.doors.consul.app import make_app
from tests.support.doors import Answered, Doors, doors

__all__ = ("Api", "loaded", "serving")


_AS_LONG_AS_IT_TAKES = aiohttp.ClientTimeout()


def loaded(answer: Answered) -> Any:
    """Returns a response's JSON body."""
    zipped = answer.headers.get("Content-Encoding") == "gzip"
    return json.loads(gzip.decompress(answer.body) if zipped else answer.body)


class Api:
    """A Consul API client. `get` returns parsed JSON, and `ask` the full response."""

    def __init__(self, opened: Doors, member: str = "", **headers: str) -> None:
        self.opened = opened
        self._member = member
        self._headers = headers

    def __call__(self, member: str = "", **headers: str) -> Api:
        """Returns a copy for another member or with additional headers."""
        return Api(self.opened, member or self._member, **{**self._headers, **headers})

    async def ask(self, method: str, path: str, body: Any = None) -> Answered:
        data = body if isinstance(body, (bytes, type(None))) else json.dumps(body).encode()
        return await self.opened.ask(
            method,
            f"/v1/{path}",
            member=self._member,
            data=data,
            headers=self._headers,
            timeout=_AS_LONG_AS_IT_TAKES,
        )

    async def put(self, path: str, body: Any = None) -> None:
        """Sends a write and asserts that it succeeds."""
        answer = await self.ask("PUT", path, body)
        assert answer.status == 200, answer.text

    async def refused(self, path: str, body: Any = None, method: str = "PUT") -> tuple[int, str]:
        answer = await self.ask(method, path, body)
        assert answer.status != 200
        assert answer.headers["Content-Type"] == "text/plain; charset=utf-8"
        return answer.status, answer.text

    async def get(self, path: str) -> Any:
        answer = await self.ask("GET", path)
        assert answer.status == 200, answer.text
        return loaded(answer)

    async def index(self, path: str) -> int:
        """Returns the X-Consul-Index of a path."""
        return int((await self.ask("GET", path)).headers["X-Consul-Index"])

    async def register(self, service: str, **fields: Any) -> None:
        await self.put("agent/service/register", {"Name": service, **fields})

    async def statuses(self) -> dict[str, str]:
        """Returns the status of each of the agent's checks."""
        return {id_: check["Status"] for id_, check in (await self.get("agent/checks")).items()}


@asynccontextmanager
async def serving(directory: Path, *names: str, **fields: Any) -> AsyncIterator[Api]:
    """Starts members with `doors` and yields a client."""
    async with doors(directory, make_app, *names, **fields) as opened:
        yield Api(opened)
