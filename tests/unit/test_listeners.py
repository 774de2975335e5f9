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

from kvstore.base.network import listeners
from kvstore.base.network.listeners import (
    ConnectionCounts,
    ConnectionListener,
    can_accept,
    connection_counts,
    raise_file_limit,
    reserved_files,
)
from kvstore.base.network.sockets import bind_name, bind_tcp, bind_unix
from tests.support.time_limits import until_async

uvloop = pytest.importorskip("uvloop")


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Iterator[Callable[[Coroutine[Any, Any, None]], None]]:
    """Returns a function that runs a coroutine on asyncio's loop or on uvloop."""
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture(autouse=True)
def _reset_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listeners, "_counts", {})


@pytest.fixture
def set_headroom(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Returns a function that sets the file limit to a given number above current use, including
    the reserve."""

    def limit(more: int) -> None:
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        monkeypatch.setattr(listeners, "_limit", lambda: lowest + more)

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


def counts_for(port: str) -> ConnectionCounts:
    return next(each for each in connection_counts() if each.port == port)


async def exchange(address: Any, host_number: int = 1) -> tuple[bytes, asyncio.StreamWriter]:
    """Connects from 127.0.0.`host_number` and returns the response, which is empty if the
    connection is rejected."""
    if isinstance(address, str):
        reader, writer = await asyncio.open_unix_connection(address)
    else:
        reader, writer = await asyncio.open_connection(
            *address, local_addr=(f"127.0.0.{host_number}", 0)
        )
    writer.write(b"hello")
    try:
        return await reader.read(100), writer
    except ConnectionError:
        return b"", writer


def test_accepted_connections_are_served_and_counted(run: Any, tmp_path: Path) -> None:
    async def test() -> None:
        tcp, unix = bind_tcp("127.0.0.1", 0), bind_unix(tmp_path / "s")
        address = tcp.getsockname()
        listener_under_test = ConnectionListener("counted", Echo, [tcp, unix])
        writers = []
        for number in range(1, 4):
            response, writer = await exchange(address)
            assert response == b"hello 1", "TCP_NODELAY must be set"
            writers.append(writer)
            assert counts_for("counted").connected == number
        response, writer = await exchange(str(tmp_path / "s"))
        assert response == b"hello 0"
        writers[0].close()
        await until_async(lambda: counts_for("counted").connected == 3)
        listener_under_test.close()
        listener_under_test.close()
        with pytest.raises(OSError):
            await exchange(address)
        writers[1].write(b"and")
        for each in (*writers, writer):
            each.close()
        await until_async(lambda: counts_for("counted").connected == 0)

    run(test())


def test_file_descriptors_are_reserved_for_the_member(
    run: Any, set_headroom: Callable[[int], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        tcp, other = bind_tcp("127.0.0.1", 0), bind_tcp("127.0.0.1", 0)
        address, other_address = tcp.getsockname(), other.getsockname()
        full = ConnectionListener("full", Echo, [tcp], guaranteed=1)
        small = ConnectionListener("small", Echo, [other], guaranteed=2)
        set_headroom(100)
        reserve = reserved_files(listeners._limit())
        served: list[asyncio.StreamWriter] = []
        refused: list[asyncio.StreamWriter] = []
        while len(refused) < 3:
            response, writer = await exchange(address, len(served) % 200 + 2)
            (served if response else refused).append(writer)
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        # The client sockets also use file descriptors in this process.
        assert abs(listeners._limit() - lowest - reserve.for_members) <= 4
        assert not can_accept()
        assert counts_for("full").refused == 3
        lines = [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]
        assert len(lines) == 1, "rejections must be logged only once"
        assert "rejected a connection: too many open files" in lines[0]
        assert "LimitNOFILE" in lines[0]

        # Other ports still accept their guaranteed connections, but no more.
        found = [(await exchange(other_address)) for _ in range(3)]
        assert [bool(response) for response, _ in found] == [True, True, False]

        # Connections are accepted again once descriptors are free.
        for writer in served[:10]:
            writer.close()
        await until_async(can_accept)
        response, writer = await exchange(address)
        assert response
        for each in (*served, *refused, writer, *(writer for _, writer in found)):
            each.close()
        await until_async(
            lambda: counts_for("full").connected == counts_for("small").connected == 0
        )
        full.close()
        small.close()

    run(test())


def test_busy_address_is_rejected_when_descriptors_run_low(
    run: Any, set_headroom: Callable[[int], None], caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        tcp = bind_tcp("127.0.0.1", 0)
        listener_under_test = ConnectionListener("popular", Echo, [tcp], guaranteed=1)
        set_headroom(200)
        writers: list[asyncio.StreamWriter] = []
        response = b"."
        while response:
            response, writer = await exchange(tcp.getsockname())
            writers.append(writer)
        assert "address has too many connections" in caplog.text
        assert can_accept()
        for host_number in range(2, 7):
            response, writer = await exchange(tcp.getsockname(), host_number)
            assert response, "other addresses must be accepted"
            writers.append(writer)
        for each in writers:
            each.close()
        await until_async(lambda: not listeners._connections_by_address)
        assert counts_for("popular").connected == 0
        listener_under_test.close()

    run(test())


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="requires TCP_USER_TIMEOUT")
def test_client_that_never_reads_is_disconnected(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        ended = asyncio.Event()

        class BulkSender(asyncio.Protocol):
            def connection_made(self, transport: Any) -> None:
                transport.write(bytes(32 * 1024 * 1024))

            def connection_lost(self, _: Exception | None) -> None:
                ended.set()

        monkeypatch.setattr(listeners, "SEND_TIMEOUT_S", 0.5)
        tcp = bind_tcp("127.0.0.1", 0)
        listener_under_test = ConnectionListener("talkative", BulkSender, [tcp])
        with socket.create_connection(tcp.getsockname()):
            async with asyncio.timeout(60):
                await ended.wait()
        await until_async(lambda: counts_for("talkative").connected == 0)
        listener_under_test.close()

    run(test())


def test_one_listener_cannot_use_all_descriptors(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        first, second = bind_tcp("127.0.0.1", 0), bind_tcp("127.0.0.1", 0)
        crowded = ConnectionListener("crowded", Echo, [first], guaranteed=1)
        quiet = ConnectionListener("quiet", Echo, [second], guaranteed=1)
        monkeypatch.setattr(listeners, "_limit", lambda: 1000)
        counts_for("crowded").connected = room = 1000 - reserved_files(1000).for_members
        counts_for("crowded").connected -= room // 8
        response, writer = await exchange(first.getsockname())
        assert not response
        writer.close()
        for _ in range(3):
            response, writer = await exchange(second.getsockname())
            assert response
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
    assert (listeners._address((one, 1)) == listeners._address((other, 2))) is same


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
        address = bound.getsockname()
        monkeypatch.setattr(listeners, "_ACCEPT_RETRY_S", 0.05)
        listener = Listener(bound.family, bound.type, bound.proto, bound.detach())
        listener_under_test = ConnectionListener("resting", Echo, [listener])
        response, writer = await exchange(address)
        assert response, "the waiting client must be accepted"
        assert counts_for("resting").refused == 2
        assert "Too many open files" in caplog.text
        writer.close()
        listener_under_test.close()

    run(test())


def test_unlimited_descriptors_always_have_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    none = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda _: (none, none))
    assert can_accept()
    assert raise_file_limit() > 2**40


@pytest.mark.parametrize("limit", [64, 100, 150, 1024, 65_536, 2**30])
def test_size_of_the_descriptor_reserve(limit: int) -> None:
    reserve = reserved_files(limit)
    assert 10 <= reserve.for_files < reserve.for_members <= min(150, limit // 3)


def test_host_name_is_bound_only_on_available_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    async def bound(*hosts: str) -> list[str]:
        def found(*_: Any, **__: Any) -> list[Any]:
            return [(0, 0, 0, "", (host, 0)) for host in (*hosts, *hosts)]

        monkeypatch.setattr(socket, "getaddrinfo", found)
        sockets = await bind_name("made.up", 0)
        names = [each.getsockname()[0] for each in sockets]
        for each in sockets:
            each.close()
        return names

    other_address = "192.0.2.1"  # Reserved for documentation, so never a local address.
    assert asyncio.run(bound("127.0.0.1", other_address)) == ["127.0.0.1"]
    with pytest.raises(OSError, match="assign"):
        asyncio.run(bound(other_address))


class LateResponder(asyncio.Protocol):
    """A protocol that closes its listener on a new connection and responds in the next loop
    iteration."""

    listener_under_test: ConnectionListener
    failure: RuntimeError | None = None

    def connection_made(self, transport: Any) -> None:
        self.listener_under_test.close()
        asyncio.get_running_loop().call_soon(self._respond, transport)

    def _respond(self, transport: Any) -> None:
        try:
            transport.write(b"answer")
            transport.close()
        except RuntimeError as error:
            self.failure = error


def test_connection_accepted_while_the_listener_closes_is_served(run) -> None:
    async def visit() -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        protocol = LateResponder()
        protocol.listener_under_test = ConnectionListener("test", lambda: protocol, [listener])
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        assert await asyncio.wait_for(reader.read(), 5) == b"answer"
        writer.close()
        assert protocol.failure is None

    run(visit())
