"""By default, a member keeps its history until writes need the space."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import SIZE_COMPACTION_CHECK_S, SPACE_CHECK_S
from kvstore.store.member.maintenance.disk_headroom import DiskHeadroom
from kvstore.store.member.member import Member
from kvstore.store.statemachine import WHEN_FULL_PERCENT
from kvstore.store.statemachine.limits import JOURNAL_PREFIX
from tests.support.event_loops import on_loop
from tests.support.internals import report_free_space
from tests.support.time_limits import until_async
from tests.unit.store.member.maintenance.test_space_manager import (
    MANUAL,
    QUOTA,
    SIZE,
    activate,
    commit,
    delete_all,
    fill,
    write,
)
from tests.unit.store.member.nodes import Nodes, get, put, running

DEFAULT = {**MANUAL, "auto_compaction_quota_percent": WHEN_FULL_PERCENT}
GIB = 1024**3


async def rewrite(node: Member, total_bytes: float, key: bytes = b"k", size: int = SIZE) -> None:
    for _ in range(int(total_bytes // size)):
        await write(node, key, size)
        await asyncio.sleep(0.05)


async def restart(nodes: Nodes, **settings: object) -> Member:
    """Restarts the only member with the default setting."""
    await nodes.by_name["a"].stop()
    return await nodes.start("a", nodes.urls("a"), **{**DEFAULT, **settings})


@pytest.mark.parametrize("share", [0.6, 0.9, 1.5])
@on_loop
async def test_opening_a_store_discards_nothing(tmp_path: Path, share: float) -> None:
    async with running(tmp_path, "a", **{**MANUAL, "quota_bytes": 4 * QUOTA}) as nodes:
        await rewrite(nodes.by_name["a"], QUOTA * 0.3, JOURNAL_PREFIX + b"web")
        await rewrite(node := nodes.by_name["a"], QUOTA * share - node.machine.occupied_bytes)
        records = node.machine.journal_records
        for _ in range(2):
            node = await restart(nodes)
            await asyncio.sleep(10)
            assert node.machine.compact_revision <= 0 and not node.status.alarms()
            assert node.machine.journal_records == records
        assert node.maintenance.quota.charged_bytes < QUOTA * 0.4


@on_loop
async def test_history_gives_way_in_small_steps_once_it_fills_the_quota(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        node = nodes.by_name["a"]
        while node.machine.used_bytes < QUOTA * 0.97:
            await rewrite(node, SIZE)
        await asyncio.sleep(2)
        assert node.machine.compact_revision <= 0
        for _ in range(2 * QUOTA // SIZE):
            await rewrite(node, SIZE)
            assert QUOTA * 0.85 < node.machine.used_bytes < QUOTA * 1.1
        assert (await get(node, b"k", revision=node.revision - QUOTA * 3 // 4 // SIZE)).kvs
        await asyncio.sleep(1)
        assert node.maintenance.quota.has_room_for(QUOTA // 2)
        assert not node.maintenance.quota.has_room_for(QUOTA)


@pytest.mark.integration
@on_loop
async def test_gaps_in_pages_cost_no_history(tmp_path: Path) -> None:
    """Compacting scattered small versions empties few pages, and a restart forgets the gaps."""
    keys, rng = [b"key/%d" % number for number in range(2_500)], random.Random(0)
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        node, kept = nodes.by_name["a"], []
        for count in range(400):
            if count == 300:
                node = await restart(nodes)
            assert not node.maintenance.over_quota(10_000)
            await commit(node, "request_put", rng.sample(keys, 40), value=bytes(200))
            await asyncio.sleep(0.2)
            if node.machine.compact_revision > 0:
                kept.append(node.revision - node.machine.compact_revision)
        assert min(kept) > 0.6 * max(kept), kept


@on_loop
async def test_a_writer_that_outruns_the_compaction_is_not_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        node = nodes.by_name["a"]
        for _ in range(4):
            await asyncio.gather(*(write(node, b"k") for _ in range(QUOTA // SIZE)))
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)
        assert not node.status.alarms() and QUOTA * 0.8 < node.machine.used_bytes < QUOTA * 1.05


@pytest.mark.parametrize("live_share", [0, 0.85])
@on_loop
async def test_a_store_that_history_has_filled_recovers(tmp_path: Path, live_share: float) -> None:
    """Its alarm was raised without the feature that marks alarms as automatic."""
    async with running(tmp_path, "a", **MANUAL) as nodes:
        node = nodes.by_name["a"]
        while node.machine.occupied_bytes < QUOTA * live_share * 0.9:
            await put(node, b"live/%d" % node.revision, bytes(SIZE))
        while not node.maintenance.over_quota(SIZE):
            await put(node, b"k", bytes(SIZE))
        await until_async(node.status.alarms)
        assert not node.machine.features
        node = await restart(nodes)
        await asyncio.sleep(5)
        assert not node.status.alarms() and node.machine.compact_revision <= 0
        await rewrite(node, QUOTA)


@on_loop
async def test_live_data_raises_an_alarm_that_clears_itself(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        await fill(node := nodes.by_name["a"])
        await asyncio.sleep(5)
        assert node.status.alarms() and node.machine.used_bytes < QUOTA * 1.1
        await delete_all(node)
        await until_async(lambda: not node.status.alarms(), timeout_s=2)
        await rewrite(node, QUOTA // 2)


@pytest.mark.parametrize("share", [0.25, 0.75])
@on_loop
async def test_an_operators_alarm_stays_and_costs_no_history(tmp_path: Path, share: float) -> None:
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        await rewrite(node := nodes.by_name["a"], QUOTA * share)
        await activate(node, rpc_pb2.NOSPACE)
        node.maintenance.over_quota(SIZE)
        await asyncio.sleep(5)
        assert node.status.alarms() and node.machine.compact_revision <= 0


@pytest.mark.integration
@on_loop
async def test_a_follower_protects_its_smaller_quota(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", **{**DEFAULT, "quota_bytes": 8 * QUOTA}) as nodes:
        await nodes.by_name["b"].stop()
        small = await nodes.start("b", nodes.urls("a", "b"), **DEFAULT)
        await nodes.have_lead(leader := nodes.by_name["a"])
        await rewrite(leader, 2 * QUOTA)
        assert not leader.status.alarms() and small.machine.used_bytes < QUOTA * 1.15


@pytest.mark.integration
@pytest.mark.parametrize("key", [b"k", JOURNAL_PREFIX + b"web"], ids=["key", "service"])
@on_loop
async def test_a_member_that_is_down_from_the_start(tmp_path: Path, key: bytes) -> None:
    async with running(tmp_path, "a", "b", "c", **DEFAULT) as nodes:
        await nodes.have_lead(node := nodes.by_name["a"])
        await nodes.by_name["c"].stop()
        await rewrite(node, 3 * QUOTA, key, 12_000)
        late = await nodes.start("c", nodes.urls("a", "b", "c"), **DEFAULT)
        await until_async(lambda: late.revision == node.revision)
        await asyncio.sleep(2)
        assert not node.status.alarms()


@pytest.mark.integration
@on_loop
async def test_the_service_history_gives_way_to_live_data(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **DEFAULT) as nodes:
        await rewrite(node := nodes.by_name["a"], QUOTA * 0.4, JOURNAL_PREFIX + b"web", 8_000)
        assert node.machine.journal_bytes > QUOTA * 0.3
        for number in range(int(QUOTA * 0.7) // SIZE):
            await rewrite(node, SIZE, b"live/%d" % number)
        await asyncio.sleep(2)
        assert not node.status.alarms() and node.machine.journal_bytes > QUOTA * 0.1


async def check_interval_s() -> float:
    """Measures how often the only member checks its space, once it has noticed any change."""
    await asyncio.sleep(10)
    with patch.object(DiskHeadroom, "update", autospec=True) as update:
        await asyncio.sleep(10)
    return 10 / update.call_count


@pytest.mark.patches
@pytest.mark.parametrize(
    ("quota_bytes", "percent", "expected_s"),
    [
        (2 * GIB, WHEN_FULL_PERCENT, SPACE_CHECK_S),
        (GIB, WHEN_FULL_PERCENT, SIZE_COMPACTION_CHECK_S),
        (4 * GIB, 50, SIZE_COMPACTION_CHECK_S),
    ],
    ids=["ample room", "small quota", "compaction before the store is full"],
)
@on_loop
async def test_checks_are_rare_only_with_ample_room(
    tmp_path: Path, quota_bytes: int, percent: int, expected_s: float
) -> None:
    settings = {**MANUAL, "quota_bytes": quota_bytes, "auto_compaction_quota_percent": percent}
    async with running(tmp_path, "a", **settings) as nodes:
        report_free_space(nodes.by_name["a"], 100 * GIB)
        assert await check_interval_s() == pytest.approx(expected_s, rel=0.2)


@pytest.mark.patches
@pytest.mark.parametrize("cause", ["disk", "alarm"])
@on_loop
async def test_checks_become_frequent_when_the_room_is_gone(tmp_path: Path, cause: str) -> None:
    async with running(tmp_path, "a", **{**DEFAULT, "quota_bytes": 2 * GIB}) as nodes:
        report_free_space(node := nodes.by_name["a"], 100 * GIB)
        assert await check_interval_s() == pytest.approx(SPACE_CHECK_S, rel=0.2)
        if cause == "disk":
            report_free_space(node, 2 * GIB)
        else:
            await activate(node, rpc_pb2.NOSPACE)
        assert await check_interval_s() == pytest.approx(SIZE_COMPACTION_CHECK_S, rel=0.2)
