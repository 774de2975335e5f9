"""Members defragment themselves, one at a time, and serve while they copy their store."""

from __future__ import annotations

import asyncio
import logging
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.store.member.data.store_swaps import StoreSwaps
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES
from kvstore.store.member.member import Member
from kvstore.store.storage.disk import OsDisk
from tests.support.event_loops import on_loop
from tests.support.internals import report_free_space, runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.maintenance.test_space_manager import (
    MANUAL,
    QUOTA,
    SIZE,
    compact,
    delete_all,
    hashes_agree,
)
from tests.unit.store.member.nodes import crash, get, put, running


async def fragment(node: Member) -> None:
    for number in range(QUOTA // 2 // SIZE):
        await put(node, b"%d" % number, bytes(SIZE))
    await delete_all(node)
    await compact(node)


def is_compact(node: Member) -> bool:
    return node.status.endpoint().db_size < QUOTA // 4


@pytest.mark.integration
@on_loop
async def test_members_take_turns_once_all_are_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    active, seen, copy = [], [], StoreSwaps._copy_and_pause

    async def slow_copy(swaps: Any, repack: bool) -> None:
        active.append(swaps)
        seen.append((len(active), swaps._runtime.core.is_leader))
        await asyncio.sleep(7)
        await copy(swaps, repack)
        active.remove(swaps)

    monkeypatch.setattr(StoreSwaps, "_copy_and_pause", slow_copy)
    async with running(
        tmp_path, "a", "b", "c", heartbeat_ms=400, election_ms=2000, **MANUAL
    ) as nodes:
        await fragment(nodes.by_name["a"])
        await nodes.by_name["c"].stop()
        await asyncio.sleep(15)
        assert not seen
        await nodes.start("c", nodes.urls("a", "b", "c"))
        await until_async(lambda: all(map(is_compact, nodes.by_name.values())), timeout_s=60)
        assert seen == [(1, False)] * 3


@pytest.mark.parametrize("obstacle", ["", "disabled", "disk"])
@on_loop
async def test_only_member(tmp_path: Path, obstacle: str) -> None:
    async with running(tmp_path, "a", auto_defrag=obstacle != "disabled", **MANUAL) as nodes:
        node = nodes.by_name["a"]
        if obstacle == "disk":
            report_free_space(node, 320 * 1024**2)
        await fragment(node)
        await asyncio.sleep(12)
        assert is_compact(node) == (not obstacle)


@pytest.mark.patches
@on_loop
async def test_a_spare_snapshot_does_not_prevent_defragmentation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", **MANUAL) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files = runtime.opened.files
        for key in (b"a", b"b"):
            await put(node, key)
            await runtime.snapshots.make()
        just_enough = ENOUGH_FREE_DISK_BYTES + files.store_sizes().in_use_bytes

        def free_bytes(*_arguments: object) -> int:
            return just_enough if len(files.snapshots()) > 1 else 1 << 40

        monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
        await asyncio.sleep(5)
        assert len(files.snapshots()) == 2
        await fragment(node)
        await until_async(lambda: is_compact(node), timeout_s=60)


@pytest.mark.parametrize("sizes", [(100, 1950), (1400, 1400, 1300), (1990, 2100, 10)])
@on_loop
async def test_gaps_that_cannot_be_closed_cause_no_defragmentation(
    tmp_path: Path, sizes: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with running(tmp_path, "a", **{**MANUAL, "quota_bytes": QUOTA // 2}) as nodes:
        node, numbers = nodes.by_name["a"], count()
        while node.status.endpoint().db_in_use < QUOTA // 2 * 0.92:
            await asyncio.gather(*(put(node, b"%d" % next(numbers), bytes(n)) for n in sizes * 5))
            await asyncio.sleep(0.1)
        await asyncio.sleep(20)
        assert "defragmented" not in caplog.text


@on_loop
async def test_a_store_far_above_its_quota_is_not_defragmented_in_vain(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with running(tmp_path, "a", **{**MANUAL, "quota_bytes": 8 * QUOTA}) as nodes:
        node = nodes.by_name["a"]
        keys = [key for n in range(200) for key in (b"%d" % n, b"hot", b"hotter")]
        await asyncio.gather(*(put(node, key, bytes(400)) for key in keys))
        await asyncio.gather(*(put(node, b"big/%d" % n, bytes(QUOTA // 4)) for n in range(6)))
        await compact(node)
        await node.stop()
        await nodes.start("a", nodes.urls("a"), **{**MANUAL, "quota_bytes": QUOTA // 8})
        await asyncio.sleep(20)
        assert caplog.text.count("defragmented") <= 1


@pytest.mark.parametrize("entries", [5, 1_000])
@on_loop
async def test_writes_during_the_copy_reach_the_new_store(
    tmp_path: Path, entries: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.data.store_swaps.DEFRAG_REPLAY_ENTRIES", entries)
    async with running(tmp_path, "a", "b", auto_defrag=False, **MANUAL) as nodes:
        node = nodes.by_name["a"]
        await fragment(node)
        copies = runtime_of(node).copies

        async def slow(job: Any) -> Any:
            runtime_of(node).copies = copies
            result = await copies.run(job)
            await asyncio.sleep(3)
            return result

        runtime_of(node).copies = Mock(wraps=copies, run=slow)  # A compiled method is read-only.
        defragmenting = asyncio.create_task(node.maintenance.defragment())
        waited = 0
        for number in range(20):
            await asyncio.sleep(0.1)
            began = node.clock()
            await put(node, b"k%d" % number)
            waited += node.clock() - began > 1
        await defragmenting
        assert waited == (entries == 5)
        await hashes_agree(nodes)
        await crash(node)
        node = await nodes.start("a", nodes.urls("a", "b"))
        assert (await get(node, b"k", range_end=b"l", serializable=True)).count >= 5
        await hashes_agree(nodes)
