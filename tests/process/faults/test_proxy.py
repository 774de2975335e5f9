"""Tests the fault-injecting proxy: each fault has its effect, and only on its own link."""

from __future__ import annotations

import contextlib
import random
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from kvstore.store.peers.wire import (
    VERSION,
    FrameError,
    FrameKind,
    FrameReader,
    Hello,
    frame,
    hello_frame,
)
from tests.support.faults.proxy import Cut, PeerProxy, Rules
from tests.support.time_limits import until

pytestmark = pytest.mark.process

HELLO_AND = 1
"""Frames that precede the test's own: the HELLO."""


class Target:
    """A fake member that records the bytes of each connection and can reply."""

    def __init__(self) -> None:
        self.got: list[bytearray] = []
        self.connections: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self.got.append(bytearray())
            self.connections.append(connection)
            reader = threading.Thread(target=self._read, args=(connection, self.got[-1]))
            self._threads.append(reader)
            reader.start()

    def _read(self, connection: socket.socket, got: bytearray) -> None:
        with contextlib.suppress(OSError):
            while data := connection.recv(65536):
                got += data

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for connection in self.connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()
        for thread in self._threads:
            thread.join()


class Pair:
    """Members a and b behind a proxy. Only b listens, and a connects to it."""

    def __init__(self) -> None:
        self.b = Target()
        self.proxy = PeerProxy(random.Random(1))
        self.url_a = f"http://127.0.0.1:{self.proxy.add('a', 1)}"
        self.port_b = self.proxy.add("b", self.b.port)

    def dial(self) -> socket.socket:
        """Opens a connection from a to b and sends the HELLO."""
        before = len(self.b.got)
        line = socket.create_connection(("127.0.0.1", self.port_b), timeout=5)
        line.sendall(hello_frame(Hello(VERSION, 1, 1, 1, 2, (self.url_a,))))
        if self.proxy.link("a", "b").forward.cut is None:
            until(lambda: len(self.b.got) > before and self.b.got[-1])
        return line


@pytest.fixture
def pair() -> Iterator[Pair]:
    pair = Pair()
    yield pair
    pair.proxy.close()
    pair.b.close()


def frames(data: bytes) -> int:
    return len(list(FrameReader(1 << 20).feed(data)))


def ends(line: socket.socket) -> bool:
    """Returns whether the connection is reset or closed."""
    try:
        return line.recv(1) == b""
    except ConnectionResetError:
        return True


PING = frame(FrameKind.PING, 1)


def test_clean_links_pass_everything_both_ways(pair: Pair) -> None:
    with pair.dial() as line:
        line.sendall(PING * 1000)
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 1000)
        pair.b.connections[0].sendall(b"answer")
        assert line.recv(10) == b"answer"
    assert not pair.proxy.fired


def test_swallow_drops_one_direction_and_keeps_the_connection(pair: Pair) -> None:
    with pair.dial() as line:
        with pair.proxy.injecting_faults():
            pair.proxy.set("a", "b", Rules(cut=Cut.SWALLOW))
            line.sendall(PING)
            until(lambda: pair.proxy.fired["swallowed"] == 1)
            pair.b.connections[0].sendall(b"answer")
            assert line.recv(10) == b"answer"
            assert frames(pair.b.got[0]) == HELLO_AND
        assert ends(line), "a connection that lost bytes must be reset"
    with pair.dial() as line:
        line.sendall(PING)
        until(lambda: frames(pair.b.got[1]) == HELLO_AND + 1)


def test_reverse_direction_is_blocked_independently(pair: Pair) -> None:
    with pair.dial() as line:
        pair.proxy.set("a", "b", Rules(), reverse=Rules(cut=Cut.SWALLOW))
        pair.b.connections[0].sendall(b"answer")
        until(lambda: pair.proxy.fired["swallowed"] == 1)
        line.sendall(PING)
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 1)


def test_held_bytes_arrive_late(pair: Pair) -> None:
    with pair.dial() as line:
        with pair.proxy.injecting_faults():
            pair.proxy.set("a", "b", Rules(cut=Cut.HOLD))
            line.sendall(PING)
            until(lambda: pair.proxy.fired["held"] == 1)
            assert frames(pair.b.got[0]) == HELLO_AND
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 1)


def test_refused_link_resets_existing_and_new_connections(pair: Pair) -> None:
    with pair.dial() as line:
        pair.proxy.set("a", "b", Rules(cut=Cut.REFUSE))
        assert ends(line)
    with pair.dial() as line:
        assert ends(line)
    assert pair.proxy.fired["refused"] == 1
    assert len(pair.b.got) == 1


def test_only_the_named_link_is_affected(pair: Pair) -> None:
    pair.proxy.set("b", "a", Rules(cut=Cut.REFUSE))
    pair.proxy.set("", "b", Rules(cut=Cut.REFUSE))
    with pair.dial() as line:
        line.sendall(PING)
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 1)
    with socket.create_connection(("127.0.0.1", pair.port_b), timeout=5) as line:
        line.sendall(frame(FrameKind.CLUSTER_REQUEST, "kvstore peer", VERSION))
        assert ends(line)


def test_delay_throttle_reset_tear_and_flip(pair: Pair) -> None:
    with pair.dial() as line:
        pair.proxy.set("a", "b", Rules(delay_s=0.2, jitter_s=0.05))
        began = time.monotonic()
        line.sendall(PING)
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 1)
        assert time.monotonic() - began >= 0.15
        pair.proxy.set("a", "b", Rules(bytes_per_s=10 * len(PING)))
        began = time.monotonic()
        line.sendall(PING * 2)
        until(lambda: frames(pair.b.got[0]) == HELLO_AND + 3)
        assert time.monotonic() - began >= 0.2
        pair.proxy.set("a", "b", Rules(flip_chance=1.0))
        line.sendall(PING)
        until(lambda: damaged(pair.b.got[0]))
        pair.proxy.set("a", "b", Rules(tear_chance=1.0))
        size = len(pair.b.got[0])
        line.sendall(PING)
        assert ends(line)
        until(lambda: len(pair.b.got[0]) == size + len(PING) // 2)
    pair.proxy.set("a", "b", Rules())
    with pair.dial() as line:
        pair.proxy.set("a", "b", Rules(reset_chance=1.0))
        line.sendall(PING)
        assert ends(line)
    assert set(pair.proxy.fired) == {"delayed", "throttled", "flipped", "torn", "reset"}


def damaged(data: bytes) -> bool:
    try:
        frames(data)
    except FrameError:
        return True
    return False
