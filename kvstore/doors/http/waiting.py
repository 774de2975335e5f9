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
from typing import TypeAlias

__all__ = ("Bell", "Waiters", "at_once")

Waiter: TypeAlias = "asyncio.Future[bool]"
"""Resolves to True on a change and to False on timeout."""


class Bell:
    """Wakes waiting requests, a limited number per event loop iteration."""

    def __init__(self, in_a_turn: int) -> None:
        self._in_a_turn = in_a_turn
        self._due: deque[Waiter] = deque()

    def ring(self, waiters: Iterable[Waiter]) -> None:
        """Schedules these waiters to be woken with a change."""
        was_idle = not self._due
        self._due.extend(waiters)
        if was_idle and self._due:
            self._wake_some()

    def _wake_some(self) -> None:
        for _ in range(min(len(self._due), self._in_a_turn)):
            _settle(self._due.popleft(), True)
        if self._due:
            asyncio.get_running_loop().call_soon(self._wake_some)


class Waiters:
    """The requests that are waiting for the same value to change."""

    __slots__ = ("_bell", "_known", "_left")

    def __init__(self, bell: Bell, left: Callable[[], object]) -> None:
        """`left` is called when the last request stops waiting."""
        self._bell = bell
        self._left = left
        self._known: dict[Waiter, int] = {}
        """The last index seen by each waiter."""

    def __len__(self) -> int:
        return len(self._known)

    async def wait(
        self, known: int, seconds: float, look: Callable[[], Awaitable[bool]] | None = None
    ) -> bool:
        """Waits for an index greater than `known`. Returns False on timeout.

        `look` checks whether such a change has already happened. Changes that occur while it runs
        are not missed.
        """
        loop = asyncio.get_running_loop()
        waiter: Waiter = loop.create_future()
        self._known[waiter] = known
        timer = loop.call_later(seconds, _settle, waiter, False)
        try:
            return (look is not None and await look()) or await waiter
        finally:
            timer.cancel()
            self._known.pop(waiter, None)
            if not self._known:
                self._left()

    def changed(self, index: float) -> None:
        """Wakes the requests whose last seen index is less than `index`."""
        self._bell.ring([waiter for waiter, known in self._known.items() if known < index])

    def end(self, *, news: bool) -> None:
        """Wakes all requests immediately, reporting a change if `news` is true and a timeout
        otherwise."""
        for waiter in self._known:
            _settle(waiter, news)


async def at_once(news: bool) -> bool:
    """An already completed wait with the given result."""
    return news


def _settle(waiter: Waiter, news: bool) -> None:
    if not waiter.done():
        waiter.set_result(news)
