"""Tests that the time-skipping event loop fires timers in order, and skips no time while a thread
is busy."""

from __future__ import annotations

import asyncio
import time

from tests.unit.store.node.time_skipping_loop import LeapingHost, LeapingLoop


def run(test: object) -> None:
    with asyncio.Runner(loop_factory=LeapingLoop) as runner:
        runner.run(test)  # type: ignore[arg-type]


def test_an_hour_passes_instantly() -> None:
    async def go() -> None:
        loop = asyncio.get_running_loop()
        began, really, order = loop.time(), time.monotonic(), []
        for delay in (3600, 5, 60):
            loop.call_later(delay, order.append, delay)
        await asyncio.sleep(3601)
        assert order == [5, 60, 3600]
        assert 3601 <= loop.time() - began < 3603
        assert time.monotonic() - really < 1

    run(go())


def test_time_is_not_skipped_while_a_thread_is_busy() -> None:
    async def go() -> None:
        loop = asyncio.get_running_loop()
        worker = LeapingHost().worker("test")
        for wait in (worker.run(lambda: time.sleep(0.1)), asyncio.to_thread(time.sleep, 0.1)):
            late: list[str] = []
            timer = loop.call_later(5, late.append, "overtaken")
            began = loop.time()
            await wait
            assert not late
            assert 0.1 <= loop.time() - began < 4
            timer.cancel()
        await worker.close()

    run(go())
