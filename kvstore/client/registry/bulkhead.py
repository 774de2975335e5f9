"""A bulkhead, which limits concurrent calls so that a slow service cannot occupy all threads."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from kvstore.client.registry.deadlines import timeout_s
from kvstore.client.registry.errors import BulkheadFullError
from kvstore.client.transport.forks import reset_in_child

__all__ = ("Bulkhead", "BulkheadPermit")


@dataclass(slots=True, eq=False)
class _Waiter:
    """A queued call."""

    wake: Callable[[], object]
    called: bool = False
    """Whether the call has been given a slot."""


class Bulkhead:
    """A limit on concurrent calls that can be shared between threads and event loops.

    Wrap each call in `with bulkhead.permit(): ...` or `async with`.

    Args:
        limit: Maximum number of concurrent calls; at least 1.
        name: Name used in errors.
        wait_s: Maximum seconds that a call waits for a slot. The current `deadline` also applies.
        clock: Monotonic clock in seconds.
    """

    def __init__(
        self,
        limit: int,
        name: str = "",
        *,
        wait_s: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if limit < 1:
            raise ValueError(f"bulkhead limit must be at least 1, not {limit}")
        self.name = name
        self.limit = limit
        self._wait_s = wait_s
        self._clock = clock
        self._in_flight = 0
        self._queue: deque[_Waiter] = deque()
        self._lock = reset_in_child(threading.Lock())

    @property
    def inside(self) -> int:
        """The number of calls in flight."""
        return self._in_flight

    @property
    def waiting(self) -> int:
        """The number of queued calls."""
        return len(self._queue)

    def permit(self) -> BulkheadPermit:
        """Returns a context manager that holds a slot for one call.

        Entering it raises `BulkheadFullError` if no slot becomes free in time.
        """
        return BulkheadPermit(self)

    def _enter(self, waiter: _Waiter) -> bool:
        """Takes a free slot and returns True, or queues the waiter if waiting is enabled."""
        with self._lock:
            if self._in_flight < self.limit:
                self._in_flight += 1
                return True
            if self._wait_s > 0:
                self._queue.append(waiter)
            return False

    def _leave(self) -> None:
        """Releases a slot, passing it to the first waiter if there is one."""
        with self._lock:
            while self._queue:
                waiter = self._queue.popleft()
                try:
                    waiter.wake()
                except RuntimeError:  # its event loop has been closed
                    continue
                waiter.called = True
                return
            self._in_flight -= 1

    def _stop_waiting(self, waiter: _Waiter) -> bool:
        """Removes a waiter from the queue. Returns True if it was given a slot in the meantime."""
        with self._lock:
            if not waiter.called and waiter in self._queue:
                self._queue.remove(waiter)
            return waiter.called

    def _max_wait_s(self) -> float:
        return timeout_s(self._wait_s, clock=self._clock) or 0.0

    def _full_error(self) -> BulkheadFullError:
        waited = f", and none finished within {self._wait_s:g} s" if self._wait_s else ""
        name = f"bulkhead {self.name}" if self.name else "bulkhead"
        return BulkheadFullError(f"{name} is full: {self.limit} calls are in flight{waited}")


class BulkheadPermit:
    """A context manager that holds one slot of a bulkhead."""

    __slots__ = ("_bulkhead",)

    def __init__(self, bulkhead: Bulkhead) -> None:
        self._bulkhead = bulkhead

    def __enter__(self) -> Self:
        bulkhead, called = self._bulkhead, threading.Event()
        max_wait_s = bulkhead._max_wait_s()
        waiter = _Waiter(called.set)
        if not bulkhead._enter(waiter):
            try:
                called.wait(max_wait_s)
            except BaseException:
                if bulkhead._stop_waiting(waiter):
                    bulkhead._leave()
                raise
            if not bulkhead._stop_waiting(waiter):
                raise bulkhead._full_error()
        return self

    def __exit__(self, *failure: object) -> None:
        self._bulkhead._leave()

    async def __aenter__(self) -> Self:
        bulkhead, called = self._bulkhead, asyncio.Event()
        max_wait_s = bulkhead._max_wait_s()
        loop = asyncio.get_running_loop()
        waiter = _Waiter(lambda: loop.call_soon_threadsafe(called.set))
        if not bulkhead._enter(waiter):
            try:
                async with asyncio.timeout(max_wait_s):
                    await called.wait()
            except TimeoutError:
                pass  # a slot may have been granted just as the wait timed out
            except BaseException:
                if bulkhead._stop_waiting(waiter):
                    bulkhead._leave()
                raise
            if not bulkhead._stop_waiting(waiter):
                raise bulkhead._full_error()
        return self

    async def __aexit__(self, *failure: object) -> None:
        self._bulkhead._leave()
