"""Non-gRPC HTTP/2 requests, served by an HTTP/1 application."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from typing import Any

import pytest
from aiohttp import web

from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.errors import ErrorCode
from tests.support.time_limits import until
from tests.unit.frontends.grpc.http2.raw import PATH, Headers, Raw, message
from tests.unit.frontends.grpc.http2.test_transport import Running, running

WIDE = 2**30


class App:
    """A test application that records requests and handler cancellation."""

    def __init__(self) -> None:
        self.seen: dict[str, Any] = {}
        self.forwarded = 0
        self.cancelled: Future[bool] = Future()
        self.go = asyncio.Event()

    async def echo(self, request: web.Request) -> web.Response:
        self.seen = dict(request.headers) | {"method": request.method, "url": request.path_qs}
        return web.Response(body=await request.read(), headers={"X-Kind": "echo"})

    async def lines(self, request: web.Request) -> web.StreamResponse:
        """Echoes each chunk of the body as it is received, without a content length."""
        response = web.StreamResponse()
        await response.prepare(request)
        async for piece in _pieces(request):
            await response.write(piece)
        return response

    async def wait(self, _request: web.Request) -> web.Response:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            self.cancelled.set_result(True)
            raise
        return web.Response()

    async def late(self, request: web.Request) -> web.Response:
        """Reads the body only after `go` is set."""
        await self.go.wait()
        return web.Response(text=str(len(await request.read())))

    async def torn(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": "10"})
        await response.prepare(request)
        await response.write(b"half")
        assert request.transport is not None
        request.transport.close()
        return response


async def _pieces(request: web.Request) -> AsyncIterator[bytes]:
    while piece := await request.content.readany():
        yield piece


@pytest.fixture
def app() -> App:
    return App()


@pytest.fixture
def server(app: App) -> Iterator[Running]:
    made: list[Any] = []

    def connect() -> Any:
        app.forwarded += 1
        return made[0]()

    with running(http1=connect) as server:

        async def start() -> web.AppRunner:
            application = web.Application(client_max_size=WIDE)
            for name in ("echo", "lines", "wait", "late", "torn"):
                application.router.add_route("*", f"/{name}", getattr(app, name))
            runner = web.AppRunner(application, handler_cancellation=True, shutdown_timeout=0.1)
            await runner.setup()
            made.append(runner.server)
            return runner

        runner = server.thread.run(start())
        yield server
        server.thread.run(runner.cleanup())


def plain(path: str, method: str = "POST", *more: tuple[str, str]) -> Headers:
    pseudo = {":method": method, ":scheme": "http", ":path": path, ":authority": "kv:1"}
    return [*pseudo.items(), *more]


def test_request_is_translated_faithfully(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        fields = plain("/echo?a=b", "PUT", ("cookie", "a=1"), ("te", "trailers"), ("x-a", "é"))
        raw.send(raw.headers(1, [*fields, ("cookie", "b=2"), ("content-length", "5")]))
        raw.data(1, b"hel")
        raw.data(1, b"lo", end=True)
        headers, body, _ = raw.response(1)
        assert (headers[":status"], headers["x-kind"], body) == ("200", "echo", b"hello")
        assert "connection" not in headers
        assert (app.seen["method"], app.seen["url"]) == ("PUT", "/echo?a=b")
        assert (app.seen["Host"], app.seen["Cookie"]) == ("kv:1", "a=1; b=2")
        # The connection still serves gRPC calls, and requests without a body.
        raw.call(3, b"grpc")
        assert raw.response(3)[1] == message(b"grpc")
        raw.send(raw.headers(5, plain("/echo", "HEAD"), frames.END_HEADERS | frames.END_STREAM))
        assert raw.response(5)[0][":status"] == "200"


@pytest.mark.parametrize("body", [b"", b"four", b"longer"])
def test_body_must_match_its_content_length(server: Running, body: bytes) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/echo", "PUT", ("content-length", "5"))))
        raw.data(1, body, end=True)
        assert raw.reset(1) == ErrorCode.PROTOCOL_ERROR


def test_large_bodies_respect_flow_control(server: Running) -> None:
    size = limits.STREAM_WINDOW_BYTES
    with Raw(server.target) as raw:
        for stream_id, path in ((1, "/echo"), (3, "/lines")):
            raw.send(raw.headers(stream_id, plain(path)))
            for _ in range(size // frames.MAX_FRAME):
                raw.data(stream_id, bytes(frames.MAX_FRAME))
            raw.data(stream_id, b"", end=True)
            raw.window_update(stream_id, WIDE)
            raw.window_update(0, WIDE // 2)
            assert raw.response(stream_id)[1] == bytes(size)


def test_handler_that_does_not_read_applies_backpressure(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/late")))
        for _ in range(3 * limits.STREAM_WINDOW_BYTES // frames.MAX_FRAME):
            raw.data(1, bytes(frames.MAX_FRAME))
        kind, _, _, payload = raw.next(frames.WINDOW_UPDATE)
        assert (kind, payload[-1]) == (frames.RST_STREAM, ErrorCode.FLOW_CONTROL_ERROR)
        raw.send(raw.headers(3, plain("/late")))
        for _ in range(60):
            raw.data(3, bytes(frames.MAX_FRAME))
        raw.data(3, b"12345", end=True)
        assert raw.is_alive()
        server.thread.call(app.go.set)
        assert raw.response(3)[1] == b"%d" % (60 * frames.MAX_FRAME + 5)


def test_handler_is_canceled_when_client_resets(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/wait"), frames.END_HEADERS | frames.END_STREAM))
        assert raw.is_alive()
        until(lambda: app.cancelled.done() or raw.send(frames.rst_stream(1, ErrorCode.CANCEL)))
        assert raw.is_alive()


def test_request_that_arrives_with_its_reset_is_not_run(server: Running, app: App) -> None:
    ended = frames.END_HEADERS | frames.END_STREAM
    with Raw(server.target) as raw:
        request = raw.headers(1, plain("/echo", "DELETE"), ended)
        raw.send(request, frames.rst_stream(1, ErrorCode.CANCEL))
        raw.send(raw.headers(3, plain("/lines", "GET"), ended))
        assert raw.response(3)[0][":status"] == "200"
        assert (app.forwarded, app.seen) == (1, {})


def test_truncated_response_resets_the_stream(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/torn", "GET"), frames.END_HEADERS | frames.END_STREAM))
        assert raw.next()[0] == frames.HEADERS
        assert raw.next()[3] == b"half"
        assert raw.reset(1) == ErrorCode.INTERNAL_ERROR


def test_invalid_grpc_request_is_rejected_as_grpc(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.begin(1, **{"content-type": "application/json"})
        assert raw.response(1)[0][":status"] == "415"
        raw.send(raw.headers(3, plain(PATH + "X", "GET", ("content-type", "application/grpc"))))
        assert raw.response(3)[0][":status"] == "405"
