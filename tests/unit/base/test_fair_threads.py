"""Tests for the fair executor: concurrency limits, errors and canceled callers."""

from __future__ import annotations

import asyncio
import threading

import pytest

from kvstore.base.fair_threads import FairExecutor
from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from tests.support.event_loops import on_loop


@on_loop
async def test_jobs_run_one_at_a_time() -> None:
    turns = FairExecutor(concurrency=1, waiting_per_source_max=32)
    begun, held, running = threading.Event(), threading.Event(), 0

    def work() -> int:
        nonlocal running
        running += 1
        begun.set()
        held.wait(30)
        return running

    calls = [asyncio.create_task(turns.run(work)) for _ in range(33)]
    await asyncio.to_thread(begun.wait, 30)
    with pytest.raises(EtcdError) as refused:
        await turns.run(work)
    assert refused.value == TOO_MANY_REQUESTS
    # A canceled caller keeps its slot until its thread finishes.
    calls[0].cancel()
    calls[1].cancel()
    await asyncio.gather(*calls[:2], return_exceptions=True)
    assert running == 1
    held.set()
    assert await asyncio.gather(*calls[2:]) == list(range(2, 33))


@on_loop
async def test_job_error_is_raised_in_the_caller() -> None:
    turns = FairExecutor(concurrency=1, waiting_per_source_max=32)

    def fail() -> None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await turns.run(fail)
    assert await turns.run(lambda: 1) == 1
