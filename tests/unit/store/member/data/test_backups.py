"""Tests for the contents of backups, and for requests during a store swap."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import EtcdError
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.member.data.backups import in_chunks
from kvstore.store.member.member import Member
from kvstore.store.statemachine import CommandKind
from tests.support.event_loops import on_loop
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import Nodes, forget_logs, get, put, running


async def save(node: Member, directory: Path) -> tuple[set[bytes], list[str]]:
    """Returns the keys in a backup, and its warnings."""
    warnings: list[str] = []
    chunks = node.maintenance.backups.messages(4096, in_chunks(4096), warnings.append)
    content = b"".join([blob async for blob, _ in chunks])
    (directory / "backup").write_bytes(content)
    with BoltFile(directory / "backup", len(content)) as file:
        keys = {kv_pb2.KeyValue.FromString(value).key for _, value in file.records(b"key")}
    return keys, warnings


async def follower_of(nodes: Nodes) -> tuple[Member, Member]:
    leader = await nodes.leader_of_all()
    return leader, next(node for node in nodes.by_name.values() if node is not leader)


@asynccontextmanager
async def blocked(owner: object, name: str) -> AsyncIterator[Callable[[], bool]]:
    """Blocks any thread that calls a method. Yields a function that returns whether one has."""
    asyncio.get_running_loop().count_real_time()
    reached, release = threading.Event(), threading.Event()
    method = getattr(owner, name)

    def wait(*args: Any) -> Any:
        reached.set()
        release.wait()
        return method(*args)

    setattr(owner, name, wait)
    try:
        yield reached.is_set
    finally:
        release.set()


@pytest.mark.integration
@on_loop
async def test_a_slow_member_waits_for_writes_that_another_acknowledged(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        leader, follower = await follower_of(nodes)
        await follower.linearize()
        runtime_of(follower).core.pause()
        await put(leader, b"acknowledged")
        saving = asyncio.create_task(save(follower, tmp_path))
        await asyncio.sleep(15)  # Longer than the quorum wait and the read timeout.
        runtime_of(follower).core.resume(follower.machine)
        runtime_of(follower).loop.wake()
        assert await saving == ({b"acknowledged"}, [])


@on_loop
async def test_a_member_that_stays_behind_rejects_the_backup(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b", heartbeat_ms=400, election_ms=2000) as nodes:
        leader, follower = await follower_of(nodes)
        runtime_of(follower).core.pause()
        await put(leader, b"acknowledged")
        with pytest.raises(EtcdError, match="did not catch up"):
            await save(follower, tmp_path)


@on_loop
async def test_without_a_quorum_the_backup_has_a_warning(tmp_path: Path) -> None:
    async with running(tmp_path, "a", "b") as nodes:
        leader, follower = await follower_of(nodes)
        await put(follower, b"k")
        await leader.stop()
        keys, (warning,) = await save(follower, tmp_path)
        assert keys == {b"k"}
        assert "may be stale" in warning
        assert "quorum" in warning


@on_loop
async def test_under_a_corrupt_alarm_the_backup_has_a_warning(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm=rpc_pb2.CORRUPT)
        await node.write_async(CommandKind.ALARM, alarm.SerializeToString())
        keys, (warning,) = await save(node, tmp_path)
        assert keys == {b"k"}
        assert "CORRUPT" in warning


@on_loop
async def test_a_joining_member_does_not_save_its_empty_store(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
        await nodes.by_name["a"].cluster.add(["http://b:2380"], True)
        joining = await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        assert not joining.cluster.joined
        with pytest.raises(EtcdError, match="has not received the cluster's data"):
            await save(joining, tmp_path)
        await until_async(lambda: joining.cluster.joined)
        assert await save(joining, tmp_path) == ({b"k"}, [])


@on_loop
async def test_a_swap_waits_for_a_backup_that_is_opening_the_store(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        await put(node, b"k")
        async with blocked(runtime_of(node).opened.files, "stream_backup") as reached:
            saving = asyncio.create_task(save(node, tmp_path))
            await until_async(reached)
            defragmenting = asyncio.create_task(node.maintenance.defragment())
            done, _ = await asyncio.wait([defragmenting], timeout=0.3)
            assert not done
        await defragmenting
        assert await saving == ({b"k"}, [])


@on_loop
async def test_backup_canceled_while_opening_releases_its_process(tmp_path: Path) -> None:
    async with running(tmp_path, "a") as nodes:
        node = nodes.by_name["a"]
        files, closed = runtime_of(node).opened.files, threading.Event()
        files._clear_stale_readers = closed.set  # type: ignore[method-assign]
        async with blocked(files, "stream_backup") as reached:
            saving = asyncio.create_task(save(node, tmp_path))
            await until_async(reached)
            saving.cancel()
        await asyncio.wait([saving])
        assert closed.is_set()
        assert not runtime_of(node).streams._streams


@pytest.mark.integration
@pytest.mark.parametrize("cause", ["defragmentation", "cancelled defragmentation", "snapshot"])
@on_loop
async def test_no_request_sees_the_swap(tmp_path: Path, cause: str) -> None:
    async with running(tmp_path, "a") as nodes:
        node = leader = nodes.by_name["a"]
        await put(leader, b"k")
        if cause == "snapshot":
            await leader.cluster.add(["http://b:2380"], True)
            await forget_logs(leader)
            node = await nodes.start("b", nodes.urls("a", "b"), initial_cluster_state="existing")
        async with blocked(runtime_of(node).opened.files, "open_store") as reached:
            if cause != "snapshot":
                defragmenting = asyncio.create_task(node.maintenance.defragment())
            await until_async(reached)
            if cause == "cancelled defragmentation":
                defragmenting.cancel()
            reading = asyncio.create_task(get(node, b"k", serializable=True))
            saving = asyncio.create_task(save(leader, tmp_path))
            writing = asyncio.create_task(put(leader, b"k"))
            await asyncio.sleep(0.05)
            status = node.status.endpoint()
            assert status.db_size >= status.db_in_use > 0
            assert not node.maintenance.over_quota(1)
        assert (await reading).count == 1
        assert await saving == ({b"k"}, [])
        assert await writing == 3
