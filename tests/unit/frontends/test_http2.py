"""Non-gRPC HTTP/2 requests, served by the same application as HTTP/1 requests."""

from __future__ import annotations

import asyncio
import http.client
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any

import pytest

from kvstore.base.memory import MEMORY
from kvstore.frontends.grpc.http2 import frames, limits
from kvstore.frontends.grpc.http2.errors import ErrorCode
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.half_close import rule_out_disconnect
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import (
    Response,
    header_lines,
    text_response,
)
from kvstore.frontends.http.router import Router
from kvstore.frontends.http.server import HttpServer
from kvstore.frontends.http.wait import Wait
from kvstore.server.http import _EarlyConnection
from tests.support.time_limits import until, within_s
from tests.unit.frontends.grpc.http2.raw import PATH, Headers, Raw, frame, message
from tests.unit.frontends.grpc.http2.test_transport import Running, running

WIDE = 2**30
ENDED = frames.END_HEADERS | frames.END_STREAM


class App:
    """A test application that records requests and handler cancellation."""

    def __init__(self) -> None:
        self.seen: dict[str, Any] = {}
        self.forwarded = 0
        self.bodies: list[bytes] = []
        self.early: list[tuple[_EarlyConnection, Any]] | None = None
        """If it is set, streams wait in it as they do during startup."""
        self.cancelled: Future[bool] = Future()
        self.go = asyncio.Event()
        self.wakes: list[Any] = []
        names = "echo", "lines", "wait", "late", "torn", "short", "fail", "status", "lock", "parked"
        router = Router((f"/{name}", getattr(self, name)) for name in names)
        self.server = HttpServer(Application(router.handle))

    async def echo(self, request: Request) -> Response:
        self.seen = dict(request.headers) | {"method": request.method, "url": request.line.target}
        self.bodies.append(await _body(request))
        return Response(body=self.bodies[-1], headers={"X-Kind": "echo"})

    async def lines(self, request: Request) -> Response:
        """Echoes each chunk of the body as it is received, without a content length."""
        response = Response()
        write = request.start_stream(response)
        async for piece in _pieces(request):
            await write(piece)
        return response

    async def wait(self, _request: Request) -> Response:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            self.cancelled.set_result(True)
            raise
        return Response()

    async def late(self, request: Request) -> Response:
        """Reads the body only after `go` is set."""
        await self.go.wait()
        return text_response(str(len(await _body(request))))

    async def torn(self, request: Request) -> Response:
        response = Response()
        write = request.start_stream(response)
        await write(b"half")
        request.channel.transport.close()
        return response

    async def short(self, request: Request) -> Response:
        response = Response()
        await request.start_stream(response, 10)(b"half")
        return response

    async def fail(self, request: Request) -> Response:
        await request.start_stream(Response())(b"half")
        raise TimeoutError

    async def status(self, request: Request) -> Response:
        status = int(request.query["is"])
        return Response(b"text", status, {"X-A": "1"}, header_lines({"X-B": "2: 3"}))

    async def parked(self, request: Request) -> Response | Wait:
        """Waits for the number of seconds in `?wait`, or for a call of one of `wakes`."""
        if request.wait_end is not None:
            return text_response(request.wait_end.name)
        return Wait(self._subscribe, lambda: float(request.query["wait"]), is_shared=True)

    def _subscribe(self, wake: Any) -> Any:
        self.wakes.append(wake)
        return lambda: self.wakes.remove(wake)

    async def lock(self, request: Request) -> Response:
        await _body(request)
        await rule_out_disconnect(request)
        return text_response(str(request.channel.transport.has_eof))


async def _body(request: Request) -> bytes:
    return b"".join([piece async for piece in _pieces(request)])


async def _pieces(request: Request) -> AsyncIterator[bytes]:
    while piece := await request.content.readany():
        yield piece


@pytest.fixture
def app() -> App:
    return App()


@pytest.fixture
def server(app: App) -> Iterator[Running]:
    made: list[Any] = []

    def connect(stream: Any = None) -> Any:
        app.forwarded += 1
        if app.early is not None:
            app.early.append((_EarlyConnection(), stream))
            return app.early[-1][0]
        return made[0]() if stream is None else app.server.stream_protocol(stream)

    with running(http_protocol=connect) as server:
        made.append(server.thread.run(app.server.prepare()))
        yield server
        server.thread.run(app.server.stop())


def plain(path: str, method: str = "POST", *more: tuple[str, str]) -> Headers:
    pseudo = {":method": method, ":scheme": "http", ":path": path, ":authority": "kv:1"}
    return [*pseudo.items(), *more]


def test_handler_gets_the_whole_request(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        fields = plain("/echo?a=b", "PUT", ("cookie", "a=1"), ("te", "trailers"), ("x-a", "é"))
        raw.send(raw.headers(1, [*fields, ("cookie", "b=2"), ("content-length", "5")]))
        raw.data(1, b"hel")
        raw.data(1, b"lo", end=True)
        headers, body, _ = raw.response(1)
        assert (headers[":status"], headers["x-kind"], body) == ("200", "echo", b"hello")
        assert "connection" not in headers
        assert (app.seen["method"], app.seen["url"]) == ("PUT", "/echo?a=b")
        assert (app.seen["host"], app.seen["cookie"]) == ("kv:1", "a=1; b=2")
        # The connection still serves gRPC calls, and requests without a body.
        raw.call(3, b"grpc")
        assert raw.response(3)[1] == message(b"grpc")
        raw.send(raw.headers(5, plain("/echo", "HEAD"), ENDED))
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
        raw.send(raw.headers(1, plain("/wait"), ENDED))
        assert raw.is_alive()
        until(lambda: app.cancelled.done() or raw.send(frames.rst_stream(1, ErrorCode.CANCEL)))
        assert raw.is_alive()


def test_request_that_arrives_with_its_reset_is_not_run(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        request = raw.headers(1, plain("/echo", "DELETE"), ENDED)
        raw.send(request, frames.rst_stream(1, ErrorCode.CANCEL))
        raw.send(raw.headers(3, plain("/lines", "GET"), ENDED))
        assert raw.response(3)[0][":status"] == "200"
        assert (app.forwarded, app.seen) == (1, {})


@pytest.mark.parametrize("path", ["/torn", "/short", "/fail"])
def test_truncated_response_resets_the_stream(server: Running, path: str) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain(path, "GET"), ENDED))
        assert raw.next()[0] == frames.HEADERS
        assert raw.next()[3] == b"half"
        assert raw.reset(1) == ErrorCode.INTERNAL_ERROR


def test_invalid_grpc_request_is_rejected_as_grpc(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.begin(1, **{"content-type": "application/json"})
        assert raw.response(1)[0][":status"] == "415"
        raw.send(raw.headers(3, plain(PATH + "X", "GET", ("content-type", "application/grpc"))))
        assert raw.response(3)[0][":status"] == "405"


@pytest.mark.parametrize("method", ["GET", "HEAD", "POST"])
def test_responses_equal_those_over_http1(server: Running, method: str) -> None:
    host, _, port = server.target.rpartition(":")
    paths = [
        "/echo",
        "/lines",
        "/missing",
        *(f"/status?is={each}" for each in (200, 204, 304, 503)),
    ]
    body = b"body" if method == "POST" else b""
    with Raw(server.target) as raw:
        for number, path in enumerate(paths):
            with closing(http.client.HTTPConnection(host, int(port), within_s(5))) as connection:
                connection.request(method, path, body)
                response = connection.getresponse()
                expected_body = response.read()
            expected = {name.lower(): value for name, value in response.getheaders()}
            expected.pop("transfer-encoding", None)
            stream_id = 2 * number + 1
            request = raw.headers(stream_id, plain(path, method), frames.END_HEADERS)
            raw.send(request, frame(frames.DATA, frames.END_STREAM, stream_id, body))
            headers, received, _ = raw.response(stream_id)
            assert headers == expected | {":status": str(response.status), "date": headers["date"]}
            assert received == expected_body


def test_a_parked_query_ends_with_a_timeout_a_change_or_a_disconnect(
    server: Running, app: App
) -> None:
    async def change() -> None:
        app.wakes[0](None)

    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/parked?wait=0.01", "GET"), ENDED))
        assert raw.response(1)[1] == b"TIMEOUT"
        raw.send(raw.headers(3, plain("/parked?wait=600", "GET"), ENDED))
        until(lambda: app.wakes)
        server.thread.run(change())
        assert raw.response(3)[1] == b"CHANGE"
        raw.send(raw.headers(5, plain("/parked?wait=600", "GET"), ENDED))
        until(lambda: app.wakes)
    until(lambda: not app.wakes)


@pytest.mark.patches
def test_request_does_not_reach_the_http1_parser(
    server: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("parse_line", "parse_head"):
        monkeypatch.delattr(f"kvstore.frontends.http.connection.{name}")
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/status?is=200", "GET"), ENDED))
        assert raw.response(1)[1] == b"text"


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        (plain("/echo", "GET /lines"), "400"),
        (plain("echo"), "400"),
        (plain("/echo?\t"), "400"),
        (plain("/echo?" + "a" * 9000), "414"),
        (plain("/echo", "GET", ("x-a", "\x01")), "400"),
        (plain("/echo", "GET", *[("x-a", "1")] * 129), "431"),
        (plain("/echo", "GET", ("expect", "more")), "417"),
        (plain("/echo")[:3], "400"),
        ([*plain("/echo")[:3], ("host", "a"), ("host", "b")], "400"),
    ],
)
def test_invalid_request_reaches_no_handler(
    server: Running, app: App, fields: Headers, status: str
) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, fields, ENDED))
        assert (raw.response(1)[0][":status"], app.seen) == (status, {})


def test_target_host_and_deadline(server: Running, app: App) -> None:
    fields = plain("/echo?é b", "GET", ("host", "other"), ("grpc-timeout", "2S"))
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, fields, ENDED))
        raw.response(1)
    url = "/echo?%C3%A9%20b"
    assert app.seen == {"method": "GET", "url": url, "host": "kv:1", "grpc-timeout": "2000m"}


def test_body_is_requested_when_the_handler_reads_it(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/echo", "PUT", ("expect", "100-continue"))))
        assert raw.decoder.decode(raw.next()[3]) == [(":status", "100")]
        raw.data(1, b"body", end=True)
        assert raw.response(1)[1] == b"body"


def test_body_ends_only_with_its_stream(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/echo", "PUT", ("content-length", "5"))))
        raw.data(1, b"hello")
        until(lambda: app.seen)
        raw.data(1, b"!", end=True)
        assert raw.reset(1) == ErrorCode.PROTOCOL_ERROR
        assert raw.is_alive()
    assert app.bodies == []


def test_unread_body_is_charged_until_the_reset(server: Running, app: App) -> None:
    with Raw(server.target) as raw:
        before = MEMORY.requests.used_bytes
        raw.send(raw.headers(1, plain("/wait", "GET")))
        raw.data(1, bytes(10_000))
        until(lambda: MEMORY.requests.used_bytes == before + 10_000)
        raw.send(frames.rst_stream(1, ErrorCode.CANCEL))
        until(lambda: MEMORY.requests.used_bytes == before)


def test_end_of_a_request_is_no_sign_of_a_disconnect(server: Running) -> None:
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/lock"), ENDED))
        assert raw.response(1)[1] == b"False"


def test_request_waits_for_the_server_to_start(server: Running, app: App) -> None:
    app.early = []
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/echo")))
        raw.data(1, b"early", end=True)
        assert raw.is_alive()
        ((waiting, stream),) = app.early
        server.thread.call(lambda: waiting.hand_over(lambda: app.server.stream_protocol(stream)))
        assert raw.response(1)[1] == b"early"


def test_shutdown_resets_a_waiting_request_and_rejects_new_ones(
    server: Running, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.frontends.http.server.STOP_GRACE_S", 0.01)
    with Raw(server.target) as raw:
        raw.send(raw.headers(1, plain("/wait"), ENDED))
        assert raw.is_alive()
        server.thread.run(app.server.stop())
        assert (raw.reset(1), app.cancelled.done()) == (ErrorCode.INTERNAL_ERROR, True)
        raw.send(raw.headers(3, plain("/echo"), ENDED))
        assert (raw.reset(3), app.seen) == (ErrorCode.INTERNAL_ERROR, {})
