"""The store stays close to its quota, and its file below twice the quota."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import EtcdError
from kvstore.store.member.data.store_swaps import StoreSwaps
from kvstore.store.member.member import Member
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.maintenance.test_space_manager import (
    BY_SIZE,
    MANUAL,
    QUOTA,
    commit,
    write,
)
from tests.unit.store.member.nodes import grant, keep_alive, put, running, stall


def file_bytes(node: Member) -> int:
    return (node.config.data_dir / "member/db/store.mdb").stat().st_size


@pytest.mark.integration
@pytest.mark.parametrize("percent", [50, 100])
@pytest.mark.parametrize("value_bytes", [8, 400])
@on_loop
async def test_updates_of_a_nearly_full_store(
    tmp_path: Path, percent: int, value_bytes: int
) -> None:
    async with running(tmp_path, "a", **MANUAL, auto_compaction_quota_percent=percent) as nodes:
        node, keys, rng = nodes.by_name["a"], [], random.Random(0)
        while node.status.endpoint().db_in_use < QUOTA * 0.9:
            keys += (b"key/%08d" % number for number in range(len(keys), len(keys) + 100))
            await commit(node, "request_put", keys[-100:], value=bytes(value_bytes))
        for _ in range(160):
            assert not node.maintenance.over_quota(50 * value_bytes)
            await commit(node, "request_put", rng.sample(keys, 50), value=bytes(value_bytes))
            assert file_bytes(node) < 2 * QUOTA and not node.status.alarms()
            await asyncio.sleep(0.002)


@on_loop
async def test_writes_wait_while_a_reader_makes_the_file_grow(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **MANUAL, auto_compaction_quota_percent=50) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        defragment, resumed = runtime.swaps.defragment, asyncio.Event()

        async def defragment_later(**options: bool) -> None:
            await resumed.wait()
            await defragment(**options)

        async def rewrite() -> None:
            for _ in range(100):
                await write(node, b"k", QUOTA // 32)
                await asyncio.sleep(0.02)

        runtime.swaps.defragment = defragment_later
        with closing(runtime.opened.files.store.read()):
            writing = asyncio.create_task(rewrite())
            await until_async(runtime.space.growth.limit_reached.is_set)
            await asyncio.sleep(2)
            assert QUOTA * 1.75 < file_bytes(node) < 2 * QUOTA and not writing.done()
        resumed.set()
        await writing


@pytest.mark.parametrize("percent", [50, 100])
@on_loop
async def test_new_data_passes_the_quota_by_little(tmp_path: Path, percent: int) -> None:
    """The writer needs no simulated time, so it outruns every periodic check."""
    async with running(tmp_path, "a", **MANUAL, auto_compaction_quota_percent=percent) as nodes:
        node, size = nodes.by_name["a"], QUOTA // 128
        for number in range(256):
            if node.status.alarms() or node.maintenance.over_quota(size):
                break
            with suppress(EtcdError):
                await put(node, b"%d" % number, bytes(size))
        assert node.status.alarms() and QUOTA <= node.machine.used_bytes < QUOTA * 1.125


async def rewrite_until(node: Member, is_done: Callable[[], bool]) -> None:
    """Makes the file grow as long as a reader keeps it from reusing pages."""
    while not is_done():
        await write(node, b"k", QUOTA // 32)
        await asyncio.sleep(0.3)  # The size includes the write once it has been flushed.


@pytest.mark.parametrize("share", [1.3, 1.55, 1.75])
@on_loop
async def test_a_snapshot_that_makes_the_file_grow_is_completed(
    tmp_path: Path, share: float
) -> None:
    """If a defragmentation canceled it, the next snapshot would cause the next one."""
    async with running(tmp_path, "a", **BY_SIZE) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        await asyncio.sleep(3)
        resume = stall(runtime.copies)
        snapshot = asyncio.create_task(runtime.snapshots.make())
        try:
            with closing(runtime.opened.files.store.read()):
                await rewrite_until(node, lambda: node.machine.file_bytes > QUOTA * share)
                await asyncio.sleep(7)
        finally:
            resume()
        assert (await snapshot).path.exists()
        await write(node, b"k")
        await until_async(lambda: file_bytes(node) < QUOTA, timeout_s=60)


@pytest.fixture
def copies(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """Slows defragmentations down. Lists how many overlap, and whether each member leads."""
    active, seen, copy = [], [], StoreSwaps._copy_and_pause

    async def slow_copy(swaps: Any, repack: bool) -> None:
        active.append(swaps)
        await asyncio.sleep(7)
        seen.append((len(active), swaps._runtime.core.is_leader))
        await copy(swaps, repack)
        active.remove(swaps)

    monkeypatch.setattr(StoreSwaps, "_copy_and_pause", slow_copy)
    return seen


@on_loop
async def test_members_near_the_limit_take_turns_while_one_is_down(
    tmp_path: Path, copies: list[tuple[int, bool]]
) -> None:
    async with running(tmp_path, "a", "b", "c", **BY_SIZE) as nodes:
        await nodes.by_name["c"].stop()
        leader, members = await nodes.leader(), [nodes.by_name[name] for name in "ab"]
        with ExitStack() as readers:
            for node in members:
                readers.enter_context(closing(runtime_of(node).opened.files.store.read()))
            await rewrite_until(leader, lambda: leader.machine.file_bytes > QUOTA * 1.55)
        await until_async(lambda: max(map(file_bytes, members)) < QUOTA, timeout_s=90)
        assert copies == [(1, False)] * 2


@on_loop
async def test_a_leader_at_the_limit_lets_another_member_renew_leases(
    tmp_path: Path, copies: list[tuple[int, bool]]
) -> None:
    async with running(tmp_path, "a", "b", "c", **BY_SIZE) as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        lease_id = await grant(follower, 60)
        with closing(runtime_of(leader).opened.files.store.read()):
            await rewrite_until(follower, lambda: runtime_of(leader).core.applier.is_held)
        await put(follower, b"unapplied")
        assert await keep_alive(follower, lease_id) == 60 and not copies
        await until_async(lambda: file_bytes(leader) < QUOTA, timeout_s=60)
