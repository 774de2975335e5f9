"""Measures the CPU time that service discovery adds to an HTTP request.

    python -m benchmarks http-clients ENDPOINT

Each library calls one local server over a kept-alive connection, by address without the integration
and by service name with it. The rounds alternate, and only the calling thread's CPU time counts.
"""

from __future__ import annotations

import argparse
import asyncio
import socketserver
import statistics
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any

import aiohttp
import httpx
import requests

from kvstore.client import AsyncClient, Client
from kvstore.integrations.aiohttp import ServiceMiddleware
from kvstore.integrations.httpx import AsyncServiceTransport, ServiceTransport
from kvstore.integrations.requests import ServiceAdapter

__all__ = ("main",)

_ROUNDS = 15
_REQUESTS = 200
_SERVICE = "http-clients-benchmark"


class _Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        while self.request.recv(65536):
            self.request.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


async def _compare(
    name: str, get: Callable[[Any, str], Awaitable[None]], direct: Any, discovered: Any, port: int
) -> None:
    sides = [(direct, f"http://127.0.0.1:{port}/"), (discovered, f"http://{_SERVICE}/")]
    samples: list[list[float]] = [[], []]
    for _ in range(_ROUNDS):
        for (session, url), results in zip(sides, samples, strict=True):
            started = time.thread_time()
            for _ in range(_REQUESTS):
                await get(session, url)
            results.append((time.thread_time() - started) / _REQUESTS * 1e6)
    before, after = map(statistics.median, samples)
    print(f"{name:12} direct {before:4.0f} µs  by name {after:4.0f} µs  {after - before:+4.0f} µs")


async def _get_blocking(session: Any, url: str) -> None:
    session.get(url).raise_for_status()


async def _get_httpx(session: httpx.AsyncClient, url: str) -> None:
    (await session.get(url)).raise_for_status()


async def _get_aiohttp(session: aiohttp.ClientSession, url: str) -> None:
    async with session.get(url, raise_for_status=True) as response:
        await response.read()


async def _measure(client: Client, endpoint: str, port: int) -> None:
    with (
        httpx.Client(trust_env=False) as direct,
        httpx.Client(transport=ServiceTransport(client)) as discovered,
    ):
        await _compare("httpx", _get_blocking, direct, discovered, port)
    with requests.Session() as plain, ServiceAdapter(client).mount(requests.Session()) as mounted:
        plain.trust_env = mounted.trust_env = False
        await _compare("requests", _get_blocking, plain, mounted, port)
    async with (
        AsyncClient(endpoint) as async_client,
        httpx.AsyncClient(trust_env=False) as async_direct,
        httpx.AsyncClient(transport=AsyncServiceTransport(async_client)) as async_discovered,
        ServiceMiddleware(async_client) as middleware,
        aiohttp.ClientSession() as without_middleware,
        aiohttp.ClientSession(middlewares=[middleware]) as with_middleware,
    ):
        await _compare("httpx async", _get_httpx, async_direct, async_discovered, port)
        await _compare("aiohttp", _get_aiohttp, without_middleware, with_middleware, port)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Registers a local server with the given cluster, and prints the results."""
    parser.add_argument("endpoint", help="Address of a member, as HOST:PORT")
    endpoint = parser.parse_args(arguments).endpoint
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        port = server.server_address[1]
        with (
            Client(endpoint) as client,
            client.registry.register(_SERVICE, address="127.0.0.1", port=port),
        ):
            asyncio.run(_measure(client, endpoint, port))
        server.shutdown()
