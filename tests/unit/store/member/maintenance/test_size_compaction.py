"""Automatic compaction by size, and by the number of revisions after a raise."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.sizes import nightly
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, put, running


@pytest.fixture(params=[25_000, nightly(100_000)])
def size(request: pytest.FixtureRequest) -> int:
    """Returns the size of a typical value."""
    return request.param


def settings_for(size: int) -> dict[str, Any]:
    return {
        "quota_bytes": 120 * size,
        "auto_compaction_retention": 3600.0,
        "auto_compaction_quota_percent": 50,
        "unsafe_no_fsync": True,
    }


async def rewrite(node: Member, sizes: Iterable[int]) -> None:
    """Writes one key six times a second."""
    for size in sizes:
        assert not node.maintenance.over_quota(size)
        await put(node, b"k", bytes(size))
        await asyncio.sleep(1 / 6)


@pytest.mark.integration
@pytest.mark.parametrize("count", [100, nightly(250)])
@on_loop
@pytest.mark.parametrize("spread", [nightly(0), 0.9])
async def test_rewrites_never_fill_the_quota(
    count: int, tmp_path: Path, size: int, spread: float
) -> None:
    rng = random.Random(1)
    async with running(tmp_path, "a", **settings_for(size)) as nodes:
        node = nodes.by_name["a"]
        await rewrite(node, [size] * 50)
        assert node.machine.compact_revision <= 0
        await rewrite(
            node, (round(size * (1 + rng.uniform(-spread, spread))) for _ in range(count))
        )
        assert node.machine.compact_revision > 0
        assert (await get(node, b"k", revision=node.revision - 30)).kvs


@pytest.mark.integration
@on_loop
async def test_large_live_data_is_no_reason_to_compact(tmp_path: Path, size: int) -> None:
    async with running(tmp_path, "a", **settings_for(size)) as nodes:
        node = nodes.by_name["a"]
        for number in range(80):
            await put(node, b"live/%d" % number, bytes(size))
        await rewrite(node, [size // 10] * 30)
        assert node.machine.compact_revision <= 0
        await rewrite(node, [size] * 60)
        await asyncio.sleep(3)
        index = node.machine.applied_index
        await asyncio.sleep(10)
        assert node.machine.applied_index == index
        assert 0 < node.machine.compact_revision < node.revision - 5

        request = rpc_pb2.DeleteRangeRequest(key=b"live/", range_end=b"live0")
        await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())
        await until_async(lambda: node.status.endpoint().db_in_use < 10 * size)


@pytest.mark.integration
@on_loop
async def test_follower_protects_its_smaller_quota_after_a_restart(
    tmp_path: Path, size: int
) -> None:
    async with running(tmp_path, "a", "b", unsafe_no_fsync=True) as nodes:
        leader = nodes.by_name["a"]
        await rewrite(leader, [size] * 80)
        await nodes.by_name["b"].stop()
        follower = await nodes.start("b", nodes.urls("a", "b"), **settings_for(size))
        await nodes.have_lead(leader)
        await until_async(lambda: leader.machine.compact_revision > 0)
        await rewrite(leader, [size] * 60)
        assert (
            not follower.status.alarms() and leader.machine.compact_revision < leader.revision - 30
        )


@on_loop
async def test_skipped_revisions_do_not_count_as_retained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "kvstore.store.member.maintenance.maintenance.REVISION_COMPACTION_CHECK_S", 0.05
    )
    settings = {"auto_compaction_mode": "revision", "auto_compaction_retention": 10.0}
    async with running(tmp_path, "a", **settings) as nodes:
        node = nodes.by_name["a"]
        revisions = [await put(node, b"k") for _ in range(15)]
        for raised in (2**32, 0, 0, 2**52, *[0] * 12):
            if raised:
                await node.write_async(CommandKind.RAISE_REVISION, raised.to_bytes(8))
            revisions.append(raised or await put(node, b"k"))
            await until_async(
                lambda: node.machine.compact_revision == revisions[-11] and node.machine.swept
            )
