"""Runs CPU-bound work in threads, with fair queuing between clients.

Password verification deliberately takes tens of milliseconds, and validating mesh resources can
take longer. Python threads compete with the event loop for the interpreter, so only a few such jobs
run concurrently. Queued jobs are scheduled round-robin by source (the client address), so a client
that floods a member delays only itself.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final, TypeVar

from kvstore.errors import TOO_MANY_REQUESTS

__all__ = ("Turns",)

T = TypeVar("T")

_WAITING_MAX: Final = 1_000
_WAITING_OF_ONE_MAX: Final = 50
"""Limits on the number of queued jobs, in total and per source."""


class Turns:
    """An executor with one job queue per source."""

    def __init__(self, at_once: int = 2, waiting_of_one_max: int = _WAITING_OF_ONE_MAX) -> None:
        self._at_once = at_once
        self._waiting_of_one_max = waiting_of_one_max
        self._running = 0
        self._waiting = 0
        self._lines: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()

    async def run(self, work: Callable[[], T], source: str = "") -> T:
        """Runs `work` in a thread once it is scheduled, and returns its result.

        `work` must not access shared mutable state. Raises TOO_MANY_REQUESTS if the queue is full.
        """
        await self._turn(source)
        working = asyncio.get_running_loop().run_in_executor(None, work)
        # The thread keeps running if the caller is canceled, so it holds its slot until it
        # finishes.
        working.add_done_callback(self._ended)
        return await asyncio.shield(working)

    def _ended(self, working: asyncio.Future[T]) -> None:
        if not working.cancelled():
            working.exception()  # mark as retrieved; the caller may have been canceled
        self._running -= 1
        self._let_in()

    async def _turn(self, source: str) -> None:
        """Waits for a thread slot and acquires it."""
        line = self._lines.get(source)
        if self._waiting >= _WAITING_MAX or (line and len(line) >= self._waiting_of_one_max):
            raise TOO_MANY_REQUESTS
        if line is None:
            line = self._lines[source] = deque()
        mine = asyncio.get_running_loop().create_future()
        line.append(mine)
        self._waiting += 1
        self._let_in()
        try:
            await mine
        except asyncio.CancelledError:
            if mine.done() and not mine.cancelled():
                self._running -= 1
                self._let_in()
            raise

    def _let_in(self) -> None:
        while self._running < self._at_once and self._lines:
            source, line = self._lines.popitem(last=False)
            next_one = line.popleft()
            self._waiting -= 1
            if line:
                self._lines[source] = line  # move the source to the back
            if not next_one.done():
                next_one.set_result(None)
                self._running += 1
