"""Tests for a member's behavior during and after the installation of a snapshot."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.base import faults
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TcpNetwork
from tests.support.event_loops import on_loop
from tests.support.faults.power_loss import scramble_store, simulate_reboot
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, crash, forget_logs, get, put, running


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("kvstore.store.member.data.snapshots.SNAPSHOT_CHECK_S", 0.02)
    monkeypatch.setattr("kvstore.store.member.data.snapshots.SNAPSHOT_RETRY_S", 0.1)
    yield
    faults.install(None)


async def leave_one_behind(nodes: Nodes) -> tuple[Member, str]:
    """Returns the leader and the name of a stopped member that needs a snapshot to catch up."""
    leader = await nodes.leader()
    behind = next(node for node in nodes.by_name.values() if node is not leader)
    await behind.stop()
    del nodes.by_name[behind.config.name]
    for number in range(20):
        await put(leader, b"k%d" % number)
    await forget_logs(leader, *nodes.by_name.values())
    return leader, behind.config.name


@pytest.mark.integration
@on_loop
async def test_member_votes_while_preparing_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Verifying a large store takes minutes, during which the cluster may need this vote."""
    started, resume = threading.Event(), threading.Event()
    extract = MemberFiles.adopt_received_store

    def slowly(files: MemberFiles, *arguments) -> None:
        started.set()
        assert resume.wait(30)
        extract(files, *arguments)

    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        old, name = await leave_one_behind(nodes)
        monkeypatch.setattr(MemberFiles, "adopt_received_store", slowly)
        asyncio.get_running_loop().count_real_time()
        back = await nodes.start(name, nodes.urls("a", "b", "c"))
        try:
            await until_async(started.is_set)
            # Avoid `stop`, because the old leader would transfer leadership and vote.
            await crash(nodes.by_name.pop(old.config.name))
            new = await nodes.leader()
            assert new is not back
        finally:
            resume.set()
        await put(new, b"after")
        await until_async(lambda: back.revision == new.revision)
        assert (await get(back, b"k19")).count == 1


@on_loop
async def test_snapshot_that_exceeds_free_space_does_not_stop_the_member(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression test: the snapshot was resent after each restart, filled the disk and stopped the
    member again."""
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        leader, name = await leave_one_behind(nodes)
        faults.arm(faults.parse("rebuild.piece=enospc:1"))
        back = await nodes.start(name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.stopped or back.revision == leader.revision)
        assert not back.stopped
        assert "rejected the snapshot: " in caplog.text
        assert "No space left" in caplog.text


@pytest.mark.parametrize("damaged", [0, 1])
@on_loop
async def test_member_survives_one_corrupt_snapshot_and_power_loss_after_installation(
    tmp_path: Path, damaged: int
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader, name = await leave_one_behind(nodes)
        back = await nodes.start(name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        await put(leader, b"later")
        await until_async(
            lambda: back.revision == leader.revision and not runtime_of(back).snapshots.due()
        )
        await crash(back)
        simulate_reboot(tmp_path / name)
        scramble_store(tmp_path / name)
        corrupt(sorted((tmp_path / name / "member" / "snap").glob("*.kvs"))[-1 - damaged])
        again = await nodes.start(name, nodes.urls("a", "b", "c"))
        await until_async(lambda: again.revision == leader.revision)


@pytest.mark.parametrize("damaged", [0, 1])
@on_loop
async def test_new_single_member_cluster_survives_one_corrupt_snapshot_and_power_loss(
    tmp_path: Path, damaged: int
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        await until_async(lambda: not runtime_of(node).snapshots.due())
        await put(node, b"later")
        await crash(node)
        simulate_reboot(tmp_path / "a")
        scramble_store(tmp_path / "a")
        corrupt(sorted((tmp_path / "a" / "member" / "snap").glob("*.kvs"))[-1 - damaged])
        again = await nodes.start("a", nodes.urls("a"))
        await nodes.leader()
        assert (await get(again, b"later")).count == 1


def corrupt(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
