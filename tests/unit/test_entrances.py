"""Tests that listeners accept clients while file descriptors are available, and reserve the rest
for the member."""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import socket
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.base import entrances
from kvstore.base.entrances import (
    Entrance,
    Visitors,
    has_room,
    kept_back,
    raise_file_limit,
    visitors,
)
from kvstore.base.sockets import bind_name, bind_tcp, bind_unix

uvloop = pytest.importorskip("uvloop")


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Iterator[Callable[[Coroutine[Any, Any, None]], None]]:
    """Returns a function that runs a coroutine on asyncio's loop or on uvloop."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture(autouse=True)
def _nobody_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entrances, "_visitors", {})


@pytest.fixture
def most(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Returns a function that sets the file limit to a given number above current use, including
    the reserve."""

    def limit(more: int) -> None:
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        monkeypatch.setattr(entrances, "_limit", lambda: lowest + more)

    return limit


class Echo(asyncio.Protocol):
    """A protocol that echoes its input, followed by whether `TCP_NODELAY` is set."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        no_delay = 0
        if (known := self.transport.get_extra_info("socket")).family == socket.AF_INET:
            no_delay = known.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        self.transport.write(data + b" %d" % bool(no_delay))


def of(port: str) -> Visitors:
    return next(each for each in visitors() if each.port == port)


async def answered(address: Any, guest: int = 1) -> tuple[bytes, asyncio.StreamWriter]:
    """Connects from 127.0.0.`guest` and returns the response, which is empty if the connection is
    rejected."""
    if isinstance(address, str):
        reader, writer = await asyncio.open_unix_connection(address)
    else:
        reader, writer = await asyncio.open_connection(*address, local_addr=(f"127.0.0.{guest}", 0))
    writer.write(b"hello")
    try:
        return await reader.read(100), writer
    except ConnectionError:
        return b"", writer


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def test_accepted_connections_are_served_and_counted(run: Any, tmp_path: Path) -> None:
    async def test() -> None:
        tcp, unix = bind_tcp("127.0.0.1", 0), bind_unix(tmp_path / "s")
        where = tcp.getsockname()
        entrance = Entrance("counted", Echo, [tcp, unix])
        writers = []
        for number in range(1, 4):
            said, writer = await answered(where)
            assert said == b"hello 1", "TCP_NODELAY must be set"
            writers.append(writer)
            assert of("counted").connected == number
        said, writer = await answered(str(tmp_path / "s"))
        assert said == b"hello 0"
        writers[0].close()
        await until(lambda: of("counted").connected == 3)
        entrance.close()
        entrance.close()
        with pytest.raises(OSError):
            await answered(where)
        writers[1].write(b"and")
        for each in (*writers, writer):
            each.close()
        await until(lambda: of("counted").connected == 0)

    run(test())


def test_file_descriptors_are_reserved_for_the_member(
    run: Any, most: Callable[[int], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        tcp, other = bind_tcp("127.0.0.1", 0), bind_tcp("127.0.0.1", 0)
        where, elsewhere = tcp.getsockname(), other.getsockname()
        full = Entrance("full", Echo, [tcp], assured=1)
        small = Entrance("small", Echo, [other], assured=2)
        most(100)
        kept = kept_back(entrances._limit())
        served: list[asyncio.StreamWriter] = []
        refused: list[asyncio.StreamWriter] = []
        while len(refused) < 3:
            said, writer = await answered(where, len(served) % 200 + 2)
            (served if said else refused).append(writer)
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        # The client sockets also use file descriptors in this process.
        assert abs(entrances._limit() - lowest - kept.for_members) <= 4
        assert not has_room()
        assert of("full").refused == 3
        lines = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
        assert len(lines) == 1, "rejections must be logged only once"
        assert "rejected a connection: too many open files" in lines[0]
        assert "LimitNOFILE" in lines[0]

        # Other ports still accept their guaranteed connections, but no more.
        found = [(await answered(elsewhere)) for _ in range(3)]
        assert [bool(said) for said, _ in found] == [True, True, False]

        # Connections are accepted again once descriptors are free.
        for writer in served[:10]:
            writer.close()
        await until(has_room)
        said, writer = await answered(where)
        assert said
        for each in (*served, *refused, writer, *(writer for _, writer in found)):
            each.close()
        await until(lambda: of("full").connected == of("small").connected == 0)
        full.close()
        small.close()

    run(test())


def test_busy_address_is_rejected_when_descriptors_run_low(
    run: Any, most: Callable[[int], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        tcp = bind_tcp("127.0.0.1", 0)
        entrance = Entrance("popular", Echo, [tcp], assured=1)
        most(200)
        writers: list[asyncio.StreamWriter] = []
        said = b"."
        while said:
            said, writer = await answered(tcp.getsockname())
            writers.append(writer)
        assert "address has too many connections" in caplog.text
        assert has_room()
        for guest in range(2, 7):
            said, writer = await answered(tcp.getsockname(), guest)
            assert said, "other addresses must be accepted"
            writers.append(writer)
        for each in writers:
            each.close()
        await until(lambda: not entrances._guests)
        assert of("popular").connected == 0
        entrance.close()

    run(test())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="requires TCP_USER_TIMEOUT")
def test_client_that_never_reads_is_disconnected(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        ended = asyncio.Event()

        class Talker(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                transport.write(bytes(32 * 1024 * 1024))

            def connection_lost(self, _: Exception | None) -> None:
                ended.set()

        monkeypatch.setattr(entrances, "UNREAD_S", 0.5)
        tcp = bind_tcp("127.0.0.1", 0)
        entrance = Entrance("talkative", Talker, [tcp])
        with socket.create_connection(tcp.getsockname()):
            async with asyncio.timeout(60):
                await ended.wait()
        await until(lambda: of("talkative").connected == 0)
        entrance.close()

    run(test())


def test_one_listener_cannot_use_all_descriptors(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        first, second = bind_tcp("127.0.0.1", 0), bind_tcp("127.0.0.1", 0)
        crowded = Entrance("crowded", Echo, [first], assured=1)
        quiet = Entrance("quiet", Echo, [second], assured=1)
        monkeypatch.setattr(entrances, "_limit", lambda: 1000)
        of("crowded").connected = room = 1000 - kept_back(1000).for_members
        of("crowded").connected -= room // 8
        said, writer = await answered(first.getsockname())
        assert not said
        writer.close()
        for _ in range(3):
            said, writer = await answered(second.getsockname())
            assert said
            writer.close()
        crowded.close()
        quiet.close()

    run(test())


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("10.0.0.1", "10.0.0.2", False),
        ("2001:db8::1", "2001:db8::2", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("::ffff:10.0.0.1", "::ffff:10.0.0.2", False),
        ("fe80::1%eth0", "fe80::2%eth0", True),
    ],
)
def test_address_grouping(one: str, other: str, same: bool) -> None:
    assert (entrances._address((one, 1)) == entrances._address((other, 2))) is same


def test_listener_backs_off_when_accept_runs_out_of_descriptors(
    run: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        class Listener(socket.socket):
            tried = 0

            def _accept(self) -> Any:
                Listener.tried += 1
                if Listener.tried < 3:
                    raise OSError(24, "Too many open files")
                return super()._accept()

        bound = bind_tcp("127.0.0.1", 0)
        where = bound.getsockname()
        monkeypatch.setattr(entrances, "_REST_S", 0.05)
        listener = Listener(bound.family, bound.type, bound.proto, bound.detach())
        entrance = Entrance("resting", Echo, [listener])
        said, writer = await answered(where)
        assert said, "the waiting client must be accepted"
        assert of("resting").refused == 2
        assert "Too many open files" in caplog.text
        writer.close()
        entrance.close()

    run(test())


def test_unlimited_descriptors_always_have_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    none = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda _: (none, none))
    assert has_room()
    assert raise_file_limit() > 2**40


@pytest.mark.parametrize("limit", [64, 100, 150, 1024, 65_536, 2**30])
def test_size_of_the_descriptor_reserve(limit: int) -> None:
    kept = kept_back(limit)
    assert 10 <= kept.for_files < kept.for_members <= min(150, limit // 3)


def test_host_name_is_bound_only_on_available_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    async def bound(*hosts: str) -> list[str]:
        async def found(*_: Any, **__: Any) -> list[Any]:
            return [(0, 0, 0, "", (host, 0)) for host in (*hosts, *hosts)]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", found, raising=False)
        sockets = await bind_name("made.up", 0)
        names = [each.getsockname()[0] for each in sockets]
        for each in sockets:
            each.close()
        return names

    elsewhere = "192.0.2.1"  # Reserved for documentation, so never a local address.
    assert asyncio.run(bound("127.0.0.1", elsewhere)) == ["127.0.0.1"]
    with pytest.raises(OSError, match="assign"):
        asyncio.run(bound(elsewhere))


class AnswersLate(asyncio.Protocol):
    """A protocol that closes its listener on a new connection and responds in the next loop
    iteration."""

    entrance: Entrance
    failure: RuntimeError | None = None

    def connection_made(self, transport: Any) -> None:
        self.entrance.close()
        asyncio.get_running_loop().call_soon(self._answer, transport)

    def _answer(self, transport: Any) -> None:
        try:
            transport.write(b"answer")
            transport.close()
        except RuntimeError as error:
            self.failure = error


def test_connection_accepted_while_the_listener_closes_is_served(run) -> None:
    async def visit() -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        protocol = AnswersLate()
        protocol.entrance = Entrance("test", lambda: protocol, [listener])
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        assert await asyncio.wait_for(reader.read(), 5) == b"answer"
        writer.close()
        assert protocol.failure is None

    run(visit())
