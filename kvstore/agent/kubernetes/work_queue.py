"""A work queue with the semantics of client-go's rate-limited queue.

A key is queued at most once and processed by one worker at a time. A key that is added while it is
being processed is processed again afterwards.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Hashable
from typing import Final

from kvstore.base.backoff import exponential_s

BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 30.0
"""Maximum delay of the exponential backoff."""


def backoff_s(failures: int) -> float:
    """Returns the delay, with jitter, after a number of consecutive failures (at least 1)."""
    delay_s = exponential_s(failures, BACKOFF_MIN_S, BACKOFF_MAX_S)
    return delay_s * random.uniform(0.75, 1.0)


class WorkQueue[K: Hashable]:
    """Keys that need to be reconciled. Workers call `get` and then `done`."""

    def __init__(self) -> None:
        self._ready: asyncio.Queue[K] = asyncio.Queue()
        self._pending: set[K] = set()
        self._processing: set[K] = set()
        self._timers: dict[K, asyncio.TimerHandle] = {}
        self._failures: dict[K, int] = {}

    def add(self, key: K) -> None:
        """Queues a key now, even if it is waiting for a retry."""
        if key not in self._pending:
            self._pending.add(key)
            if key not in self._processing:
                self._ready.put_nowait(key)

    def add_after(self, key: K, delay_s: float) -> None:
        """Queues a key after a delay, unless it is processed before then."""
        self._cancel_timer(key)
        self._timers[key] = asyncio.get_running_loop().call_later(delay_s, self.add, key)

    async def get(self) -> K:
        """Waits for a key."""
        key = await self._ready.get()
        self._pending.remove(key)
        self._processing.add(key)
        self._cancel_timer(key)
        return key

    def done(self, key: K, *, failed: bool = False) -> None:
        """Finishes processing a key. A failed key is retried with exponential backoff."""
        self._processing.remove(key)
        failures = self._failures.pop(key, 0) + 1
        if failed:
            self._failures[key] = failures
            self.add_after(key, backoff_s(failures))
        if key in self._pending:
            self._ready.put_nowait(key)

    def close(self) -> None:
        """Cancels all delayed keys."""
        for key in list(self._timers):
            self._cancel_timer(key)

    def _cancel_timer(self, key: K) -> None:
        if timer := self._timers.pop(key, None):
            timer.cancel()
