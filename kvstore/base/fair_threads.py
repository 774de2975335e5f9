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
from typing import Final

from kvstore.base.tasks import shielded
from kvstore.errors import TOO_MANY_REQUESTS

_WAITING_MAX: Final = 1_000
_WAITING_PER_SOURCE_MAX: Final = 50
"""Limits on the number of queued jobs, in total and per source."""


class FairExecutor:
    """An executor with one job queue per source."""

    def __init__(
        self, concurrency: int = 2, waiting_per_source_max: int = _WAITING_PER_SOURCE_MAX
    ) -> None:
        self._concurrency = concurrency
        self._waiting_per_source_max = waiting_per_source_max
        self._running = 0
        self._waiting = 0
        self._queues: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()

    async def run[T](self, work: Callable[[], T], source: str = "") -> T:
        """Runs `work` in a thread once it is scheduled, and returns its result.

        `work` must not access shared mutable state. Raises TOO_MANY_REQUESTS if the queue is full.
        """
        await self._acquire(source)
        future = asyncio.get_running_loop().run_in_executor(None, work)
        # The thread keeps running if the caller is canceled, so it holds its slot until it
        # finishes.
        future.add_done_callback(self._on_done)
        return await shielded(future)

    def _on_done[T](self, _future: asyncio.Future[T]) -> None:
        self._running -= 1
        self._dispatch()

    async def _acquire(self, source: str) -> None:
        """Waits for a thread slot and acquires it."""
        queue = self._queues.get(source)
        if self._waiting >= _WAITING_MAX or (queue and len(queue) >= self._waiting_per_source_max):
            raise TOO_MANY_REQUESTS
        if queue is None:
            queue = self._queues[source] = deque()
        waiter = asyncio.get_running_loop().create_future()
        queue.append(waiter)
        self._waiting += 1
        self._dispatch()
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self._running -= 1
                self._dispatch()
            raise

    def _dispatch(self) -> None:
        while self._running < self._concurrency and self._queues:
            source, queue = self._queues.popitem(last=False)
            waiter = queue.popleft()
            self._waiting -= 1
            if queue:
                self._queues[source] = queue  # move the source to the back
            if not waiter.done():
                waiter.set_result(None)
                self._running += 1
