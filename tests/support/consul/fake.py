"""A minimal Consul API on loopback that plays a remote datacenter.

async with fake_consul() as remote:
    remote.put("web", remote.instance("web-1", "10.2.0.1"))
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from aiohttp import web

__all__ = ("FakeConsul", "fake_consul", "unreachable_url")


class FakeConsul:
    """Serves `health/service/` with blocking queries, and other paths from `pages`."""

    def __init__(self) -> None:
        self.services: dict[str, list[dict[str, Any]]] = {}
        self.indexes: dict[str, int] = {}
        self.index = 10
        self.requests: list[web.Request] = []
        self.bodies: list[bytes] = []
        self.waiting = 0
        self.pages: dict[str, web.Response] = {}
        self.error_response: tuple[int, str] | None = None
        self.delay_s = 0.0
        """Delay before each response."""
        self.responding = asyncio.Event()
        """Responses are held back while this is cleared."""
        self.responding.set()
        self._change_event = asyncio.Event()
        self.url = ""

    @staticmethod
    def instance(
        id_: str, address: str = "10.2.0.1", port: int = 80, *statuses: str, **service: Any
    ) -> dict[str, Any]:
        """Builds a health entry. `service` holds extra fields of its Service object."""
        checks = [{"Status": each, "CheckID": "c"} for each in statuses or ("passing",)]
        fields = {"ID": id_, "Address": address, "Port": port, "Tags": [], **service}
        return {"Node": {"Node": "n2", "Address": "10.2.9.9"}, "Service": fields, "Checks": checks}

    def put(self, service: str, *instances: dict[str, Any]) -> None:
        """Replaces the instances of a service."""
        self.index += 1
        self.services[service] = list(instances)
        self.indexes[service] = self.index
        event, self._change_event = self._change_event, asyncio.Event()
        event.set()

    def count(self, service: str) -> int:
        """Returns the number of requests for a service."""
        return sum(each.path.endswith(f"/{service}") for each in self.requests)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        self.bodies.append(await request.read())
        await asyncio.sleep(self.delay_s)
        await self.responding.wait()
        if self.error_response is not None:
            return web.Response(status=self.error_response[0], text=self.error_response[1])
        if request.path in self.pages:
            page = self.pages[request.path]
            return web.Response(status=page.status, body=page.body, headers=page.headers)
        name = request.path.removeprefix("/v1/health/service/")
        index = int(request.query.get("index", "0"))
        self.waiting += 1
        try:
            async with asyncio.timeout(float(request.query.get("wait", "60s")[:-1])):
                while index and self.indexes.get(name, 1) <= index:
                    await self._change_event.wait()
        except TimeoutError:
            pass
        finally:
            self.waiting -= 1
        headers = {"X-Consul-Index": str(self.indexes.get(name, 1))}
        return web.json_response(self.services.get(name, []), headers=headers)


@asynccontextmanager
async def fake_consul(port: int = 0) -> AsyncIterator[FakeConsul]:
    """Runs a FakeConsul for the duration of the block."""
    fake = FakeConsul()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", fake.handle)
    runner = web.AppRunner(app, shutdown_timeout=0.1, handler_cancellation=True, access_log=None)
    await runner.setup()
    listener = socket.create_server(("127.0.0.1", port))
    await web.SockSite(runner, listener).start()
    fake.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        yield fake
    finally:
        await runner.cleanup()


@contextmanager
def unreachable_url() -> Iterator[str]:
    """Yields a URL that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"
