"""Tests for bulkheads and rate limiters in threads and event loops, mostly in simulated time."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack

import pytest

from kvstore.client.errors import DeadlineError
from kvstore.client.registry import (
    Bulkhead,
    BulkheadFullError,
    Failure,
    RateLimitedError,
    RateLimiter,
    deadline,
    judge,
)
from tests.support.client.clock import Clock
from tests.support.event_loops import in_real_time, on_loop
from tests.support.time_limits import until_async

# ---- bulkhead -----------------------------------------------------------------------------------


def test_full_bulkhead_rejects_immediately() -> None:
    bulkhead = Bulkhead(2, "payment")
    with ExitStack() as inside:
        for _ in range(2):
            inside.enter_context(bulkhead.permit())
        assert bulkhead.inside == 2
        with pytest.raises(
            BulkheadFullError, match=r"payment is full: 2 calls are in flight$"
        ) as caught:
            inside.enter_context(bulkhead.permit())
        assert judge(caught.value) is Failure.NOT_SENT
    with pytest.raises(KeyError), bulkhead.permit():
        raise KeyError
    assert bulkhead.inside == 0
    with pytest.raises(ValueError, match="must be at least 1"):
        Bulkhead(0)


@on_loop
async def test_bulkhead_admits_waiters_in_order() -> None:
    clock = asyncio.get_running_loop().time
    bulkhead = Bulkhead(1, wait_s=10.0, clock=clock)
    log = []
    began = clock()

    async def call(name: str, lasts_s: float) -> None:
        try:
            async with bulkhead.permit():
                log.append((name, round(clock() - began)))
                await asyncio.sleep(lasts_s)
        except BulkheadFullError:
            log.append((f"not {name}", round(clock() - began)))

    await asyncio.gather(call("a", 4), call("b", 7), call("c", 1), call("d", 1))
    assert sorted(log) == [("a", 0), ("b", 4), ("not c", 10), ("not d", 10)]
    assert (bulkhead.inside, bulkhead.waiting) == (0, 0)


@on_loop
async def test_canceled_waiter_does_not_leak_a_slot() -> None:
    clock = asyncio.get_running_loop().time
    bulkhead = Bulkhead(1, wait_s=60.0, clock=clock)

    async def call() -> None:
        async with bulkhead.permit():
            await asyncio.sleep(5)

    first, second, third = (asyncio.create_task(call()) for _ in range(3))
    await asyncio.sleep(1)
    assert (bulkhead.inside, bulkhead.waiting) == (1, 2)
    second.cancel()
    # Cancel the third call just as it is granted the slot.
    await asyncio.sleep(0)
    first.cancel()
    third.cancel()
    await asyncio.wait((first, second, third))
    assert (bulkhead.inside, bulkhead.waiting) == (0, 0)


@in_real_time("a thread")
async def test_threads_and_loops_share_a_bulkhead() -> None:
    bulkhead = Bulkhead(1, wait_s=30.0)
    entered = threading.Event()

    def call() -> None:
        with bulkhead.permit():
            entered.set()

    async with bulkhead.permit():
        calling = asyncio.create_task(asyncio.to_thread(call))
        await until_async(lambda: bulkhead.waiting == 1, "the thread waits")
        assert not entered.is_set()
    await calling
    assert entered.is_set()
    assert bulkhead.inside == 0


def test_waits_are_limited_by_the_deadline() -> None:
    clock = Clock()
    bulkhead = Bulkhead(1, wait_s=3600.0, clock=clock)
    limiter = RateLimiter(0.1, wait_s=30.0, clock=clock)
    with bulkhead.permit(), limiter.permit(), deadline(0.01, clock=clock):
        with pytest.raises(RateLimitedError), limiter.permit():
            pass
        with pytest.raises(BulkheadFullError), bulkhead.permit():
            pass
        clock.advance(0.01)
        with pytest.raises(DeadlineError), bulkhead.permit():
            pass


# ---- rate limiter -------------------------------------------------------------------------------


def test_calls_are_spaced_evenly_after_a_burst() -> None:
    clock = Clock(100.0)
    limiter = RateLimiter(10, burst=3, wait_s=1.0, clock=clock, sleep=clock.advance)
    times = []
    for _ in range(6):
        with limiter.permit():
            times.append(round(clock.now - 100.0, 3))
    assert times == [0, 0, 0, 0.1, 0.2, 0.3]
    clock.now += 60
    with limiter.permit(), limiter.permit(), limiter.permit():
        assert round(clock.now - 160.0, 3) == 0.3


def test_rate_limit_error_has_retry_after() -> None:
    clock = Clock(100.0)
    limiter = RateLimiter(2, "mail", clock=clock)
    with limiter.permit():
        pass
    with pytest.raises(RateLimitedError, match="mail of 2 calls per second") as caught:
        limiter.permit().__enter__()
    assert caught.value.retry_after_s == 0.5
    assert judge(caught.value) is Failure.NOT_SENT
    clock.now += 0.5
    with limiter.permit():
        pass
    with pytest.raises(ValueError, match="invalid rate limit"):
        RateLimiter(0)


@on_loop
async def test_rate_limiter_delays_asyncio_calls() -> None:
    clock = asyncio.get_running_loop().time
    limiter = RateLimiter(1, wait_s=2.5, clock=clock)
    began = clock()

    async def call() -> int:
        try:
            async with limiter.permit():
                return round(clock() - began)
        except RateLimitedError:
            return -1

    assert await asyncio.gather(*(call() for _ in range(5))) == [0, 1, 2, -1, -1]
