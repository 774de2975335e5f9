"""In-process members that serve the web UI and its API.

async with site(tmp_path) as cluster:
    response = await cluster.get("/api/v1/overview")
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web

from kvstore.doors.http.app import make_app
from kvstore.doors.http.health import HealthChecks
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web.door import PageDoor
from tests.support.doors import Doors, doors

__all__ = ("site",)


@asynccontextmanager
async def site(directory: Path, *names: str, **fields: Any) -> AsyncIterator[Doors]:
    """Starts the members. `fields` are passed to `doors`."""
    opened: list[PageDoor] = []

    def make(surroundings: Surroundings) -> web.Application:
        door = PageDoor(surroundings)
        opened.append(door)
        node = surroundings.node
        checks = HealthChecks(node, node.metrics, 1.0)
        return make_app(node, node.metrics, checks, hosts=surroundings.hosts, more=door.handlers)

    async with doors(directory, make, *names, **fields) as made:
        made.stop = lambda: [door.stop() for door in opened]
        try:
            yield made
        finally:
            for door in opened:
                door.stop()
