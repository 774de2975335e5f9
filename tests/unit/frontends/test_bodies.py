"""Size, time and authentication limits on HTTP bodies and WebSocket messages."""

from __future__ import annotations

import asyncio
import gzip
import json
import struct
import threading
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from kvstore.base.memory import MEMORY, SMALL_BYTES
from kvstore.base.network import read_timeout
from kvstore.base.network.sockets import bind_tcp
from kvstore.errors import USER_EMPTY, EtcdError
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.bodies import BodyTooLargeError, parse_body, read_body
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import (
    Response,
    text_response,
)
from kvstore.frontends.http.server import HttpServer
from kvstore.frontends.http.websocket import serve_websocket
from kvstore.frontends.http.websocket_limits import WebSocketLimiter
from tests.support.event_loops import run_simulated
from tests.support.memory import limit_share

MAX_BYTES = 2 * 1024 * 1024


def serve(test: Callable[[aiohttp.ClientSession, str, list[str]], Awaitable[None]]) -> None:
    """Runs `test` against a server that responds with the body's length or the error."""

    async def run() -> None:
        known = ["alice"]

        def know() -> None:
            if not known:
                raise USER_EMPTY

        async def measure(request: Request) -> Response:
            try:
                return text_response(str(len(await read_body(request, MAX_BYTES, know))))
            except (EtcdError, BodyTooLargeError) as error:
                return text_response(str(error), 400)

        async def converse(request: Request) -> Response:
            opened = web.WebSocketResponse(max_msg_size=MAX_BYTES)

            async def echo_lengths() -> None:
                async for each in opened:
                    await opened.send_str(str(len(each.data or "")))

            return await serve_websocket(request, opened, echo_lengths)

        app = Application(lambda each: (measure if each.method == "POST" else converse)(each))
        server = HttpServer(app, "measuring")
        await server.prepare()
        listener = bind_tcp("127.0.0.1", 0)
        port = listener.getsockname()[1]
        await server.start([listener])
        async with aiohttp.ClientSession() as session:
            await test(session, f"http://127.0.0.1:{port}/", known)
        await server.stop()
        assert MEMORY.requests.used_bytes == 0

    run_simulated(run())


def test_compressed_bodies_are_decompressed_up_to_the_limit() -> None:
    async def test(session: aiohttp.ClientSession, url: str, _: list[str]) -> None:
        async def post(body: bytes, packing: str) -> tuple[int, str]:
            headers = {"Content-Encoding": packing}
            async with session.post(url, data=body, headers=headers) as response:
                return response.status, await response.text()

        text = b"some text " * 10_000
        assert await post(gzip.compress(text), "gzip") == (200, "100000")
        assert await post(zlib.compress(text), "deflate") == (200, "100000")
        assert await post(text, "identity") == (200, "100000")
        assert "truncated or corrupt" in (await post(gzip.compress(text)[:-20], "gzip"))[1]
        assert "truncated or corrupt" in (await post(text, "gzip"))[1]
        assert "Content-Encoding br" in (await post(text, "br"))[1]
        status, message = await post(gzip.compress(bytes(5 * MAX_BYTES)), "gzip")
        assert status == 400
        assert int(message.split()[0]) <= MAX_BYTES + 256 * 1024, "the rest is not decompressed"

    serve(test)


def test_anonymous_clients_may_send_only_small_bodies() -> None:
    async def test(session: aiohttp.ClientSession, url: str, known: list[str]) -> None:
        async def chunks(count: int) -> AsyncIterator[bytes]:
            for _ in range(count):
                yield bytes(1024)

        known.clear()
        for body in (bytes(SMALL_BYTES), chunks(64)):
            async with session.post(url, data=body) as response:
                assert await response.text() == str(SMALL_BYTES)
        for body in (bytes(SMALL_BYTES + 1), chunks(65)):
            async with session.post(url, data=body) as response:
                assert await response.text() == str(USER_EMPTY)

    serve(test)


@pytest.mark.patches
def test_websocket_messages_have_size_and_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(session: aiohttp.ClientSession, url: str, _: list[str]) -> None:
        async with session.ws_connect(url) as opened:
            await opened.send_str("x" * 100_000)
            assert await opened.receive_str() == "100000"
            monkeypatch.setattr(read_timeout, "READ_TIMEOUT_S", 0.1)
            await opened.ping()
            await asyncio.sleep(0.3)
            await opened.send_str("silence between messages is no harm")
            assert await opened.receive_str() == "35"
            transport: Any = opened.get_extra_info("socket") and opened._writer.transport
            transport.write(b"\x81\xff" + struct.pack(">Q", 1000) + bytes(4) + b" " * 999)
            ended = await opened.receive(timeout=20)
            assert (ended.type, ended.data) == (aiohttp.WSMsgType.CLOSE, 1013)
            assert "not received within" in ended.extra
        limit_share(monkeypatch, MEMORY.requests, 1000, 500)
        async with session.ws_connect(url) as opened:
            opened._writer.transport.write(
                b"\x81\xff" + struct.pack(">Q", 5000) + bytes(4) + b" " * 1500
            )
            ended = await opened.receive(timeout=20)
            assert (ended.data, ended.extra) == (1013, "etcdserver: too many requests")

    serve(test)


@pytest.mark.parametrize("step", [1, 2, 3, 7, 1000])
def test_frames_are_tracked_under_any_fragmentation(step: int) -> None:
    """Only the received part of a message is charged, and nothing once it is complete."""

    class Reader:
        def feed_data(self, _: bytes) -> tuple[bool, bytes]:
            return False, b""

        def feed_eof(self) -> None:
            pass

    async def test() -> None:
        limiter = WebSocketLimiter(Reader(), None)  # type: ignore[arg-type]
        mask = bytes(4)
        ping = b"\x89\x82" + mask + b"hi"
        begun = b"\x01\xfe" + struct.pack(">H", 300) + mask + bytes(300) + ping
        ended = b"\x80\x85" + mask + b"hello"
        before = MEMORY.requests.used_bytes
        for _ in range(3):
            for at in range(0, len(begun), step):
                limiter.feed_data(begun[at : at + step])
            assert 300 <= MEMORY.requests.used_bytes - before <= 320
            for at in range(0, len(ended), step):
                limiter.feed_data(ended[at : at + step])
            assert MEMORY.requests.used_bytes == before
        limiter.feed_data(begun)
        limiter.feed_eof()
        assert MEMORY.requests.used_bytes == before

    run_simulated(test())


def test_large_bodies_are_parsed_in_a_thread_with_a_value_limit() -> None:
    async def test() -> None:
        threads = []

        def read(text: bytes) -> Any:
            threads.append(threading.current_thread())
            return json.loads(text)

        assert await parse_body(b"[1]", read) == [1]
        long = json.dumps(["x" * 100_000]).encode()
        assert await parse_body(long, read) == ["x" * 100_000]
        assert threads[0] is threading.main_thread() is not threads[1]
        scattered = b"[" + b"[]," * 100_000 + b"[]]"
        with pytest.raises(EtcdError, match="more than 100000 values"):
            await parse_body(scattered, read, releases_gil=True)
        objects = json.dumps([{"a": 1}] * 40_000).encode()
        with pytest.raises(EtcdError, match="more than 100000 values"):
            await parse_body(objects, read)
        assert len(await parse_body(objects, read, releases_gil=True)) == 40_000
        assert MEMORY.requests.used_bytes == 0

    run_simulated(test())
