"""Tests how DNS shares the event loop. Most tests use a simulated loop and clock."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterator
from itertools import count
from types import SimpleNamespace

import pytest

from kvstore.frontends.dns import time_budget
from kvstore.frontends.dns.limits import SPARE_SLICE_S, TIME_SLICE_S
from kvstore.frontends.dns.time_budget import BackgroundWorker, Scheduler, TimeBudget
from tests.support.event_loops import on_loop

CHEAP_S = 0.000_05


class Loop:
    """An event loop on a simulated clock, which advances only by the cost of each callback."""

    def __init__(self) -> None:
        self.now = self.cpu_s = 0.0
        self._order = count()
        self._calls: list[tuple[float, int, Callable[[], None]]] = []

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._calls, (self.now + delay_s, next(self._order), callback))

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.call_later(0.0, callback)

    def compute(self, seconds: float) -> None:
        self.now += seconds
        self.cpu_s += seconds

    def run(self, seconds: float) -> None:
        while self._calls and self.now < seconds:
            at, _, callback = heapq.heappop(self._calls)
            self.now = max(self.now, at)
            self.compute(0.000_005)
            callback()


class Flood:
    """A source that always has another query."""

    def __init__(self, loop: Loop, scheduler: Scheduler, cost_s: float = CHEAP_S) -> None:
        self._loop = loop
        self._cost_s = cost_s
        self.served_s = 0.0
        scheduler.submit(self._work)

    def _work(self, deadline: float) -> bool:
        while True:
            self._loop.compute(self._cost_s)
            self.served_s += self._cost_s
            if self._loop.now >= deadline:
                return True


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    loop = Loop()
    monkeypatch.setattr(time_budget, "perf_counter", lambda: loop.now)
    monkeypatch.setattr(time_budget, "thread_time", lambda: loop.cpu_s)
    monkeypatch.setattr(time_budget, "asyncio", SimpleNamespace(get_running_loop=lambda: loop))
    return loop


def test_flood_gets_nearly_all_of_an_idle_loop(loop: Loop) -> None:
    flood = Flood(loop, Scheduler())
    loop.run(1.0)
    assert flood.served_s > 0.95


@pytest.mark.parametrize("step_s", [0.000_1, 0.001, 0.005])
@pytest.mark.parametrize("sources", [1, 500])
def test_flood_gets_a_fifth_of_a_busy_loop(loop: Loop, step_s: float, sources: int) -> None:
    def step() -> None:
        loop.compute(step_s)
        loop.call_soon(step)

    loop.call_soon(step)
    scheduler = Scheduler()
    floods = [Flood(loop, scheduler) for _ in range(sources)]
    loop.run(1.0)
    assert 0.18 < sum(each.served_s for each in floods) < 0.205


@pytest.mark.parametrize("sources", [1, 500])
def test_flood_delays_a_heartbeat_by_one_short_slice(loop: Loop, sources: int) -> None:
    delays_s: list[float] = []
    for number in range(20, 200):
        due = number * 0.005
        loop.call_later(due, lambda due=due: delays_s.append(loop.now - due))  # type: ignore[misc]
    scheduler = Scheduler()
    floods = [Flood(loop, scheduler) for _ in range(sources)]
    loop.run(1.1)
    assert len(delays_s) == 180
    assert max(delays_s) < SPARE_SLICE_S + 2 * CHEAP_S
    assert min(each.served_s for each in floods) > 0.5 / sources, "sources take turns"


def test_queries_that_overrun_their_slice_get_a_fifth_of_an_idle_loop(loop: Loop) -> None:
    flood = Flood(loop, Scheduler(), cost_s=5 * TIME_SLICE_S)
    loop.run(5.0)
    assert 0.18 < flood.served_s / 5.0 < 0.25


def test_preemption_is_not_an_overrun(loop: Loop) -> None:
    def preempted(deadline: float) -> bool:
        loop.now += 0.1
        return False

    scheduler = Scheduler()
    scheduler.submit(preempted)
    flood = Flood(loop, scheduler)
    loop.run(0.2)
    assert flood.served_s > 0.09


@pytest.mark.parametrize(("cpus", "share"), [(0.1, 0.19), (1.0, 0.5), (4.0, 0.97)])
def test_flood_leaves_half_of_a_cpu_quota(loop: Loop, cpus: float, share: float) -> None:
    flood = Flood(loop, Scheduler(cpus))
    loop.run(1.0)
    assert flood.served_s == pytest.approx(share, abs=0.03)


def test_failing_work_does_not_stop_other_work(loop: Loop) -> None:
    def broken(deadline: float) -> bool:
        raise ZeroDivisionError

    scheduler = Scheduler()
    scheduler.defer(broken)
    flood = Flood(loop, scheduler)
    with pytest.raises(ZeroDivisionError):
        loop.run(0.1)
    loop.run(0.1)
    assert flood.served_s > 0.09


def test_the_budget_gives_a_fifth_of_every_second() -> None:
    now = [0.0]
    budget = TimeBudget(lambda: now[0])
    worked: list[float] = []
    while now[0] < 10:
        wait_s = budget.wait_s()
        if wait_s:
            now[0] += wait_s
            continue
        now[0] += 0.002
        worked.append(now[0])
        budget.spend(0.002)
    for begin in (0.0, 0.5, 3.3, 8.9):
        assert sum(0.002 for at in worked if begin <= at < begin + 1) <= 0.2
    assert 0.002 * len(worked) > 1.7


@pytest.mark.integration
@on_loop
async def test_background_jobs_yield_to_event_loop() -> None:
    worker = BackgroundWorker(Scheduler())
    done = asyncio.Event()

    def work() -> Iterator[None]:
        for _ in range(300):
            sum(range(20_000))  # a fraction of a millisecond
            yield
        done.set()

    def broken() -> Iterator[None]:
        yield
        raise ZeroDivisionError

    loop = asyncio.get_running_loop()
    worker.run(broken())
    worker.run(work())
    longest = 0.0
    while not done.is_set():
        before = loop.time()
        await asyncio.sleep(0)
        longest = max(longest, loop.time() - before)
    assert longest < 0.5
    worker.run(work())
    worker.stop()
