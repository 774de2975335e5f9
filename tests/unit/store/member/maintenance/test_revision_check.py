"""Members that have applied the same entries must have the same revision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.member.maintenance.corruption_checker import UNKNOWN_MEMBER
from kvstore.store.member.member import Member
from kvstore.store.statemachine.meta import save_state
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.maintenance.test_corruption_checker import (
    counted,
    damage,
    expect_repair,
    filled,
)
from tests.unit.store.member.nodes import put, running


async def skip_revisions(node: Member, count: int = 1_000_000) -> None:
    """Raises the revision without a change to the history, as a different restore would."""
    machine = node.machine
    machine.settle()
    machine._state = machine._state._replace(revision=machine.revision + count)
    machine._write(lambda txn: save_state(txn, machine._stored, machine._state))
    await runtime_of(node).snapshots.make()


@asynccontextmanager
async def writing(node: Member) -> AsyncIterator[None]:
    async def write() -> None:
        while True:
            try:
                await put(node, b"k")
            except EtcdError:
                return
            await asyncio.sleep(0.001)

    tasks = [asyncio.ensure_future(write()) for _ in range(3)]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
@pytest.mark.parametrize("direction", ["lower", "higher"])
@on_loop
async def test_a_member_with_a_different_revision_is_repaired(
    tmp_path: Path, is_leader: bool, direction: str
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        odd = leader if is_leader else others[0]
        for node in nodes.by_name.values():
            if (node is odd) == (direction == "higher"):
                await skip_revisions(node)
        assert len(await odd.maintenance.corruption_checker.differing()) == 2
        assert not await others[1].maintenance.corruption_checker.differing()
        await leader.maintenance.corruption_checker.run()
        await expect_repair(nodes, odd)


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
@pytest.mark.parametrize("direction", ["lower", "higher"])
@on_loop
async def test_writes_do_not_hide_a_different_revision(
    tmp_path: Path, is_leader: bool, direction: str
) -> None:
    async with running(tmp_path, "a", "b", "c", unsafe_no_fsync=True) as nodes:
        leader, others = await filled(nodes)
        odd = leader if is_leader else others[0]
        for node in nodes.by_name.values():
            if (node is odd) == (direction == "higher"):
                await skip_revisions(node)
        await put(leader, b"k")
        async with writing(leader):
            await leader.maintenance.corruption_checker.run()
        await expect_repair(nodes, odd)


@on_loop
async def test_members_that_lag_or_apply_entries_raise_no_alarm(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", unsafe_no_fsync=True) as nodes:
        leader, others = await filled(nodes)
        name = others[0].config.name
        await others[0].stop()
        for _ in range(50):
            await put(leader, b"k")
        late = await nodes.start(name, nodes.urls("a", "b", "c"), unsafe_no_fsync=True)
        assert not await late.maintenance.corruption_checker.differing()
        await until_async(lambda: len(leader.cluster.connected_members) == 2)
        async with writing(leader):
            for _ in range(3):
                await leader.maintenance.corruption_checker.run()
                assert not await late.maintenance.corruption_checker.differing()
        assert not leader.status.alarms() and counted(leader) == (6, 0)


@pytest.mark.parametrize("direction", ["lower", "higher"])
@on_loop
async def test_members_that_differ_in_their_history_are_no_majority_by_their_revision(
    tmp_path: Path, direction: str
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, others = await filled(nodes)
        for node in [leader] if direction == "lower" else others:
            await skip_revisions(node)
        if direction == "higher":  # Only the followers have this revision.
            await put(leader, b"k")
            await others[0].linearize()
        damage(others[0], -1)
        await leader.maintenance.corruption_checker.run()
        assert not any(node.stopped for node in nodes.by_name.values())
        assert leader.status.alarms() == [(UNKNOWN_MEMBER, rpc_pb2.CORRUPT)]
