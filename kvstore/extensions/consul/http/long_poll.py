"""Long polling: requests wait for a change or a timeout.

Each watched value has an index that increases with every change, and a request passes the last
index that it saw. A woken request writes its response immediately, so when thousands wait for the
same change they are woken in batches, one batch per event loop iteration. Each wait uses a single
coroutine to save memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

type Waiter = "asyncio.Future[bool]"
"""Resolves to True on a change and to False on timeout."""


class BatchWaker:
    """Wakes waiting requests, a limited number per event loop iteration."""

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
    """The requests that are waiting for the same value to change."""

    __slots__ = ("_last_seen", "_on_empty", "_waker")

    def __init__(self, waker: BatchWaker, on_empty: Callable[[], object]) -> None:
        """`on_empty` is called when the last request stops waiting."""
        self._waker = waker
        self._on_empty = on_empty
        self._last_seen: dict[Waiter, int] = {}
        """The last index seen by each waiter."""

    def __len__(self) -> int:
        return len(self._last_seen)

    async def wait(
        self,
        last_seen: int,
        seconds: float,
        already_changed: Callable[[], Awaitable[bool]] | None = None,
    ) -> bool:
        """Waits for an index greater than `last_seen`. Returns False on timeout.

        `already_changed` checks whether such a change has already happened. Changes that occur
        while it runs are not missed.
        """
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        self._last_seen[waiter] = last_seen
        timer = loop.call_later(seconds, _resolve, waiter, False)
        try:
            return (already_changed is not None and await already_changed()) or await waiter
        finally:
            timer.cancel()
            self._last_seen.pop(waiter, None)
            if not self._last_seen:
                self._on_empty()

    def changed(self, index: float) -> None:
        """Wakes the requests whose last seen index is less than `index`."""
        self._waker.wake(
            [waiter for waiter, last_seen in self._last_seen.items() if last_seen < index]
        )

    def wake_all(self, *, changed: bool) -> None:
        """Wakes all requests immediately, reporting a change if `changed` is true and a timeout
        otherwise."""
        for waiter in self._last_seen:
            _resolve(waiter, changed)


async def completed_wait(changed: bool) -> bool:
    """An already completed wait with the given result."""
    return changed


def _resolve(waiter: Waiter, changed: bool) -> None:
    if not waiter.done():
        waiter.set_result(changed)
