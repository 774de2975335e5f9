"""Tests that simulated time depends only on timers, and rejects work that would race it."""

from __future__ import annotations

import asyncio
import threading
import time

import grpc
import pytest

from kvstore.store.member.worker import ThreadWorker
from tests.support.event_loops import in_real_time, on_loop
from tests.support.time_limits import until_async


@on_loop
async def test_timers_fire_in_order_at_their_exact_time() -> None:
    loop = asyncio.get_running_loop()
    began, fired = loop.time(), []
    for delay in (500, 5, 60):
        loop.call_later(delay, lambda: fired.append(loop.time() - began))
    await asyncio.sleep(501)
    assert fired == pytest.approx([5, 60, 500])


@on_loop
async def test_computation_and_jobs_take_no_time() -> None:
    loop = asyncio.get_running_loop()
    worker, began, fired = ThreadWorker("test"), loop.time(), []
    loop.call_later(0.001, fired.append, "overtaken")
    time.sleep(0.01)  # noqa: ASYNC251 - a slow host
    await worker.run(lambda: time.sleep(0.01))
    await asyncio.to_thread(time.sleep, 0.01)
    await worker.close()
    assert (loop.time(), fired) == (began, [])


@on_loop
async def test_worker_stops_even_if_closing_is_canceled() -> None:
    worker, released = ThreadWorker("test"), threading.Event()
    worker.submit(released.wait, lambda *_: None)
    closing = asyncio.ensure_future(worker.close())
    await asyncio.sleep(0)
    closing.cancel()
    released.set()
    await asyncio.to_thread(worker._worker.join, 60)
    assert not worker._worker.is_alive()


@on_loop
async def test_a_timer_can_end_a_job_if_real_time_counts() -> None:
    loop, released = asyncio.get_running_loop(), threading.Event()
    await asyncio.sleep(100)
    began = loop.time()
    loop.count_real_time()
    loop.call_later(0.01, released.set)
    assert await asyncio.to_thread(released.wait, 60)
    assert 0.01 <= loop.time() - began < 60


@on_loop
async def test_polling_fails_at_its_limit() -> None:
    loop = asyncio.get_running_loop()
    began = loop.time()
    with pytest.raises(AssertionError, match="timed out after 2 s: a leader"):
        await until_async(lambda: False, "a leader", 2)
    assert loop.time() - began == pytest.approx(2, abs=0.01)


async def start_thread() -> None:
    released = threading.Event()
    thread = threading.Thread(target=released.wait)
    thread.start()
    await asyncio.sleep(0.01)
    released.set()
    thread.join()


async def start_process() -> None:
    await (await asyncio.create_subprocess_exec("true")).wait()


async def open_channel() -> None:
    await grpc.aio.insecure_channel("127.0.0.1:1").close()


@pytest.mark.parametrize("test", [start_thread, start_process, open_channel])
def test_work_outside_the_loop_needs_real_time(test) -> None:
    with pytest.raises(AssertionError, match="mark the test with @in_real_time"):
        on_loop(test)()
    in_real_time("works outside the loop")(test)()


def test_a_task_that_dies_unnoticed_fails_the_test() -> None:
    async def die(owner: list) -> None:
        raise RuntimeError("the task died")

    async def test() -> None:
        owner = []
        owner.append(asyncio.create_task(die(owner)))
        await asyncio.sleep(1)

    with pytest.raises(AssertionError, match="the task died"):
        on_loop(test)()


@pytest.mark.parametrize("decorator", [on_loop, in_real_time("tests the decorator")])
def test_an_exception_in_a_callback_fails_the_test(decorator) -> None:
    async def test() -> None:
        asyncio.get_running_loop().call_soon(int, "not a number")
        await asyncio.sleep(0)

    with pytest.raises(AssertionError, match="not a number"):
        decorator(test)()
