"""Tests check intervals, the concurrency limit, and that a check never overlaps itself."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from kvstore.model.checks.probes import Target
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.spec import Check, TcpProbe
from kvstore.model.checks.thresholds import CheckStatus, ProbeResult, ProbeVerdict, ThresholdState
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async

TARGET = Target("127.0.0.1", 80)
PASSING = ProbeResult(ProbeVerdict.PASSING, "fine")


class Prober:
    """A fake prober that responds after a delay and counts the probes in flight."""

    def __init__(self, takes_s: float = 0.0) -> None:
        self.takes_s = takes_s
        self.in_flight: Counter[str] = Counter()
        self.peak = 0
        self.calls: Counter[str] = Counter()
        self.broken = False

    async def probe(self, check: Check, _: Target) -> ProbeResult:
        self.in_flight[check.name] += 1
        assert self.in_flight[check.name] == 1
        self.peak = max(self.peak, self.in_flight.total())
        self.calls[check.name] += 1
        try:
            await asyncio.sleep(self.takes_s)
            if self.broken:
                raise RuntimeError("a bug")
            return PASSING
        finally:
            self.in_flight[check.name] -= 1


def check(name: str, interval_s: float = 0.01) -> Check:
    return Check(TcpProbe(), name=name, interval_s=interval_s)


@on_loop
async def test_concurrency_is_limited() -> None:
    prober = Prober(0.002)
    scheduler = Scheduler(prober, concurrency=8)
    received: Counter[str] = Counter()
    all_done = asyncio.Event()

    def on_result(name: str) -> None:
        received[name] += 1
        if len(received) == 200 and min(received.values()) >= 2:
            all_done.set()

    for number in range(200):
        name = f"c{number}"
        scheduler.add(name, check(name), TARGET, lambda _t, _f, name=name: on_result(name))
    async with asyncio.timeout(20):
        await all_done.wait()
    assert prober.peak == 8
    await scheduler.close()
    assert not prober.in_flight.total()
    assert len(scheduler) == 0


@on_loop
async def test_check_follows_interval_and_initial_state() -> None:
    loop = asyncio.get_running_loop()
    times: list[float] = []
    tallies: list[ThresholdState] = []
    enough = asyncio.Event()

    def on_result(tally: ThresholdState, _: ProbeResult) -> None:
        times.append(loop.time())
        tallies.append(tally)
        if len(times) == 4:
            enough.set()

    scheduler = Scheduler(Prober(), rng=lambda: 0.5)
    begun = ThresholdState(CheckStatus.DOWN, 5, good=False)
    scheduler.add("a", check("a", 0.05), TARGET, on_result, tally=begun)
    async with asyncio.timeout(5):
        await enough.wait()
    await scheduler.close()
    assert all(b - a >= 0.045 for a, b in pairwise(times))
    assert [tally.streak for tally in tallies] == [1, 2, 3, 4]
    assert tallies[0].status is CheckStatus.UP


@on_loop
async def test_removed_or_replaced_check_reports_no_results() -> None:
    received: list[str] = []
    scheduler = Scheduler(Prober(0.005))
    scheduler.add("a", check("old"), TARGET, lambda *_: received.append("old"))
    await asyncio.sleep(0)
    scheduler.add("a", check("new"), TARGET, lambda *_: received.append("new"))
    assert len(scheduler) == 1
    await until_async(lambda: len(received) >= 3)
    assert set(received) == {"new"}
    scheduler.remove("a")
    scheduler.remove("a")
    assert "a" not in scheduler
    received.clear()
    await asyncio.sleep(0.05)
    assert not received
    await scheduler.close()


@on_loop
async def test_probe_exception_does_not_stop_the_check(caplog: pytest.LogCaptureFixture) -> None:
    prober = Prober()
    prober.broken = True
    scheduler = Scheduler(prober)
    received = asyncio.Event()
    scheduler.add("a", check("a"), TARGET, lambda *_: received.set())
    await until_async(lambda: prober.calls["a"] >= 3)
    assert not received.is_set()
    prober.broken = False
    await until_async(received.is_set)
    await scheduler.close()
    assert "check a raised an exception" in caplog.text


@on_loop
async def test_eager_scheduler_probes_starting_instances_more_often() -> None:
    class Never(Prober):
        async def probe(self, check: Check, target: Target) -> ProbeResult:
            await super().probe(check, target)
            return ProbeResult(ProbeVerdict.CRITICAL, "not yet")

    eager, patient = Never(), Never()
    schedulers = [Scheduler(eager, eager=True), Scheduler(patient)]
    for scheduler in schedulers:
        scheduler.add("a", check("a", 3600.0), TARGET, lambda *_: None)
    await until_async(lambda: eager.calls["a"] >= 3)
    assert patient.calls["a"] == 1
    for scheduler in schedulers:
        await scheduler.close()


@on_loop
async def test_hung_checks_delay_no_others_and_recover() -> None:
    class Hanging(Prober):
        is_back = False

        async def probe(self, check: Check, target: Target) -> ProbeResult:
            if check.name == "healthy" or self.is_back:
                return await super().probe(check, target)
            await asyncio.sleep(check.timeout_s)
            return ProbeResult(ProbeVerdict.CRITICAL, "no response")

    prober = Hanging(0.001)
    scheduler = Scheduler(prober, concurrency=8, rng=lambda: 0.5)
    for name in (*map(str, range(40)), "healthy"):
        each = Check(TcpProbe(), name=name, interval_s=1, timeout_s=2)
        scheduler.add(name, each, TARGET, lambda *_: None)
    await asyncio.sleep(12)
    prober.calls.clear()
    await asyncio.sleep(20)
    assert prober.calls["healthy"] >= 19
    prober.is_back = True
    await asyncio.sleep(3)
    assert len(prober.calls) == 41
    await scheduler.close()
