"""Limits DNS to a fifth of the event loop's time in any second."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from time import perf_counter

from kvstore.doors.dns.limits import BUDGET_BURST_S, BUDGET_SHARE, TURN_S

__all__ = ("Budget", "Worker")

_LOG = logging.getLogger(__name__)


class Budget:
    """Token bucket of event loop time. It refills at a fixed rate, and work is charged for its
    duration."""

    def __init__(
        self,
        clock: Callable[[], float] = perf_counter,
        share: float = BUDGET_SHARE,
        burst_s: float = BUDGET_BURST_S,
    ) -> None:
        self._clock = clock
        self._share = share
        self._burst_s = burst_s
        self._left_s = burst_s
        self._at = clock()
        self.spent_s = 0.0
        """Total time charged so far."""

    def spend(self, took_s: float) -> None:
        """Charges the duration of some work."""
        self.spent_s += took_s
        self._refill()
        self._left_s -= took_s

    def wait_s(self) -> float:
        """Returns 0 if budget is available, otherwise the time until the bucket is half full."""
        self._refill()
        if self._left_s > 0:
            return 0.0
        return (self._burst_s / 2 - self._left_s) / self._share

    def _refill(self) -> None:
        now = self._clock()
        self._left_s = min(self._burst_s, self._left_s + (now - self._at) * self._share)
        self._at = now


class Worker:
    """Runs long jobs sequentially, a few steps per event loop iteration, charged to the budget."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._works: deque[Iterator[None]] = deque()
        self._timer: asyncio.TimerHandle | asyncio.Handle | None = None

    def run(self, work: Iterator[None]) -> None:
        """Queues a job. Each step of the iterator is one unit of work."""
        self._works.append(work)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_soon(self._turn)

    def stop(self) -> None:
        """Discards all unfinished jobs."""
        self._works.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _turn(self) -> None:
        began = perf_counter()
        while self._works and perf_counter() - began < TURN_S:
            try:
                next(self._works[0])
            except StopIteration:
                self._works.popleft()
            except Exception:
                self._works.popleft()
                _LOG.exception("DNS background job failed; please report this bug")
        self._budget.spend(perf_counter() - began)
        self._timer = None
        if self._works:
            # Use a timer even if budget is left, so that other callbacks run first.
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(self._budget.wait_s(), TURN_S), self._turn)
