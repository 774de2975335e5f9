"""Retrying, reporting and stopping background tasks."""

from __future__ import annotations

import asyncio
import logging
from contextvars import ContextVar
from functools import partial
from itertools import cycle, pairwise
from unittest.mock import AsyncMock

import pytest

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import REPORT_INTERVAL_S, RETRY_MAX_S, RETRY_MIN_S, Supervisor
from kvstore.errors import TIMEOUT
from tests.support.event_loops import on_loop


@pytest.fixture
def metrics() -> Metrics:
    return Metrics()


@pytest.fixture
def supervisor(metrics: Metrics) -> Supervisor:
    return Supervisor(metrics.task_failures)


def failures(metrics: Metrics, task: str) -> float | None:
    name = "kvstore_background_task_failures_total"
    return metrics.registry.get_sample_value(name, {"task": task})


@on_loop
async def test_the_backoff_grows_and_is_reset_by_a_long_run(supervisor: Supervisor) -> None:
    clock, started_at = asyncio.get_running_loop().time, []

    async def work() -> None:
        started_at.append(clock())
        if len(started_at) == 7:
            await asyncio.sleep(10)
        if len(started_at) < 8:
            raise KeyError("bug")

    await supervisor.start("work", work)
    delays_s = [later - earlier for earlier, later in pairwise(started_at)]
    expected_s = [0.1, 0.2, 0.4, 0.8, RETRY_MAX_S, RETRY_MAX_S, 10 + RETRY_MIN_S]
    assert delays_s == pytest.approx(expected_s, abs=0.01)
    assert not list(supervisor.tasks())


@on_loop
async def test_only_unexpected_exceptions_are_errors(supervisor, metrics, caplog) -> None:
    caplog.set_level(logging.INFO, "kvstore")
    task = supervisor.scope("part").start("work", AsyncMock(side_effect=[TIMEOUT, KeyError(1), 0]))
    assert failures(metrics, "part/work") == 0
    await task
    assert [(each.levelname, each.message, bool(each.exc_info)) for each in caplog.records] == [
        ("INFO", f"background task 'part/work' failed: {TIMEOUT.message}; retrying", False),
        ("ERROR", "background task 'part/work' failed: KeyError(1); retrying", True),
    ]
    assert failures(metrics, "part/work") == 1
    assert TIMEOUT.__traceback__ is None


@on_loop
async def test_a_repeated_failure_is_counted_but_rarely_logged(supervisor, metrics, caplog) -> None:
    work = AsyncMock(side_effect=KeyError("bug"))
    async with supervisor.running("work", work):
        await asyncio.sleep(1.5 * REPORT_INTERVAL_S)
    assert failures(metrics, "work") == work.await_count > 80
    assert len(caplog.records) == 2


@on_loop
async def test_failures_that_alternate_are_rarely_logged_too(supervisor, caplog) -> None:
    work = AsyncMock(side_effect=cycle([KeyError("one bug"), KeyError("another bug")]))
    async with supervisor.running("work", work):
        await asyncio.sleep(1.5 * REPORT_INTERVAL_S)
    assert len(caplog.records) == 4


@on_loop
async def test_a_task_that_awaits_a_canceled_future_is_retried(supervisor, metrics) -> None:
    work = AsyncMock(side_effect=[asyncio.CancelledError, None])
    await supervisor.start("work", work)
    assert (work.await_count, failures(metrics, "work")) == (2, 1)


@on_loop
async def test_single_work_is_reported_but_not_retried(supervisor, metrics, caplog) -> None:
    work = AsyncMock(side_effect=KeyError("bug"))
    await supervisor.start_once("work", work)
    assert (work.await_count, failures(metrics, "work")) == (1, 1)
    assert "not retrying" in caplog.text


@on_loop
async def test_scopes_stop_alone_or_with_their_parent(supervisor: Supervisor) -> None:
    stopped = []

    async def work(name: str) -> None:
        try:
            await asyncio.Future()
        finally:
            await asyncio.sleep(1)
            stopped.append(name)

    early, late = supervisor.scope("early"), supervisor.scope("late")
    for owner, name in ((late.scope("inner"), "inner"), (early, "early"), (supervisor, "own")):
        owner.start(name, partial(work, name))
    await asyncio.sleep(0)
    await early.stop()
    assert stopped == ["early"]
    assert [task.get_name() for task in supervisor.tasks()] == ["own", "late/inner/inner"]
    late.cancel()
    await asyncio.sleep(0.5)
    await supervisor.stop()
    assert stopped == ["early", "inner", "own"]
    assert not list(supervisor.tasks())


@on_loop
async def test_nothing_runs_after_the_stop(supervisor: Supervisor) -> None:
    work = AsyncMock()
    await supervisor.stop()
    tasks = [supervisor.start("work", work), supervisor.scope("part").start_once("work", work)]
    await asyncio.wait(tasks)
    work.assert_not_called()


@on_loop
async def test_a_task_whose_cleanup_fails_is_not_retried(supervisor, metrics) -> None:
    async def work() -> None:
        try:
            await asyncio.Future()
        finally:
            raise KeyError("bug")

    supervisor.start("work", work)
    await asyncio.sleep(0)
    await supervisor.stop()
    assert failures(metrics, "work") == 1


@on_loop
async def test_a_task_does_not_act_for_the_request_that_starts_it(supervisor: Supervisor) -> None:
    user, seen = ContextVar("user", default="nobody"), []

    async def work() -> None:
        seen.append(user.get())

    user.set("root")
    await supervisor.start("work", work)
    assert seen == ["nobody"]
