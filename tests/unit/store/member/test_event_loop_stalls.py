"""Tests that event loop stalls are counted on both busy and idle members."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.store.member.member import Member
from tests.support.event_loops import SimulatedLoop, on_loop
from tests.support.internals import runtime_of
from tests.unit.store.member.nodes import running


def long_turns(node: Member) -> float:
    value = node.status.metrics.registry.get_sample_value("kvstore_event_loop_stalls_total")
    assert value is not None
    return value


@pytest.mark.parametrize("works", [True, False])
@on_loop
async def test_each_event_loop_stall_is_counted_once(tmp_path: Path, works: bool) -> None:
    """A busy member detects stalls with a timer, and an idle member through its ticks."""
    async with running(tmp_path, "a") as nodes:
        node, loop = nodes.by_name["a"], asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        before = long_turns(node)
        for _ in range(10):
            if works:
                runtime_of(node).loop.wake()
            loop.skip(0.3)
            await asyncio.sleep(1)
        # On a busy host, real stalls may add to the count.
        assert 10 <= long_turns(node) - before < 20
