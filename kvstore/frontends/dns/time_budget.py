"""Shares the event loop between DNS and the rest of the member.

DNS always gets a fifth of the loop's time. Beyond that it has the lowest priority: it runs for one
short slice after each iteration in which the loop had nothing else to do. A flood therefore delays
a heartbeat or a step of a write by one slice, and takes a fifth from a member that is fully loaded.

A query cannot be interrupted, so an expensive one overruns its slice. Overruns are limited to a
fifth of the time even on an idle member.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from time import perf_counter, thread_time

from kvstore.frontends.dns.limits import (
    BUDGET_BURST_S,
    BUDGET_SHARE,
    IDLE_ITERATION_S,
    QUOTA_SHARE,
    SPARE_SLICE_S,
    TIME_SLICE_S,
)

_LOG = logging.getLogger(__name__)

Work = Callable[[float], bool]
"""Works until the given `perf_counter` time, and returns whether work remains."""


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

    def spend(self, took_s: float) -> None:
        """Charges the duration of some work."""
        self._left_s = self.left_s() - took_s

    def left_s(self) -> float:
        """Refills the bucket, and returns the available time, which is negative after
        overspending."""
        now = self._clock()
        self._left_s = min(self._burst_s, self._left_s + (now - self._at) * self._share)
        self._at = now
        return self._left_s

    def wait_s(self) -> float:
        """Returns 0 if budget is available, otherwise the time until the bucket is half full."""
        return 0.0 if self.left_s() > 0 else (self._burst_s / 2 - self._left_s) / self._share


class Scheduler:
    """Runs the work of all DNS sockets, connections and background jobs in turn."""

    def __init__(self, cpu_quota: float | None = None, share: float = BUDGET_SHARE) -> None:
        """`cpu_quota` is the number of CPUs that the process may use, if it is limited."""
        self._share = TimeBudget(perf_counter, share)
        self._overruns = TimeBudget(perf_counter, share)
        self._quota = TimeBudget(perf_counter, cpu_quota * QUOTA_SHARE) if cpu_quota else None
        self._queue: dict[Work, None] = {}
        self._active = False
        """Whether a slice is running or scheduled."""
        self._yielded_at = 0.0
        self.paused = False
        """Whether queued work is waiting for a timer instead of the next iteration."""
        self.spent_s = 0.0
        """Total time used so far."""

    def submit(self, work: Work) -> None:
        """Runs `work` until it is done or cancelled. It starts immediately if DNS is within its
        share. Submitting queued work has no effect."""
        self._queue[work] = None
        if not self._active:
            self._run(is_idle=False)

    def defer(self, work: Work) -> None:
        """Like `submit`, but never starts `work` immediately."""
        self._queue[work] = None
        if not self._active:
            self._yield(0.0)

    def cancel(self, work: Work) -> None:
        """Removes `work` from the queue, if it is there."""
        self._queue.pop(work, None)

    def spend(self, took_s: float) -> None:
        """Charges work that a query causes outside its slice. It counts as an overrun."""
        self.spent_s += took_s
        self._overruns.spend(took_s)

    def _resume(self) -> None:
        self._run(is_idle=perf_counter() - self._yielded_at < IDLE_ITERATION_S)

    def _run(self, *, is_idle: bool) -> None:
        self._active = True
        wait_s = self._overruns.wait_s()
        try:
            if wait_s:
                return
            left_s = self._share.left_s()
            if left_s > 0:
                self._share.spend(self._run_slice(min(max(left_s, SPARE_SLICE_S), TIME_SLICE_S)))
            elif self._quota is not None and self._quota.left_s() <= 0:
                wait_s = min(self._quota.wait_s(), self._share.wait_s())
            elif is_idle:
                self._run_slice(SPARE_SLICE_S)
        finally:
            self._active = self.paused = False
            if self._queue:
                self._yield(wait_s)

    def _run_slice(self, slice_s: float) -> float:
        """Runs queued work for about `slice_s`, and returns the time it took."""
        started = now = perf_counter()
        cpu_before_s = thread_time()
        deadline = started + slice_s
        queue = self._queue
        while queue and now < deadline:
            work = next(iter(queue))
            del queue[work]
            if work(deadline):
                queue[work] = None
            now = perf_counter()
        self.spent_s += now - started
        if self._quota is not None:
            self._quota.spend(thread_time() - cpu_before_s)
        if now - deadline > SPARE_SLICE_S:
            # CPU time, because it is not the query's fault if the process was preempted.
            self._overruns.spend(max(thread_time() - cpu_before_s - slice_s - SPARE_SLICE_S, 0.0))
        return now - started

    def _yield(self, wait_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._active, self.paused = True, wait_s > 0
        if wait_s:
            loop.call_later(wait_s, self._resume)
        else:
            loop.call_soon(self._resume)
        self._yielded_at = perf_counter()


class BackgroundWorker:
    """Runs long jobs sequentially, a few steps per time slice."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._jobs: deque[Iterator[None]] = deque()

    def run(self, job: Iterator[None]) -> None:
        """Queues a job. Each step of the iterator is one unit of work."""
        self._jobs.append(job)
        self._scheduler.defer(self._work)

    def stop(self) -> None:
        """Discards all unfinished jobs."""
        self._jobs.clear()
        self._scheduler.cancel(self._work)

    def _work(self, deadline: float) -> bool:
        while self._jobs:
            try:
                next(self._jobs[0])
            except StopIteration:
                self._jobs.popleft()
            except Exception:
                self._jobs.popleft()
                _LOG.exception("DNS background job failed; please report this bug")
            if perf_counter() >= deadline:
                break
        return bool(self._jobs)
