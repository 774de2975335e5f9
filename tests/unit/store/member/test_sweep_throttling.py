"""Tests that the sweep after a compaction sleeps only while there are other requests."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import (
    SWEEP_IDLE_S,
    SWEEP_SCAN_FACTOR,
    SWEEP_SLICE_REVISIONS,
    SWEEP_SLICES,
)
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import SimulatedLoop, on_loop
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import get, put, running

SLEEP_S: Final = 0.5
"""The sleep after each slice."""
SETTINGS: Final = {
    "compaction_sleep_ms": SLEEP_S * 1000,
    "compaction_batch_limit": SWEEP_SLICE_REVISIONS * SWEEP_SCAN_FACTOR,
}


async def _compact(node: Member) -> None:
    """Creates sweep work for a few slices, fewer than may run consecutively."""
    slices = SWEEP_SLICES - 2
    await asyncio.gather(*(put(node, b"same") for _ in range(slices * SWEEP_SLICE_REVISIONS)))
    request = rpc_pb2.CompactionRequest(revision=node.revision)
    await node.write_async(CommandKind.COMPACT, request.SerializeToString())


@on_loop
async def test_sweep_does_not_sleep_while_the_member_is_idle(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **SETTINGS) as nodes:
        node = nodes.by_name["a"]
        await _compact(node)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        before_s = loop.skipped_s
        await until_async(lambda: node.machine.swept)
        assert loop.skipped_s - before_s < 4 * SLEEP_S, "the sweep slept after each slice"


@pytest.mark.integration
@on_loop
async def test_sweep_sleeps_after_each_slice_while_clients_are_active(tmp_path: Path) -> None:
    for send_request in (put, get):
        async with running(tmp_path / send_request.__name__, "a", **SETTINGS) as nodes:
            node = nodes.by_name["a"]
            await _compact(node)
            clock = asyncio.get_running_loop().time
            until_s = clock() + 2.5 * SLEEP_S
            while clock() < until_s:
                await send_request(node, b"other")
                await asyncio.sleep(SWEEP_IDLE_S / 10)
            assert not node.machine.swept
