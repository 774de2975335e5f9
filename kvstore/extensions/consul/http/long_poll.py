"""Futures that wait for the index of a value to increase.

Tasks await them, and `subscription` passes one to the HTTP server, which parks the requests. When
thousands wait for the same change, they are resolved in batches, one per event loop iteration.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from kvstore.frontends.http.interface import Subscribe, Unsubscribe, Wake

type Waiter = "asyncio.Future[bool]"
"""Resolves to True on a change and to False on timeout."""


class BatchWaker:
    """Wakes waiters, a limited number per event loop iteration."""

    def __init__(self, batch_size: int) -> None:
        self._batch_size = batch_size
        self._pending: deque[Waiter] = deque()

    def wake(self, waiters: Iterable[Waiter]) -> None:
        """Schedules these waiters to be woken with a change."""
        was_idle = not self._pending
        self._pending.extend(waiters)
        if was_idle and self._pending:
            self._wake_some()

    def _wake_some(self) -> None:
        for _ in range(min(len(self._pending), self._batch_size)):
            _resolve(self._pending.popleft(), True)
        if self._pending:
            asyncio.get_running_loop().call_soon(self._wake_some)


class Waiters:
    """The futures that are waiting for the same value to change."""

    __slots__ = ("_last_seen", "_on_empty", "_waker")

    def __init__(self, waker: BatchWaker, on_empty: Callable[[], object]) -> None:
        """`on_empty` is called when the last one stops waiting."""
        self._waker = waker
        self._on_empty = on_empty
        self._last_seen: dict[Waiter, int] = {}
        """The last index seen by each waiter."""

    def __len__(self) -> int:
        return len(self._last_seen)

    def wait(self, last_seen: int, seconds: float) -> Waiter:
        """Returns a future that waits for an index greater than `last_seen`."""
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        self._last_seen[waiter] = last_seen
        timer = None if seconds == math.inf else loop.call_later(seconds, _resolve, waiter, False)
        waiter.add_done_callback(partial(self._remove, timer))
        return waiter

    def _remove(self, timer: asyncio.TimerHandle | None, waiter: Waiter) -> None:
        if timer is not None:
            timer.cancel()
        del self._last_seen[waiter]
        if not self._last_seen:
            self._on_empty()

    def changed(self, index: float) -> None:
        """Wakes the waiters whose last seen index is less than `index`."""
        self._waker.wake(
            [waiter for waiter, last_seen in self._last_seen.items() if last_seen < index]
        )


def completed_wait(changed: bool) -> Waiter:
    """Returns an already completed wait with the given result."""
    waiter: Waiter = asyncio.get_running_loop().create_future()
    waiter.set_result(changed)
    return waiter


def subscription(wait: Callable[[float], Awaitable[bool]]) -> Subscribe:
    """Adapts a function that waits for a change, and takes a timeout in seconds, for a `Wait`."""

    def subscribe(wake: Wake) -> Unsubscribe:
        changed = asyncio.ensure_future(wait(math.inf))
        changed.add_done_callback(lambda _: wake(None))
        return changed.cancel

    return subscribe


def _resolve(waiter: Waiter, changed: bool) -> None:
    if not waiter.done():
        waiter.set_result(changed)
