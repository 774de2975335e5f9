"""A small application on the HTTP fast path, with in-memory connections."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

from aiohttp import web

from kvstore.base.network.origins import OriginPolicy
from kvstore.errors import EtcdError
from kvstore.frontends.http.bodies import allow_anonymous, read_body
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.fast_path import (
    SharedWait,
    exchange_of,
    offer,
)
from kvstore.frontends.http.messages import new_application, start_stream
from kvstore.frontends.http.server import HttpServer
from kvstore.frontends.http.websocket_limits import limited_protocol_factory
from tests.fuzz.sockets import FakeSocket, settle

__all__ = ("Site", "get", "put", "responses_in", "serving_site")

Response = tuple[bytes, list[bytes], bytes]
"""The status, the sorted headers without the date's value, and the body."""

_HEAD = re.compile(rb"HTTP/\d\.\d (\d{3}) [^\r]*\r\n((?:[^\r]+\r\n)*)\r\n")
_STORED = "stored"
_QUIET = logging.Logger("quiet", logging.CRITICAL)


def get(target: str, *headers: str, host: str = "ok") -> bytes:
    return "\r\n".join((f"GET {target} HTTP/1.1", f"Host: {host}", *headers, "", "")).encode()


def put(body: bytes, *headers: str) -> bytes:
    return b"PUT" + get("/write", f"Content-Length: {len(body)}", *headers)[3:] + body


def responses_in(data: bytes | bytearray) -> list[Response]:
    """Splits a server's output at the status lines."""
    parts = _HEAD.split(bytes(data))
    assert not parts[0], parts[0]
    return [
        (
            status,
            sorted(re.sub(rb"(?<=Date): .* GMT|Server: .*\n", b"", headers).split(b"\r\n")),
            body,
        )
        for status, headers, body in zip(parts[1::3], parts[2::3], parts[3::3], strict=True)
    ]


async def _body_of(request: web.Request) -> bytes:
    try:
        return await read_body(request, 2**20, allow_anonymous)
    except EtcdError:
        raise web.HTTPBadRequest from None


class Site:
    """Serves a versioned value at `/value`, which `?index` waits for, collects the bodies sent to
    `/write`, and echoes other requests."""

    def __init__(self, middlewares: Sequence[Any]) -> None:
        self.version = 1
        self.tokens = {"", "good"}
        self.handled = 0
        self.waiting = 0
        self.barriers: list[asyncio.Future[None]] = []
        self.writes: list[bytes] = []
        self._changed = asyncio.Event()
        self.sockets: list[FakeSocket] = []
        app = new_application(middlewares=[origin_check(OriginPolicy(hosts=["ok"]))])
        app.router.add_get("/value", self._value)
        app.router.add_put("/value", self._value)
        app.router.add_put("/write", self._write)
        app.router.add_get("/stream/{rest:.*}", self._stream, allow_head=False)
        app.router.add_get("/socket", self._socket)
        app.router.add_route("*", "/ignore", self._ignore)
        app.router.add_route("*", "/echo", self._echo)
        app.on_shutdown.append(self._release)
        self.server = HttpServer(app, middlewares=middlewares)
        self.fast = self.server.fast_path

    async def start(self) -> None:
        self._connect = await self.server.prepare()
        manager = self.server._runner.server
        assert manager is not None
        self._connect_plain = limited_protocol_factory(
            manager, access_log=None, logger=_QUIET, auto_decompress=False
        )

    def connect(
        self, data: bytes = b"", *, plain: bool = False, address: str = "127.0.0.1"
    ) -> FakeSocket:
        """Opens a connection. With `plain`, only aiohttp serves it."""
        sock = FakeSocket((self._connect_plain if plain else self._connect)(), address)
        self.sockets.append(sock)
        sock.feed(data)
        return sock

    async def talk(self, chunks: Sequence[bytes], *, plain: bool = False) -> list[Response]:
        """Sends each chunk on a new connection once the server is idle. Returns the responses."""
        sock = self.connect(plain=plain)
        for chunk in chunks:
            sock.feed(chunk)
            await self.idle(sock)
        sock.lose()
        self.sockets.remove(sock)
        return responses_in(sock.written)

    @staticmethod
    async def idle(sock: FakeSocket) -> None:
        """Runs the event loop until the server stops writing."""
        written = -1
        while written < len(sock.written):
            written = len(sock.written)
            await settle(8)

    def change(self) -> None:
        self.version += 1
        self._changed.set()
        self._changed = asyncio.Event()

    async def _barrier(self) -> None:
        self.barriers.append(asyncio.get_running_loop().create_future())
        await self.barriers[-1]

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        write = await start_stream(request, response)
        for part in (
            "",
            request.path,
            repr(list(request.query.items())),
            repr({**request.cookies}),
        ):
            await write(part.encode(errors="replace"))
        return response

    async def _release(self, _app: web.Application) -> None:
        self._changed.set()

    async def _value(self, request: web.Request) -> web.Response:
        self.handled += 1
        token = request.headers.get("Token", "")
        if token not in self.tokens:
            return web.Response(status=403)
        if (exchange := exchange_of(request)) and "unauthenticated" not in request.query:
            exchange.is_authorized = lambda: token in self.tokens
        query = request.query
        blocks = query.get("index") == str(self.version)
        if blocks:
            self.waiting += 1
            wait_s = 0.05 if "short" in query else 600
            try:
                wait = SharedWait(request, lambda: wait_s, shared="alone" not in query)
                with wait as seconds, suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), seconds)
            finally:
                self.waiting -= 1
        version = self.version
        if query.get("index") != str(version) and "alone" not in query:
            offer(
                request,
                lambda: self.version == version,
                self._barrier if "consistent" in query else None,
            )
        body = f"{version} {token} {request.headers.get('Accept-Encoding')}".encode()
        return web.Response(body=body * (10_000 if "large" in query else 1))

    async def _write(self, request: web.Request) -> web.Response:
        self.handled += 1
        token = request.headers.get("Token", "")
        if token not in self.tokens:
            return web.Response(status=403)
        return web.Response(text=await self._store(await _body_of(request)))

    async def _store(self, body: bytes) -> str:
        self.writes.append(body)
        self.waiting += 1
        try:
            await (self._changed.wait() if body == b"wait" else asyncio.sleep(0))
        finally:
            self.waiting -= 1
        if body == b"fail":
            raise web.HTTPConflict
        return "unusual" if body == b"unusual" else _STORED

    async def _echo(self, request: web.Request) -> web.Response:
        body = await _body_of(request)
        await asyncio.sleep(0)
        return web.Response(text=f"{request.method} {body.hex()}")

    async def _ignore(self, _request: web.Request) -> web.Response:
        return web.Response(text="not read")

    async def _socket(self, request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(repr(message.data).encode().hex())
        return socket


@asynccontextmanager
async def serving_site(*middlewares: Any) -> AsyncIterator[Site]:
    site = Site(middlewares)
    await site.start()
    try:
        yield site
    finally:
        for sock in site.sockets:
            sock.lose()
        await site.server.stop()
