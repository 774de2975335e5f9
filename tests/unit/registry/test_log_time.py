"""Tests the times of the service history while a member's wall clock is wrong, and afterward."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from kvstore.errors import TIMEOUT, EtcdError
from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.statemachine.features import CLOCK_CORRECTION
from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import PAYMENT, payment, registry_cluster

HOUR_MS = 3_600_000
YEAR_MS = 365 * 24 * HOUR_MS


def now_ms():
    return 1_800_000_000_000 + int(asyncio.get_running_loop().time() * 1000)


def set_clock(registry, ahead_ms=0):
    registry.member.wall_ms = lambda: now_ms() + ahead_ms


async def add(registry, number):
    """Registers an instance, and returns a time at which it was the latest."""
    await registry.service.register(payment(number), persistent=True)
    await asyncio.sleep(1)
    return now_ms() - 100


async def count_at(registry, time_ms):
    return len((await registry.history.at(PAYMENT, time_ms=time_ms)).instances)


async def error_ms(registry):
    """Returns how far the latest event's time is from now."""
    return abs((await registry.history.since(PAYMENT))[-1].time_ms - now_ms())


@pytest.mark.parametrize("earlier", [0, 2])
@pytest.mark.parametrize("ahead_ms", [YEAR_MS, 2 * 60_000, -YEAR_MS])
@on_loop
async def test_history_is_right_before_and_after_a_wrong_clock(tmp_path, ahead_ms, earlier):
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        set_clock(registry)
        times = {await add(registry, number): number + 1 for number in range(earlier)}
        for number in (earlier, earlier + 2):
            set_clock(registry, ahead_ms)
            await asyncio.sleep(1)
            await add(registry, number)
            set_clock(registry)
            await asyncio.sleep(1)
            if ahead_ms > 0:
                assert await count_at(registry, now_ms()) == number + 1
            times[await add(registry, number + 1)] = number + 2
            assert await error_ms(registry) < 2_000
        age_ms = registry.member.machine._state.journal.age_ms
        await asyncio.sleep(11)
        assert 10_000 <= registry.member.machine._state.journal.age_ms - age_ms <= 13_000
    async with registry_cluster(tmp_path, "a") as cluster:
        registry = await cluster.leader()
        set_clock(registry)
        assert {at: await count_at(registry, at) for at in times} == times


@on_loop
async def test_one_wrong_clock_of_three_does_not_move_log_time(tmp_path):
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        for registry in cluster.registries.values():
            set_clock(registry)
        await add(leader, 0)
        set_clock(leader, -YEAR_MS)
        await add(leader, 1)
        assert CLOCK_CORRECTION not in leader.member.machine.features

        set_clock(leader)
        set_clock(follower, YEAR_MS)
        await add(follower, 2)
        assert abs(leader.member.machine.clock_ms - now_ms()) < 2_000
        await add(follower, 3)
        assert await error_ms(leader) < 12_000
        set_clock(follower)
        for number, ahead_ms in ((4, YEAR_MS), (5, -YEAR_MS)):
            set_clock(leader, ahead_ms)
            await asyncio.sleep(12)
            await add(leader, number)
            assert await error_ms(leader) < 12_000


@on_loop
async def test_leader_whose_clock_stays_ahead_corrects_log_time(tmp_path):
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        for registry in cluster.registries.values():
            set_clock(registry)
        await add(follower, 0)
        set_clock(leader, YEAR_MS)
        await add(leader, 1)
        await asyncio.sleep(12)
        await add(follower, 2)
        assert await error_ms(follower) < 12_000


@on_loop
async def test_leader_whose_clock_is_ahead_does_not_misdate_other_members_events(tmp_path):
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        for registry in cluster.registries.values():
            set_clock(registry)
        await add(follower, 0)
        set_clock(leader, YEAR_MS)
        await asyncio.sleep(1)
        time_ms = await add(follower, 1)
        assert await error_ms(follower) < 2_000
        assert await count_at(follower, time_ms) == 2


@pytest.mark.parametrize("is_leader", [True, False])
@on_loop
async def test_one_clock_of_two_that_is_behind_does_not_move_log_time(tmp_path, is_leader):
    async with registry_cluster(tmp_path, "a", "b") as cluster:
        right, wrong = await cluster.leader(), await cluster.follower()
        right, wrong = (wrong, right) if is_leader else (right, wrong)
        set_clock(right)
        set_clock(wrong, -YEAR_MS)
        await add(right, 0)
        await asyncio.sleep(12)
        await add(right, 1)
        assert await error_ms(right) < 12_000
        assert CLOCK_CORRECTION not in right.member.machine.features


@pytest.mark.patches
@on_loop
async def test_query_fails_while_log_time_cannot_be_corrected(tmp_path, monkeypatch):
    """The correction itself does not need the member that is cut off."""
    monkeypatch.setattr(FeatureNegotiator, "demand", AsyncMock(side_effect=TIMEOUT))
    async with registry_cluster(tmp_path, "a", "b", "c") as cluster:
        leader, follower = await cluster.leader(), await cluster.follower()
        cluster.nodes.network.isolate(follower.member.member_id)
        set_clock(leader)
        await add(leader, 0)
        set_clock(leader, YEAR_MS)
        await add(leader, 1)
        set_clock(leader)
        with pytest.raises(EtcdError, match="correct the members' clocks"):
            await count_at(leader, await add(leader, 2))
        monkeypatch.undo()
        for registry in cluster.registries.values():
            set_clock(registry)
        await asyncio.sleep(12)
        assert await count_at(leader, now_ms()) == 3
