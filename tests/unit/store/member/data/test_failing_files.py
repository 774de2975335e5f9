"""Tests that a member stops when a critical file operation fails, and restarts cleanly."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.base import faults
from kvstore.errors import EtcdError
from kvstore.store.member.errors import StopKind
from kvstore.store.member.member import Member
from kvstore.store.storage.errors import DiskError, StoreCorruptError
from tests.support.event_loops import on_loop
from tests.support.faults.power_loss import simulate_reboot, store_path
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, crash, forget_logs, get, put, running


@pytest.fixture(autouse=True)
def _disarmed() -> Iterator[None]:
    yield
    faults.install(None)


def arm(text: str) -> None:
    faults.arm(faults.parse(text))


async def start_again(nodes: Nodes) -> Member:
    return (await nodes.start_all("a"))[0]


@on_loop
async def test_failure_after_store_swap_stops_the_member(tmp_path: Path) -> None:
    """At this point the new store is open, but the state machine still refers to the old, closed
    one."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", b"1")
        arm("swap.reopened=eio:1")
        with pytest.raises(EtcdError, match="Input/output error"):
            await node.maintenance.defragment()
        reason = await node.wait_stopped()
        assert reason.kind is StopKind.DISK
        # The member stopped because of this failure, not because of a later write to the closed
        # store.
        assert "fault point swap.reopened failed" in reason.message
        await node.stop()
        node = await start_again(nodes)
        assert (await get(node, b"k")).kvs[0].value == b"1"


@on_loop
async def test_defragmentation_failure_before_swap_only_fails_the_request(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        arm("store.after_copy=enospc:1")
        with pytest.raises(EtcdError, match="No space left"):
            await node.maintenance.defragment()
        await put(node, b"k", b"1")
        await node.maintenance.defragment()
        assert (await get(node, b"k")).kvs[0].value == b"1"


@on_loop
async def test_full_disk_during_store_rebuild_is_recoverable(
    tmp_path: Path,
) -> None:
    """Regression test: the error reported a mismatch between snapshot and log, and advised removing
    the member."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", b"1")
        await crash(node)
        simulate_reboot(tmp_path / "a")
        for point in ("rebuild.piece", "swap.after_rename", "store.after_mark"):
            arm(f"{point}=enospc:1")
            with pytest.raises(DiskError, match="No space left"):
                await start_again(nodes)
        faults.install(None)
        node = await start_again(nodes)
        assert (await get(node, b"k")).kvs[0].value == b"1"


@pytest.mark.parametrize(
    ("fault", "said"),
    [("", "rebuilt at the next start"), ("store.set_aside=eio:1", "moved away (")],
)
@on_loop
async def test_corrupt_store_stops_the_member_even_if_it_cannot_be_moved(
    tmp_path: Path, fault: str, said: str
) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k", b"1")
        if fault:
            arm(fault)
        runtime_of(node).loop.fail(
            StoreCorruptError(store_path(tmp_path / "a"), "a record", "damaged")
        )
        reason = await node.wait_stopped()
        assert reason.kind is StopKind.STORE
        assert said in reason.message
        assert not runtime_of(node).snapshots.due(), "a snapshot would copy the corruption"
        await node.stop()
        faults.install(None)
        node = await start_again(nodes)
        assert (await get(node, b"k")).kvs[0].value == b"1"


@on_loop
async def test_corruption_is_not_copied_into_a_snapshot(
    tmp_path: Path,
) -> None:
    """The corrupt record is never read, and a copy would have valid checksums of its own."""
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        for number in range(100):
            await put(node, b"k%d" % number, b"value %d " % number * 20)
        intact = await runtime_of(node).snapshots.make()
        await put(node, b"later", b"1")
        await put(node, b"last", b"1")
        with store_path(tmp_path / "a").open("r+b") as store:
            corrupt = store.read().replace(b"value 50 value 50", b"value 50 valve 50")
            store.seek(0)
            store.write(corrupt)

        with pytest.raises(StoreCorruptError):
            await runtime_of(node).snapshots.make()
        assert max(intact.path.parent.iterdir()) == intact.path
        await node.stop()

        node = await start_again(nodes)
        assert (await get(node, b"k50")).kvs[0].value == b"value 50 " * 20
        assert (await get(node, b"later")).count == (await get(node, b"last")).count == 1


@on_loop
async def test_store_is_retained_when_its_marker_cannot_be_written(tmp_path: Path) -> None:
    """The store may be the only evidence that the log has lost entries."""
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k", b"1")
        await nodes.by_name["a"].stop()
        arm("store.before_mark=eio:1")
        with pytest.raises(DiskError, match="Input/output error"):
            await start_again(nodes)
        assert store_path(tmp_path / "a").exists()
        node = await start_again(nodes)
        assert (await get(node, b"k")).kvs[0].value == b"1"


@on_loop
async def test_failed_snapshot_installation_preserves_existing_data(
    tmp_path: Path,
) -> None:
    """Regression test: the log was discarded first, which left the member unable to restart."""
    async with running(tmp_path, "a", "b", "c") as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        name = behind.config.name
        await behind.stop()
        await put(leader, b"k")
        await forget_logs(leader)

        def damage(point: str) -> None:
            if point == "install.before":
                received = max((tmp_path / name / "member" / "snap").glob("*.kvs"))
                received.write_bytes(received.read_bytes()[:-1])

        faults.install(damage)
        behind = await nodes.start(name, nodes.urls("a", "b", "c"))
        assert (await behind.wait_stopped()).kind is StopKind.DISK
        await behind.stop()
        faults.install(None)
        behind = await nodes.start(name, nodes.urls("a", "b", "c"))
        await until_async(lambda: behind.revision == leader.revision)


@pytest.mark.integration
@on_loop
async def test_leader_survives_corruption_in_old_entries_that_a_follower_needs(
    tmp_path: Path,
) -> None:
    """Regression test: the member stopped whenever it led, which could leave no leader."""
    settings = {"snapshot_catchup_entries": 5, "wal_segment_bytes": 64 * 1024}
    async with running(tmp_path, "a", "b", "c", **settings) as nodes:
        leader = await nodes.leader()
        behind = next(node for node in nodes.by_name.values() if node is not leader)
        await behind.stop()
        for number in range(100):
            await put(leader, b"k%d" % number, bytes(range(256)) * 20)
        segment = sorted((tmp_path / leader.config.name / "member" / "wal").glob("*.wal"))[3]
        data = bytearray(segment.read_bytes())
        data[len(data) // 2] ^= 1
        segment.write_bytes(data)
        back = await nodes.start(behind.config.name, nodes.urls("a", "b", "c"))
        await until_async(lambda: leader.stopped or back.revision == leader.revision)
        assert not leader.stopped
