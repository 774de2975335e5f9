"""Tests for the local snapshots that limit the size of a member's log."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.base import faults
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.store.member.data.disk_account import DiskAccount
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.snapshot_installer import SnapshotInstaller
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.statemachine import CommandKind
from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import Disk, OsDisk
from kvstore.store.storage.errors import NoSpaceError, StorageError
from kvstore.store.storage.lmdb.store import LmdbStore
from raft.messages import InstallSnapshot
from raft.node import RaftNode
from tests.support.event_loops import in_real_time, on_loop
from tests.support.internals import report_free_space, runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import forget_logs, put, running

_VALUE = bytes(20_000)
"""Large enough that a few values make up half of the store."""


def segment_count(directory: Path) -> int:
    return len(list(directory.rglob("*.wal")))


@pytest.fixture(autouse=True)
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.member.data.snapshots.SNAPSHOT_CHECK_S", 0.02)


@pytest.mark.integration
@on_loop
async def test_every_member_compacts_its_log_after_a_snapshot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This includes followers, which retain no entries for other members."""
    settings = {"snapshot_count": 5, "snapshot_min_wal_bytes": 0}
    async with running(tmp_path, "a", "b", **settings) as nodes:
        leader = await nodes.leader()
        for member in nodes.by_name.values():
            raft = runtime_of(member).core.raft

            async def log_compacted(raft: RaftNode = raft, before: int = raft.floor_index) -> bool:
                await put(leader, b"k", _VALUE)
                return raft.floor_index > before + 10

            await until_async(log_compacted)
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]


@on_loop
async def test_failed_snapshot_attempt_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"snapshot_count": 5, "snapshot_min_wal_bytes": 0}
    async with running(tmp_path, "a", **settings) as nodes:
        node = nodes.by_name["a"]
        with monkeypatch.context() as broken:
            broken.setattr(Snapshots, "_unneeded", lambda self: 1 // 0)
            for _ in range(6):
                await put(node, b"k", _VALUE)
            await until_async(lambda: "ZeroDivisionError" in caplog.text)
        before = runtime_of(node).core.raft.floor_index

        async def log_compacted() -> bool:
            await put(node, b"k", _VALUE)
            return runtime_of(node).core.raft.floor_index > before

        await until_async(log_compacted)


@on_loop
async def test_snapshot_for_a_follower_is_verified_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For a large store, each verification takes as long as the transfer."""
    read: list[Path] = []
    verify = snapshot.verify

    def count(disk: Disk, path: Path, *stop) -> snapshot.SnapshotHeader:
        read.append(path)
        return verify(disk, path, *stop)

    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        await put(leader, b"k")
        await forget_logs(leader)
        snapshots = runtime_of(leader).snapshots

        async def has_two() -> bool:
            """Returns whether the second snapshot exists, which would otherwise be created and
            verified during the test."""
            await put(leader, b"k")
            return not snapshots._needs_second_snapshot(
                runtime_of(leader).core.applier.applied_index
            )

        await until_async(has_two)
        await until_async(lambda: not snapshots.due())
        monkeypatch.setattr(snapshot, "verify", count)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        latest = runtime_of(leader).snapshots.latest
        assert latest is not None
        # It may have created another snapshot in the meantime.
        ours = [path.name.partition(".")[0] for path in read if path.parent == latest.path.parent]
        assert ours
        assert len(set(ours)) == len(ours)


@pytest.mark.parametrize("point", ["snapshot.begun", "snapshot.after_sync"])
@pytest.mark.parametrize(
    ("case", "begun", "saved"),
    [("too old", 2, 1), ("recent", 1, 1), ("short disk", 2, 2), ("not periodic", 2, 2)],
)
@in_real_time("the copy thread waits for the loop")
async def test_followers_cancel_only_a_periodic_snapshot_that_is_too_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str, case: str, begun: int, saved: int
) -> None:
    resume, points, due = threading.Event(), [], []

    def pause(name: str) -> None:
        points.append(name)
        if name == point:
            resume.wait(60)

    monkeypatch.setattr(Snapshots, "due", lambda _self: bool(due and due.pop()))
    monkeypatch.setattr(DiskSpace, "_free_in_background", AsyncMock())
    monkeypatch.setattr(DiskAccount, "has_space_for_copies", lambda *_: case != "short disk")
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        snapshots = runtime_of(node := nodes.by_name["a"]).snapshots
        await put(node, b"k")
        await forget_logs(node)
        faults.install(pause)
        try:
            due.append(case != "not periodic")
            other = asyncio.create_task(asyncio.sleep(0) if due[0] else snapshots.make())
            await until_async(lambda: point in points)
            if case != "recent":
                await put(node, b"k")
                await forget_logs(node)
            followers = asyncio.gather(snapshots.usable(), snapshots.usable())
            await asyncio.sleep(0)
            resume.set()
            sent, shared = await followers
            assert sent == shared == snapshots.latest
            await other
        finally:
            faults.install(None)
        assert points.count("snapshot.begun") == begun
        assert points.count("snapshot.after_rename") == saved
        assert not [name for name in os.listdir(sent.path.parent) if name.endswith(".tmp")]
        await put(node, b"k")
        await forget_logs(node)
        due.append(True)
        await until_async(lambda: snapshots.latest.index > sent.index)


@in_real_time("the copy thread waits for the loop")
async def test_a_snapshot_for_a_follower_replaces_the_periodic_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resume, begun, checks = threading.Event(), [], Mock()

    def pause(name: str) -> None:
        if name == "snapshot.begun":
            begun.append(name)
            resume.wait(60)

    monkeypatch.setattr(f"{Snapshots.__module__}.SNAPSHOT_CHECK_S", 0.01)
    monkeypatch.setattr(MemberFiles, "check_written", checks)
    # After `forget_logs`, any entry that the member proposes by itself would require another.
    monkeypatch.setattr(Snapshots, "_needs_second_snapshot", lambda _self, _applied: False)
    options = {"snapshot_count": 1, "snapshot_min_wal_bytes": 0, "unsafe_no_fsync": True}
    async with running(tmp_path, "a", **options) as nodes:
        snapshots = runtime_of(node := nodes.by_name["a"]).snapshots
        await put(node, b"k")
        await snapshots.make()
        snapshots.hold_copies()
        await put(node, b"k", bytes(1 << 20))
        await forget_logs(node)
        snapshots.allow_copies()
        assert snapshots.due()
        faults.install(pause)
        try:
            checks.reset_mock()
            checks.side_effect = resume.set
            sent = await snapshots.usable()
            finished_at = checks.call_count
            await until_async(lambda: checks.call_count > finished_at + 1)
        finally:
            faults.install(None)
        assert len(begun) == 1
        await put(node, b"k", bytes(1 << 20))
        await put(node, b"k", bytes(1 << 20))
        await until_async(lambda: snapshots.latest.index > sent.index)


@on_loop
async def test_cleanup_of_a_stale_snapshot_does_not_delete_the_resent_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first copy has a stale term and is scheduled for removal. The re-elected leader then
    sends the same snapshot again."""
    received, times, resent = SnapshotInstaller.received, [], threading.Event()

    def receive_twice(installer: SnapshotInstaller, message: InstallSnapshot, path: Path) -> None:
        if not times:
            copies = installer._runtime.copies
            copies.submit(resent.wait, lambda _value, _error: None)
            received(installer, message._replace(term=message.term - 1), path)
        times.append(path)
        received(installer, message, path)
        resent.set()

    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        await put(leader, b"k")
        await forget_logs(leader, *(n for n in nodes.by_name.values() if n is not behind))
        monkeypatch.setattr(SnapshotInstaller, "received", receive_twice)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.stopped or back.revision == leader.revision)
        assert not back.stopped
        assert len(times) == 1
        assert times[0].exists()


@on_loop
async def test_new_cluster_does_not_send_a_snapshot_its_first_member_never_installed(
    tmp_path: Path,
) -> None:
    """The member received the snapshot but stopped before installing it."""

    def end(point: str) -> None:
        if point == "install.before":
            raise OSError("the process is killed here")

    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        name = behind.config.name
        await behind.stop()
        for number in range(100):
            await put(leader, b"k%d" % number)
        await forget_logs(leader)
        faults.install(end)
        try:
            behind = await nodes.start(name, nodes.urls("a", "b", "c"))
            await behind.wait_stopped()
        finally:
            faults.install(None)
    async with running(tmp_path) as nodes:
        alone = await nodes.start(name, nodes.urls("a", "b", "c"), force_new_cluster=True)
        await nodes.leader()
        await alone.cluster.add(["http://new:2380"], True)
        urls = nodes.urls(name, "new")
        new = await nodes.start("new", urls, initial_cluster_state="existing")
        await until_async(lambda: {*new.machine.members} == {*alone.machine.members})


@on_loop
async def test_corrupt_snapshot_does_not_block_a_follower(tmp_path: Path) -> None:
    """Regression test: every attempt reused the same file until the log had grown enough for a new
    snapshot."""
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        await put(leader, b"k")
        damaged = (await runtime_of(leader).snapshots.make()).path
        damaged.write_bytes(damaged.read_bytes()[:-1])
        await forget_logs(leader)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)


@on_loop
async def test_snapshot_is_not_started_without_enough_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: repeated attempts used up the space that the WAL needs, which stops the
    member."""
    async with running(tmp_path, "a", wal_segment_bytes=64 << 20) as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        snapshots = runtime_of(node).snapshots
        monkeypatch.setattr(OsDisk, "free_bytes", lambda _disk, _path: 500 << 20)
        monkeypatch.setattr(LmdbStore, "size_in_use_bytes", lambda _store: 450 << 20)
        with pytest.raises(StorageError, match=r"a snapshot of 450 MiB\. Free another 15 MiB"):
            await snapshots.make()
        monkeypatch.setattr(LmdbStore, "size_in_use_bytes", lambda _store: 400 << 20)
        applied = runtime_of(node).core.raft.applied_index
        assert (await snapshots.make()).index >= applied


@pytest.mark.patches
@pytest.mark.parametrize(("free_mib", "is_released"), [(2, True), (100, False)])
@on_loop
async def test_a_log_that_is_large_for_its_disk_needs_no_entry_count(
    tmp_path: Path, free_mib: int, is_released: bool
) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        node = nodes.by_name["a"]
        for _ in range(60):  # The entries are large, but store nothing.
            request = DeleteRangeRequest(key=bytes(100_000))
            await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())
        report_free_space(node, ENOUGH_FREE_DISK_BYTES + (free_mib << 20))
        await asyncio.sleep(5)
        assert (segment_count(tmp_path) == 1) == is_released


@pytest.mark.parametrize("restarts", [False, True])
@on_loop
async def test_a_nearly_full_disk_releases_the_log_without_further_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        node = nodes.by_name["a"]
        for _ in range(60):  # The entries are large, but store nothing.
            request = DeleteRangeRequest(key=bytes(100_000))
            await node.write_async(CommandKind.DELETE_RANGE, request.SerializeToString())
        await runtime_of(node).snapshots.make()
        if restarts:
            await node.stop()
            node = await nodes.start("a", nodes.urls("a"))
        runtime = runtime_of(node)
        await asyncio.sleep(1)
        assert segment_count(tmp_path) > 2
        monkeypatch.setattr(OsDisk, "free_bytes", lambda _disk, _path: 100 << 20)
        await until_async(lambda: segment_count(tmp_path) == 1)
        await until_async(lambda: not runtime.snapshots.due())


@pytest.mark.patches
@pytest.mark.parametrize("is_wal_disk", [True, False])
@on_loop
async def test_only_files_on_the_nearly_full_disk_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_wal_disk: bool
) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files = runtime.opened.files
        await runtime.snapshots.make()
        await put(node, b"k")
        await runtime.snapshots.make()
        await put(node, b"k")
        await runtime.loop.disk.run(runtime.opened.wal.start_segment)
        before = files.snapshots()
        short = files.log_dir if is_wal_disk else files.snapshot_dir
        monkeypatch.setattr(OsDisk, "device", lambda _disk, path: path == files.log_dir)
        monkeypatch.setattr(LmdbStore, "size_in_use_bytes", lambda _store: 8 << 20)
        monkeypatch.setattr(
            OsDisk, "free_bytes", lambda _disk, path: 100 << 20 if path == short else 1 << 40
        )
        await asyncio.sleep(3)
        if is_wal_disk:
            await until_async(lambda: segment_count(tmp_path) == 1)
        else:
            assert files.snapshots() == before[:1]
            assert segment_count(tmp_path) == 2


@pytest.mark.patches
@pytest.mark.parametrize("free_mib", [0, 500])
@pytest.mark.parametrize("is_corrupt", [False, True])
@on_loop
async def test_a_disk_without_space_for_a_snapshot_retains_the_newest_intact_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_corrupt: bool, free_mib: int
) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files, made = runtime.opened.files, []
        for key in (b"a", b"b"):
            await put(node, key)
            made.append(await runtime.snapshots.make())
        if is_corrupt:
            made[1].path.write_bytes(made[1].path.read_bytes()[:-100])
        monkeypatch.setattr(LmdbStore, "size_in_use_bytes", lambda _store: 600 << 20)
        monkeypatch.setattr(OsDisk, "free_bytes", lambda _disk, _path: free_mib << 20)
        await until_async(lambda: len(files.snapshots()) == 1)
        await asyncio.sleep(1)
        assert files.snapshots() == [made[0 if is_corrupt else 1]]
        assert runtime.core.raft.floor_index <= files.snapshots()[0].index


@pytest.mark.patches
@on_loop
async def test_a_second_snapshot_waits_until_it_leaves_enough_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", unsafe_no_fsync=True) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files = runtime.opened.files
        for key in (b"a", b"b"):
            await put(node, key)
            newest = await runtime.snapshots.make()
        newest_bytes = newest.path.stat().st_size
        capacity = ENOUGH_FREE_DISK_BYTES + newest_bytes + 1000

        def free_bytes(_disk: Disk, _path: Path) -> int:
            return capacity - newest_bytes * len(files.snapshots())

        monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
        await until_async(lambda: files.snapshots() == [newest])
        await put(node, b"c")
        await asyncio.sleep(3)
        assert files.snapshots() == [newest]
        capacity += MIN_FREE_DISK_BYTES
        await until_async(lambda: len(files.snapshots()) == 2)


@pytest.mark.patches
@on_loop
async def test_a_follower_removes_its_spare_snapshot_to_receive_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        for key in (b"a", b"b"):
            await put(behind, key)
            await runtime_of(behind).snapshots.make()
        files = runtime_of(behind).opened.files
        spare = files.snapshots()[-1].path
        await behind.stop()
        await put(leader, b"k", b"v")
        await forget_logs(leader)

        def free_bytes(_disk: Disk, path: Path) -> int:
            return MIN_FREE_DISK_BYTES // 4 if path == spare.parent and spare.exists() else 1 << 40

        # Only the offer shall free space.
        monkeypatch.setattr(DiskSpace, "_free_in_background", AsyncMock())
        monkeypatch.setattr(DiskSpace, "is_short", lambda *_, **__: False)
        monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        assert not spare.exists() and "rejected the snapshot" not in caplog.text
        await until_async(lambda: len(runtime_of(back).opened.files.snapshots()) == 2)


@pytest.mark.patches
@on_loop
async def test_the_second_snapshot_returns_after_a_reservation_has_failed(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files = runtime.opened.files
        for key in (b"a", b"b"):
            await put(node, key)
            await runtime.snapshots.make()
        with pytest.raises(NoSpaceError):
            await runtime.space.reserve("a test", 1 << 60)
        assert len(files.snapshots()) == 1
        await put(node, b"c")
        await until_async(lambda: len(files.snapshots()) == 2, timeout_s=30)
