"""Limits DNS to a fifth of the event loop's time in any second."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from time import perf_counter

from kvstore.frontends.dns.limits import BUDGET_BURST_S, BUDGET_SHARE, TIME_SLICE_S

__all__ = ("TimeBudget", "BackgroundWorker")

_LOG = logging.getLogger(__name__)


class TimeBudget:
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


class BackgroundWorker:
    """Runs long jobs sequentially, a few steps per event loop iteration, charged to the budget."""

    def __init__(self, budget: TimeBudget) -> None:
        self._budget = budget
        self._jobs: deque[Iterator[None]] = deque()
        self._timer: asyncio.TimerHandle | asyncio.Handle | None = None

    def run(self, job: Iterator[None]) -> None:
        """Queues a job. Each step of the iterator is one unit of work."""
        self._jobs.append(job)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_soon(self._run_slice)

    def stop(self) -> None:
        """Discards all unfinished jobs."""
        self._jobs.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _run_slice(self) -> None:
        started = perf_counter()
        while self._jobs and perf_counter() - started < TIME_SLICE_S:
            try:
                next(self._jobs[0])
            except StopIteration:
                self._jobs.popleft()
            except Exception:
                self._jobs.popleft()
                _LOG.exception("DNS background job failed; please report this bug")
        self._budget.spend(perf_counter() - started)
        self._timer = None
        if self._jobs:
            # Use a timer even if budget is left, so that other callbacks run first.
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(max(self._budget.wait_s(), TIME_SLICE_S), self._run_slice)
