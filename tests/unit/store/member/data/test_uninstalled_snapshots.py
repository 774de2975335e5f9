"""A received snapshot stays while it can be installed, and does not block the next transfer."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.base import faults
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.data.disk_space import DiskSpace
from kvstore.store.member.limits import ENOUGH_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES
from kvstore.store.member.peer_rpc import DISK_SHORT
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.limits import SEGMENT_BYTES
from raft.messages import Heartbeat
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import forget_logs, put, running

pytestmark = pytest.mark.patches
PLENTY = 1 << 40


def fill_disk(monkeypatch, node, is_full):
    """Leaves a member too little space while `is_full()` is true."""

    def free_bytes(_disk, path):
        is_short = node.config.data_dir in path.parents and is_full()
        return MIN_FREE_DISK_BYTES - 1 if is_short else PLENTY

    monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)


async def fall_behind(nodes):
    """Returns the leader and a follower that is about to be sent a snapshot."""
    leader = await nodes.leader()
    follower, other = (node for node in nodes.by_name.values() if node is not leader)
    runtime_of(follower).loop.receive = lambda _messages: None
    for _ in range(5):
        await put(leader, b"k")
    await forget_logs(leader, other)
    del runtime_of(follower).loop.receive
    return leader, follower


async def interrupt_transfer(nodes, point):
    """Stops a follower at a fault point. Returns it and the snapshot that it did not install."""
    interrupted = asyncio.Event()

    def interrupt(reached):
        if reached == point:
            interrupted.set()
            raise OSError("the process is killed here")

    leader = await nodes.leader()
    behind = next(node for node in nodes.by_name.values() if node is not leader)
    files = runtime_of(behind).opened.files
    await behind.stop()
    own = files.snapshots()
    await put(leader, b"k")
    await forget_logs(leader)
    faults.install(interrupt)
    try:
        behind = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await interrupted.wait()
        await behind.stop()
    finally:
        faults.install(None)
    unused = max({*files.snapshots()} - {*own}, key=lambda file: file.index)
    return behind, unused.path


async def defer_snapshot(nodes, monkeypatch):
    """Returns a follower that has deferred a snapshot, and a function that resumes its applies."""
    leader = await nodes.leader()
    follower, other = (node for node in nodes.by_name.values() if node is not leader)
    runtime, resumed = runtime_of(follower), asyncio.Event()
    core_type, log = type(runtime.core), runtime.core.raft._state.log
    apply_slice = core_type.apply_slice
    monkeypatch.setattr(
        core_type,
        "apply_slice",
        lambda core: (core is not runtime.core or resumed.is_set()) and apply_slice(core),
    )
    await put(leader, b"slow")
    await until_async(lambda: log.applied < log.applying)
    runtime.loop.receive = lambda _messages: None
    for _ in range(5):
        await put(leader, b"k")
    await forget_logs(leader, other)
    del runtime.loop.receive
    await until_async(lambda: runtime.core.raft.pending_snapshot)
    return follower, lambda: (resumed.set(), runtime.loop.wake())


@pytest.mark.parametrize("point", ["transfer.received", "install.before"])
@pytest.mark.parametrize("is_superseded", [False, True])
@on_loop
async def test_an_offer_removes_the_file_of_an_interrupted_transfer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str, is_superseded: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        behind, unused = await interrupt_transfer(nodes, point)
        leader = await nodes.leader()
        if is_superseded:
            await put(leader, b"k")
            await forget_logs(leader)
        own = {*unused.parent.iterdir()} - {unused}
        when_checked = []

        reserve = DiskSpace.reserve

        def check_and_reserve(space, purpose, *arguments, **options):
            if "leader" in purpose:
                when_checked.append({*unused.parent.glob("*.kvs")})
            return reserve(space, purpose, *arguments, **options)

        monkeypatch.setattr(DiskSpace, "reserve", check_and_reserve)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: back.revision == leader.revision)
        assert own <= when_checked[0] and unused not in when_checked[0]


@pytest.mark.parametrize("has_quorum", [True, False])
@on_loop
async def test_a_file_that_fills_the_disk_is_removed_only_if_the_others_have_a_quorum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_quorum: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        behind, unused = await interrupt_transfer(nodes, "install.before")
        leader = await nodes.leader()
        await put(leader, b"k")
        await forget_logs(leader)
        for node in () if has_quorum else nodes.by_name.values():
            await node.stop()
        fill_disk(monkeypatch, behind, unused.exists)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        runtime_of(back).loop.receive = lambda _messages: None  # as if fenced from the start
        await asyncio.sleep(10)
        assert unused.exists() != has_quorum
        del runtime_of(back).loop.receive
        await until_async(lambda: not has_quorum or back.revision == leader.revision)


@on_loop
async def test_a_fenced_member_keeps_the_file_while_there_is_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its peers can count members whose reports of a repair have not arrived yet."""
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        behind, unused = await interrupt_transfer(nodes, "install.before")
        await nodes.stop_all()
        fill_disk(monkeypatch, behind, unused.exists)
        monkeypatch.setattr(DiskMonitor, "_is_majority", lambda *_: True)
        monkeypatch.setattr(DiskMonitor, "_is_spared_by", lambda *_: True)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        runtime = runtime_of(back)
        await until_async(lambda: runtime.disk_monitor.fenced)
        deposed = Heartbeat(1, back.member_id, runtime.core.term - 1, 0, 0)
        runtime.loop.receive(runtime.disk_monitor.admitted([deposed]))
        await asyncio.sleep(10)
        assert runtime.disk_monitor.fenced and unused.exists()


@pytest.mark.parametrize(("age_s", "is_removed"), [(15, True), (21, False)])
@on_loop
async def test_a_heartbeat_shows_a_fenced_member_a_leader_for_one_election_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_s: int, is_removed: bool
) -> None:
    timing = {"heartbeat_ms": 2000, "election_ms": 20_000}
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork(), **timing) as nodes:
        behind, unused = await interrupt_transfer(nodes, "install.before")
        await nodes.stop_all()
        fill_disk(monkeypatch, behind, unused.exists)
        monkeypatch.setattr(DiskMonitor, "_is_majority", lambda *_: True)
        monkeypatch.setattr(DiskMonitor, "_is_spared_by", lambda *_: True)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        runtime = runtime_of(back)
        await until_async(lambda: runtime.disk_monitor.fenced)
        runtime.disk_monitor.admitted([Heartbeat(1, back.member_id, runtime.core.term, 0, 0)])
        runtime.disk_monitor.leader_ignored_at -= age_s
        await asyncio.sleep(3)
        assert unused.exists() != is_removed


@pytest.mark.parametrize(("terms_ahead", "heartbeat_ms"), [(0, 2000), (5, 100)])
@on_loop
async def test_a_fenced_member_removes_the_file_despite_a_higher_term_or_rare_heartbeats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, terms_ahead: int, heartbeat_ms: int
) -> None:
    timing = {"heartbeat_ms": heartbeat_ms, "election_ms": 10 * heartbeat_ms}
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork(), **timing) as nodes:
        behind, unused = await interrupt_transfer(nodes, "install.before")
        leader = await nodes.leader()
        await put(leader, b"k")
        await forget_logs(leader)
        fill_disk(monkeypatch, behind, unused.exists)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        runtime = runtime_of(back)
        runtime.loop.receive = lambda _messages: None  # as if fenced from the start
        runtime.core.raft._state.become_follower(leader.term + terms_ahead, 0)
        await until_async(lambda: runtime.disk_monitor.fenced)
        del runtime.loop.receive
        await until_async(lambda: back.revision == leader.revision, timeout_s=60)


@on_loop
async def test_a_received_store_that_cannot_be_adopted_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        leader, follower = await fall_behind(nodes)
        files, failed = runtime_of(follower).opened.files, []
        rename = OsDisk.rename

        def fail_once(disk, source, target):
            if source == files.received_store and not failed:
                failed.append(source)
                raise DiskError("renaming", source, "input/output error")
            rename(disk, source, target)

        monkeypatch.setattr(OsDisk, "rename", fail_once)
        await until_async(lambda: failed)
        await until_async(lambda: not files.received_store.exists(), timeout_s=0.1)
        await until_async(lambda: follower.revision == leader.revision, timeout_s=30)


@pytest.mark.parametrize("fails", [False, True])
@on_loop
async def test_a_member_that_a_transfer_fences_keeps_its_files_until_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: bool
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        leader, follower = await fall_behind(nodes)
        runtime, resumed = runtime_of(follower), asyncio.Event()
        prepare, store = runtime.installer.prepare, runtime.opened.files._next_store

        async def prepare_slowly(meta, path):
            await prepare(meta, path)
            await resumed.wait()
            if fails:
                del runtime.installer.prepare
                raise OSError("the transfer fails here")

        runtime.installer.prepare = prepare_slowly
        fill_disk(monkeypatch, follower, lambda: runtime.swaps.prepared and store.exists())
        await until_async(lambda: runtime.disk_monitor.fenced)
        await asyncio.sleep(5)
        assert store.exists()
        resumed.set()
        await until_async(lambda: follower.revision == leader.revision, timeout_s=30)


@on_loop
async def test_a_deferred_snapshot_survives_another_offer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader offers it again if the acknowledgment was lost."""
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        follower, resume = await defer_snapshot(nodes, monkeypatch)
        runtime, leader = runtime_of(follower), await nodes.leader()
        files = runtime.opened.files.snapshots()
        assert files[0].index == runtime.core.raft.pending_snapshot.index
        await runtime.installer.offered(ENOUGH_FREE_DISK_BYTES, transfer := asyncio.Future())
        transfer.set_result(None)
        assert runtime.opened.files.snapshots() == files
        resume()
        await until_async(lambda: follower.revision == leader.revision)


@on_loop
async def test_the_store_of_a_snapshot_that_a_new_term_dropped_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        follower, resume = await defer_snapshot(nodes, monkeypatch)
        runtime, leader = runtime_of(follower), await nodes.leader()
        (successor,) = {*nodes.by_name.values()} - {leader, follower}
        files = runtime.opened.files

        def free_bytes(_disk, path):
            is_full = path == files.snapshot_dir and files._next_store.exists()
            return SEGMENT_BYTES if is_full else PLENTY

        term = runtime.core.raft.term
        await nodes.have_lead(successor)
        await until_async(lambda: runtime.core.raft.term > term)
        assert files._next_store.exists()
        monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
        resume()
        await until_async(lambda: follower.revision == successor.revision, timeout_s=30)


@on_loop
async def test_a_prepared_store_is_removed_after_the_log_has_passed_its_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        runtime = runtime_of(next(node for node in nodes.by_name.values() if node is not leader))
        files = runtime.opened.files
        file = files.snapshots()[0]
        snapshot.extract_to(files.disk, file.path, files.received_store)
        await runtime.installer._adopt_store(files.snapshot_meta(file))
        assert files._next_store.exists()

        def free_bytes(_disk, path):
            return SEGMENT_BYTES if path == files.snapshot_dir else PLENTY

        monkeypatch.setattr(OsDisk, "free_bytes", free_bytes)
        await until_async(lambda: not files._next_store.exists())


@pytest.mark.parametrize("is_repairing", [False, True])
@on_loop
async def test_a_member_under_repair_does_not_let_a_full_one_fence_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_repairing: bool
) -> None:
    """The full member would remove a snapshot that may be the last copy of its data."""
    async with running(tmp_path, "a", "b", "c") as nodes:
        await nodes.leader_of_all()
        full, peer, _ = map(runtime_of, nodes.by_name.values())
        monkeypatch.setattr(
            type(peer), "repairing", property(lambda it: is_repairing and it is peer)
        )
        can_spare = await full.peer_rpc.call(peer.member_id, DISK_SHORT, [full.member_id, True], 5)
        assert can_spare is not is_repairing
