"""Tests that old usage counters and certificate records are deleted without any request."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from functools import partial
from unittest.mock import AsyncMock

import pytest

from kvstore.api.member import MemberApi
from kvstore.api.store import StoreApi
from kvstore.base.timestamps import rfc3339
from kvstore.errors import TIMEOUT
from kvstore.extensions.mesh.quotas.names import USAGE_PREFIX, usage_key
from kvstore.extensions.mesh.quotas.records import DAY_MS
from kvstore.extensions.mesh.quotas.usage import day_of
from kvstore.extensions.mesh.services.identity import ISSUED_PREFIX
from kvstore.extensions.mesh.services.retention import delete_old_records
from kvstore.store.member.maintenance import cleanup
from tests.support.event_loops import on_loop
from tests.unit.registry.cluster import registry_cluster
from tests.unit.store.member.nodes import get, put

NOW_MS = 1_767_268_800_000


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(cleanup, "_FIRST_DELAY_S", 1)
    monkeypatch.setattr(cleanup, "_INTERVAL_S", 1)
    monkeypatch.setattr("kvstore.extensions.mesh.services.retention._PAGE_BYTES", 100)


async def keys(node, prefix):
    return {kv.key for kv in (await get(node, prefix, range_end=prefix + b"\xff")).kvs}


async def clean_up(node):
    await delete_old_records(StoreApi(node), MemberApi(node, None, None, "dc1", ""))


def usage(days_ago, client="al"):
    return usage_key(day_of(NOW_MS - days_ago * DAY_MS), client)


async def issued(node, name, days_ago):
    value = json.dumps({"until": rfc3339(NOW_MS - days_ago * DAY_MS)}).encode()
    return await put(node, ISSUED_PREFIX + name, value)


@on_loop
async def test_records_expire_by_the_earliest_clock(tmp_path):
    async with registry_cluster(tmp_path, "a", "b") as cluster, AsyncExitStack() as stack:
        node = (await cluster.leader()).member
        (follower,) = (
            each.member for each in cluster.registries.values() if each.member is not node
        )
        node.wall_ms, follower.wall_ms = lambda: NOW_MS + 1000 * DAY_MS, lambda: NOW_MS
        for days_ago in (-1, 0, 90, 91, 400):
            await put(node, usage(days_ago), b"{}")
            await issued(node, b"%d" % days_ago, days_ago)
        await put(node, ISSUED_PREFIX + b"foreign", b"\xff")
        for each in (node, follower):
            work = partial(clean_up, each)
            await stack.enter_async_context(cleanup.cleaning_up(each, "cleanup", work))
        await asyncio.sleep(1.5)
        assert await keys(node, USAGE_PREFIX) == {usage(-1), usage(0), usage(90)}
        names = (b"-1", b"0", b"90", b"foreign")
        assert await keys(node, ISSUED_PREFIX) == {ISSUED_PREFIX + each for each in names}

        index = node.users.last_index
        await asyncio.sleep(1)
        assert node.users.last_index == index, "a cleanup with nothing to delete does not write"

        follower.wall_ms = node.wall_ms
        await asyncio.sleep(1)
        assert await keys(node, b"/kvstore/gateway/") == set()
        assert await keys(node, ISSUED_PREFIX) == {ISSUED_PREFIX + b"foreign"}


@pytest.mark.parametrize(
    ("quota_bytes", "percent", "days"), [(2**21, 50, 2), (2**21, 0, 10), (-1, 50, 12)]
)
@on_loop
async def test_usage_has_a_size_limit(tmp_path, quota_bytes, percent, days):
    settings = {"quota_bytes": quota_bytes, "auto_compaction_quota_percent": percent}
    async with registry_cluster(tmp_path, "a", **settings) as cluster:
        node = (await cluster.leader()).member
        node.wall_ms = lambda: NOW_MS
        for days_ago in range(12):
            await put(node, usage(days_ago), bytes(100_000))
        await clean_up(node)
        assert await keys(node, USAGE_PREFIX) == set(map(usage, range(days)))
        if percent and quota_bytes > 0:
            await put(node, usage(0, "bo"), bytes(200_000))
            await clean_up(node)
            assert await keys(node, USAGE_PREFIX) == {usage(0), usage(0, "bo")}


@on_loop
async def test_a_record_that_is_renewed_during_the_cleanup_stays(tmp_path):
    async with registry_cluster(tmp_path, "a") as cluster:
        node = (await cluster.leader()).member
        node.wall_ms, write = lambda: NOW_MS, node.kv.write_batch_async
        await issued(node, b"web", 400)

        async def renew_and_write(items, **options):
            await issued(node, b"web", -1)
            return await write(items, **options)

        node.kv.write_batch_async = AsyncMock(side_effect=renew_and_write)
        await clean_up(node)
        node.kv.write_batch_async.assert_awaited_once()
        assert await keys(node, ISSUED_PREFIX) == {ISSUED_PREFIX + b"web"}


@on_loop
async def test_a_failed_cleanup_is_retried(tmp_path, caplog):
    work = AsyncMock(side_effect=[TIMEOUT, KeyError("bug"), None])
    async with registry_cluster(tmp_path, "a") as cluster:
        async with cleanup.cleaning_up((await cluster.leader()).member, "cleanup", work):
            await asyncio.sleep(3.5)
        await asyncio.sleep(1)
    assert work.await_count == 3
    assert caplog.text.count("KeyError: 'bug'") == 1
