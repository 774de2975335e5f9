"""One blocking interface to the four HTTP clients, so that every test runs against each."""

# ruff: noqa: ASYNC109 - the timeout is passed to the library under test

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import httpx
import requests

from kvstore.client import AsyncClient, Client
from kvstore.integrations.aiohttp import ServiceMiddleware
from kvstore.integrations.httpx import AsyncServiceTransport, ServiceTransport
from kvstore.integrations.requests import ServiceAdapter
from tests.support.client.clock import Clock

__all__ = ("Aiohttp", "AsyncHttpx", "Httpx", "Reply", "Requests")


class Reply(NamedTuple):
    status: int
    text: str
    url: str


def _context(ca: Path | None) -> ssl.SSLContext:
    """Returns a context without the system's CAs, which are slow to load."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca:
        context.load_verify_locations(ca)
    return context


async def _async_chunks(chunks: list[bytes]) -> Any:
    for chunk in chunks:
        yield chunk


class Httpx:
    connect_error: Any = httpx.ConnectError
    connect_timeout: Any = httpx.ConnectTimeout
    dropped: Any = httpx.RemoteProtocolError
    truncated: Any = httpx.RemoteProtocolError
    timed_out: Any = httpx.ReadTimeout

    def __init__(self, clock: Clock, endpoint: str, ca: Path | None = None, **options: Any) -> None:
        transport = ServiceTransport(lambda: Client(endpoint), verify=_context(ca), **options)
        self.session = httpx.Client(transport=transport, follow_redirects=True)

    def send(self, method, url, body=None, headers=None, timeout=30) -> Reply:
        """Sends a request. A list as `body` is streamed."""
        body = iter(body) if isinstance(body, list) else body
        response = self.session.request(method, url, content=body, headers=headers, timeout=timeout)
        return Reply(response.status_code, response.text, str(response.url))

    def close(self) -> None:
        self.session.close()


class Requests(Httpx):
    connect_error = dropped = requests.ConnectionError
    connect_timeout = requests.ConnectTimeout
    truncated = requests.exceptions.ChunkedEncodingError
    timed_out = requests.ReadTimeout

    def __init__(self, clock: Clock, endpoint: str, ca: Path | None = None, **options: Any) -> None:
        self.session = ServiceAdapter(lambda: Client(endpoint), **options).mount(requests.Session())
        self.verify = str(ca) if ca else True

    def send(self, method, url, body=None, headers=None, timeout=30) -> Reply:
        body = iter(body) if isinstance(body, list) else body
        response = self.session.request(
            method, url, data=body, headers=headers, timeout=timeout, verify=self.verify
        )
        return Reply(response.status_code, response.text, response.url)


class AsyncHttpx(Httpx):
    def __init__(self, clock: Clock, endpoint: str, ca: Path | None = None, **options: Any) -> None:
        self.runner = asyncio.Runner(loop_factory=clock.new_loop)
        self.runner.run(self.open(lambda: AsyncClient(endpoint), _context(ca), options))

    async def open(self, client, context, options) -> None:
        transport = AsyncServiceTransport(client, verify=context, **options)
        self.session = httpx.AsyncClient(transport=transport, follow_redirects=True)

    def send(self, method, url, body=None, headers=None, timeout=30) -> Reply:
        body = _async_chunks(body) if isinstance(body, list) else body
        return self.runner.run(self.asend(method, url, body, headers, timeout))

    async def asend(self, method, url, body=None, headers=None, timeout=30) -> Reply:
        response = await self.session.request(
            method, url, content=body, headers=headers, timeout=timeout
        )
        return Reply(response.status_code, response.text, str(response.url))

    async def aclose(self) -> None:
        await self.session.aclose()

    def close(self) -> None:
        with self.runner:
            self.runner.run(self.aclose())


class Aiohttp(AsyncHttpx):
    connect_error = aiohttp.ClientConnectionError
    connect_timeout = aiohttp.ConnectionTimeoutError
    dropped = aiohttp.ServerDisconnectedError
    truncated = aiohttp.ClientPayloadError
    timed_out = TimeoutError

    async def open(self, client, context, options) -> None:
        self.middleware = ServiceMiddleware(client, **options)
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=context),
            middlewares=[self.middleware],
            trust_env=True,
        )

    async def asend(self, method, url, body=None, headers=None, timeout=30) -> Reply:
        if not isinstance(timeout, aiohttp.ClientTimeout):
            timeout = aiohttp.ClientTimeout(sock_read=timeout)
        request = self.session.request(method, url, data=body, headers=headers, timeout=timeout)
        async with request as response:
            return Reply(response.status, await response.text(), str(response.url))

    async def aclose(self) -> None:
        await self.session.close()
        await self.middleware.close()
