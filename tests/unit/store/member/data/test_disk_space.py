"""A member reserves space, frees its own files in order, and otherwise slows down."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from kvstore.errors import EtcdError
from kvstore.extensions.backups.job import BackupJobs, BackupSettings
from kvstore.pb.rpc_pb2 import DeleteRangeRequest
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.member import Member
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.statemachine import CommandKind
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import NoSpaceError
from kvstore.store.storage.layout import Layout, StoreMark, StoreTrust
from raft.config import Config
from tests.support.event_loops import in_real_time, on_loop
from tests.support.in_process.apis import context_of
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.data.test_repair import delete_log, restart
from tests.unit.store.member.nodes import crash, forget_logs, get, put, running

pytestmark = pytest.mark.patches
KIB, MIB = 1024, 1024**2
MIN_FREE = MIB
"""The limits are a 256th of the real ones."""
SMALL = {"wal_segment_bytes": MIN_FREE // 4, "unsafe_no_fsync": True}
VALUE = os.urandom(60 * KIB)


class SmallDisk:
    """Limits the space for the directory of one member, and records how little has been left."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory: Path | None = None
        self._size_bytes = self.least_free_bytes = 0
        module = "kvstore.store.member.data.disk_account."
        monkeypatch.setattr(module + "MIN_FREE_DISK_BYTES", MIN_FREE)
        monkeypatch.setattr(module + "ENOUGH_FREE_DISK_BYTES", MIN_FREE * 5 // 4)
        monkeypatch.setattr("kvstore.store.storage.lmdb.store.PREALLOCATE_BYTES_MAX", 4 * KIB)
        config = partial(Config, max_append_bytes=64 * KIB, max_inflight_bytes=128 * KIB)
        monkeypatch.setattr("kvstore.store.member.runtime.Config", config)
        monkeypatch.setattr(OsDisk, "free_bytes", lambda _disk, path: self._free_bytes(path))
        monkeypatch.setattr(OsDisk, "device", lambda _disk, path: self._contains(path))
        rename = OsDisk.rename

        def measure_and_rename(disk: OsDisk, source: Path, target: Path) -> None:
            self._free_bytes(source)  # A file has its full size before it gets its name.
            rename(disk, source, target)

        monkeypatch.setattr(OsDisk, "rename", measure_and_rename)

    def leave(self, directory: Path, free_bytes: int) -> None:
        self._directory, self._size_bytes = directory, used_bytes(directory) + free_bytes
        self.least_free_bytes = free_bytes

    def _contains(self, path: Path) -> bool:
        return self._directory is not None and path.is_relative_to(self._directory)

    def _free_bytes(self, path: Path) -> int:
        if not self._contains(path):
            return 1 << 40
        free_bytes = self._size_bytes - used_bytes(self._directory)
        self.least_free_bytes = min(self.least_free_bytes, free_bytes)
        return max(free_bytes, 0)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SmallDisk:
    return SmallDisk(monkeypatch)


def used_bytes(directory: Path) -> int:
    sizes = {}
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            status = path.stat()
            sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


async def grow_log(node: Member, size_bytes: int) -> None:
    """Writes entries that store nothing."""
    request = DeleteRangeRequest(key=VALUE).SerializeToString()
    for _ in range(size_bytes // len(request)):
        await node.write_async(CommandKind.DELETE_RANGE, request)


async def fill_store(node: Member, count: int = 50) -> None:
    for number in range(count):
        await put(node, b"%d" % number, VALUE)


async def keep_one_snapshot(node: Member) -> None:
    await runtime_of(node).snapshots.make(alone=True)


async def key_count(node: Member) -> int:
    return (await get(node, b"0", range_end=b":", count_only=True)).count


async def lose_power(node: Member) -> None:
    """Leaves a store that is trusted only if it has been synced."""
    await crash(node)
    if trust_after_power_loss(node) is not StoreTrust.CLEAN:
        Layout(node.config.data_dir).store_mark.write_bytes(b"")


def trust_after_power_loss(node: Member) -> StoreTrust:
    return StoreMark(OsDisk(), Layout(node.config.data_dir).store_mark, "").read()


@pytest.mark.parametrize("free_share", [1.02, 1.75, 4])
@on_loop
async def test_a_follower_catches_up_on_a_short_disk(
    tmp_path: Path, disk: SmallDisk, caplog: pytest.LogCaptureFixture, free_share: float
) -> None:
    async with running(tmp_path, "a", "b", "c", **SMALL) as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        await fill_store(follower, 1)  # No snapshot has this yet.
        await follower.stop()
        await grow_log(leader, 2 * MIB)
        await put(leader, b"k")
        disk.leave(follower.config.data_dir, int(MIN_FREE * free_share))
        follower = await restart(nodes, follower)
        await grow_log(leader, 4 * MIB)
        await put(leader, b"k")
        await until_async(lambda: follower.revision == leader.revision, timeout_s=60)
        assert disk.least_free_bytes > 0 and "is fenced" not in caplog.text


@pytest.mark.parametrize("is_separate", [False, True])
@on_loop
async def test_writes_wait_until_the_log_is_released(
    tmp_path: Path, disk: SmallDisk, is_separate: bool
) -> None:
    wal_dir = tmp_path / "wal" if is_separate else None
    async with running(tmp_path, "a", wal_dir=wal_dir, **SMALL) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        disk.leave(wal_dir or node.config.data_dir, 2 * MIN_FREE)
        async with runtime.snapshots._create_lock:
            writing = asyncio.create_task(grow_log(node, 8 * MIN_FREE))
            await asyncio.sleep(3)
            assert not writing.done() and runtime.disk_monitor.problem is None
        await writing
        assert disk.least_free_bytes >= MIN_FREE // 4


@on_loop
async def test_files_are_freed_in_order(tmp_path: Path, disk: SmallDisk) -> None:
    async with running(tmp_path, "a", **SMALL) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        files = runtime.opened.files
        for _ in range(2):
            await fill_store(node, 10)
            await runtime.snapshots.make()
        (damaged := files.snapshot_dir / "old.damaged").write_bytes(bytes(MIB))
        disk.leave(node.config.data_dir, 8 * MIB)

        async def reserve_beyond_free_space(*, essential: bool = True) -> None:
            size_bytes = files.usage().data_free_bytes - MIN_FREE // 4 + 1
            (await runtime.space.reserve("a test", size_bytes, essential=essential)).release()

        await reserve_beyond_free_space()
        assert not damaged.exists() and len(files.snapshots()) == 2
        await reserve_beyond_free_space()
        assert len(files.snapshots()) == 1
        with pytest.raises(NoSpaceError, match="for a test"):
            await reserve_beyond_free_space(essential=False)
        assert len(files.snapshots()) == 1 and not files.is_frozen
        await reserve_beyond_free_space()
        assert not files.snapshots() and trust_after_power_loss(node) is StoreTrust.CLEAN
        await put(node, b"k")
        assert files.snapshots() and trust_after_power_loss(node) is not StoreTrust.CLEAN


@on_loop
async def test_reservations_do_not_share_space(tmp_path: Path, disk: SmallDisk) -> None:
    async with running(tmp_path, "a", **SMALL) as nodes:
        space = runtime_of(node := nodes.by_name["a"]).space
        disk.leave(node.config.data_dir, 8 * MIB)
        with await space.reserve("a test", 5 * MIB):
            with pytest.raises(NoSpaceError):
                await space.reserve("a test", 5 * MIB, essential=False)
            waiting = asyncio.create_task(space.reserve("a test", 5 * MIB))
            await asyncio.sleep(2)
            assert not waiting.done()
        (await waiting).release()


@on_loop
async def test_a_snapshot_with_another_link_is_not_given_up_for_its_space(
    tmp_path: Path, disk: SmallDisk
) -> None:
    async with running(tmp_path, "a", **SMALL) as nodes:
        files = runtime_of(node := nodes.by_name["a"]).opened.files
        await fill_store(node)
        await keep_one_snapshot(node)
        (snapshot,) = files.snapshots()
        (node.config.data_dir / "backup").hardlink_to(snapshot.path)
        disk.leave(node.config.data_dir, 2 * MIN_FREE)
        with pytest.raises(EtcdError, match="not enough disk space"):
            await node.maintenance.defragment()
        assert files.snapshots() == [snapshot] and not files.is_frozen
        await node.write_async(
            CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"0").SerializeToString()
        )


@in_real_time("the backup job is a subprocess")
async def test_a_scheduled_backup_leaves_reserved_space_alone(
    tmp_path: Path, disk: SmallDisk
) -> None:
    async with running(tmp_path, "a", **SMALL) as nodes:
        space = runtime_of(node := nodes.by_name["a"]).space
        await fill_store(node)
        await keep_one_snapshot(node)
        disk.leave(node.config.data_dir, 8 * MIB)
        jobs = BackupJobs(context_of(node), BackupSettings(str(tmp_path / "backups"), 60, 0, 0, 60))
        with await space.reserve("a test", 5 * MIB), pytest.raises(EtcdError, match="a backup"):
            await jobs.save()
        assert (await jobs.save())[1] == node.revision and not space.account.reservations


@pytest.mark.parametrize("operation", ["snapshot", "defragmentation"])
@on_loop
async def test_two_copies_of_the_store_are_enough(
    tmp_path: Path, disk: SmallDisk, operation: str
) -> None:
    async with running(tmp_path, "a", **SMALL) as nodes:
        node = nodes.by_name["a"]
        await fill_store(node)
        await keep_one_snapshot(node)
        disk.leave(node.config.data_dir, 2 * MIN_FREE)
        if operation == "snapshot":
            await grow_log(node, 4 * MIN_FREE)
        else:
            await node.maintenance.defragment()
        await put(node, b"k")
        await asyncio.sleep(3)
        assert disk.least_free_bytes > 0 and runtime_of(node).disk_monitor.problem is None
        await lose_power(node)
        assert await key_count(await restart(nodes, node)) == 50


@on_loop
async def test_a_frozen_store_survives_a_crash_without_a_snapshot(
    tmp_path: Path, disk: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check_and_write(files: MemberFiles, *arguments: int, **options: bool) -> object:
        trusts.append(trust_after_power_loss(node))
        return write_snapshot(files, *arguments, **options)

    async with running(tmp_path, "a", **SMALL) as nodes:
        runtime = runtime_of(node := nodes.by_name["a"])
        await fill_store(node)
        await keep_one_snapshot(node)
        disk.leave(node.config.data_dir, 2 * MIN_FREE)
        await runtime.space.reserve("a test", 3 * MIN_FREE)
        revision, writing = node.revision, asyncio.create_task(put(node, b"50"))
        await asyncio.sleep(3)
        assert node.revision == revision and not runtime.opened.files.snapshots()
        await crash(node)
        await asyncio.gather(writing, return_exceptions=True)
        trusts, write_snapshot = [], MemberFiles.write_snapshot
        monkeypatch.setattr(MemberFiles, "write_snapshot", check_and_write)
        node = await restart(nodes, node)
        assert trusts[0] is StoreTrust.CLEAN and await key_count(node) == 51
        await lose_power(node)
        assert await key_count(await restart(nodes, node)) == 51


@on_loop
async def test_a_follower_receives_a_snapshot_with_space_for_two_copies(
    tmp_path: Path, disk: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def note_and_remove(files: MemberFiles) -> None:
        account = runtime_of(nodes.by_name[follower.config.name]).space.account
        reserved.append(sum(each.size_bytes for each in account.reservations))
        remove_store(files)

    reserved, remove_store = [], MemberFiles.remove_store
    monkeypatch.setattr(MemberFiles, "remove_store", note_and_remove)
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork(), **SMALL) as nodes:
        leader = await nodes.leader()
        follower = next(node for node in nodes.by_name.values() if node is not leader)
        await fill_store(follower)
        await keep_one_snapshot(follower)
        await follower.stop()
        await put(leader, b"50")
        await forget_logs(leader)
        disk.leave(follower.config.data_dir, 2 * MIN_FREE)
        follower = await restart(nodes, follower)
        await until_async(lambda: follower.revision == leader.revision, timeout_s=60)
        await put(follower, b"51")
        assert reserved[0] > 50 * len(VALUE), "the new store keeps the space of the old one"
        assert disk.least_free_bytes > 0
        await lose_power(follower)
        assert await key_count(await restart(nodes, follower)) == 52


@pytest.mark.parametrize("damage", ["store", "log", "both"])
@on_loop
async def test_a_repair_takes_the_space_of_its_own_files(
    tmp_path: Path, disk: SmallDisk, damage: str
) -> None:
    async with running(tmp_path, "a", "b", "c", **SMALL) as nodes:
        leader = await nodes.leader()
        victim = next(node for node in nodes.by_name.values() if node is not leader)
        await fill_store(victim)
        await keep_one_snapshot(victim)
        await put(victim, b"50")
        await (crash if damage == "log" else lose_power)(victim)
        if damage != "store":
            delete_log(victim)
        disk.leave(victim.config.data_dir, MIN_FREE * 3 // 2)
        victim = await restart(nodes, victim)
        await until_async(lambda: victim.revision == leader.revision, timeout_s=60)
        await asyncio.sleep(10)
        assert await key_count(victim) == 51 and runtime_of(victim).disk_monitor.problem is None
        assert disk.least_free_bytes >= 0
