"""A proxy that injects errors between a client and a Kubernetes API server."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Thread
from typing import Any

import aiohttp
from aiohttp import web

from tests.support.ports import free_ports

__all__ = ("FaultyProxy",)

_REQUEST_FAULTS = ("429", "500", "503", "lost request", "lost response", "delay")
_WATCH_FAULTS = ("end", "reset", "410", "lag", "lag", "lag")
_GONE = b'{"type":"ERROR","object":{"kind":"Status","code":410}}\n'


class FaultyProxy:
    """Serves plaintext HTTP at `url`. Requests and watch events fail with probability `rate`."""

    def __init__(self, port: int, seed: int) -> None:
        self._upstream = f"https://127.0.0.1:{port}"
        self._random = random.Random(seed)
        (self._port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}"
        self.rate = 0.0
        self.faults: Counter[str] = Counter()
        self.writes: list[tuple[str, str, Any, int]] = []
        """The method, path, body and status of each write that reached the server."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Serves requests in a background thread."""
        loop = asyncio.new_event_loop()
        runner = loop.run_until_complete(self._start())
        thread = Thread(target=loop.run_forever)
        thread.start()
        try:
            yield
        finally:
            for cleanup in (runner.cleanup, self._session.close):
                asyncio.run_coroutine_threadsafe(cleanup(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    async def _start(self) -> web.AppRunner:
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False))
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._handle)
        runner = web.AppRunner(app, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self._port).start()
        return runner

    def _fault(self, choices: tuple[str, ...], factor: float = 1.0) -> str:
        if self._random.random() >= self.rate * factor:
            return ""
        fault = self._random.choice(choices)
        self.faults[fault] += 1
        return fault

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        body, fault = await request.read(), self._fault(_REQUEST_FAULTS)
        if fault.isdecimal():
            headers = {"Retry-After": "1"} if fault == "429" else {}
            return web.json_response({"message": "injected"}, status=int(fault), headers=headers)
        if fault == "lost request":
            return _reset(request)
        if fault == "delay":
            await asyncio.sleep(0.5)
        names = ("Accept", "Authorization", "Content-Type")
        headers = {name: request.headers[name] for name in names if name in request.headers}
        async with self._session.request(
            request.method, self._upstream + request.path_qs, data=body, headers=headers
        ) as upstream:
            if request.method != "GET":
                self.writes.append(
                    (request.method, request.path, json.loads(body), upstream.status)
                )
            if fault == "lost response":
                return _reset(request)
            if "watch" not in request.query or upstream.status != 200:
                return web.Response(status=upstream.status, body=await upstream.read())
            response = web.StreamResponse()
            with suppress(ConnectionError):
                await response.prepare(request)
                await self._relay_events(request, upstream, response)
            return response

    async def _relay_events(
        self, request: web.Request, upstream: aiohttp.ClientResponse, response: web.StreamResponse
    ) -> None:
        async for line in upstream.content:
            fault = self._fault(_WATCH_FAULTS, 0.3)
            if fault == "lag":
                await asyncio.sleep(0.5)
            elif fault:
                if fault == "410":
                    await response.write(_GONE)
                elif fault == "reset":
                    _reset(request)
                return
            await response.write(line)


def _reset(request: web.Request) -> web.Response:
    if request.transport is not None:
        request.transport.abort()
    return web.Response()
