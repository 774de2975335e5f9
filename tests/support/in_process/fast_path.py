"""A small application on in-memory connections, with an aiohttp version as its reference."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from unittest.mock import Mock

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from multidict import CIMultiDict

from kvstore.base.network.origins import OriginPolicy
from kvstore.errors import EtcdError
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.bodies import allow_anonymous, read_body
from kvstore.frontends.http.channel import Channel
from kvstore.frontends.http.cross_origin import origin_check
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.request_line import RequestLine
from kvstore.frontends.http.response import (
    Dependencies,
    ReadBarrier,
    Response,
    status_response,
    text_response,
)
from kvstore.frontends.http.router import Router, only
from kvstore.frontends.http.server import HttpServer
from kvstore.frontends.http.wait import Wait, Wake
from kvstore.frontends.http.websocket import serve_websocket
from tests.fuzz.sockets import FakeSocket, settle

__all__ = ("Site", "get", "new_request", "put", "responses_in", "serving_site")

Received = tuple[bytes, list[bytes], bytes]
"""The status, the sorted headers without the date's value, and the body."""

_HEAD = re.compile(rb"HTTP/\d\.\d (\d{3}) [^\r]*\r\n((?:[^\r]+\r\n)*)\r\n")
_STORED = "stored"
_QUIET = logging.Logger("quiet", logging.CRITICAL)


def get(target: str, *headers: str, host: str = "ok") -> bytes:
    return "\r\n".join((f"GET {target} HTTP/1.1", f"Host: {host}", *headers, "", "")).encode()


def put(body: bytes, *headers: str) -> bytes:
    return b"PUT" + get("/write", f"Content-Length: {len(body)}", *headers)[3:] + body


def new_request() -> Request:
    """Returns a GET request without headers, on a connection that no server handles."""
    transport = FlowControl(asyncio.Protocol())
    FakeSocket(transport)
    line = RequestLine("GET", "/")
    return Request(Channel(transport, "http"), line, CIMultiDict(), {}, 0, Mock(), Mock())


def responses_in(data: bytes | bytearray) -> list[Received]:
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


class Site:
    """Serves a versioned value at `/value`, which `?index` waits for, collects the bodies sent to
    `/write`, and echoes other requests."""

    def __init__(self, middlewares: Sequence[Any]) -> None:
        self.version = 1
        self.tokens = {"", "good"}
        self.handled = 0
        self._storing = 0
        self._waits: set[Wake] = set()
        self.barriers: list[asyncio.Future[None]] = []
        self.writes: list[bytes] = []
        self._changed = asyncio.Event()
        self.sockets: list[FakeSocket] = []
        self._policy = OriginPolicy(hosts=["ok"])
        self._router = Router(
            {
                "/value": only(("GET", "HEAD", "PUT"), self._value),
                "/write": only(("PUT",), self._write),
                "/stream/*": only(("GET",), self._stream),
                "/socket": only(("GET", "HEAD"), self._socket),
                "/ignore": self._ignore,
                "/echo": self._echo,
            }.items()
        )
        app = Application(self._router.handle, [origin_check(self._policy)])
        self.server = HttpServer(app, middlewares=middlewares)
        self.shared = self.server.site

    @property
    def waiting(self) -> int:
        """The number of waits for a change, each of which several queries may share."""
        return self._storing + len(self._waits)

    @property
    def cached_bytes(self) -> int:
        return self.shared.responses._section.size

    async def start(self) -> None:
        self._connect = await self.server.prepare()
        self._connect_plain = web.Server(
            self._serve_with_aiohttp,
            handler_cancellation=True,
            access_log=None,
            logger=_QUIET,
            auto_decompress=False,
        )

    def connect(
        self, data: bytes = b"", *, plain: bool = False, address: str = "127.0.0.1"
    ) -> FakeSocket:
        """Opens a connection. With `plain`, only aiohttp serves it."""
        sock = FakeSocket((self._connect_plain if plain else self._connect)(), address)
        self.sockets.append(sock)
        sock.feed(data)
        return sock

    async def talk(self, chunks: Sequence[bytes], *, plain: bool = False) -> list[Received]:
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
        for wake in self._waits:
            wake(None)

    async def _barrier(self) -> None:
        self.barriers.append(asyncio.get_running_loop().create_future())
        await self.barriers[-1]

    async def _serve_with_aiohttp(self, request: web.BaseRequest) -> web.StreamResponse:
        """Runs the same handlers, but aiohttp parses the request and encodes the response."""
        if request.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0
        request.may_wait = False
        head = new_request()  # the compiled middleware takes no other class
        head.method, head.headers = request.method, CIMultiDict(request.headers)
        head.channel.local_address = ""
        response = await origin_check(self._policy)(lambda _: self._router.handle(request))(head)
        if isinstance(response, web.StreamResponse):
            return response
        headers = [line.split(": ", 1) for line in response.lines.split("\r\n")[1:]]
        return web.Response(status=response.status, body=response.body, headers=headers)

    async def _stream(self, request: Any) -> Any:
        if isinstance(request, Request):
            write = request.start_stream(response := Response())
        else:
            await (response := web.StreamResponse()).prepare(request)
            write = response.write
        for part in (
            "",
            request.path,
            repr(list(request.query.items())),
            repr({**request.cookies}),
        ):
            await write(part.encode(errors="replace"))
        return response

    def _subscribe(self, wake: Wake) -> Callable[[], None]:
        self._waits.add(wake)
        return partial(self._waits.remove, wake)

    async def _value(self, request: Request) -> Response | Wait:
        self.handled += 1
        token, query, version = request.headers.get("Token", ""), request.query, self.version
        if token not in self.tokens:
            return Response(status=403)
        if "unauthenticated" not in query:
            request.is_authorized = lambda: token in self.tokens
        barrier = ReadBarrier(self._barrier) if "consistent" in query else None
        blocks = query.get("index") == str(version)
        if blocks and request.may_wait:
            wait_s = 0.05 if "short" in query else 600
            return Wait(self._subscribe, lambda: wait_s, "alone" not in query, barrier)
        if "slow" in query:
            await asyncio.sleep(1)
        body = f"{version} {token} {request.headers.get('Accept-Encoding')}".encode()
        response = Response(body * (10_000 if "large" in query else 1))
        if not blocks:
            response.dependencies = Dependencies(lambda: self.version == version, barrier)
        return response

    async def _write(self, request: Request) -> Response:
        self.handled += 1
        token = request.headers.get("Token", "")
        if token not in self.tokens:
            return Response(status=403)
        if (body := await _body_of(request)) is None:
            return status_response(400)
        self.writes.append(body)
        self._storing += 1
        try:
            await (self._changed.wait() if body == b"wait" else asyncio.sleep(0))
        finally:
            self._storing -= 1
        if body == b"fail":
            return status_response(409)
        return text_response("unusual" if body == b"unusual" else _STORED)

    async def _echo(self, request: Request) -> Response:
        if (body := await _body_of(request)) is None:
            return status_response(400)
        await asyncio.sleep(0)
        return text_response(f"{request.method} {body.hex()}")

    async def _ignore(self, _request: Request) -> Response:
        return text_response("not read")

    async def _socket(self, request: Any) -> Any:
        socket = web.WebSocketResponse()

        async def converse() -> None:
            async for message in socket:
                await socket.send_str(repr(message.data).encode().hex())

        if isinstance(request, Request):
            return await serve_websocket(request, socket, converse)
        await socket.prepare(request)
        await converse()
        return socket


async def _body_of(request: Any) -> bytes | None:
    """Returns the body of either kind of request, or None if it is invalid."""
    try:
        if isinstance(request, Request):
            return await read_body(request, 2**20, allow_anonymous)
        return await request.read()
    except EtcdError, HttpProcessingError, web.RequestPayloadError:
        return None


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
