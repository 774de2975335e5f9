"""A member with corrupt files repairs itself, and never lets the cluster lose a write."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import sys
from pathlib import Path
from unittest import mock

import pytest

from kvstore.errors import EtcdError
from kvstore.store.member.data import scrubber
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.restore import read_prefix
from kvstore.store.member.data.salvage import salvage
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.errors import DataDirUnusableError, ForeignDataDirError, StopKind
from kvstore.store.member.host import OsHost
from kvstore.store.member.limits import HEALTHY_CONNECTION_S, SCRUB_FILES_EVERY, SCRUB_INTERVAL_S
from kvstore.store.member.member import Member
from kvstore.store.storage.check import check_data_dir
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import (
    CopyCanceledError,
    DiskError,
    StorageError,
    StoreFailedError,
    WalMissingError,
)
from kvstore.store.storage.layout import Layout, StoreMark, StoreTrust
from kvstore.store.storage.lmdb import verification
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.snapshot import snapshot_name
from kvstore.store.storage.wal import scan as wal_scan
from kvstore.store.storage.wal.remains import readable_headers
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, crash, get, put, running

NAMES = ("a", "b", "c")
WRITES = 40
SLOW_TICKS = {"heartbeat_ms": 2000, "election_ms": 20_000}


def files(node: Member, pattern: str) -> list[Path]:
    return sorted((node.config.data_dir / "member").glob(pattern))


def flip(path: Path, marker: bytes) -> None:
    """Flips a bit in every occurrence of the marker, in place."""
    content = path.read_bytes()
    assert marker in content
    with path.open("r+b") as file:
        file.write(content.replace(marker, bytes([marker[0] ^ 1]) + marker[1:]))


def truncate_log(node: Member) -> None:
    path = files(node, "wal/*.wal")[-1]
    content = path.read_bytes()
    path.write_bytes(content[: content.index(b"value-10")])


def erase_end_of_log(node: Member) -> None:
    path = files(node, "wal/*.wal")[-1]
    content = path.read_bytes()
    path.write_bytes(content[: content.index(b"value-10") // 512 * 512].ljust(len(content), b"\0"))


def delete_log(node: Member) -> None:
    for path in files(node, "wal/*.wal"):
        path.unlink()


def flip_log(node: Member) -> None:
    flip(files(node, "wal/*.wal")[-1], b"value-10")


def flip_store(node: Member) -> None:
    flip(files(node, "db/store.mdb")[0], b"value-17")


def delete_snapshots(node: Member) -> None:
    for path in files(node, "snap/*"):
        path.unlink()


def delete_all_but_the_witness(node: Member) -> None:
    for pattern in ("wal/*.wal", "snap/*", "db/*"):
        for path in files(node, pattern):
            path.unlink()


LOG_LOSSES = [truncate_log, erase_end_of_log, delete_log, flip_log]


async def write(node: Member) -> None:
    for number in range(WRITES):
        await put(node, b"k%d" % number, b"value-%d" % number)


async def count(node: Member) -> int:
    return (await get(node, b"k", range_end=b"l")).count


async def lose_power(node: Member) -> None:
    await crash(node)
    files(node, "db/store.mdb")[0].unlink()


async def restart(nodes: Nodes, node: Member) -> Member:
    return await nodes.start(node.config.name, dict(node.config.initial_cluster))


def repairs(node: Member) -> dict[str, int]:
    return dict(+runtime_of(node).opened.files.repairs.totals)


def others(nodes: Nodes, leader: Member) -> list[Member]:
    return [node for node in nodes.by_name.values() if node is not leader]


@pytest.mark.parametrize("corrupt", [*LOG_LOSSES, delete_snapshots, delete_all_but_the_witness])
@on_loop
async def test_member_waits_for_the_only_other_copy(tmp_path: Path, corrupt) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, absent = others(nodes, leader)
        await absent.stop()
        await write(leader)
        await asyncio.sleep(0.2)
        await crash(leader)
        await lose_power(victim)
        corrupt(victim)
        for _ in range(2):  # the repair survives a restart
            victim, absent = await restart(nodes, victim), await restart(nodes, absent)
            await asyncio.sleep(5)
            assert victim.status.repairing and not victim.leader_id and not absent.leader_id
            await crash(victim)
            await absent.stop()
        for node in (victim, absent, leader):
            await restart(nodes, node)
        victim = nodes.by_name[victim.config.name]
        await until_async(lambda: not victim.status.repairing)
        await nodes.have_lead(victim)
        assert await count(victim) == WRITES
        assert repairs(victim) == {"peers": 1}


@on_loop
async def test_repair_takes_no_election_timeout_and_no_old_term(tmp_path: Path) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, _ = others(nodes, leader)
        await write(leader)
        await asyncio.sleep(0.2)
        await lose_power(victim)
        truncate_log(victim)
        term = leader.term
        victim = await restart(nodes, victim)
        assert victim.term > term
        await until_async(lambda: not victim.status.repairing, timeout_s=0.9)
        assert leader.is_leader and await count(victim) == WRITES


@pytest.mark.parametrize("corrupt", LOG_LOSSES)
@on_loop
async def test_only_member_uses_its_store_after_a_clean_stop(tmp_path: Path, corrupt) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await node.stop()
        corrupt(node)
        await lose_power(await restart(nodes, node))
        node = await restart(nodes, node)
        assert await count(node) == WRITES
        assert repairs(node) == {"log": 1}


@pytest.mark.patches
@pytest.mark.parametrize("corrupt", [None, flip_store, *LOG_LOSSES])
@on_loop
async def test_log_is_read_while_a_large_store_is_verified(tmp_path, corrupt, monkeypatch) -> None:
    monkeypatch.setattr(verification, "_START_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(
        verification, "_in_subprocess", lambda _, *args: verification._check_for_start(*args[:2])
    )
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await node.stop()
        if corrupt:
            corrupt(node)
        with mock.patch.object(wal_scan, "_scan", wraps=wal_scan._scan) as scan:
            node = await restart(nodes, node)
        assert corrupt in LOG_LOSSES or scan.call_count == 1
        assert scan.call_args_list[0].args[2] == sys.maxsize
        await put(node, b"k", b"after the start")
        await lose_power(node)
        node = await restart(nodes, node)
        assert await count(node) == WRITES + 1
        assert repairs(node) == {None: {}, flip_store: {"store": 1}}.get(corrupt, {"log": 1})


@pytest.mark.parametrize("corrupt", LOG_LOSSES)
@on_loop
async def test_only_member_does_not_guess(tmp_path: Path, corrupt) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(0.2)
        await lose_power(node)
        nodes.by_name.clear()
        corrupt(node)
        before = {path: path.read_bytes() for path in files(node, "wal/*")}
        with pytest.raises(DataDirUnusableError, match="snapshot salvage"):
            await restart(nodes, node)
        assert {path: path.read_bytes() for path in files(node, "wal/*")} == before


@pytest.mark.parametrize(("is_clean", "keys"), [(True, WRITES), (False, 10)])
@on_loop
async def test_salvage_saves_the_intact_part(tmp_path: Path, is_clean: bool, keys: int) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await (node.stop() if is_clean else lose_power(node))
        nodes.by_name.clear()
    flip_log(node)
    before = {path: path.read_bytes() for path in files(node, "*/*")}
    result = salvage(node.config.data_dir, None, tmp_path / "backup")
    assert bool(result.missing) != is_clean
    assert result.last == (node.term, node.machine.applied_index - WRITES + keys)
    assert len(read_prefix(tmp_path / "backup", b"k")[1]) == keys
    assert {path: path.read_bytes() for path in files(node, "*/*")} == before


@pytest.mark.parametrize(("first", "second"), [("a", "a/data"), ("a/data", "a")])
@on_loop
async def test_no_bootstrap_next_to_a_member(tmp_path: Path, first: str, second: str) -> None:
    async with running(tmp_path) as nodes:
        await (await nodes.start("a", nodes.urls("a"), data_dir=tmp_path / first)).stop()
        with pytest.raises(ForeignDataDirError, match=f"--data-dir={tmp_path / first}"):
            await nodes.start("a", nodes.urls("a"), data_dir=tmp_path / second)


@on_loop
async def test_member_without_its_identity_must_be_replaced(tmp_path: Path) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        node = await nodes.leader()
        await write(node)
        await node.stop()
        files(node, "wal/witness*")[0].write_bytes(bytes(512))
        flip_log(node)
        with pytest.raises(DataDirUnusableError, match="member replace"):
            await restart(nodes, node)
        shutil.rmtree(files(node, "wal")[0])
        with pytest.raises(WalMissingError, match="member replace"):
            await restart(nodes, node)


@on_loop
async def test_leader_reveals_a_restored_disk_image(tmp_path: Path) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, _ = others(nodes, leader)
        await victim.stop()
        shutil.copytree(victim.config.data_dir, tmp_path / "image")
        victim = await restart(nodes, victim)
        await write(leader)
        await asyncio.sleep(0.2)
        await victim.stop()
        shutil.rmtree(victim.config.data_dir)
        (tmp_path / "image").rename(victim.config.data_dir)
        victim = await restart(nodes, victim)
        assert (await victim.wait_stopped()).kind is StopKind.LOG
        await victim.stop()
        victim = await restart(nodes, victim)
        await until_async(lambda: not victim.status.repairing)
        assert await count(victim) == WRITES


@on_loop
async def test_background_check_finds_a_corrupt_store(tmp_path: Path) -> None:
    async with running(tmp_path, "a", **SLOW_TICKS) as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(5)
        flip(files(node, "db/store.mdb")[0], b"k17\0\0")
        async with asyncio.timeout(SCRUB_INTERVAL_S + 1):
            assert (await node.wait_stopped()).kind is StopKind.STORE
        await node.stop()
        node = await restart(nodes, node)
        assert await count(node) == WRITES
        assert repairs(node) == {"store": 1}


@pytest.mark.patches
@pytest.mark.parametrize("is_corrupt", [True, False])
@pytest.mark.parametrize("obstacle", [None, "failure", "replacement", "growth"])
@on_loop
async def test_background_check_completes_a_quick_start(
    tmp_path: Path, is_corrupt: bool, obstacle: str | None, monkeypatch
) -> None:
    """It runs at once and until it has a result, and then only at its interval."""
    checks, verify = [], MemberFiles.verify_store

    def verify_store(self: MemberFiles, stop=None, *, quick: bool = False) -> None:
        if stop is not None:
            checks.append(stop)
            if obstacle and len(checks) == 1:
                path = tmp_path / "store"
                if obstacle == "failure":
                    raise StoreFailedError(path, "verifying", "exit code -9")
                raise CopyCanceledError(path)
        verify(self, stop, quick=quick)

    async with running(tmp_path, "a", **SLOW_TICKS) as nodes:
        node = await nodes.leader()
        await write(node)
        await node.stop()
        if is_corrupt:
            flip_store(node)
        with monkeypatch.context() as patch:
            patch.setattr(OsHost, "verify_for_start", lambda *_: False)
            patch.setattr(MemberFiles, "verify_store", verify_store)
            if obstacle == "replacement":
                patch.setattr(Snapshots, "is_held", lambda _: len(checks) == 1)
            node = await restart(nodes, node)
            await asyncio.sleep(SCRUB_INTERVAL_S / 2)
        # If the file grows, the member verifies a snapshot instead.
        assert len(checks) == (2 if obstacle in ("failure", "replacement") else 1)
        assert node.stopped == is_corrupt
        await node.stop()
        node = await restart(nodes, node)
        assert await count(node) == WRITES
        assert repairs(node) == ({"store": 1} if is_corrupt else {})


@pytest.mark.parametrize(
    ("corrupt", "kind"),
    [
        *((each, "log") for each in LOG_LOSSES),
        (lambda node: flip(files(node, "snap/*.kvs")[-1], b"applied"), "snapshot"),
    ],
)
@on_loop
async def test_running_member_replaces_its_files(
    tmp_path: Path, corrupt, kind: str, monkeypatch
) -> None:
    monkeypatch.setattr(scrubber, "SCRUB_INTERVAL_S", 1.0)
    async with running(tmp_path, "a", **SLOW_TICKS) as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(5)
        corrupt(node)
        await asyncio.sleep(SCRUB_FILES_EVERY)
        assert not node.stopped and repairs(node) == {kind: 1}
        await put(node, b"k-after")
        await lose_power(node)
        node = await restart(nodes, node)
        assert await count(node) == WRITES + 1
        assert repairs(node) == {kind: 1}


@on_loop
async def test_restart_removes_the_segments_of_a_finished_repair(tmp_path: Path) -> None:
    """Earlier versions reject them."""

    def repair_terms() -> list[int]:
        headers = readable_headers(OsDisk(), files(victim, "wal/*.wal"))
        return [header.repair_term for header in headers]

    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, _ = others(nodes, leader)
        await write(leader)
        await lose_power(victim)
        delete_log(victim)
        victim = await restart(nodes, victim)
        await victim.maintenance.stop()
        await until_async(lambda: not victim.status.repairing)
        await victim.stop()
        assert any(repair_terms())
        await restart(nodes, victim)
        await until_async(lambda: not any(repair_terms()))


@on_loop
async def test_a_repairing_member_does_not_justify_a_removal(tmp_path: Path) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, other = others(nodes, leader)
        await write(leader)
        await lose_power(victim)
        delete_log(victim)
        victim = await restart(nodes, victim)
        runtime_of(victim).core.applier.pause()  # as if it had much to catch up on
        await asyncio.sleep(HEALTHY_CONNECTION_S + 3)
        leader = await nodes.leader()
        assert victim.status.repairing
        with pytest.raises(EtcdError, match="unhealthy"):
            await leader.cluster.remove(other.member_id)
        assert len(await leader.cluster.remove(victim.member_id)) == 2


@on_loop
async def test_failed_snapshots_after_a_repair_add_no_segments(tmp_path: Path) -> None:
    def fail(*_arguments, **_options) -> None:
        raise StorageError("injected")

    async with running(tmp_path, *NAMES) as nodes:
        leader = await nodes.leader()
        victim, _ = others(nodes, leader)
        await write(leader)
        await lose_power(victim)
        delete_log(victim)
        victim = await restart(nodes, victim)
        opened = runtime_of(victim).opened
        opened.files.write_snapshot = fail
        await asyncio.sleep(25)
        assert len(files(victim, "wal/*.wal")) == 2
        del opened.files.write_snapshot
        await until_async(lambda: len(files(victim, "wal/*.wal")) == 1, timeout_s=15)


@on_loop
async def test_a_start_covers_lost_segments_that_the_store_has_applied(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await runtime_of(node).loop.disk.run(runtime_of(node).opened.wal.start_segment)
        await node.stop()
        files(node, "wal/*.wal")[0].unlink()
        node = await restart(nodes, node)
        assert repairs(node) == {"log": 1}
        await lose_power(node)
        assert await count(await restart(nodes, node)) == WRITES


@pytest.mark.parametrize("has_store", [True, False])
@on_loop
async def test_snapshot_under_the_name_of_another_is_set_aside(tmp_path, has_store: bool) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(0.5)
        applied = node.machine.applied_index, node.machine.applied_term
        await (node.stop() if has_store else lose_power(node))
        (oldest,) = files(node, "snap/*.kvs")
        misnamed = shutil.copy(oldest, oldest.with_name(snapshot_name(*applied)))
        node = await restart(nodes, node)
        assert files(node, "snap/*.damaged") == [Path(f"{misnamed}.damaged")]
        assert repairs(node)["snapshot"] == 1
        assert await count(node) == WRITES


@on_loop
async def test_the_log_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    for name in "ab":
        async with running(tmp_path, name):
            pass
    with pytest.raises(StorageError, match="check --wal-dir"):
        salvage(tmp_path / "a", tmp_path / "b/member/wal", tmp_path / "backup")
    (problem,) = check_data_dir(tmp_path / "a", wal_dir=tmp_path / "b/member/wal").problems
    assert "check --wal-dir" in problem.message
    async with running(tmp_path) as nodes:
        with pytest.raises(ForeignDataDirError, match="check --wal-dir"):
            await nodes.start(
                "b", nodes.urls("b"), data_dir=tmp_path / "a", wal_dir=tmp_path / "b/member/wal"
            )


@pytest.mark.parametrize(("names", "unreadable"), [("abc", ".wal"), ("a", ".mdb .kvs")])
@on_loop
async def test_outage_of_a_device_discards_nothing(
    tmp_path: Path, names: str, unreadable: str, monkeypatch
) -> None:
    def failing(fd: int, *arguments):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(tuple(unreadable.split())):
            raise OSError(errno.EIO, "injected")
        return pread(fd, *arguments)

    async with running(tmp_path, *names) as nodes:
        await write(await nodes.leader())
        stopped, pread = list(nodes.by_name.values()), os.pread
        for node in stopped:
            await crash(node)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pread", failing)
            for node in stopped:
                with pytest.raises(StorageError, match="Check the disk"):
                    await restart(nodes, node)
        restarted = [await restart(nodes, node) for node in stopped]
        assert await count(await nodes.leader()) == WRITES
        assert not any(map(repairs, restarted))


@pytest.mark.parametrize(("corrupt", "repaired"), [(flip_log, "log"), (lambda _: None, "store")])
@on_loop
async def test_crashes_discard_the_store_only_if_it_can_be_rebuilt(
    tmp_path: Path, corrupt, repaired: str
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(0.5)
        await crash(node)
        corrupt(node)
        (node.config.data_dir / "member/crashes").write_text("Fatal Python error\n" * 2)
        node = await restart(nodes, node)
        assert await count(node) == WRITES
        assert repairs(node) == {repaired: 1}


@on_loop
async def test_corrupt_files_and_the_list_of_repairs_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(scrubber, "SCRUB_INTERVAL_S", 1.0)
    monkeypatch.setattr(scrubber, "SCRUB_FILES_EVERY", 1)
    monkeypatch.setattr("kvstore.store.member.data.member_files.DAMAGED_BYTES_MAX", 250)
    monkeypatch.setattr("kvstore.store.member.data.repair_history._RECENT_MAX", 2)
    async with running(tmp_path, "a", **SLOW_TICKS) as nodes:
        node = await nodes.leader()
        directory = runtime_of(node).opened.files
        for number in range(5):
            (directory.snapshot_dir / f"{number}.snap.damaged").write_bytes(bytes(100))
            directory.repairs.record("snapshot", number)
        await until_async(lambda: len(files(node, "snap/*.damaged")) == 2)
        assert [each.reason for each in directory.repairs.recent] == ["3", "4"]


@pytest.mark.patches
@pytest.mark.parametrize(
    ("is_full", "corrupt", "is_kept"),
    [
        (True, None, False),
        (False, None, True),
        (True, lambda node: flip(files(node, "snap/*.kvs")[-1], b"applied"), True),
        (True, delete_log, True),
    ],
    ids=["full", "not full", "corrupt snapshot", "repair from peers"],
)
@on_loop
async def test_a_rebuild_takes_the_space_of_the_discarded_store(
    tmp_path: Path, is_full: bool, corrupt, is_kept: bool, monkeypatch
) -> None:
    """The store stays if it may have the only copy of an entry."""

    def extract_store(self: MemberFiles, *arguments) -> None:
        kept.append(aside.exists())
        extract(self, *arguments)

    async with running(tmp_path, *NAMES) as nodes:
        await write(await nodes.leader())
        *peers, node = nodes.by_name.values()
        for each in (*peers, node):
            await crash(each)
        files(node, "db/store.mark")[0].unlink()
        aside, kept = node.config.data_dir / "member/db/store.mdb.aside", []
        if corrupt:
            corrupt(node)
        extract = MemberFiles.extract_store
        with monkeypatch.context() as patch:
            patch.setattr(MemberFiles, "extract_store", extract_store)
            patch.setattr(
                OsDisk, "free_bytes", lambda *_: 0 if is_full and aside.exists() else 2**40
            )
            await restart(nodes, node)
        assert all([*kept, aside.exists()]) if is_kept else kept == [False]
        for each in peers:
            await restart(nodes, each)
        assert await count(await nodes.leader()) == WRITES


@pytest.mark.parametrize(
    "target", ["backup", "a/member/db/store.mdb", "a/member/wal/new.wal", "link/new.kvs"]
)
@on_loop
async def test_salvage_overwrites_nothing(tmp_path: Path, target: str) -> None:
    def contents() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    async with running(tmp_path, "a"):
        pass
    (tmp_path / "backup").write_text("of another member")
    (tmp_path / "link").symlink_to("a/member/snap")
    before = contents()
    with pytest.raises(StorageError, match="cannot save the backup"):
        salvage(tmp_path / "a", None, tmp_path / target)
    assert contents() == before


@pytest.mark.parametrize("garbage", [b"\x10", b"\x10\x10"])
@on_loop
async def test_one_altered_byte_after_the_log_needs_no_repair(tmp_path, garbage: bytes) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        await lose_power(node)
        nodes.by_name.clear()
        path = files(node, "wal/*.wal")[-1]
        with path.open("r+b") as file:
            file.seek(wal_scan.scan_log(OsDisk(), path.parent, keep_after=0).end + 100)
            file.write(garbage)
        node = await restart(nodes, node)
        assert await count(node) == WRITES
        assert repairs(node) == ({} if len(garbage) == 1 else {"log": 1})


@on_loop
async def test_running_member_recreates_its_snapshot_directory(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await write(node)
        shutil.rmtree(files(node, "snap")[0])
        await runtime_of(node).snapshots.make()
        assert files(node, "snap/*.kvs")


@pytest.mark.patches
@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("is_inherited", [True, False])
@on_loop
async def test_upgrade_without_an_intact_state_changes_no_file(
    tmp_path: Path, names: str, is_inherited: bool
) -> None:
    """Version 1.0 leaves no witness, and copies a corrupt record into its snapshots."""
    async with running(tmp_path, *names) as nodes:
        node = await nodes.leader()
        await write(node)
        await asyncio.sleep(0.5)
        flip_store(node)
        if is_inherited:
            delete_snapshots(node)
            with (
                mock.patch.object(OsHost, "verify_content"),
                mock.patch.object(LmdbStore, "_verify_all"),
            ):
                opened = runtime_of(node).opened
                opened.files.write_snapshot(opened.cluster_id)
        await nodes.by_name.pop(node.config.name).stop()
        files(node, "wal/witness*")[0].unlink()
        if not is_inherited:
            assert await count(await restart(nodes, node)) == WRITES
            return
        before = {path: path.read_bytes() for path in files(node, "*/*")}
        with (
            mock.patch.object(OsHost, "verify_for_start", return_value=False),  # a large store
            pytest.raises(DataDirUnusableError, match="previous version"),
        ):
            await restart(nodes, node)
        assert {path: path.read_bytes() for path in files(node, "*/*")} == before


@pytest.mark.parametrize("names", ["a", "abc"])
@on_loop
async def test_lost_state_without_a_witness_is_repaired_only_from_peers(tmp_path, names) -> None:
    async with running(tmp_path, *names) as nodes:
        node = await nodes.leader()
        await write(node)
        await lose_power(node)
        delete_snapshots(node)
        files(node, "wal/witness*")[0].unlink()
        if names == "a":
            nodes.by_name.clear()
            with pytest.raises(DataDirUnusableError, match="no store or snapshot is intact"):
                await restart(nodes, node)
            return
        node = await restart(nodes, node)
        await until_async(lambda: not node.status.repairing)
        assert await count(node) == WRITES


@pytest.mark.patches
@pytest.mark.parametrize("step", ["MemberFiles.write_snapshot", "write_replacement"])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@on_loop
async def test_a_failed_log_repair_keeps_every_source(tmp_path: Path, step: str, code: int) -> None:
    def trust() -> StoreTrust:
        """Returns how a start after a reboot would judge the store."""
        return StoreMark(OsDisk(), Layout(node.config.data_dir).store_mark, "").read()

    def fail(*_arguments, **_options) -> None:
        assert trust() is StoreTrust.CLEAN  # The power may fail here.
        raise DiskError("writing", tmp_path, os.strerror(code), errno=code)

    async with running(tmp_path, "a") as nodes:
        node = await nodes.leader()
        await runtime_of(node).loop.disk.run(runtime_of(node).opened.wal.start_segment)
        await write(node)
        await node.stop()
        flip_log(node)
        sources = files(node, "snap/*.kvs") + files(node, "wal/*.wal")
        before = [path.read_bytes() for path in sources]
        for _ in range(2):
            with (
                mock.patch(f"kvstore.store.member.data.log_repair.{step}", fail),
                mock.patch.object(OsDisk, "free_bytes", return_value=0),
                pytest.raises(DiskError) as raised,
            ):
                await restart(nodes, node)
            assert [path.read_bytes() for path in sources] == before
            assert trust() is StoreTrust.CLEAN
            if code == errno.ENOSPC:
                assert raised.match(
                    r"needs \d+ MiB of free space in \S+/snap and \d+ MiB in \S+/wal"
                )
            assert ("it will recover" in str(raised.value)) == (code != errno.ENOSPC)
        node = await restart(nodes, node)
        assert trust() is not StoreTrust.CLEAN
        await lose_power(node)
        assert await count(await restart(nodes, node)) == WRITES


@on_loop
async def test_salvage_without_a_witness(tmp_path: Path) -> None:
    for name in "ab":
        async with running(tmp_path, name) as nodes:
            node = await nodes.leader()
            await write(node)
            await lose_power(node)
            nodes.by_name.clear()
        files(node, "wal/witness*")[0].unlink()
    with pytest.raises(StorageError, match="check --wal-dir"):
        salvage(tmp_path / "a", tmp_path / "b/member/wal", tmp_path / "backup")
    assert salvage(tmp_path / "a", None, tmp_path / "backup").missing
    assert len(read_prefix(tmp_path / "backup", b"k")[1]) == WRITES


@on_loop
async def test_salvage_rejects_the_empty_store_of_a_repair(tmp_path: Path) -> None:
    async with running(tmp_path, *NAMES) as nodes:
        node = await nodes.leader()
        for each in list(nodes.by_name.values()):
            await crash(each)
        nodes.by_name.clear()
        delete_all_but_the_witness(node)
        await (await restart(nodes, node)).stop()
    with pytest.raises(StorageError, match="is empty"):
        salvage(node.config.data_dir, None, tmp_path / "backup")
