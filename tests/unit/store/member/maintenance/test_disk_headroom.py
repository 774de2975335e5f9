"""The history gives way if the disk would be full before the quota is."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.errors import EtcdError
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES
from kvstore.store.member.maintenance.disk_headroom import KEPT_BYTES
from kvstore.store.statemachine.limits import JOURNAL_PREFIX
from kvstore.store.storage.disk import OsDisk
from tests.support.event_loops import on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.maintenance.test_compaction_when_full import DEFAULT, restart, rewrite
from tests.unit.store.member.nodes import get, running

LARGE_QUOTA = {**DEFAULT, "quota_bytes": 32 * KEPT_BYTES}
SIZE = KEPT_BYTES // 32


@pytest.mark.integration
@pytest.mark.parametrize("percent", [50, 100])
@pytest.mark.parametrize("key", [b"k", JOURNAL_PREFIX + b"web"], ids=["key", "service"])
@on_loop
async def test_the_store_stops_growing_on_a_small_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: bytes, percent: int
) -> None:
    monkeypatch.setattr(OsDisk, "free_bytes", lambda *_: ENOUGH_FREE_DISK_BYTES)
    settings = {**LARGE_QUOTA, "auto_compaction_quota_percent": percent}
    async with running(tmp_path, "a", **settings) as nodes:
        await rewrite(node := nodes.by_name["a"], 2.5 * KEPT_BYTES, key, SIZE)
        journal_bytes = node.machine.journal_bytes
        assert max(journal_bytes, node.machine.used_bytes - journal_bytes) < 1.5 * KEPT_BYTES
        assert (await get(node, key, revision=node.revision - KEPT_BYTES // SIZE * 3 // 4)).kvs


@on_loop
async def test_a_full_disk_costs_history_only_once_a_write_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", **LARGE_QUOTA) as nodes:
        await rewrite(nodes.by_name["a"], 2 * KEPT_BYTES, size=SIZE)
        monkeypatch.setattr(OsDisk, "free_bytes", lambda *_: MIN_FREE_DISK_BYTES // 2 - 1)
        node = await restart(nodes, **LARGE_QUOTA)
        await asyncio.sleep(5)
        assert node.machine.compact_revision <= 0
        with pytest.raises(EtcdError, match="too little free disk space"):
            node.maintenance.over_quota(SIZE)
        await until_async(lambda: node.machine.used_bytes < 1.25 * KEPT_BYTES)


@on_loop
async def test_a_small_disk_for_the_log_costs_no_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def free_bytes(_disk: OsDisk, path: Path) -> int:
        return ENOUGH_FREE_DISK_BYTES if path.name == "wal" else 1 << 40

    monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
    async with running(tmp_path, "a", **LARGE_QUOTA) as nodes:
        await rewrite(node := nodes.by_name["a"], 2 * KEPT_BYTES, size=SIZE)
        assert node.maintenance.disk.free_bytes == ENOUGH_FREE_DISK_BYTES
        assert node.machine.compact_revision <= 0
