"""A clock that tests of the Python client drive, so that a slow host changes no result.

With the `clock` fixture, time stands still for both clients, the event loops from `new_loop` and
blocking plaintext sockets. A timeout expires only when the test says so:

    with clock.skipping(1), pytest.raises(LockTimeoutError):
        lock.acquire(timeout=1)

An RPC takes no time. It has no deadline in gRPC, which uses the real clock; a fake server that
waits can enforce the deadline with `time_left_s`. The clients' random numbers are all zero, so a
resolver retries without backoff.
"""

from __future__ import annotations

import asyncio
import math
import os
import select
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest

from kvstore.client.aio.platform import AsyncTransport
from kvstore.client.base import ClientBase
from kvstore.client.blocking.platform import Signal, Transport
from kvstore.client.registry import CircuitBreaker, deadlines
from tests.support.time_limits import until

_POLL_S = 0.005
_TIMEOUT_HEADER = "simulated-timeout"
_HAVE_DEFAULT_CLOCK = (
    ClientBase.__init__,
    CircuitBreaker.__init__,
    deadlines.deadline.__wrapped__,
    deadlines.deadline_at,
    deadlines.timeout_s,
)


class _Timer(NamedTuple):
    deadline: float
    length_s: float
    wake: Callable[[], object]
    is_blocked: Callable[[], bool]
    """False while its event loop has work to do, which may make the timer unnecessary."""


class Clock:
    """Returns `now` when it is called. Without the fixture, pass it as a `clock=` argument."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self._lock = threading.RLock()
        self._timers: dict[int, _Timer] = {}

    def __call__(self) -> float:
        return self.now

    def advance(self, seconds: float) -> None:
        """Moves the clock forward and ends the waits that are due."""
        self._advance_to(self.now + seconds)

    def is_waiting(self, seconds: float = math.inf) -> bool:
        """Returns whether a wait of at most `seconds` is in progress."""
        return bool(self._deadlines(0, seconds))

    def expire(self, seconds: float) -> None:
        """Advances to the end of a wait of exactly `seconds`, as soon as one has begun."""
        until(lambda: self._expire(seconds), f"a wait of {seconds:g} s begins")

    @contextmanager
    def expiring(self, *timeouts_s: float, once: Callable[[], object] = lambda: True):
        """Like `expire`, for waits of the block, in order. None expires before `once()` is true."""
        pending = list(timeouts_s)

        def step() -> None:
            if pending and once() and self._expire(pending[0]):
                del pending[0]

        with _repeating(step):
            yield
        assert not pending, f"no wait of {pending[0]:g} s began"

    def skip(self, up_to_s: float) -> None:
        """Advances to the next end of a wait of at most `up_to_s` seconds, if there is one."""
        self._advance_to(min(self._deadlines(0, up_to_s), default=0))

    def skipping(self, up_to_s: float):
        """Returns a context in which every wait of at most `up_to_s` seconds expires."""
        return _repeating(lambda: self.skip(up_to_s))

    def new_loop(self) -> asyncio.AbstractEventLoop:
        """Returns an event loop whose timers use this clock."""
        return _Loop(self)

    def _deadlines(self, least_s: float, most_s: float) -> list[float]:
        with self._lock:
            timers = [each for each in list(self._timers.values()) if each.is_blocked()]
        return [each.deadline for each in timers if least_s - 1e-6 < each.length_s < most_s + 1e-6]

    def _expire(self, seconds: float) -> bool:
        if found := self._deadlines(seconds, seconds):
            self._advance_to(max(found))
        return bool(found)

    def _advance_to(self, time: float) -> None:
        with self._lock:
            self.now = max(self.now, time)
            due = [key for key, each in list(self._timers.items()) if each.deadline <= self.now]
            timers = [self._timers.pop(key) for key in due]
        for each in timers:
            each.wake()

    def _add(
        self,
        owner: object,
        deadline: float,
        wake: Callable[[], object],
        is_blocked: Callable[[], bool],
    ) -> None:
        with self._lock:
            if self.now < deadline < math.inf:
                self._timers[id(owner)] = _Timer(deadline, deadline - self.now, wake, is_blocked)

    def _remove(self, owner: object) -> None:
        with self._lock:
            self._timers.pop(id(owner), None)

    @contextmanager
    def _timer(self, seconds: float | None, wake: Callable[[], object]) -> Iterator[float]:
        """Yields the time `seconds` from now, and calls `wake` then if the block still runs."""
        owner, deadline = object(), self.now + (math.inf if seconds is None else seconds)
        self._add(owner, deadline, wake, lambda: True)
        try:
            yield deadline
        finally:
            self._remove(owner)


@contextmanager
def _repeating(step: Callable[[], None]) -> Iterator[None]:
    """Calls `step` in another thread for as long as the block runs."""
    done = threading.Event()

    def run() -> None:
        while not done.wait(_POLL_S):
            step()

    with ThreadPoolExecutor(1, "clock") as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            done.set()
            running.result()


class _Selector(selectors.DefaultSelector):
    is_blocked = False

    def select(self, timeout: float | None = None) -> list[Any]:
        if (ready := super().select(0)) or timeout == 0:
            return ready
        self.is_blocked = True
        try:
            return super().select(None)  # the clock wakes the loop
        finally:
            self.is_blocked = False


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        super().__init__(_Selector())

    def time(self) -> float:
        return self._clock.now

    def call_at(self, when: float, *arguments: Any, **options: Any) -> asyncio.TimerHandle:
        handle = super().call_at(when, *arguments, **options)
        self._clock._add(handle, when, self._write_to_self, lambda: self._selector.is_blocked)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self._clock._remove(handle)
        super()._timer_handle_cancelled(handle)


def time_left_s(context: Any) -> float:
    """Returns the timeout of an RPC that was sent in simulated time, and otherwise infinity."""
    return float(dict(context.invocation_metadata()).get(_TIMEOUT_HEADER, math.inf))


def _without_deadline(send: Callable[..., Any]) -> Callable[..., Any]:
    def sending(transport, call, endpoint, timeout_s, metadata, *rest):
        if timeout_s:
            timeout_s, metadata = None, (*metadata, (_TIMEOUT_HEADER, str(timeout_s)))
        return send(transport, call, endpoint, timeout_s, metadata, *rest)

    return sending


def _drive_clients(clock: Clock, patch: pytest.MonkeyPatch) -> None:
    def wait(signal: Signal, timeout: float | None = None) -> None:
        with clock._timer(timeout, signal.fire) as deadline:
            if clock.now < deadline:
                threading.Condition.wait(signal)

    def wait_for(signal: Signal, predicate: Callable[[], Any], timeout: float | None = None):
        with signal, clock._timer(timeout, signal.fire) as deadline:
            while not (value := predicate()) and clock.now < deadline:
                threading.Condition.wait(signal)
            return value

    def sleep(transport: Transport, seconds: float) -> None:
        closing = Signal()
        transport.closing.subscribe(closing.fire)
        closing.wait_for(transport.closing.reason, seconds)
        transport.closing.unsubscribe(closing.fire)

    patch.setattr(Signal, "wait", wait)
    patch.setattr(Signal, "wait_for", wait_for)
    patch.setattr(Transport, "sleep", sleep)
    for transport in (Transport, AsyncTransport):
        for name in ("send", "send_nowait"):
            patch.setattr(transport, name, _without_deadline(getattr(transport, name)))
    for function in _HAVE_DEFAULT_CLOCK:
        patch.setitem(function.__kwdefaults__, "clock", clock)
    patch.setitem(ClientBase.__init__.__kwdefaults__, "random", lambda: 0.0)


def _drive_sockets(clock: Clock, patch: pytest.MonkeyPatch) -> None:
    def wait(sock: socket.socket, event: int) -> None:
        poll = select.poll()
        poll.register(sock, event)
        with clock._timer(sock.gettimeout(), lambda: None) as deadline:
            ready = []
            while not ready:
                ready = poll.poll(1000 * _POLL_S)
                if clock.now >= deadline:
                    raise TimeoutError("timed out")

    def when_readable(receive: Callable[..., Any]) -> Callable[..., Any]:
        def receiving(sock: socket.socket, *arguments: Any) -> Any:
            if sock.gettimeout():
                wait(sock, select.POLLIN)
            return receive(sock, *arguments)

        return receiving

    def connect(sock: socket.socket, address: Any, real=socket.socket.connect) -> None:
        if not (timeout_s := sock.gettimeout()):
            real(sock, address)
            return
        sock.setblocking(False)
        try:
            real(sock, address)
        except BlockingIOError:
            pass
        finally:
            sock.settimeout(timeout_s)
        wait(sock, select.POLLOUT)
        if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))

    patch.setattr(socket.socket, "connect", connect)
    for name in ("recv", "recv_into"):
        patch.setattr(socket.socket, name, when_readable(getattr(socket.socket, name)))


@pytest.fixture
def clock() -> Iterator[Clock]:
    """The clock of every client that the test creates. See the module docstring."""
    driven = Clock(1000.0)
    with pytest.MonkeyPatch.context() as patch:
        _drive_clients(driven, patch)
        _drive_sockets(driven, patch)
        yield driven
