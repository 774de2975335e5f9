"""Tests for the send window on simulated links of various speeds and latencies."""

from __future__ import annotations

import pytest

from kvstore.store.peers.limits import ACK_BYTES, TARGET_DELAY_S, WINDOW_BYTES
from kvstore.store.peers.window import Window
from tests.support.sizes import nightly

PACKET_BYTES = 1460


class Link:
    """A simulated link with one byte queue shared by all connections. Senders always have more
    data."""

    def __init__(self, bytes_per_s: float, delay_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.delay_s = delay_s
        self.windows: list[Window] = []
        self.taken: list[int] = []
        self.delays: list[float] = []
        """Samples of the queueing delay that a heartbeat would have had."""
        self.now = 0.0
        self._free_at = 0.0
        self._events: list[tuple[float, int, int]] = []
        """Arrivals as (time, connection, total bytes delivered)."""
        self._sent: list[int] = []
        self._reported: list[int] = []

    def add(self) -> None:
        """Adds a connection."""
        self.windows.append(Window(2 * self.delay_s))
        for each in (self.taken, self._sent, self._reported):
            each.append(0)
        self._send(len(self.windows) - 1)

    def _send(self, number: int) -> None:
        window = self.windows[number]
        while (room := window.available()) > 0:
            window.sent(room, self.now)
            while room > 0:
                size = min(room, PACKET_BYTES)
                room -= size
                self._sent[number] += size
                self._free_at = max(self._free_at, self.now) + size / self.bytes_per_s
                self._events.append((self._free_at + self.delay_s, number, self._sent[number]))
        assert not window.is_open()

    def run(self, seconds: float) -> None:
        """Advances the simulation by `seconds`."""
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            # With a single queue and a fixed delay, packets arrive in order.
            self.now, number, total = self._events.pop(0)
            self.taken[number] = total
            self.delays.append(max(0.0, self._free_at - self.now))
            if total - self._reported[number] >= ACK_BYTES:
                self._reported[number] = total
                self.windows[number].acknowledge(total, self.now + self.delay_s)
                self._send(number)
        self.now = until


@pytest.mark.parametrize("delay_s", [0.0001, 0.05, 0.15, 0.35])
@pytest.mark.parametrize("bytes_per_s", [1e5, 4e5, 2e6, nightly(2e7)])
def test_link_is_saturated_with_low_queueing_delay(bytes_per_s: float, delay_s: float) -> None:
    link = Link(bytes_per_s, delay_s)
    link.add()
    link.run(5)
    before = link.taken[0]
    link.run(5)
    assert link.taken[0] - before > 0.98 * 5 * bytes_per_s
    assert max(link.delays) < 1.6 * TARGET_DELAY_S


def test_connections_share_a_link_equally() -> None:
    link = Link(2e6, 0.01)
    link.add()
    link.run(5)
    link.add()
    link.run(60)
    before, link.delays = list(link.taken), []
    link.run(10)
    first, second = (now - then for now, then in zip(link.taken, before, strict=True))
    assert first + second > 0.95 * 10 * 2e6
    assert 0.7 < first / second < 1.4
    assert max(link.delays) < 1


def test_window_adapts_when_the_link_slows_down_and_recovers() -> None:
    link = Link(2e7, 0.01)
    link.add()
    link.run(3)
    link.bytes_per_s = 1e6
    link.run(20)
    link.delays = []
    link.run(3)
    assert max(link.delays) < 1.3 * TARGET_DELAY_S
    link.bytes_per_s = 2e7
    link.run(3)
    before = link.taken[0]
    link.run(1)
    assert link.taken[0] - before > 0.95 * 2e7


def test_occasional_small_messages_do_not_shrink_the_window() -> None:
    window = Window()
    for second in range(1000):
        window.sent(1000, second)
        if second % 17 == 16:
            window.acknowledge((second + 1) * 1000, second)
    assert window.size_bytes == WINDOW_BYTES[1]


def test_unacknowledged_tail_does_not_block_sending() -> None:
    window = Window()
    sent_bytes = 0
    for second in range(0, 1000, 10):
        window.sent(room := window.available(), second)
        # Everything but the tail is acknowledged, each time with a long delay.
        sent_bytes += room
        window.acknowledge(sent_bytes - ACK_BYTES + 1, second + 9)
        assert window.available() >= ACK_BYTES
    assert window.size_bytes <= 1.2 * WINDOW_BYTES[0]
