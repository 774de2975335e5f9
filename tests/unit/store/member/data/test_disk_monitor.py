"""Tests that a cluster tolerates a member with a full or stalled disk, and that the member recovers
automatically."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES
from kvstore.store.member.member import Member
from kvstore.store.storage.errors import StorageError
from tests.support.event_loops import on_loop
from tests.support.internals import report_free_space, runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import put, running, stall


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.member.data.disk_monitor.DISK_CHECK_S", 0.02)
    monkeypatch.setattr("kvstore.store.member.data.disk_monitor.DISK_REPORT_TTL_S", 0.5)
    monkeypatch.setattr("kvstore.store.member.timing.DISK_TIMEOUT_S", 1.0)


def fill(node: Member) -> None:
    report_free_space(node, MIN_FREE_DISK_BYTES - 1)


def empty(node: Member) -> None:
    report_free_space(node, ENOUGH_FREE_DISK_BYTES)


async def put_error(node: Member) -> EtcdError | None:
    """Performs a put as a client would, and returns its error, if any."""
    try:
        if node.maintenance.over_quota(300):
            return errors.NO_SPACE
        await put(node, b"k")
    except EtcdError as error:
        return error
    return None


async def read(node: Member, *, linearizable: bool) -> int:
    return await node.kv.read_async(lambda view: iter_revision(view), linearizable=linearizable)


def iter_revision(view):
    return view.revision
    yield


@on_loop
@pytest.mark.parametrize("leads", [True, False])
async def test_cluster_continues_without_a_member_that_is_low_on_space(
    tmp_path: Path, leads: bool
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        short = leader if leads else next(n for n in nodes.by_name.values() if n is not leader)
        others = [node for node in nodes.by_name.values() if node is not short]
        await put(short, b"before")
        fill(short)
        await until_async(lambda: short.maintenance.disk.fenced and not short.leader_id)
        for node in others:
            await until_async(lambda node=node: node.leader_id not in (0, short.member_id))
            assert await put_error(node) is None
            assert await put_error(node) is None
            assert not node.status.alarms()
        # Its clients get an error that makes them fail over. Serializable reads are still served.
        assert await put_error(short) == errors.MEMBER_FENCED
        with pytest.raises(EtcdError, match="disk space"):
            await read(short, linearizable=True)
        assert await read(short, linearizable=False) < await read(others[0], linearizable=True)
        assert short.status.endpoint().errors == [errors.MEMBER_FENCED.message]
        applied = runtime_of(short).core.raft.last_index
        await put(others[0], b"more")
        assert runtime_of(short).core.raft.last_index == applied, (
            "the fenced member appended an entry"
        )
        # Slightly more space is not enough. With enough space, it rejoins automatically.
        report_free_space(short, MIN_FREE_DISK_BYTES + 1)
        await asyncio.sleep(0.2)
        assert short.maintenance.disk.fenced
        empty(short)
        await until_async(lambda: not short.maintenance.disk.fenced and short.leader_id)
        assert await put_error(short) is None
        assert await read(short, linearizable=True) == await read(others[0], linearizable=True)


@on_loop
async def test_fenced_member_votes_when_the_leader_is_lost(tmp_path: Path) -> None:
    """The quorum then needs it: writes that add data are rejected, but there is a leader and reads
    succeed."""
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        short, other = (node for node in nodes.by_name.values() if node is not leader)
        fill(short)
        await until_async(lambda: short.maintenance.disk.fenced)
        await put(leader, b"k")
        await leader.stop()
        del nodes.by_name[next(name for name, n in nodes.by_name.items() if n is leader)]
        await until_async(
            lambda: other.leader_id and short.leader_id and not short.maintenance.disk.fenced
        )
        for node in (short, other):
            await until_async(lambda node=node: runtime_of(node).disk_monitor.low_on_space)
            assert await put_error(node) == errors.DISK_SPACE_LOW
            assert await read(node, linearizable=True) == leader.revision
            assert node.status.endpoint().errors == [errors.DISK_SPACE_LOW.message]
        empty(short)
        await until_async(
            lambda: (
                not runtime_of(short).disk_monitor.low_on_space
                and not runtime_of(other).disk_monitor.low_on_space
            )
        )
        assert await put_error(other) is None


@on_loop
async def test_fenced_member_rejoins_while_the_others_are_partitioned(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        short, other = (node for node in nodes.by_name.values() if node is not leader)
        fill(short)
        await until_async(lambda: short.maintenance.disk.fenced)
        link = frozenset((leader.member_id, other.member_id))
        nodes.network.cuts.add(link)
        await until_async(lambda: not short.maintenance.disk.fenced and short.leader_id)
        await until_async(
            lambda: all(runtime_of(n).disk_monitor.low_on_space for n in nodes.by_name.values())
        )
        assert await put_error(short) == errors.DISK_SPACE_LOW
        assert await read(short, linearizable=True) == short.revision
        nodes.network.cuts.discard(link)
        await until_async(lambda: short.maintenance.disk.fenced)
        await until_async(lambda: not runtime_of(other).disk_monitor.low_on_space)


@on_loop
async def test_two_of_three_members_are_low_on_space(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        members = list(nodes.by_name.values())
        for node in members[:2]:
            fill(node)
        await until_async(
            lambda: all(runtime_of(node).disk_monitor.low_on_space for node in members)
        )
        await until_async(lambda: not any(node.maintenance.disk.fenced for node in members))
        await nodes.leader()
        assert [await put_error(node) for node in members] == [errors.DISK_SPACE_LOW] * 3
        empty(members[0])
        await until_async(lambda: members[1].maintenance.disk.fenced)
        await until_async(lambda: members[2].leader_id)
        await until_async(lambda: not runtime_of(members[2]).disk_monitor.low_on_space)
        assert await put_error(members[2]) is None


@on_loop
async def test_free_space_on_the_wal_disk_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    log_dir = tmp_path / "wal disk"
    space = {log_dir: ENOUGH_FREE_DISK_BYTES}
    monkeypatch.setattr(
        "kvstore.store.storage.disk.OsDisk.free_bytes",
        lambda _self, path: space.get(path, 4 * ENOUGH_FREE_DISK_BYTES),
    )
    async with running(tmp_path, "a", wal_dir=log_dir) as nodes:
        node = nodes.by_name["a"]
        assert await put_error(node) is None
        assert node.maintenance.disk.free_bytes == ENOUGH_FREE_DISK_BYTES
        space[log_dir] = MIN_FREE_DISK_BYTES - 1
        await until_async(lambda: runtime_of(node).disk_monitor.low_on_space)
        assert await put_error(node) == errors.DISK_SPACE_LOW
        assert await read(node, linearizable=True) == node.revision
        assert not node.status.alarms()
        assert f"free on the disk of {log_dir}: too little" in caplog.text
        space[log_dir] = ENOUGH_FREE_DISK_BYTES
        await until_async(lambda: not runtime_of(node).disk_monitor.low_on_space)
        assert await put_error(node) is None


# Stalled disks


QUICK = {"heartbeat_ms": 20, "election_ms": 200}
"""Settings with which a disk is considered stalled after one second."""


@on_loop
@pytest.mark.parametrize("leads", [True, False])
async def test_cluster_continues_without_a_member_with_a_stalled_disk(
    tmp_path: Path, leads: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", **QUICK) as nodes:
        leader = await nodes.leader()
        stalled = leader if leads else next(n for n in nodes.by_name.values() if n is not leader)
        others = [node for node in nodes.by_name.values() if node is not stalled]
        unblock = stall(runtime_of(stalled).loop.disk)
        try:
            await put(others[0], b"k")
            await until_async(lambda: stalled.maintenance.disk.fenced)
            assert not stalled.is_leader
            for node in others:
                await until_async(lambda node=node: node.leader_id not in (0, stalled.member_id))
                assert await put_error(node) is None
                assert node.status.endpoint().errors == []
            assert await put_error(stalled) == errors.DISK_STALLED
            with pytest.raises(EtcdError, match="hangs"):
                await read(stalled, linearizable=True)
            assert await read(stalled, linearizable=False) < await read(
                others[0], linearizable=True
            )
            assert stalled.status.endpoint().errors == [errors.DISK_STALLED.message]
            held = runtime_of(stalled).core.raft.last_index
            await put(others[0], b"more")
            assert runtime_of(stalled).core.raft.last_index == held, (
                "the fenced member appended an entry"
            )
        finally:
            unblock()
        await until_async(lambda: not stalled.maintenance.disk.fenced and stalled.leader_id)
        assert not stalled.is_leader
        assert await put_error(stalled) is None
        assert await read(stalled, linearizable=True) == await read(others[0], linearizable=True)


@on_loop
async def test_single_member_serves_reads_while_its_disk_is_stalled(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **QUICK) as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        unblock = stall(runtime_of(node).loop.disk)
        try:
            waiting = asyncio.ensure_future(put(node, b"k"))
            await until_async(lambda: runtime_of(node).disk_monitor.write_error)
            assert node.maintenance.disk.problem
            assert await put_error(node) == errors.DISK_STALLED
            assert await read(node, linearizable=True) == node.revision
            assert node.is_leader
        finally:
            unblock()
        assert await waiting == node.revision, "the in-flight write must complete"
        await until_async(
            lambda: (
                not node.maintenance.disk.problem and not runtime_of(node).disk_monitor.write_error
            )
        )
        assert await put_error(node) is None


@on_loop
async def test_disk_is_stalled_when_the_free_space_check_blocks(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", **QUICK) as nodes:
        leader = await nodes.leader()
        unblock = stall(runtime_of(leader).log_reads)
        try:
            await until_async(lambda: leader.maintenance.disk.fenced)
            report_free_space(leader, 2**50)
            assert 0 < leader.maintenance.disk.free_bytes < 2**50, (
                "reading the free space must not query it"
            )
        finally:
            unblock()
        await until_async(lambda: not leader.maintenance.disk.fenced and leader.leader_id)
        assert await put_error(leader) is None


@on_loop
async def test_member_stops_even_if_its_disk_is_stalled(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **QUICK) as nodes:
        node = nodes.by_name.pop("a")
        unblock = stall(runtime_of(node).loop.disk)
        try:
            with pytest.raises(StorageError, match="waiting for a WAL write"):
                await node.stop()
        finally:
            unblock()
