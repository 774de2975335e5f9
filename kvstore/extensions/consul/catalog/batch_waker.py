"""Wakes tasks in batches, so that thousands of them do not block the event loop."""

from __future__ import annotations

import asyncio
from collections import deque


class BatchWaker:
    """Resolves futures, a limited number per event loop iteration."""

    def __init__(self, batch_size: int) -> None:
        self._batch_size = batch_size
        self._pending: deque[asyncio.Future[None]] = deque()

    def wake(self, waiter: asyncio.Future[None]) -> None:
        """Schedules a future to be resolved, unless it is done by then."""
        if not self._pending:
            asyncio.get_running_loop().call_soon(self._wake_some)
        self._pending.append(waiter)

    def _wake_some(self) -> None:
        for _ in range(min(len(self._pending), self._batch_size)):
            if not (waiter := self._pending.popleft()).done():
                waiter.set_result(None)
        if self._pending:
            asyncio.get_running_loop().call_soon(self._wake_some)
