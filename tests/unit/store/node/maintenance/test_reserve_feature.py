"""Tests for when the leader proactively enables the health reserve."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.registry.registry import Registry
from kvstore.store.statemachine.features import HEALTH_RESERVE
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.node.data.test_backups import blocked
from tests.unit.store.node.nodes import put, running

pytestmark = pytest.mark.integration


QUOTA_BYTES = 4 * 1024**2


async def fill_to_the_margin(node) -> None:
    while not node.machine.over_quota(QUOTA_BYTES // 10):
        await put(node, b"ballast", bytes(QUOTA_BYTES // 64))
        node.machine.settle()  # The size includes only committed transactions.


@on_loop
async def test_the_decision_does_not_read_a_store_that_is_being_swapped(tmp_path: Path) -> None:
    async with running(tmp_path, "a", quota_bytes=QUOTA_BYTES) as nodes:
        node = nodes.by_name["a"]
        registry = Registry(node)
        registry.start()
        try:
            await fill_to_the_margin(node)
            async with blocked(runtime_of(node).opened.files, "open_store") as reached:
                defragmenting = asyncio.create_task(node.maintenance.defragment())
                await until_async(reached)
                await node.maintenance.features.decide()
            await defragmenting
            assert HEALTH_RESERVE not in node.machine.features

            await fill_to_the_margin(node)
            await put(node, b"/kvstore/services/default/db/0", b'{"address": "db", "port": 1}')
            await node.maintenance.features.decide()
            assert HEALTH_RESERVE in node.machine.features
        finally:
            await registry.stop()
