"""Tests the helpers that start, cancel and wait for tasks."""

import asyncio

import pytest

from kvstore.base.tasks import TaskSet, cancel_and_wait, poll_until, running
from tests.support.event_loops import on_loop


@on_loop
async def test_cancel_and_wait_returns_after_cleanup_and_discards_errors():
    cleaned = []

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(True)
            raise OSError("cleanup failed")

    tasks = TaskSet()
    tasks.spawn(work())
    tasks.spawn(work())
    await asyncio.sleep(0)
    await cancel_and_wait(*tasks, None)
    assert cleaned == [True, True]
    assert not tasks


@on_loop
async def test_running_cancels_its_tasks_if_the_block_raises():
    with pytest.raises(KeyError), running(asyncio.sleep(3600), asyncio.sleep(3600)) as tasks:
        raise KeyError
    await asyncio.wait(tasks)
    assert [task.cancelled() for task in tasks] == [True, True]


@on_loop
async def test_poll_until_checks_the_condition_before_the_timeout():
    assert await poll_until(lambda: True, 3600, 0)
    assert not await poll_until(lambda: False, 3600, 0)
    results = iter((False, False, True))
    assert await poll_until(lambda: next(results), 0)
