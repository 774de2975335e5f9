"""Tests flow control and the budget for unsent responses on real sockets, with small limits."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

from kvstore.base.memory import MEMORY
from kvstore.frontends.http import flow_control
from kvstore.frontends.http.application import Application
from kvstore.frontends.http.flow_control import RESPONSE_BUDGET, FlowControl
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import (
    Dependencies,
    Response,
)
from kvstore.frontends.http.router import Router
from kvstore.frontends.http.server import HttpServer
from tests.support.event_loops import on_loop
from tests.support.in_process.fast_path import get
from tests.support.memory import limit_share
from tests.support.time_limits import until_async

BODY = os.urandom(2 * 2**20)
LIMIT = 4 * len(BODY)
Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Run:
    limit_share(monkeypatch, MEMORY.responses, 2 * LIMIT)
    monkeypatch.setattr(flow_control, "SAMPLE_S", 0.02)
    return lambda test: request.param(asyncio.wait_for(test, 60))


async def shared(request: Request) -> Response:
    request.is_authorized = lambda: True
    return Response(BODY, dependencies=Dependencies(lambda: "replayed" in request.query))


async def own(_request: Request) -> Response:
    return Response(body=bytearray(BODY))


async def streamed(request: Request) -> Response:
    response, source = Response(), bytearray(BODY)
    write = request.start_stream(response, len(source))
    request.channel.transport.source_bytes = len(source)
    for start in range(0, len(source), 32_768):
        await write(source[start : start + 32_768])
    return response


class Client:
    """A connection with a small receive buffer, which reads only on demand."""

    def __init__(self, sock: socket.socket, address: Any, request: bytes) -> None:
        self.sock = sock
        self.received = bytearray()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        sock.connect(address)
        sock.sendall(request)
        sock.setblocking(False)

    async def read(self, size: int = 2**20) -> bool:
        try:
            data = await asyncio.get_running_loop().sock_recv(self.sock, size)
        except ConnectionError:
            return False
        self.received += data
        return bool(data)

    async def succeeds(self, hurry: asyncio.Event | None = None) -> bool:
        """Reads the response, slowly until `hurry` is set, and returns whether it is complete."""
        while not self.received.endswith(BODY):
            slowly = hurry is not None and not hurry.is_set()
            if not await self.read(4096 if slowly else 2**20):
                return False
            await asyncio.sleep(0.02 if slowly else 0)
        return True


@asynccontextmanager
async def serving() -> AsyncIterator[Callable[..., Client]]:
    """Yields a function that sends requests on a new connection to one of two servers."""
    servers, addresses = [], []
    for _ in range(2):
        router = Router((f"/{each.__name__}", each) for each in (shared, own, streamed))
        app = Application(router.handle)
        servers.append(server := HttpServer(app))
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
        addresses.append(listener.getsockname())
        await server.prepare()
        await server.start([listener])

    def connect(*requests: bytes) -> Client:
        addresses.reverse()
        return Client(stack.enter_context(socket.socket()), addresses[0], b"".join(requests))

    try:
        with ExitStack() as stack:
            yield connect
        await until_async(lambda: (RESPONSE_BUDGET.bytes, RESPONSE_BUDGET.blocked) == (0, {}))
    finally:
        for server in servers:
            await server.stop()


async def failures(clients: list[Client]) -> int:
    return (await asyncio.gather(*(each.succeeds() for each in clients))).count(False)


@pytest.mark.parametrize("target", ["/shared", "/shared?replayed"])
def test_clients_share_one_copy_of_a_body(run: Run, target: str) -> None:
    async def test() -> None:
        async with serving() as connect:
            assert await failures([connect(get(target)) for _ in range(2)]) == 0
            clients = [connect(get(target)) for _ in range(5)]  # copies would exceed LIMIT
            await until_async(lambda: len(RESPONSE_BUDGET.blocked) == 5)
            assert len(BODY) <= RESPONSE_BUDGET.bytes <= len(BODY) + 5 * flow_control.CHUNK_BYTES
            assert await failures(clients) == 0

    run(test())


def test_pipelined_responses_stay_in_order_and_precede_the_close(run: Run) -> None:
    async def test() -> None:
        async with serving() as connect:
            replayed = get("/shared?replayed")
            assert await failures([connect(replayed) for _ in range(2)]) == 0
            for requests in ([replayed], [replayed, get("/streamed"), get("/own"), replayed]):
                client = connect(*requests)
                client.sock.shutdown(socket.SHUT_WR)
                while await client.read():
                    pass
                *heads, rest = client.received.split(BODY)
                assert [head[:15] for head in heads] == [b"HTTP/1.1 200 OK"] * len(requests)
                assert not rest

    run(test())


@pytest.mark.integration
@pytest.mark.no_pauses("a reader that stops is indistinguishable from a stalled client")
def test_a_flood_of_clients_that_do_not_read_fails_no_reader(run: Run) -> None:
    async def test() -> None:
        async with serving() as connect:
            hurry, loop = asyncio.Event(), asyncio.get_running_loop()
            slow = [connect(get(each)) for each in ("/own", "/streamed", "/shared")]
            reading = asyncio.gather(*(each.succeeds(hurry) for each in slow))

            def seen_reading() -> int:
                later = loop.time() + flow_control.BLOCKED_S
                return sum(each.deadline > later for each in RESPONSE_BUDGET.blocked)

            await until_async(lambda: seen_reading() == len(slow))
            stalled, failed, peak = [], 0, 0
            for _ in range(10):
                stalled += [connect(get(each)) for each in ("/own", "/streamed")]
                failed += await failures([connect(get("/own"))])
                peak = max(peak, RESPONSE_BUDGET.bytes)
            hurry.set()
            assert failed + (await reading).count(False) == 0
            assert LIMIT < peak <= 2 * LIMIT
            assert await failures(stalled) >= len(stalled) - 2 * LIMIT // len(BODY)

    run(test())


def test_stalled_clients_are_closed_only_above_the_budget(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_share(monkeypatch, MEMORY.responses, 3 * int(3.5 * len(BODY)))
    monkeypatch.setattr(flow_control, "BLOCKED_S", 0.1)
    monkeypatch.setattr(flow_control, "READING_S", 0.1)

    async def test() -> None:
        async with serving() as connect:
            before, clock = RESPONSE_BUDGET.closed, asyncio.get_running_loop().time
            clients = [connect(get("/own")) for _ in range(3)]
            await until_async(lambda: len(RESPONSE_BUDGET.blocked) == 3)
            await until_async(
                lambda: all(clock() > it.deadline + 0.1 for it in RESPONSE_BUDGET.blocked)
            )
            assert RESPONSE_BUDGET.closed == before
            clients += [connect(get("/own")) for _ in range(3)]
            await until_async(lambda: RESPONSE_BUDGET.closed == before + 3)
            assert await failures(clients) == 3

    run(test())


def test_one_response_may_exceed_the_budget(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_share(monkeypatch, MEMORY.responses, 2000)

    async def test() -> None:
        async with serving() as connect:
            assert await connect(get("/own")).succeeds()

    run(test())


@on_loop
async def test_corked_writes_are_joined_and_stay_in_order() -> None:
    written: list[bytes] = []
    transport = FlowControl(asyncio.Protocol())
    transport.connection_made(Mock(write=written.append, is_closing=lambda: False))
    large = bytes(flow_control.CORKED_BYTES)
    for flush in (
        lambda: None,
        lambda: transport.write(large),
        lambda: transport.write_ahead(b"H"),
    ):
        transport.cork()
        transport.write(b"a")
        transport.write(memoryview(b"b"))
        flush()
        await asyncio.sleep(0)
    transport.cork()
    transport.write(b"HTTP")
    transport.close()
    assert written == [b"ab", b"ab", large, b"ab", b"H", b"TTP"]


@on_loop
async def test_abort_sends_corked_writes_first() -> None:
    """A client whose relayed response is truncated still gets the status line."""
    lower = Mock(is_closing=lambda: False)
    transport = FlowControl(asyncio.Protocol())
    transport.connection_made(lower)
    transport.cork()
    transport.write(b"HTTP")
    transport.abort()
    assert lower.method_calls[-2:] == [("write", (b"HTTP",), {}), ("abort", (), {})]
