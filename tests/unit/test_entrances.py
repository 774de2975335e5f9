"""Ports let clients in as long as there are files for them, and keep the rest for the member."""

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
    """Runs a coroutine on either kind of loop."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture(autouse=True)
def _nobody_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entrances, "_visitors", {})


@pytest.fixture
def most(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Lets so many more files be open than there are, those that are kept back included."""

    def limit(more: int) -> None:
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        monkeypatch.setattr(entrances, "_limit", lambda: lowest + more)

    return limit


class Echo(asyncio.Protocol):
    """Says what it hears."""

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
    """What a client at 127.0.0.`guest` reads, nothing if it is refused."""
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


def test_who_comes_in_is_served_and_counted(run: Any, tmp_path: Path) -> None:
    async def test() -> None:
        tcp, unix = bind_tcp("127.0.0.1", 0), bind_unix(tmp_path / "s")
        where = tcp.getsockname()
        entrance = Entrance("counted", Echo, [tcp, unix])
        writers = []
        for number in range(1, 4):
            said, writer = await answered(where)
            assert said == b"hello 1", "small answers leave at once"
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


def test_clients_leave_room_for_the_member(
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
        # The clients' ends of these connections are files of this process, too.
        assert abs(entrances._limit() - lowest - kept.for_members) <= 4
        assert not has_room()
        assert of("full").refused == 3
        lines = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
        assert len(lines) == 1, "not one for each"
        assert "refused a connection: too many files are open" in lines[0]
        assert "LimitNOFILE" in lines[0]

        # Other ports have their first ones, and go no further.
        found = [(await answered(elsewhere)) for _ in range(3)]
        assert [bool(said) for said, _ in found] == [True, True, False]

        # With room it goes on.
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


def test_one_address_gets_no_more_when_files_run_short(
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
            assert said, "others come in"
            writers.append(writer)
        for each in writers:
            each.close()
        await until(lambda: not entrances._guests)
        assert of("popular").connected == 0
        entrance.close()

    run(test())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="the system has no such limit")
def test_who_takes_nothing_of_what_is_sent_is_disconnected(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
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


def test_one_kind_of_port_leaves_room_for_others(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_who_counts_as_one_address(one: str, other: str, same: bool) -> None:
    assert (entrances._address((one, 1)) == entrances._address((other, 2))) is same


def test_a_port_rests_when_the_system_has_nothing_left(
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
        assert said, "who waited comes in"
        assert of("resting").refused == 2
        assert "Too many open files" in caplog.text
        writer.close()
        entrance.close()

    run(test())


def test_no_limit_leaves_room(monkeypatch: pytest.MonkeyPatch) -> None:
    none = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda _: (none, none))
    assert has_room()
    assert raise_file_limit() > 2**40


@pytest.mark.parametrize("limit", [64, 100, 150, 1024, 65_536, 2**30])
def test_a_part_of_the_files_is_kept_back(limit: int) -> None:
    kept = kept_back(limit)
    assert 10 <= kept.for_files < kept.for_members <= min(150, limit // 3)


def test_a_name_is_bound_at_the_addresses_that_there_are(monkeypatch: pytest.MonkeyPatch) -> None:
    async def bound(*hosts: str) -> list[str]:
        async def found(*_: Any, **__: Any) -> list[Any]:
            return [(0, 0, 0, "", (host, 0)) for host in (*hosts, *hosts)]

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", found, raising=False)
        sockets = await bind_name("made.up", 0)
        names = [each.getsockname()[0] for each in sockets]
        for each in sockets:
            each.close()
        return names

    elsewhere = "192.0.2.1"  # nobody has it
    assert asyncio.run(bound("127.0.0.1", elsewhere)) == ["127.0.0.1"]
    with pytest.raises(OSError, match="assign"):
        asyncio.run(bound(elsewhere))


class AnswersLate(asyncio.Protocol):
    """Closes its port as a connection arrives, and answers in the next turn of the loop."""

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


def test_a_connection_that_arrives_while_its_port_closes_is_answered(run) -> None:
    async def visit() -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        protocol = AnswersLate()
        protocol.entrance = Entrance("test", lambda: protocol, [listener])
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        assert await asyncio.wait_for(reader.read(), 5) == b"answer"
        writer.close()
        assert protocol.failure is None

    run(visit())
