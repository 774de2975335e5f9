"""Runs checks at their own intervals, with a limit on concurrent probes."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine, Hashable
from contextlib import nullcontext
from functools import partial
from typing import Any, Protocol

from kvstore.base.tasks import cancel_and_wait
from kvstore.model.checks import limits
from kvstore.model.checks.probes import Target
from kvstore.model.checks.spec import Check
from kvstore.model.checks.thresholds import ProbeResult, ThresholdState, next_delay_s

_LOG = logging.getLogger(__name__)

ResultCallback = Callable[[ThresholdState, ProbeResult], None]
"""Callback that receives the check's updated state and each result. Runs on the event loop."""
type _CheckLoop = Callable[[], Coroutine[Any, Any, None]]


class ProbeRunner(Protocol):
    """The prober interface that the scheduler uses."""

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs a probe once. Never raises."""
        ...


def _start_unsupervised(check_loop: _CheckLoop) -> asyncio.Task[None]:
    return asyncio.create_task(check_loop(), name="probes")


class Scheduler:
    """Schedules the checks of one process. Probes of the same check never overlap."""

    def __init__(
        self,
        prober: ProbeRunner,
        *,
        concurrency: int = limits.CONCURRENCY,
        eager: bool = False,
        rng: Callable[[], float] = random.random,
        start_task: Callable[[_CheckLoop], asyncio.Task[None]] = _start_unsupervised,
    ) -> None:
        """With `eager`, starting instances are probed more often (see `next_delay_s`).

        `start_task` starts the task of one check. A member has its supervisor do that.
        """
        self._prober = prober
        self._slots = asyncio.Semaphore(concurrency)
        self._hung_slots = asyncio.Semaphore(max(concurrency * 3 // 4, 1))
        """The share of the checks that keep timing out, which leaves the rest to the others."""
        self._eager = eager
        self._rng = rng
        self._start_task = start_task
        self._running: dict[Hashable, asyncio.Task[None]] = {}

    def __len__(self) -> int:
        return len(self._running)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._running

    def add(
        self,
        key: Hashable,
        check: Check,
        target: Target,
        on_result: ResultCallback,
        *,
        tally: ThresholdState | None = None,
        first_after_s: float = 0.0,
    ) -> None:
        """Starts a check, replacing any check with the same key.

        `tally` is its initial state. `first_after_s` delays the first probe, to stagger checks that
        start together.
        """
        self.remove(key)
        self._running[key] = self._start_task(
            partial(self._run, check, target, on_result, tally or ThresholdState(), first_after_s)
        )

    def remove(self, key: Hashable) -> None:
        """Stops a check and cancels its running probe. Ignores unknown keys."""
        task = self._running.pop(key, None)
        if task is not None:
            task.cancel()

    async def close(self) -> None:
        """Stops all checks and waits for them to finish."""
        tasks = list(self._running.values())
        self._running.clear()
        await cancel_and_wait(*tasks)

    async def _run(
        self,
        check: Check,
        target: Target,
        on_result: ResultCallback,
        tally: ThresholdState,
        first_after_s: float,
    ) -> None:
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(first_after_s)
        is_hung = False
        while True:
            started = clock()
            async with self._hung_slots if is_hung else nullcontext(), self._slots:
                slow_at = clock() + check.timeout_s / 2
                try:
                    result = await self._prober.probe(check, target)
                    tally = tally.after(check, result)
                    is_hung = not result.good and clock() > slow_at
                    on_result(tally, result)
                except Exception:  # a bug must not stop the checks of this instance
                    _LOG.exception("check %s raised an exception; continuing", check.title)
            took_s = clock() - started
            await asyncio.sleep(next_delay_s(check, tally, took_s, self._rng(), eager=self._eager))
