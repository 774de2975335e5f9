"""Tests that `cancel` and `close` return even if threads are stuck in grpcio."""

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
from kvstore.client.blocking.lease import LeaseRenewer
from kvstore.client.limits import KEEP_ALIVE_RETRY_S, SHUTDOWN_TIMEOUT_S
from kvstore.client.threads import Stream, close_channels
from tests.support.client.clock import Clock
from tests.support.client.fake_registry import FakeRegistry
from tests.support.ports import free_ports
from tests.support.sizes import sized
from tests.support.time_limits import until
from tests.unit.frontends.grpc.conftest import Local

SETTINGS = b"\0\0\0\x04\0\0\0\0\0"
SETTINGS_ACK = b"\0\0\0\x04\1\0\0\0\0"
HEADERS = b"\1\x04\0\0\0\1"
"""The type, flags and stream ID of the first request's HEADERS frame."""
GOAWAY = b"\0\0\x08\x07\0\0\0\0\0" + bytes(8)
"""A GOAWAY frame with last stream ID 0 and NO_ERROR."""

TIMEOUT_S = 20.0
"""A generous timeout for operations that normally take a second."""


class UnresponsiveServer:
    """A server that accepts a request, never responds, and sends GOAWAY when it is stopped."""

    def __init__(self) -> None:
        (port,) = free_ports(1)  # the client reconnects after the listener is closed
        self._listener = socket.create_server(("127.0.0.1", port))
        self.endpoint = f"127.0.0.1:{port}"
        self.stream_opened = threading.Event()
        """Set once a stream has been opened."""
        self._gone = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        connection, _ = self._listener.accept()
        with connection:
            connection.sendall(SETTINGS + SETTINGS_ACK)
            received = b""
            while HEADERS not in received:
                chunk = connection.recv(65536)
                if not chunk:
                    return
                received += chunk
            self.stream_opened.set()
            self._gone.wait()
            self._listener.close()
            connection.sendall(GOAWAY)

    def stop(self) -> None:
        self._gone.set()
        self._thread.join()


def given_up_while_the_server_stops(delay_s: float) -> float:
    """Stops the server around a watch's timeout, and returns how long `close` then takes."""
    server = UnresponsiveServer()
    client = Client(server.endpoint)
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(client.watch, "k", timeout=0.2)
        # On a busy host, the watch may time out before it reaches the server.
        if server.stream_opened.wait(delay_s + 0.1):
            time.sleep(delay_s)
            server.stop()
        with pytest.raises(KvError):
            watching.result(TIMEOUT_S)
    begun = time.monotonic()
    client.close()
    return time.monotonic() - begun


@sized("count", 8, 32)
def test_close_returns_if_watch_times_out_during_server_shutdown(count: int) -> None:
    # The race in grpcio has a narrow window, so try many delays.
    delays = [0.15 + 0.064 * i / count for i in range(count)]
    with ThreadPoolExecutor(len(delays)) as pool:
        assert max(pool.map(given_up_while_the_server_stops, delays)) < TIMEOUT_S


@pytest.fixture
def server() -> Iterator[Local]:
    local = Local()
    yield local
    local.close()


@pytest.fixture
def stuck(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Makes every stream block after its first response, even when it is canceled."""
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


@pytest.mark.integration
@pytest.mark.parametrize("end", ["itself", "client"])
def test_cancel_and_close_do_not_hang_on_a_stuck_reader(
    stuck: threading.Event, server: Local, end: str
) -> None:
    fake = FakeRegistry()
    client, other = Client(server.target), Client(fake.endpoint)
    opened: list[Any] = [
        client.watch("k"),
        other.registry.watch("payment"),
        other.registry.resolver("payment").wait_ready(TIMEOUT_S),
        client.tree_cache("t/").start(),
    ]
    begun = time.monotonic()
    if end == "itself":
        for each in opened:
            getattr(each, "cancel", getattr(each, "close", None))()
    client.close()
    other.close()
    assert time.monotonic() - begun < TIMEOUT_S
    fake.stop()


def test_watch_started_during_close_is_canceled(server: Local) -> None:
    with Client(server.target) as client:
        client._connection.closing.trigger()
        assert client.watch("k").canceled


def test_forked_child_does_not_block_on_parents_locks(server: Local) -> None:
    """A fork copies held locks but not the threads that hold them."""
    forked, ended = threading.Event(), threading.Event()
    with ThreadPoolExecutor(2) as pool, Client(server.target) as client:
        connection = client._connection
        lease, watch = client.lease(30), client.watch("k")
        tree = client.tree_cache("t/").start()

        def hold() -> None:
            keeper = connection.singleton(LeaseRenewer)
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
        connection.pid += 1  # simulates a forked child
        try:
            pool.submit(leave).result(TIMEOUT_S)
        finally:
            connection.pid -= 1
            ended.set()


def test_client_survives_failure_to_start_a_thread(
    clock: Clock, server: Local, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Leases and caches must survive a container temporarily reaching its process limit."""
    with Client(server.target) as client:
        lease, start = client.lease(30), threading.Thread.start
        # While a watch is open, grpcio needs no new thread, so the limit must precede the watch.
        refused = {"kvstore-watch": threading.Event(), "kvstore-keepalive": threading.Event()}

        def refuse(thread: threading.Thread) -> None:
            caller = refused.get(threading.current_thread().name)
            if caller is None:
                return start(thread)
            caller.set()
            raise RuntimeError("can't start new thread")

        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            clock.expire(10)  # until the first renewal
            until(lambda: clock.is_waiting(KEEP_ALIVE_RETRY_S), "the renewal fails")
            tree = client.tree_cache("t/").start()
            until(lambda: clock.is_waiting(KEEP_ALIVE_RETRY_S / 2), "the watch fails")
            assert all(event.is_set() for event in refused.values())
            refused[threading.current_thread().name] = threading.Event()
            with pytest.raises(UnavailableError, match="cannot start a thread"):
                client.watch("k")
        clock.expire(KEEP_ALIVE_RETRY_S)
        until(lambda: lease.remaining_s() == 30, "the lease is renewed")
        client.put("t/k", "")
        with clock.skipping(2):
            assert tree.wait_for(lambda known: known.get("t/k"), TIMEOUT_S)


def test_watch_works_if_a_concurrent_one_cannot_start_its_thread(
    server: Local, monkeypatch: pytest.MonkeyPatch
) -> None:
    """grpcio counts the failed call, and would start no thread for the next one on its channel."""
    with Client(server.target) as client, ThreadPoolExecutor(1) as pool:
        start, concurrent = threading.Thread.start, []

        def refuse(thread: threading.Thread) -> None:
            if threading.current_thread().name != "kvstore-watch":
                return start(thread)
            patch.setattr(threading.Thread, "start", start)
            concurrent.append(pool.submit(client.watch, "concurrent"))
            time.sleep(0.1)  # for it to reach the channel
            raise RuntimeError("can't start new thread")

        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            client.watch("retried")
        with concurrent[0].result(TIMEOUT_S) as watch:
            client.put("concurrent", "value")
            assert next(iter(watch)).events[0].kv.value == b"value"


def test_close_channels_does_not_hang_on_a_stuck_channel() -> None:
    released, closed = threading.Event(), threading.Event()
    stuck, well = SimpleNamespace(close=released.wait), SimpleNamespace(close=closed.set)
    begun = time.monotonic()
    close_channels((stuck, well))
    assert SHUTDOWN_TIMEOUT_S <= time.monotonic() - begun < TIMEOUT_S
    assert closed.wait(TIMEOUT_S)
    released.set()
