"""Simulation of quota accounting with several members and leader changes.

The model records when each request was admitted and checks that the plan allows it.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from kvstore.extensions.mesh.quotas.ledger import Ledger
from kvstore.extensions.mesh.quotas.local_allowance import LocalAllowance
from kvstore.extensions.mesh.quotas.records import (
    DAY_MS,
    HOUR_MS,
    MINUTE_MS,
    MONTH_MS,
    SECOND_MS,
    Limit,
)
from kvstore.model.times import milliseconds

ALICE = "alice"
NOON_MS = 20_000 * DAY_MS + DAY_MS // 2


class Simulation:
    """A simulated cluster. All members share one clock in milliseconds, but a leader's may be
    skewed."""

    def __init__(self, limits: tuple[Limit, ...], members: int = 3) -> None:
        self.limits = limits
        self.now_ms = NOON_MS
        self.skew_ms = 0
        """How far the leader's clock is ahead."""
        self.disk = b""
        self.entries = 0
        self.ledger = Ledger(members, lambda _client: self.disk)
        self.stocks = [LocalAllowance() for _ in range(members)]
        self.passed: list[int] = []
        """The times at which requests were admitted."""

    def call(self, member: int) -> bool:
        stock, now = self.stocks[member], self.now_ms / 1000
        passes = stock.take(now)
        if not passes and now >= stock.rejected_until:
            self._give_back(stock, now)
            clock_ms = self.now_ms + self.skew_ms
            grant = self.ledger.grant(ALICE, self.limits, 1, clock_ms)
            while grant.calls and self.ledger.must_write(ALICE):
                self.write()
            passes = stock.fill(grant, 1, now) == 1
        if passes:
            self.passed.append(self.now_ms)
        return passes

    def write(self) -> None:
        self.disk, counted = self.ledger.record(ALICE)
        self.ledger.written(counted)
        self.entries += 1

    def _give_back(self, stock: LocalAllowance, now: float) -> None:
        if calls := stock.unused(now):
            self.ledger.give_back(ALICE, stock.starts, calls)

    def sweep(self) -> None:
        for stock in self.stocks:
            self._give_back(stock, self.now_ms / 1000)

    def lose_leader(self, member: int, skew_ms: int = 0) -> None:
        """Kills the leader, losing everything that it has not persisted."""
        self.stocks[member] = LocalAllowance()
        self.ledger = Ledger(len(self.stocks), lambda _client: self.disk)
        self.skew_ms = skew_ms

    def in_windows(self, length_ms: int) -> Counter[int]:
        return Counter(each // length_ms for each in self.passed)

    def run(self, random: Random, length_ms: int, calls: int, kill_at_ms: int = 0) -> None:
        """Sends requests to random members over a period."""
        end_ms, pause_ms = self.now_ms + length_ms, max(1, length_ms // calls)
        kill_at_ms += self.now_ms
        next_sweep = self.now_ms
        while self.now_ms < end_ms:
            if self.now_ms <= kill_at_ms < self.now_ms + pause_ms:
                self.lose_leader(random.randrange(len(self.stocks)))
            for _ in range(max(1, calls * pause_ms // length_ms)):
                self.call(random.randrange(len(self.stocks)))
            if self.now_ms >= next_sweep:
                self.sweep()
                next_sweep = self.now_ms + 250
            self.now_ms += pause_ms


@pytest.mark.parametrize("seed", range(3))
def test_limit_of_1000_per_minute_admits_at_least_990(seed: int) -> None:
    random = Random(seed)
    simulation = Simulation((Limit(MINUTE_MS, 1000),))
    simulation.run(random, 3 * MINUTE_MS, (3_600, 9_000, 20_000)[seed])
    assert all(990 <= count <= 1000 for count in simulation.in_windows(MINUTE_MS).values())
    assert len(simulation.in_windows(MINUTE_MS)) == 3
    assert simulation.entries <= 3 * 200, "each log entry covers 0.5% to 1% of the quota"


@pytest.mark.parametrize("seed", range(6))
def test_leader_failure_causes_at_most_two_percent_error(seed: int) -> None:
    random = Random(seed)
    simulation = Simulation((Limit(MINUTE_MS, 1000), Limit(DAY_MS, 1_000_000)))
    simulation.run(random, MINUTE_MS, 6_000, kill_at_ms=random.randrange(1, 30_000))
    (count,) = simulation.in_windows(MINUTE_MS).values()
    assert 980 <= count <= 1020


def test_small_plans_are_exact() -> None:
    for limit in (Limit(MINUTE_MS, 5), Limit(SECOND_MS, 2), Limit(DAY_MS, 30)):
        simulation = Simulation((limit,))
        simulation.run(Random(1), 3 * MINUTE_MS, 1_800)
        assert set(simulation.in_windows(limit.length_ms).values()) == {limit.most}


def test_all_limits_of_a_plan_apply() -> None:
    simulation = Simulation((Limit(SECOND_MS, 10), Limit(MINUTE_MS, 300)))
    simulation.run(Random(2), MINUTE_MS, 6_000)
    assert max(simulation.in_windows(SECOND_MS).values()) == 10
    assert len(simulation.passed) == 300
    assert simulation.stocks[0].length_ms == MINUTE_MS, "the longer limit determines the retry time"


def test_unused_allowance_is_returned() -> None:
    simulation = Simulation((Limit(MINUTE_MS, 1000),))
    assert simulation.call(0)
    held = simulation.stocks[0].calls
    assert held == 5
    for _ in range(2):
        simulation.sweep()
    assert simulation.stocks[0].calls == 0
    while simulation.call(1):
        pass
    assert len(simulation.passed) == 1000


def test_leader_clock_skew_neither_blocks_nor_overserves_a_client() -> None:
    for skew_ms in (-3_600_000, -20_000, 20_000, 3_600_000, 5 * DAY_MS):
        simulation = Simulation((Limit(MINUTE_MS, 100),))
        simulation.run(Random(3), 30_000, 1_000)
        assert len(simulation.passed) == 100
        simulation.lose_leader(0, skew_ms)
        simulation.run(Random(4), 2 * MINUTE_MS, 4_000)
        # Its windows are shifted, but each has one quota.
        assert 200 <= len(simulation.passed) - 100 <= 300
        assert (
            max(Counter((t + skew_ms) // MINUTE_MS for t in simulation.passed[100:]).values())
            <= 100
        )
        simulation.lose_leader(1)
        before = len(simulation.passed)
        simulation.run(Random(5), 2 * MINUTE_MS, 4_000)
        assert 100 <= len(simulation.passed) - before <= 300


def test_grant_expires_with_its_window() -> None:
    simulation = Simulation((Limit(MINUTE_MS, 1000),))
    simulation.now_ms += MINUTE_MS - 10
    assert simulation.call(0)
    assert simulation.stocks[0].calls
    simulation.now_ms += 10
    assert not simulation.stocks[0].take(simulation.now_ms / 1000)


def test_monthly_limits_use_calendar_months() -> None:
    limits = (Limit(HOUR_MS, 3), Limit(MONTH_MS, 5))
    january, march = milliseconds("2024-01-31T23:30:00Z"), milliseconds("2024-03-01T00:00:00Z")
    ledger = Ledger(3)
    first = ledger.grant(ALICE, limits, 9, january)
    assert (first.calls, first.length_ms, first.reset_ms) == (3, HOUR_MS, HOUR_MS // 2)
    assert ledger.grant(ALICE, limits, 9, january + HOUR_MS // 2).calls == 3
    assert ledger.grant(ALICE, limits, 9, january + HOUR_MS * 3 // 2).calls == 2
    over = ledger.grant(ALICE, limits, 9, january + HOUR_MS * 3)
    assert (over.calls, over.length_ms) == (0, MONTH_MS)
    assert january + 3 * HOUR_MS + over.reset_ms == march
    # The next leader continues in the same month.
    record, _ = ledger.record(ALICE)
    after = Ledger(3, lambda _client: record)
    assert not after.grant(ALICE, limits, 9, march - 1).calls
    assert after.grant(ALICE, limits, 9, march).calls == 3


def test_invalid_records_count_as_nothing_granted() -> None:
    for stored in (b"", b"{", b"[]", b'{"minute":7}', b'{"hour":[1,2]}', b'{"minute":["a",1]}'):
        ledger = Ledger(3, lambda _client, it=stored: it)  # type: ignore[misc]
        assert ledger.grant(ALICE, (Limit(MINUTE_MS, 5),), 9, NOON_MS).calls == 5
