"""Tests for bootstrapping, joining and restarting, and for rejected starts."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from kvstore.store.member.data.bootstrap import initial_members
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.snapshots import Snapshots
from kvstore.store.member.errors import (
    ClusterUnreachableError,
    ConfigurationError,
    DataDirUnusableError,
    ForeignDataDirError,
    NotAMemberError,
    StartupError,
    StopKind,
)
from kvstore.store.member.host import OsHost
from kvstore.store.member.membership.validator import cluster_id_of
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DirectoryLockedError, WalMissingError
from kvstore.store.storage.wal.log import Wal
from raft.types import HardState
from tests.support.event_loops import on_loop
from tests.support.faults.power_loss import simulate_reboot
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, crash, forget_logs, get, put, running


async def startup_error(nodes: Nodes, name: str, *names: str, **settings: object) -> str:
    with pytest.raises(StartupError) as error:
        await nodes.start(name, nodes.urls(*names), **settings)
    return str(error.value)


@on_loop
async def test_contradictory_flags_are_rejected(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    with pytest.raises(ConfigurationError, match="--initial-cluster lists b"):
        await nodes.start("a", {"b": ("http://b:1",), "a": ()}, initial_cluster=nodes.urls("b"))
    with pytest.raises(ConfigurationError, match="must be the same"):
        await nodes.start("a", nodes.urls("a"), advertise_peer_urls=("http://other:1",))
    with pytest.raises(ConfigurationError, match="must be 'new' or 'existing'"):
        await nodes.start("a", nodes.urls("a"), initial_cluster_state="old")
    with pytest.raises(ConfigurationError, match="the same peer URLs"):
        await nodes.start("a", {"a": ("http://x:1",), "b": ("http://x:1",)})


@on_loop
async def test_failed_start_releases_the_directory_lock(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    with pytest.raises(ConfigurationError):
        await nodes.start("a", nodes.urls("a"), initial_cluster_state="existing")
    await nodes.start("a", nodes.urls("a"))
    await nodes.stop_all()


@on_loop
async def test_two_processes_cannot_use_one_directory(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        with pytest.raises(DirectoryLockedError):
            await Nodes(tmp_path).start("a", nodes.urls("a"))


@on_loop
async def test_joining_requires_a_reachable_cluster_that_added_the_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.data.bootstrap.JOIN_TIMEOUT_S", 0.1)
    nodes = Nodes(tmp_path)
    with pytest.raises(ClusterUnreachableError, match="http://a:2380"):
        await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
    async with running(tmp_path, "a") as nodes:
        with pytest.raises(NotAMemberError, match="member add"):
            await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        await nodes.by_name["a"].cluster.add(["http://b:2380"], True)
        with pytest.raises(ConfigurationError, match="has 2 members, but --initial-cluster has 3"):
            await nodes.start("b", nodes.urls("a", "b", "c"), initial_cluster_state="existing")


@on_loop
async def test_member_that_lost_its_data_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        lost = nodes.by_name.pop("c")
        leader = nodes.by_name["a"]
        await until_async(lambda: leader.machine.members[lost.member_id].client_urls)
        await lost.stop()
        shutil.rmtree(tmp_path / "c")
        with pytest.raises(NotAMemberError, match=f"member replace {lost.member_id:x} --name=c "):
            await nodes.start("c", nodes.urls("a", "b", "c"))
        with pytest.raises(NotAMemberError, match="votes and log entries are lost"):
            await nodes.start("c", nodes.urls("a", "b", "c"), initial_cluster_state="existing")


@on_loop
async def test_foreign_data_directory_is_rejected_but_outdated_flags_are_not(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
    nodes = Nodes(tmp_path)
    for foreign in (
        {"a": ("http://other:2380",), "b": ("http://more:2380",)},
        {"renamed": ("http://other:2380",)},
    ):
        with pytest.raises(ForeignDataDirError, match="belongs to member"):
            await nodes.start("a", {"a": ("http://a:2380",)}, initial_cluster=foreign)
    grown = nodes.urls("a", "b")
    node = await nodes.start("a", grown)
    await nodes.leader()
    assert (await get(node, b"k")).count == 1
    await nodes.stop_all()


@on_loop
@pytest.mark.parametrize(
    "flags",
    [
        {"initial_cluster": {}},
        {"initial_cluster": {}, "advertise_peer_urls": ("http://localhost:2380",)},
        {"initial_cluster": {"b": ("http://a:2380",)}},
        {"initial_cluster": {"a": ("http://a:2380", "http://more:2380")}},
        {"name": "renamed"},
        {"advertise_peer_urls": ("http://moved:2380",)},
        {"initial_cluster": {"b": ("http://b:1",)}, "initial_cluster_state": "existing"},
    ],
)
async def test_bootstrap_flags_are_ignored_after_the_first_start(
    tmp_path: Path, flags: dict[str, Any]
) -> None:
    nodes = Nodes(tmp_path)
    node = (await nodes.start_all("a"))[0]
    await nodes.stop_all()
    nodes.settings.update(flags)
    again = await nodes.start("a", nodes.urls("a"))
    assert (again.cluster.id, again.member_id) == (node.cluster.id, node.member_id)
    await nodes.stop_all()


@on_loop
async def test_empty_initial_cluster_bootstraps_a_single_member(tmp_path: Path) -> None:
    async with running(tmp_path) as nodes:
        cluster = nodes.urls("a")
        node = await nodes.start("a", cluster, initial_cluster={})
        assert node.cluster.id == cluster_id_of(initial_members(cluster, "etcd-cluster"))
        await nodes.leader()


@on_loop
async def test_removed_member_does_not_restart(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", strict_reconfig_check=False) as nodes:
        leader = await nodes.leader()
        gone = next(node for node in nodes.by_name.values() if node is not leader)
        await leader.cluster.remove(gone.member_id)
        await asyncio.wait_for(gone.wait_stopped(), 5)
        await gone.stop()
        name, urls = gone.config.name, nodes.urls("a", "b", "c")
        if gone.member_id in gone.machine.removed_members:
            with pytest.raises(NotAMemberError, match="was removed"):
                await nodes.start(name, urls)
        else:
            # It never received the commit of its removal, so its peers must notify it again.
            again = await nodes.start(name, urls)
            reason = await asyncio.wait_for(again.wait_stopped(), 10)
            assert reason.kind is StopKind.REMOVED


class Killed(BaseException):
    """Simulates a process crash. The code under test must not catch it."""


def kill_at(patch: pytest.MonkeyPatch, step: str) -> None:
    """Simulates a crash before this method of `MemberFiles`."""

    def killed(*_: object, **__: object) -> None:
        raise Killed(step)

    patch.setattr(MemberFiles, step, killed)


FIRST_STEPS = ("begin_bootstrap", "open_store", "write_snapshot", "create_log", "_finish_bootstrap")


@pytest.mark.parametrize("unsafe", [False, True])
@on_loop
async def test_unsafe_no_fsync_disables_all_syncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unsafe: bool
) -> None:
    waits: list[str] = []
    monkeypatch.setattr("os.fdatasync", lambda _fd: waits.append("file"))
    monkeypatch.setattr("os.fsync", lambda _fd: waits.append("directory"))
    for _ in ("new", "again"):
        async with running(tmp_path, "a", unsafe_no_fsync=unsafe) as nodes:
            node = nodes.by_name["a"]
            await put(node, b"k")
            await runtime_of(node).snapshots.make()
    assert set(waits) == (set() if unsafe else {"file", "directory"})


@pytest.mark.parametrize("step", FIRST_STEPS)
@on_loop
async def test_interrupted_bootstrap_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    nodes = Nodes(tmp_path)
    with monkeypatch.context() as patch:
        kill_at(patch, step)
        for _ in range(2):
            with pytest.raises(Killed):
                await nodes.start("a", nodes.urls("a"))
    node = (await nodes.start_all("a"))[0]
    assert not (tmp_path / "a" / "member" / "beginning").exists()
    assert node.revision == 1
    await put(node, b"k")
    await nodes.stop_all()
    nodes = Nodes(tmp_path)
    assert (await get((await nodes.start_all("a"))[0], b"k")).count == 1
    await nodes.stop_all()


@pytest.mark.parametrize(
    "step", ["begin_bootstrap", "open_store", "create_log", "_finish_bootstrap"]
)
@on_loop
async def test_interrupted_join_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async with running(tmp_path, "a") as nodes:
        await nodes.by_name["a"].cluster.add(["http://b:2380"], True)
        with monkeypatch.context() as patch:
            kill_at(patch, step)
            with pytest.raises(Killed):
                await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        node = await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        await until_async(lambda: node.revision == nodes.by_name["a"].revision)
        assert not (tmp_path / "b" / "member" / "beginning").exists()


def files_of(directory: Path) -> dict[Path, bytes]:
    """Returns all file contents except the lock, which records its last holder."""
    return {
        path: path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.name != "lock"
    }


@pytest.mark.parametrize("state", ["new", "existing"])
@on_loop
async def test_member_without_its_wal_directory_is_rejected(tmp_path: Path, state: str) -> None:
    logs = tmp_path / "mount" / "a"
    nodes = Nodes(tmp_path, wal_dir=logs)
    node = (await nodes.start_all("a"))[0]
    await put(node, b"k")
    await nodes.stop_all()
    moved = logs.rename(tmp_path / "unmounted")
    before = files_of(tmp_path)
    for missing in (True, False):
        if not missing:
            logs.mkdir()  # a mount point with nothing mounted
        with pytest.raises(WalMissingError) as error:
            await nodes.start("a", nodes.urls("a"), initial_cluster_state=state)
        assert f"no log segment in {logs}, but " in str(error.value)
        assert "store.mdb shows that a member has run here" in str(error.value)
        assert "restore it and restart" in str(error.value)
        assert "member replace" in str(error.value)
        assert files_of(tmp_path) == before
    logs.rmdir()
    moved.rename(logs)
    nodes = Nodes(tmp_path, wal_dir=logs)
    assert (await get((await nodes.start_all("a"))[0], b"k")).count == 1
    await nodes.stop_all()


@pytest.mark.parametrize("left", ["store.mdb", "store.mark", "snap"])
@on_loop
async def test_leftover_files_reveal_a_missing_wal(tmp_path: Path, left: str) -> None:
    # "snap" alone is also what an interrupted `snapshot restore` leaves.
    async with running(tmp_path, "a"):
        pass
    member = tmp_path / "a" / "member"
    shutil.rmtree(member / "wal")
    for path in [*(member / "db").iterdir(), *(member / "snap").iterdir()]:
        if left not in (path.name, path.parent.name):
            path.unlink()
    with pytest.raises(WalMissingError, match="shows that a member has run here"):
        await Nodes(tmp_path).start("a", {"a": ("http://a:2380",)})


@on_loop
async def test_learner_without_entries_is_rejected_if_its_wal_is_missing(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a") as nodes:
        await nodes.by_name["a"].cluster.add(["http://b:2380"], True)
        node = await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        await node.stop()
        shutil.rmtree(tmp_path / "b" / "member" / "wal")
        with pytest.raises(WalMissingError):
            await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")


@on_loop
async def test_directory_with_only_snapshot_and_wal_starts(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        files = runtime_of(node).opened.files
        runtime_of(node).core.applier.flush()
        taken = await asyncio.to_thread(files.write_snapshot, node.cluster.id)
        identity = runtime_of(node).opened.wal.identity
    member = tmp_path / "a" / "member"
    shutil.rmtree(member / "db")
    shutil.rmtree(member / "wal")
    base = (taken.index, taken.term)
    hard_state = HardState(taken.term, 0, taken.index)
    Wal.create(OsDisk(), member / "wal", identity, base=base, hard_state=hard_state).close()
    nodes = Nodes(tmp_path)
    assert (await get((await nodes.start_all("a"))[0], b"k")).count == 1
    await nodes.stop_all()


@on_loop
async def test_request_ids_are_not_reused_after_the_clock_is_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host without a real-time clock boots with the same time after every power loss."""
    monkeypatch.setattr(OsHost, "wall_s", lambda _host: 1.7e9)
    nodes = Nodes(tmp_path)
    node = (await nodes.start_all("a"))[0]
    for number in range(50):
        await put(node, b"old%d" % number)
    await crash(node)
    simulate_reboot(tmp_path / "a")
    node = await nodes.start("a", nodes.urls("a"))
    keys = [b"new%d" % number for number in range(50)]
    returned_revisions = await asyncio.gather(*(put(node, key) for key in keys))
    there = [(await get(node, key)).kvs[0].mod_revision for key in keys]
    assert returned_revisions == there
    await nodes.stop_all()


@on_loop
async def test_force_new_cluster_keeps_the_data_and_removes_other_members(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        await put(nodes.by_name["a"], b"k")
        await until_async(lambda: nodes.by_name["b"].revision == 2)
    nodes = Nodes(tmp_path)
    node = await nodes.start("b", nodes.urls("a", "b", "c"), force_new_cluster=True)
    await nodes.leader()
    assert list(node.machine.members) == [node.member_id]
    assert (await get(node, b"k")).count == 1
    await put(node, b"more")
    await nodes.stop_all()
    again = await nodes.start("b", nodes.urls("a", "b", "c"))
    await nodes.leader()
    assert (await get(again, b"more")).count == 1
    await nodes.stop_all()


@on_loop
async def test_force_new_cluster_after_power_loss_keeps_the_last_write(
    tmp_path: Path,
) -> None:
    """The commit index is persisted with the next entry, and there was none."""
    nodes = Nodes(tmp_path)
    await nodes.start_all("a", "b", "c")
    leader = await nodes.leader()
    await put(leader, b"k")
    for node in nodes.by_name.values():
        await crash(node)
    name = leader.config.name
    simulate_reboot(tmp_path / name)
    nodes = Nodes(tmp_path)
    node = await nodes.start(name, nodes.urls("a", "b", "c"), force_new_cluster=True)
    assert (await get(node, b"k")).count == 1
    await nodes.stop_all()


@on_loop
async def test_member_with_an_uncommitted_removal_can_force_a_new_cluster(
    tmp_path: Path,
) -> None:
    nodes = Nodes(tmp_path, strict_reconfig_check=False)
    await nodes.start_all("a", "b")
    leader = await nodes.leader()
    other = next(node for node in nodes.by_name.values() if node is not leader)
    await put(leader, b"k")
    nodes.network.without_commit_updates.add(other.member_id)
    await leader.cluster.remove(other.member_id)
    for node in nodes.by_name.values():
        await crash(node)
    simulate_reboot(tmp_path / other.config.name)
    nodes = Nodes(tmp_path)
    urls = nodes.urls("a", "b")
    node = await nodes.start(other.config.name, urls, force_new_cluster=True)
    assert (await get(node, b"k")).count == 1
    assert list(node.machine.members) == [node.member_id]
    await nodes.stop_all()


@on_loop
async def test_sole_member_may_change_its_address(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
    moved = ("http://elsewhere:2380",)
    nodes = Nodes(tmp_path, advertise_peer_urls=moved, listen_peer_urls=moved)
    node = await nodes.start("a", nodes.urls("a"), initial_cluster={"a": moved})
    await nodes.leader()
    assert (await get(node, b"k")).count == 1
    assert f"`member update {node.member_id:x}`" in caplog.text
    await nodes.stop_all()


@on_loop
async def test_cluster_with_all_new_addresses_requires_force_new_cluster(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        await put(nodes.by_name["a"], b"k")
    moved = {name: (f"http://new-{name}:2380",) for name in "abc"}
    nodes = Nodes(tmp_path)
    with pytest.raises(ForeignDataDirError, match="once with --force-new-cluster"):
        await nodes.start("a", moved)
    node = await nodes.start("a", moved, force_new_cluster=True)
    await nodes.leader()
    assert (await get(node, b"k")).count == 1
    await nodes.stop_all()


@on_loop
async def test_corrupt_store_is_rebuilt_unless_the_wal_is_corrupt_too(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        for number in range(50):
            await put(nodes.by_name["a"], b"k%d" % number)
    member = tmp_path / "a" / "member"
    store = member / "db" / "store.mdb"
    store.write_bytes(b"\xff" * store.stat().st_size)
    nodes = Nodes(tmp_path)
    node = (await nodes.start_all("a"))[0]
    assert (await get(node, b"k49")).count == 1
    await nodes.stop_all()
    segment = next((member / "wal").glob("*.wal"))
    damaged = bytearray(segment.read_bytes())
    damaged[damaged.index(b"k25")] ^= 1
    segment.write_bytes(damaged)
    store.write_bytes(b"\xff" * store.stat().st_size)
    with pytest.raises(DataDirUnusableError, match="kvstore snapshot salvage"):
        await nodes.start("a", nodes.urls("a"))


@on_loop
async def test_wal_that_lost_applied_entries_is_rejected_on_every_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a") as nodes:
        for number in range(20):
            await put(nodes.by_name["a"], b"k%d" % number)
        await crash(nodes.by_name.pop("a"))
    member = tmp_path / "a" / "member"
    segment = next((member / "wal").glob("*.wal"))
    whole = segment.read_bytes()
    used = -(-len(whole.rstrip(b"\0")) // 512) * 512
    # Truncate between two batches, so that the rest looks like a complete log.
    segment.write_bytes(whole[: used - 6 * 512])
    nodes = Nodes(tmp_path)
    for boot in ("this boot", "this boot", "after a power loss"):
        monkeypatch.setattr("kvstore.store.member.host.cache_id", lambda _path, boot=boot: boot)
        with pytest.raises(
            DataDirUnusableError, match="may have lost acknowledged writes"
        ) as error:
            await nodes.start("a", nodes.urls("a"))
        assert str(segment) in str(error.value)
        assert "kvstore snapshot salvage" in str(error.value)
        assert segment.stat().st_size == used - 6 * 512
    assert [path.name for path in (member / "db").glob("*.aside")] == []
    # With its records restored nothing is lost; missing zero padding is harmless.
    segment.write_bytes(whole[: used + 512])
    node = (await nodes.start_all("a"))[0]
    assert (await get(node, b"k19")).count == 1
    assert segment.stat().st_size == len(whole)
    await nodes.stop_all()


@on_loop
async def test_missing_store_without_a_snapshot_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
    member = tmp_path / "a" / "member"
    shutil.rmtree(member / "db")
    for snapshot in (member / "snap").iterdir():
        snapshot.unlink()
    with pytest.raises(DataDirUnusableError, match="no intact snapshot"):
        await Nodes(tmp_path).start("a", {"a": ("http://a:2380",)})


@on_loop
async def test_periodic_snapshots_truncate_the_wal_and_allow_a_rebuild(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.data.snapshots.SNAPSHOT_CHECK_S", 0.02)
    settings = {"snapshot_count": 50, "snapshot_catchup_entries": 5}
    async with running(tmp_path, "a", snapshot_min_wal_bytes=100_000, **settings) as nodes:
        node = nodes.by_name["a"]
        snapshots: Snapshots = runtime_of(node).snapshots
        first = snapshots.latest
        for number in range(200):
            await put(node, b"k%d" % number, bytes(10_000))
        await until_async(lambda: snapshots.latest != first and snapshots.latest)
        assert snapshots.latest is not None
        assert snapshots.latest.index > 50
        files = tmp_path / "a" / "member" / "snap"
        await until_async(lambda: len(list(files.iterdir())) == 2)
    (tmp_path / "a" / "member" / "db" / "store.mark").unlink()
    nodes = Nodes(tmp_path)
    node = (await nodes.start_all("a"))[0]
    assert (await get(node, b"k", range_end=b"l", count_only=True)).count == 200
    assert list((tmp_path / "a" / "member" / "db").glob("store.mdb.aside*"))
    await nodes.stop_all()


@pytest.mark.integration
@on_loop
async def test_crash_during_snapshot_install_loses_nothing(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, "a", "b", "c", snapshot_catchup_entries=10) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for number in range(100):
            await put(leader, b"k%d" % number)
        await forget_logs(leader)
        name = behind.config.name
        # Crash after the WAL has been reset to the snapshot, which must not arrive during startup.
        nodes.network.isolate(behind.member_id)
        back = await nodes.start(name, nodes.urls("a", "b", "c"))

        def crash(*_: object) -> None:
            raise OSError(5, "the process is killed here")

        runtime_of(back).opened.files.take_next_store = crash  # type: ignore[method-assign,assignment]
        nodes.network.cuts.clear()
        assert (await asyncio.wait_for(back.wait_stopped(), 5)).fatal
        await back.stop()
        again = await nodes.start(name, nodes.urls("a", "b", "c"))
        await until_async(lambda: again.revision == leader.revision)
        assert (await get(again, b"k99")).count == 1


@on_loop
async def test_member_removed_while_down_stops_after_restart(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", "c", strict_reconfig_check=False) as nodes:
        leader = await nodes.leader()
        away = next(node for node in nodes.by_name.values() if node is not leader)
        await away.stop()
        await leader.cluster.remove(away.member_id)
        await until_async(
            lambda: all(
                len(n.machine.members) == 2 for n in nodes.by_name.values() if n is not away
            )
        )
        back = await nodes.start(away.config.name, nodes.urls("a", "b", "c"))
        reason = await asyncio.wait_for(back.wait_stopped(), 20)
        assert reason.kind is StopKind.REMOVED
