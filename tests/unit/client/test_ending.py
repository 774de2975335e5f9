"""Canceling and closing return, whatever becomes of the threads that are in grpcio."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import Client, ClientClosedError, KvError, UnavailableError
from kvstore.client.blocking.lease import Keeper
from kvstore.client.limits import ENDING_S
from kvstore.client.threads import Stream, close_channels
from tests.support.fake_registry import FakeRegistry
from tests.unit.doors.grpc.conftest import Local

SETTINGS = b"\0\0\0\x04\0\0\0\0\0"
SETTINGS_ACK = b"\0\0\0\x04\1\0\0\0\0"
HEADERS = b"\1\x04\0\0\0\1"
"""How the first request begins."""
GOAWAY = b"\0\0\x08\x07\0\0\0\0\0" + bytes(8)
"""No stream was looked at; no error."""

ENOUGH_S = 20.0
"""For what takes a second, on a busy machine."""


class SilentServer:
    """Takes connections and requests, answers nothing, and goes as servers do that are stopped."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.asked = threading.Event()
        """A stream was opened."""
        self._gone = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        connection, _ = self._listener.accept()
        with connection:
            connection.sendall(SETTINGS + SETTINGS_ACK)
            received = b""
            while HEADERS not in received:
                piece = connection.recv(65536)
                if not piece:
                    return
                received += piece
            self.asked.set()
            self._gone.wait()
            self._listener.close()
            connection.sendall(GOAWAY)

    def stop(self) -> None:
        self._gone.set()
        self._thread.join()


def given_up_while_the_server_stops(delay_s: float) -> float:
    """How long closing the client took."""
    server = SilentServer()
    client = Client(server.endpoint)
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(client.watch, "k", timeout=0.2)
        # On a busy machine it may be given up before the server has heard of it.
        if server.asked.wait(delay_s + 0.1):
            time.sleep(delay_s)
            server.stop()
        with pytest.raises(KvError):
            watching.result(ENOUGH_S)
    begun = time.monotonic()
    client.close()
    return time.monotonic() - begun


def test_a_watch_that_is_given_up_while_its_server_stops() -> None:
    # The moment at which grpcio forgets the reader is short, so many try to meet it.
    delays = [0.15 + 0.002 * i for i in range(32)]
    with ThreadPoolExecutor(len(delays)) as pool:
        assert max(pool.map(given_up_while_the_server_stops, delays)) < ENOUGH_S


@pytest.fixture
def server() -> Iterator[Local]:
    local = Local()
    yield local
    local.close()


@pytest.fixture
def stuck(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Streams of which grpcio gives one answer, and then nothing, not even their end."""
    released, read = threading.Event(), set()
    original = Stream.__next__

    def forgotten(stream: Stream) -> Any:
        if stream in read:
            released.wait()
            raise StopIteration
        read.add(stream)
        return original(stream)

    monkeypatch.setattr(Stream, "__next__", forgotten)
    yield released
    released.set()


@pytest.mark.parametrize("end", ["itself", "client"])
def test_nothing_waits_for_good_for_a_reader(
    stuck: threading.Event, server: Local, end: str
) -> None:
    fake = FakeRegistry()
    client, other = Client(server.target), Client(fake.endpoint)
    opened: list[Any] = [
        client.watch("k"),
        other.registry.watch("payment"),
        other.registry.resolver("payment").wait_ready(ENOUGH_S),
        client.tree_cache("t/").start(),
    ]
    begun = time.monotonic()
    if end == "itself":
        for each in opened:
            getattr(each, "cancel", getattr(each, "close", None))()
    client.close()
    other.close()
    assert time.monotonic() - begun < ENOUGH_S
    fake.stop()


def test_what_begins_while_the_client_is_closing_ends_with_it(server: Local) -> None:
    with Client(server.target) as client:
        client._connection.closing.ring()
        assert client.watch("k").canceled


def test_a_child_waits_for_no_thread_of_its_parent(server: Local) -> None:
    """A fork takes along the locks as they are, and leaves out the threads that hold them."""
    forked, ended = threading.Event(), threading.Event()
    with ThreadPoolExecutor(2) as pool, Client(server.target) as client:
        connection = client._connection
        lease, watch = client.lease(30), client.watch("k")
        tree = client.tree_cache("t/").start()

        def hold() -> None:
            keeper = connection.singleton(Keeper)
            with connection.lock, keeper._changed, watch._changed, tree._changed:
                forked.set()
                ended.wait()

        def leave() -> None:
            for what in (lease.revoke, watch.get, lambda: tree.get("k"), tree.wait_for, tree.items):
                with pytest.raises(ClientClosedError, match="after a fork"):
                    what(*[lambda _: False] if what == tree.wait_for else [])
            for end in (lease.release, watch.cancel, tree.close, client.close):
                end()

        pool.submit(hold)
        forked.wait()
        connection.pid += 1  # as the child would see it
        try:
            pool.submit(leave).result(ENOUGH_S)
        finally:
            connection.pid -= 1
            ended.set()


def test_a_moment_without_threads_ends_nothing(
    server: Local, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container that is at its limit of processes: leases, watches and caches outlive that."""
    with Client(server.target) as client:
        lease, tree = client.lease(2), client.tree_cache("t/").start()

        def refuse(thread: threading.Thread) -> None:
            if thread.name.startswith("asyncio"):
                return start(thread)  # of the server
            refused.set()
            raise RuntimeError("can't start new thread")

        start, refused = threading.Thread.start, threading.Event()
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            assert refused.wait(ENOUGH_S)  # by a renewal
            with pytest.raises(UnavailableError, match="no thread can be started here"):
                client.watch("k")
        assert not lease.wait_lost(3)
        client.put("t/k", "")
        assert tree.wait_for(lambda known: known.get("t/k"), ENOUGH_S)


def test_nothing_waits_for_good_for_a_channel() -> None:
    released, closed = threading.Event(), threading.Event()
    stuck, well = SimpleNamespace(close=released.wait), SimpleNamespace(close=closed.set)
    begun = time.monotonic()
    close_channels((stuck, well))
    assert ENDING_S <= time.monotonic() - begun < ENOUGH_S
    assert closed.is_set()
    released.set()
