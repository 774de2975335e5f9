"""Lets leases or instances expire on a running cluster, and times their events on a follower.

A deadline is counted from just before its last renewal is sent. The server's own deadline is later,
so the delays are upper bounds, and an event with a negative delay is certainly early.
"""

from __future__ import annotations

import random
import select
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from time import perf_counter
from typing import NamedTuple

from benchmarks.expiry.subjects import Call, Subject, chunks
from benchmarks.generator.connection import Connection
from benchmarks.generator.messages import Messages
from benchmarks.learners import cpu_s
from benchmarks.sides import Side, StoreError

__all__ = ("Result", "measure")

_CREATED_AT_ONCE = 1_000
_CALLS_IN_FLIGHT = 256
_RENEWALS_PER_CALL = 500
_LIVE_TTL_S = 3
_LIVE_INTERVAL_S = 0.1
_TIMEOUT_S = 300.0


class Result(NamedTuple):
    """The outcome of one run."""

    delays_s: list[float]
    """The time from each deadline to its event."""
    slowest_renewal_s: float
    """The longest time that the live client waited for a renewal, from the first deadline on. It
    is 0 for etcd, which has no live client."""
    cpu_s: float
    """The CPU time of all members from the first deadline to the last event."""


class _Channel:
    """A connection that passes each response message to a callback."""

    def __init__(self, port: int, on_message: Callable[[bytes], None]) -> None:
        self._messages = Messages()
        self._on_message = on_message
        self.connection = Connection(port, self._on_data)

    def _on_data(self, stream: int, payload: bytes) -> None:
        for message in self._messages.feed(stream, payload):
            self._on_message(message)


class _Clients:
    """A watcher and a live client on a follower, and a client of the leader that goes silent."""

    def __init__(self, side: Side, subject: Subject, live_number: int) -> None:
        self._subject = subject
        self._live_number = live_number
        self._live_due = float("inf")
        self._responses: list[bytes] = []
        self.expired_at: dict[int, float] = {}
        follower = side.followers()[0].client_port
        self._owner = _Channel(side.leader.client_port, self._responses.append).connection
        self._watcher = _Channel(follower, self._on_events).connection
        self.live = _Channel(follower, self._on_live_renewal).connection
        self._connections = (self._owner, self._watcher, self.live)

    def start_watch(self) -> None:
        self._watcher.open_stream(self._subject.watch().encoded())
        self._watcher.flush()

    def start_live_client(self) -> None:
        self.create((self._live_number,), _LIVE_TTL_S)
        self._live_due = perf_counter()

    def close(self) -> None:
        for each in self._connections:
            each.close()

    def _on_events(self, message: bytes) -> None:
        now = perf_counter()
        for number in self._subject.expired(message):
            if number == self._live_number:
                raise StoreError("the live client expired, although it kept renewing")
            self.expired_at.setdefault(number, now)

    def _on_live_renewal(self, message: bytes) -> None:
        if not self._subject.count_renewed(message):
            raise StoreError("a renewal of the live client was refused")

    def create(self, numbers: Sequence[int], ttl_s: int) -> None:
        for calls in self._subject.create(numbers, ttl_s):
            self._send(calls)

    def renew(self, numbers: Sequence[int]) -> dict[int, float]:
        """Renews all of them, and returns when each renewal was sent."""
        sent_at: dict[int, float] = {}
        for chunk in chunks(numbers, _RENEWALS_PER_CALL):
            call = self._subject.renew(chunk)
            sent_at.update(dict.fromkeys(chunk, perf_counter()))
            renewed = sum(map(self._subject.count_renewed, self._send((call,))))
            if renewed < len(chunk) or self.expired_at:
                raise StoreError("some expired during the setup; use an idle host")
        return sent_at

    def _send(self, calls: Iterable[Call]) -> list[bytes]:
        """Makes the calls concurrently, and returns their response messages."""
        self._responses.clear()
        owner, requests = self._owner, (each.encoded() for each in calls)

        def is_done() -> bool:
            owner.submit(_CALLS_IN_FLIGHT - len(owner.pending), lambda: next(requests, None))
            return not owner.pending

        self.wait_for(is_done)
        return self._responses

    def sleep_until(self, end: float) -> None:
        while (left_s := end - perf_counter()) > 0:
            self._poll(left_s)

    def wait_for(self, condition: Callable[[], bool]) -> None:
        end = perf_counter() + _TIMEOUT_S
        while not condition():
            if perf_counter() > end:
                raise StoreError(
                    f"responses or events are missing after {_TIMEOUT_S:.0f} s, "
                    f"with {len(self.expired_at):,} expiries received"
                )
            self._poll(_LIVE_INTERVAL_S)

    def _poll(self, timeout_s: float) -> None:
        """Sends the live client's renewal if it is due, and processes the input that arrives."""
        if perf_counter() >= self._live_due and not self.live.pending:
            self._live_due = perf_counter() + _LIVE_INTERVAL_S
            self.live.submit(1, lambda: self._subject.renew((self._live_number,)).encoded())
        blocked = [each for each in self._connections if each.blocked]
        timeout_s = min(timeout_s, _LIVE_INTERVAL_S)
        readable, writable, _ = select.select(self._connections, blocked, [], timeout_s)
        for each in writable:
            each.flush()
        for each in readable:
            each.receive()
            if each.failures:
                raise StoreError(f"a call failed: {', '.join(each.failures)}")


def measure(side: Side, subject: Subject, count: int, ttl_s: int, spacing_s: float) -> Result:
    """Lets `count` leases or instances expire together, or about `spacing_s` apart.

    Raises StoreError if one expires early, the live client expires, or the leader changes.
    """
    term, numbers = side.settle(), range(1, count + 1)
    with closing(_Clients(side, subject, count + 1)) as clients:
        clients.start_watch()
        # A renewal can time out during etcd's mass expiry, which would end the run.
        has_live_client = side.kind.name != "etcd"
        if has_live_client:
            clients.start_live_client()
        renewed_at = perf_counter()
        for chunk in chunks(numbers, _CREATED_AT_ONCE):
            clients.create(chunk, ttl_s)
            if perf_counter() - renewed_at > ttl_s / 3:
                renewed_at = perf_counter()
                clients.renew(numbers[: chunk[-1]])
        sent_at = clients.renew(numbers)
        for number in numbers if spacing_s else ():
            clients.sleep_until(perf_counter() + spacing_s * random.uniform(0.5, 1.5))
            sent_at |= clients.renew((number,))

        clients.sleep_until(min(sent_at.values()) + ttl_s - _LIVE_INTERVAL_S)
        del clients.live.latencies[:]
        cpu_before_s = sum(map(cpu_s, side.cluster.servers))
        clients.wait_for(lambda: len(clients.expired_at) == count)
        used_s = sum(map(cpu_s, side.cluster.servers)) - cpu_before_s
        if has_live_client:
            renewals = len(clients.live.latencies)
            clients.wait_for(lambda: len(clients.live.latencies) > renewals)

    delays_s = [clients.expired_at[each] - sent_at[each] - ttl_s for each in numbers]
    if min(delays_s) < 0:
        raise StoreError(f"an event arrived {-min(delays_s) * 1000:.1f} ms before its deadline")
    if side.settle() != term:
        raise StoreError("the leader changed during the run")
    return Result(delays_s, max(clients.live.latencies, default=0.0), used_s)
