"""A restore starts a new history, and clusters that were restored from one backup stay apart."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from kvstore.errors import COMPACTED, LEASE_NOT_FOUND, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.store.backup.history import Target
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.restore import TargetError, restore
from kvstore.store.member.errors import ForeignDataDirError
from kvstore.store.member.maintenance.maintenance import _revision_before
from kvstore.store.member.membership.restored import SESSION_DELAY_S
from kvstore.store.peers.network import TcpNetwork
from kvstore.store.statemachine import CommandKind
from kvstore.store.statemachine.incarnation import Incarnation
from tests.support.event_loops import on_loop
from tests.support.faults.power_loss import simulate_reboot
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.unit.store.member.nodes import crash, get, grant, keep_alive, put, running
from tests.unit.store.watch.model import create, take

pytestmark = pytest.mark.integration

DEFAULT_CLUSTER = {"default": ("http://localhost:2380",)}


@pytest.fixture(autouse=True)
def _small_wal_segments(monkeypatch):
    config = partial(MemberConfig, wal_segment_bytes=1024**2)
    monkeypatch.setattr("kvstore.store.member.data.restore.MemberConfig", config)


async def save(node, path: Path) -> Path:
    with path.open("wb") as file:
        async for data in node.maintenance.backups.messages(512, lambda data, _: [bytes(data)]):
            file.write(data)
    return path


def restore_to(directory: Path, backup: Path, name: str, cluster, **options) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    restore(
        backup,
        name=name,
        data_dir=directory,
        wal_dir=None,
        initial_cluster=cluster,
        token="etcd-cluster",
        advertise_peer_urls=cluster[name],
        check_hash=False,
        **options,
    )


async def stop(nodes, names) -> None:
    await asyncio.gather(*(nodes.by_name.pop(name).stop() for name in names))


async def start_restored(nodes, backup: Path, names: str, members: str = "", **options):
    """Restores and starts some members, and returns the first once all of them serve."""
    cluster = nodes.urls(*(members or names))
    await stop(nodes, nodes.by_name.keys() & set(names))
    for name in names:
        restore_to(nodes.directory / name, backup, name, cluster, **options)
    started = await asyncio.gather(*(nodes.start(name, cluster) for name in names))
    await until_async(lambda: all(each.maintenance.published for each in started), timeout_s=30)
    return started[0]


async def value(node, key: bytes, **fields) -> bytes | None:
    return next((each.value for each in (await get(node, key, **fields)).kvs), None)


async def assert_isolated(node, others) -> None:
    await asyncio.sleep(5)
    assert node.cluster.connected_members == []
    assert all(node.member_id not in each.cluster.connected_members for each in others)
    with pytest.raises(EtcdError):
        await get(node, b"k")


# ---- members ---------------------------------------------------------------------------------


@pytest.mark.parametrize("third", ["returns", "returns after a power loss", "never stopped"])
@on_loop
async def test_member_of_the_first_restore_cannot_join_the_second(tmp_path, third, caplog):
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        await stop(nodes, "abc")
        missed = await start_restored(nodes, backup, "cab")
        for _ in range(5):
            await put(missed, b"k", b"first restore")
        if third == "returns":
            await stop(nodes, "c")
        elif third == "returns after a power loss":
            await crash(nodes.by_name.pop("c"))
            simulate_reboot(tmp_path / "c")

        current = await start_restored(nodes, backup, "ab", members="abc")
        assert await value(current, b"k") is None
        await put(current, b"k", b"second restore")
        if third != "never stopped":
            missed = await nodes.start("c", nodes.urls(*"abc"))

        await assert_isolated(missed, [nodes.by_name["a"], nodes.by_name["b"]])
        assert await value(nodes.by_name["b"], b"k") == b"second restore"
        assert "come from different restores" in caplog.text
        assert f"member replace {missed.member_id:x}" in caplog.text


@on_loop
async def test_member_that_is_restored_again_cannot_join_its_running_cluster(tmp_path):
    """It has lost its votes and entries."""
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        await stop(nodes, "abc")
        await put(await start_restored(nodes, backup, "abc"), b"k")
        await stop(nodes, "c")
        restore_to(tmp_path / "c", backup, "c", nodes.urls(*"abc"))
        again = await nodes.start("c", nodes.urls(*"abc"))
        await assert_isolated(again, [nodes.by_name["a"], nodes.by_name["b"]])
        assert not again.maintenance.published
        assert await value(nodes.by_name["a"], b"k") == b"v"


@on_loop
async def test_member_that_missed_the_first_start_does_not_revive_that_cluster(tmp_path):
    async with running(tmp_path, "a", "b", "c", network=TcpNetwork()) as nodes:
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        await stop(nodes, "abc")
        leftover = await start_restored(nodes, backup, "cb", members="abc")
        await put(leftover, b"k", b"first restore")
        await stop(nodes, "b")

        cluster = nodes.urls(*"abc")
        restore_to(tmp_path / "a", backup, "a", cluster)
        current = await nodes.start("a", cluster)
        await assert_isolated(leftover, [current])
        await start_restored(nodes, backup, "b", members="abc")
        assert await value(current, b"k") is None


@on_loop
async def test_late_restarted_and_added_members_join(tmp_path):
    network = TcpNetwork()
    async with running(tmp_path, *"abc", network=network, strict_reconfig_check=False) as nodes:
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        await stop(nodes, "abc")
        first = await start_restored(nodes, backup, "ab", members="abc")
        revision = await put(first, b"k")
        await start_restored(nodes, backup, "c", members="abc")
        await crash(nodes.by_name.pop("b"))
        simulate_reboot(tmp_path / "b")
        await nodes.start("b", nodes.urls(*"abc"))
        await (await nodes.leader_of_all()).cluster.add(list(nodes.urls("d")["d"]), True)
        added = await nodes.start("d", nodes.urls(*"abcd"), initial_cluster_state="existing")
        await until_async(lambda: added.maintenance.published, timeout_s=30)
        for node in nodes.by_name.values():
            await node.linearize()
            assert (node.revision, await value(node, b"k")) == (revision, b"v")
            async with asyncio.timeout(SESSION_DELAY_S + 5):
                await node.restored.wait_for_sessions()


@on_loop
async def test_sole_member_takes_its_name_and_address_from_its_flags(tmp_path, caplog):
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        await stop(nodes, "a")
        restore_to(tmp_path / "a", backup, "default", DEFAULT_CLUSTER)
        with pytest.raises(ForeignDataDirError, match="run `kvstore snapshot restore` again"):
            await nodes.start("a", nodes.urls(*"abc"))
        for _ in range(2):
            (node,) = await nodes.start_all("a")
            await until_async(lambda node=node: node.maintenance.published)
            (member,) = node.machine.members.values()
            assert (member.name, member.peer_urls) == ("a", ("http://a:2380",))
            assert await value(node, b"k") == b"v"
            await stop(nodes, "a")
    assert "member update" not in caplog.text


# ---- revisions -------------------------------------------------------------------------------


@on_loop
async def test_revisions_exceed_those_of_every_earlier_incarnation(tmp_path):
    async with running(tmp_path, "a") as nodes:
        oldest = await save(nodes.by_name["a"], tmp_path / "oldest")
        issued = await put(nodes.by_name["a"], b"k")
        newest = tmp_path / "newest"
        for backup in (oldest, newest, oldest, oldest, newest):
            node = await start_restored(nodes, backup, "a")
            assert issued < node.revision < 2**53
            await save(node, newest)
            issued = await put(node, b"k")


def test_revision_that_is_ahead_of_the_clock_still_rises_with_each_restore():
    incarnation = Incarnation(must_exceed=2**60)
    first, second = (incarnation.first_revision(5, time_us) for time_us in (10**15, 10**15 + 9))
    assert 2**60 + 10**12 < first < second


async def watch(node, start: int) -> tuple[list[bytes], int]:
    """Returns the values that a watch replays, and the revision from which it must reload."""
    with closing(node.kv.watches.open(lambda: None)) as stream:
        stream.request(create(b"k", start_revision=start))
        await asyncio.sleep(0.1)
        responses = take(stream)
    values = [event.kv.value for each in responses for event in each.events]
    return values, responses[-1].compact_revision


@on_loop
async def test_history_stays_readable_and_no_watcher_crosses_a_restore(tmp_path):
    async with running(tmp_path, "a") as nodes:
        old = nodes.by_name["a"]
        first, saved = [await put(old, b"k", each) for each in (b"1", b"2")]
        backup = await save(old, tmp_path / "backup")
        lost = await put(old, b"k", b"lost")
        node = await start_restored(nodes, backup, "a")
        second_start = node.revision
        second = await put(node, b"k", b"3")
        backup = await save(node, tmp_path / "backup")
        lost_later = await put(node, b"k", b"lost")
        node = await start_restored(nodes, backup, "a")
        third_start = node.revision
        await put(node, b"k", b"4")

        assert [each.key for each in (await get(node, b"\0", range_end=b"\0")).kvs] == [b"k"]
        readable = (first, saved, second_start, second, third_start)
        found = [await value(node, b"k", revision=each) for each in readable]
        assert found == [b"1", b"2", b"2", b"3", b"3"]
        for revision in (lost, second_start - 1, lost_later):
            read = rpc_pb2.RangeRequest(key=b"k", revision=revision)
            txn = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=read)])
            for request in (
                get(node, b"k", revision=revision),
                node.write_async(CommandKind.TXN, txn.SerializeToString()),
            ):
                with pytest.raises(EtcdError, match=COMPACTED.message):
                    await request

        assert await watch(node, 1) == ([b"1", b"2"], second_start)
        assert await watch(node, saved + 1) == await watch(node, lost + 1) == ([], second_start)
        assert await watch(node, second_start) == ([b"3"], third_start)
        assert await watch(node, third_start) == ([b"4"], 0)

        # Retention by the number of revisions does not count the skipped ones.
        assert await node.kv.read_async(partial(_revision_before, 5), linearizable=False) == first

        with pytest.raises(TargetError, match="an earlier restore skipped it"):
            restore_to(tmp_path / "x", backup, "a", nodes.urls("a"), target=Target(lost))
        node = await start_restored(nodes, backup, "a", target=Target(first))
        assert await watch(node, 1) == ([b"1"], node.revision)
        assert node.revision > third_start


@on_loop
async def test_members_agree_on_the_state_after_compacting_across_a_restore(tmp_path):
    async with running(tmp_path, "a") as nodes:
        await put(nodes.by_name["a"], b"k")
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        backup = await save(await start_restored(nodes, backup, "a"), backup)
        node = await start_restored(nodes, backup, "abc")
        request = rpc_pb2.CompactionRequest(revision=await put(node, b"k", b"new"))
        await node.write_async(CommandKind.COMPACT, request.SerializeToString())
        members = list(nodes.by_name.values())
        await until_async(lambda: all(each.machine.versions == 2 for each in members))
        hashes = {
            await each.kv.read_async(lambda it: it.hash(), linearizable=True) for each in members
        }
        assert len(hashes) == 1


# ---- leases ----------------------------------------------------------------------------------


@on_loop
async def test_restored_lease_cannot_be_renewed_but_keeps_its_keys_for_its_ttl(tmp_path):
    async with running(tmp_path, "a") as nodes:
        lease = await grant(nodes.by_name["a"], 30)
        await put(nodes.by_name["a"], b"k", lease=lease)
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        node = await start_restored(nodes, backup, "a")
        started = node.clock()
        await stop(nodes, "a")
        (node,) = await nodes.start_all("a")

        with pytest.raises(EtcdError, match=LEASE_NOT_FOUND.message):
            await put(node, b"other", lease=lease)
        await node.restored.wait_for_sessions()
        assert SESSION_DELAY_S - 1 < node.clock() - started < SESSION_DELAY_S + 5
        while await value(node, b"k"):
            assert await keep_alive(node, lease) == 0
            assert node.clock() - started < 35
            await asyncio.sleep(0.5)
        assert node.clock() - started > 29


def acquire(node, key: bytes, lease: int):
    """Sends the transaction of etcd's Go mutex, which also finds the lease's earlier key."""
    request = rpc_pb2.TxnRequest(
        compare=[{"key": key, "target": "CREATE", "create_revision": 0}],
        success=[{"request_put": {"key": key, "lease": lease}}],
        failure=[{"request_range": {"key": key}}],
    )
    return node.write_async(CommandKind.TXN, request.SerializeToString())


@on_loop
async def test_no_lease_acquires_a_lock_right_after_a_restore(tmp_path):
    async with running(tmp_path, "a") as nodes:
        ended, kept = [await grant(nodes.by_name["a"], 300) for _ in range(2)]
        await acquire(nodes.by_name["a"], b"lock/1", ended)
        await put(nodes.by_name["a"], b"kept", lease=kept)
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        node = await start_restored(nodes, backup, "a", keeps_lease=lambda kv: kv.key == b"kept")
        for key, lease in ((b"lock/1", ended), (b"lock/2", kept)):
            with pytest.raises(EtcdError, match=LEASE_NOT_FOUND.message):
                await acquire(node, key, lease)
        await node.restored.wait_for_sessions()
        await acquire(node, b"lock/2", kept)

        # A migration does not revive the lease.
        backup = await save(node, tmp_path / "second backup")
        node = await start_restored(nodes, backup, "a", continue_history=True)
        assert [await keep_alive(node, each) for each in (ended, kept)] == [0, 300]


@on_loop
async def test_bump_does_not_put_the_revision_ahead_of_later_restores(tmp_path):
    async with running(tmp_path, "a") as nodes:
        oldest = await save(nodes.by_name["a"], tmp_path / "oldest")
        newer = await save(await start_restored(nodes, oldest, "a"), tmp_path / "newer")
        bumped = await put(await start_restored(nodes, newer, "a", bump_revision=10**9), b"k")
        await asyncio.sleep(1)
        assert await put(await start_restored(nodes, oldest, "a"), b"k") > bumped


@on_loop
async def test_history_can_continue(tmp_path):
    async with running(tmp_path, "a") as nodes:
        lease = await grant(nodes.by_name["a"], 30)
        saved = await put(nodes.by_name["a"], b"k", b"1", lease)
        backup = await save(nodes.by_name["a"], tmp_path / "backup")
        node = await start_restored(nodes, backup, "a", continue_history=True)
        assert not node.restored.delays_sessions
        assert await keep_alive(node, lease) == 30
        assert await put(node, b"k", b"2", lease) == saved + 1
        assert await watch(node, saved) == ([b"1", b"2"], 0)
        assert runtime_of(node).opened.directory_id == node.machine.incarnation.id
