"""Tests the guarantees of ZooKeeper sessions on real members."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvstore.extensions.zookeeper import pipeline, reads
from kvstore.extensions.zookeeper.reaper import SCAN_INTERVAL_S
from kvstore.extensions.zookeeper.server import ZooKeeperServer
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import CommandKind, Job, write_txn
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.payloads import encode_writes
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    Acl,
    Create,
    CreateMode,
    Delete,
    SetAcl,
    SetData,
)
from tests.support.event_loops import on_loop
from tests.support.in_process.apis import context_of
from tests.support.internals import runtime_of
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.unit.extensions.zookeeper.sessions import PREFIX, FakeClient, event_of, node_of, serving
from tests.unit.store.member.nodes import forget_logs, slice_finely


@pytest.mark.patches
@on_loop
async def test_pipelined_requests_and_events_are_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = Mock(wraps=encode_writes)
    monkeypatch.setattr("kvstore.extensions.zookeeper.session.encode_writes", entries)
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        await client.call(zk.add_persistent_watch("/a"))
        client.pipeline(
            zk.create("/a", b"0"),
            zk.create("/a"),
            zk.set_data("/a", b"1"),
            zk.get_data("/a"),
            zk.set_data("/a", b"2"),
            zk.PING,
        )
        replies = await client.receive(9)
        assert [each.xid for each in replies] == [-1, 2, 3, -1, 4, 5, -1, 6, 7]
        assert [each.xid for each in replies if each.error] == [3]
        assert replies[5].buffer() == b"1"
        assert [each.zxid for each in replies] == sorted(each.zxid for each in replies)
        assert [len(call.args[0].writes) for call in entries.call_args_list] == [3, 1]


@pytest.mark.parametrize("replayed", [False, True])
@pytest.mark.patches
@on_loop
async def test_a_response_precedes_the_events_of_later_writes_in_its_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replayed: bool
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        first, client, last = [await FakeClient(server).connect() for _ in range(3)]
        await client.call(zk.add_persistent_watch("/", recursive=True))
        if replayed:
            monkeypatch.setattr(write_txn, "CHANGES_MAX", 1)
            slice_finely(monkeypatch)
        for number, flags in enumerate((0, -1), 2):
            first.pipeline(zk.create(f"/before{number}"))
            client.pipeline(zk.create("/own", flags=flags))
            last.pipeline(zk.create(f"/after{number}"))
            received = await client.receive(3 if flags else 4)
            assert [each.xid if each.xid > 0 else event_of(each)[1] for each in received] == [
                f"/before{number}",
                *([] if flags else ["/own"]),
                number,
                f"/after{number}",
            ]


@pytest.mark.integration
@pytest.mark.patches
@on_loop
async def test_a_session_lives_while_its_backlog_is_processed_and_no_longer(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        node = node_of(server.tree)
        client = await FakeClient(server).connect(4000)
        await client.call(zk.create("/lock", b"", zk.EPHEMERAL))
        write = node.write

        def slow_write(*arguments: Any) -> None:
            asyncio.get_running_loop().call_later(0.5, write, *arguments)

        began = node.clock()
        with patch.object(node, "write", slow_write):
            client.pipeline(*[zk.set_data("/lock", b""), zk.get_data("/lock")] * 20)
            assert not any(each.error for each in await client.receive(40))
        done = node.clock()
        assert done - began > 9

        async def is_released() -> bool:
            return await server.tree.read(lambda view: view.get("/lock")) is None

        await until_async(is_released, timeout_s=30)
        assert 3.5 < node.clock() - done < 7


@on_loop
async def test_a_backlog_does_not_keep_a_client_that_stops_reading_alive(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect(4000)
        client.session.pause_writing()
        client.pipeline(*[zk.PING] * pipeline.MAX_QUEUED_REQUESTS)
        await until_async(lambda: not node_of(server.tree).machine.leases, timeout_s=30)
        assert client.closed


@on_loop
async def test_pipelined_writes_survive_a_leader_change_without_gaps(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, (leader, follower, _)):
        client = await FakeClient(follower).connect()
        await client.call(zk.create("/a"))
        nodes.network.isolate(node_of(leader.tree).member_id)
        for version in range(300):
            client.pipeline(zk.set_data("/a", b"", version))
            if version % 10 == 0:
                await asyncio.sleep(0.1)
        replies = await client.receive(300)
        assert [each.stat().version for each in replies] == list(range(1, 301))


@on_loop
async def test_a_session_leaves_a_partitioned_member_in_time(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, (leader, first, second)):
        old = await FakeClient(first).connect(4000)
        await old.call(zk.create("/lock", b"", zk.EPHEMERAL))
        nodes.network.isolate(node_of(first.tree).member_id)
        began = node_of(first.tree).clock()
        old.pipeline(zk.create("/late"))
        await until_async(lambda: old.closed)
        assert node_of(first.tree).clock() - began < 3.5
        assert not old.frames

        new = await FakeClient(second).connect(4000, old.connected)
        assert new.connected == old.connected
        nodes.network.cuts.clear()
        for _ in range(5):
            await asyncio.sleep(1.3)
            await new.call(zk.PING)
        assert (await new.call(zk.get_data("/lock"))).error == 0
        assert (await new.call(zk.get_data("/late"))).error == zk.NO_NODE

        # Moving closes the previous connection, and a wrong password does not.
        wrong = old.connected._replace(password=bytes(16))
        assert (await FakeClient(leader).connect(4000, wrong)).connected.timeout_ms == 0
        assert not new.closed
        await FakeClient(leader).connect(4000, old.connected)
        await until_async(lambda: new.closed, timeout_s=1)


@on_loop
async def test_expiry_deletes_ephemeral_nodes_in_one_revision(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        owner = await FakeClient(server).connect(1)
        assert owner.connected.timeout_ms == 4000
        watcher = await FakeClient(server).connect(10**6)
        assert watcher.connected.timeout_ms == 40_000
        for path in ("/x", "/y"):
            await owner.call(zk.create(path, b"", zk.EPHEMERAL))
            await watcher.call(zk.get_data(path, watch=True))
        began = node_of(server.tree).clock()
        x, y = await watcher.receive(2)
        assert node_of(server.tree).clock() - began > 3.5
        assert (event_of(x), event_of(y)) == ((zk.DELETED, "/x"), (zk.DELETED, "/y"))
        assert x.zxid == y.zxid
        assert owner.closed
        assert (await FakeClient(server).connect(4000, owner.connected)).connected.timeout_ms == 0
        assert server.watches.count == 0

        ahead = await FakeClient(server).connect(last_zxid=10**9)
        assert ahead.closed
        assert not hasattr(ahead, "connected")


@on_loop
async def test_containers_and_ttl_nodes_are_reaped(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        tree = server.tree
        await tree.write([Create(path, flags=CreateMode.CONTAINER) for path in ("/new", "/used")])
        await tree.write([Create("/used/a"), Delete("/used/a")])
        await tree.write([Create("/ttl", flags=CreateMode.TTL, ttl_ms=1)])
        await asyncio.sleep(SCAN_INTERVAL_S - 1)
        await until_async(
            lambda: tree.read(lambda view: not (view.get("/used") or view.get("/ttl"))),
            timeout_s=30,
        )
        assert await tree.read(lambda view: view.get("/new"))


@pytest.mark.patches
@on_loop
async def test_ephemeral_nodes_do_not_wait_for_the_cleanup_of_containers(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        tree = server.tree
        owner, successor = [await FakeClient(server).connect(40_000) for _ in range(2)]
        await owner.call(zk.create("/leader", b"", zk.EPHEMERAL))
        await successor.call(zk.get_data("/leader", watch=True))
        await tree.write([Create("/c", flags=CreateMode.CONTAINER), Create("/c/a"), Delete("/c/a")])
        with patch.object(tree, "write", Mock(return_value=asyncio.Future())) as endless_cleanup:
            await until_async(lambda: endless_cleanup.called, timeout_s=30)
            revoke = rpc_pb2.LeaseRevokeRequest(ID=owner.connected.session)
            await node_of(tree).write_async(CommandKind.LEASE_REVOKE, revoke.SerializeToString())
            assert event_of((await successor.receive(1))[0]) == (zk.DELETED, "/leader")


@pytest.mark.patches
@on_loop
async def test_events_of_a_large_commit_precede_its_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        await client.call(zk.get_children("/", watch=True))
        monkeypatch.setattr(write_txn, "CHANGES_MAX", 1)
        client.pipeline(zk.multi(zk.create(f"/{n}") for n in range(5)), zk.get_children("/"))
        event, _, listing = await client.receive(3)
        assert event_of(event) == (zk.CHILDREN_CHANGED, "/")
        assert len(listing.texts()) == 6


@pytest.mark.patches
@on_loop
async def test_a_large_commit_at_the_end_of_a_replay_is_published_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        tree, client = server.tree, await FakeClient(server).connect()
        await client.call(zk.add_persistent_watch("/", recursive=True))
        monkeypatch.setattr(write_txn, "CHANGES_MAX", 1)
        slice_finely(monkeypatch)
        paths = ["/a", "/b", "/c"]
        unwritten, source = paths[1:], node_of(tree).kv._source
        read, commits = source.read, []

        async def commit_then_end(done: Any, *outcome: Any) -> None:
            if unwritten:
                await tree.write([Create(unwritten.pop(0))])
            done(*outcome)

        def read_then_commit(start: Any, done: Any) -> None:
            read(start, lambda *it: commits.append(asyncio.create_task(commit_then_end(done, *it))))

        with patch.object(source, "read", read_then_commit):
            await tree.write([Create(paths[0])])
            assert [event_of(each)[1] for each in await client.receive(3)] == paths
            assert (await client.call(zk.get_data(paths[-1]))).error == 0


@pytest.mark.parametrize("key", [b"/other", Keys(PREFIX).node("/busy")])
@pytest.mark.patches
@on_loop
async def test_steady_writes_do_not_keep_the_tree_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: bytes
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        tree, (watcher, reader) = server.tree, [await FakeClient(server).connect() for _ in "ab"]
        await watcher.call(zk.add_persistent_watch("/", recursive=True))
        slice_finely(monkeypatch)
        monkeypatch.setattr("kvstore.extensions.zookeeper.tree._WATCHED_CHANGES_MAX", 2)
        put, puts = rpc_pb2.PutRequest(key=key).SerializeToString(), 0
        committed, applied = Mock(), Mock()
        runtime_of(node_of(tree)).core.observers.subscribe(committed)

        multi = asyncio.create_task(tree.write([Create(f"/{n}") for n in range(20)]))
        while not reader.frames:
            assert committed.call_count < 100
            while puts < applied.call_count + 16:
                node_of(tree).write(CommandKind.PUT, put, applied)
                puts += 1
            if multi.done() and not reader.session.queued:
                reader.pipeline(zk.get_data("/19"))
            await asyncio.sleep(0)
        assert (await reader.receive(1))[0].error == 0
        events = await watcher.receive(20 if key == b"/other" else 20 + puts)
        assert [each.zxid for each in events] == sorted(each.zxid for each in events)
        assert not (await watcher.call(zk.get_data("/19"))).error


@pytest.mark.patches
@on_loop
async def test_sessions_get_as_much_time_as_a_replay_took(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        tree, watcher = server.tree, await FakeClient(server).connect()
        await watcher.call(zk.add_persistent_watch("/", recursive=True))
        slice_finely(monkeypatch)
        monkeypatch.setattr("kvstore.extensions.zookeeper.tree._WATCHED_CHANGES_MAX", 2)
        # The last commit would hold the event loop for too long.
        commits = (0, 20, True), (0.5, 20, False), (1, 20, True), (0.5, 1_100, True)
        for pause_s, nodes, is_replayed in commits:
            await asyncio.sleep(pause_s)
            await tree.write([Create("/", flags=CreateMode.PERSISTENT_SEQUENTIAL)] * nodes)
            assert tree.behind == is_replayed
            tree._indexer.behind_since -= 1  # A replay takes no simulated time.
            await watcher.receive(nodes)


@pytest.mark.parametrize("closes", [False, True])
@on_loop
async def test_a_queued_close_outlives_its_connection(tmp_path: Path, closes: bool) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect(40_000)
        await client.call(zk.create("/lock", b"", zk.EPHEMERAL))
        client.pipeline(zk.create("/a"), zk.CLOSE if closes else zk.PING)
        client.session.connection_lost()
        await asyncio.sleep(1)
        lock, written = await server.tree.read(lambda view: (view.get("/lock"), view.get("/a")))
        assert written and (lock is None) == closes


@pytest.mark.parametrize("changed", [False, True])
@pytest.mark.patches
@on_loop
async def test_a_long_listing_yields_and_loses_no_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, changed: bool
) -> None:
    monkeypatch.setattr(reads, "_SLICE_NAMES", 1)
    async with serving(tmp_path, "a") as (_, (server,)):
        tree, scan = server.tree, server.tree.scan

        async def slow_scan(job: Callable[[TreeView], Job[object]], **options: int) -> object:
            result = await scan(job, **options)
            if changed and "copies" in options:
                await tree.write([Create("/a/late")])
            return result

        client = await FakeClient(server).connect()
        zxid = (await tree.write([Create("/a"), *[Create("/a/", flags=2)] * 5])).zxid
        await client.call(zk.add_persistent_watch("/a/late"))
        with monkeypatch.context() as context:
            context.setattr(tree, "scan", slow_scan)
            listing = await client.call(zk.get_children("/a", watch=True))
        assert (listing.zxid, len(listing.texts()), listing.stat().pzxid) == (zxid, 5, zxid)
        if not changed:
            assert not client.frames
            await tree.write([Create("/a/late")])
        events = [event_of(each) for each in await client.receive(2)]
        assert events == [(zk.CREATED, "/a/late"), (zk.CHILDREN_CHANGED, "/a")]
        assert server.watches.count == 1


@pytest.mark.patches
@on_loop
async def test_watches_are_restored_in_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "_SLICE_PATHS", 2)
    monkeypatch.setattr("kvstore.extensions.zookeeper.session.MAX_STEP_REQUESTS", 1)
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        zxid = (await server.tree.write([Create(path) for path in ("/a", "/b", "/c")])).zxid
        client.pipeline(zk.set_watches(zxid, ["/a", "/b", "/c"], ["/a", "/gone"]), zk.PING)
        assert server.watches.count <= 2
        event, *responses = await client.receive(3)
        assert event_of(event) == (zk.DELETED, "/gone")
        assert [each.xid for each in responses] == [1, 2]
        assert server.watches.count == 3


@on_loop
async def test_writes_that_exceed_an_entry_continue_in_the_next(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        acl = (Acl(31, "world", "anyone"), Acl(1, "digest", "u:" + "x" * 10**6))
        await server.tree.write([Create("/a", acl=acl)])
        client = await FakeClient(server).connect()
        client.pipeline(*[zk.set_data("/a", b"", version) for version in range(20)])
        assert [each.stat().version for each in await client.receive(20)] == list(range(1, 21))


@on_loop
async def test_a_member_with_another_prefix_does_not_report_an_expiry(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        other = ZooKeeperServer(context_of(node_of(server.tree)), b"/other/")
        other.start()
        moved = await FakeClient(other).connect(resume=client.connected)
        await other.stop()
        assert not hasattr(moved, "connected")
        assert "the same --zookeeper-prefix" in caplog.text


@pytest.mark.parametrize("compacted", [False, True])
@on_loop
async def test_watches_survive_a_snapshot(tmp_path: Path, compacted: bool) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, (leader, follower, other)):
        client = await FakeClient(follower).connect()
        await client.call(zk.create("/a"))
        seen = (await client.call(zk.get_data("/a", watch=True))).zxid
        nodes.network.isolate(node_of(follower.tree).member_id)
        await leader.tree.write([Delete("/a")])
        await leader.tree.write([Create("/b")])
        if compacted:
            request = rpc_pb2.CompactionRequest(revision=leader.tree.revision)
            await node_of(leader.tree).write_async(CommandKind.COMPACT, request.SerializeToString())
        await forget_logs(node_of(leader.tree), node_of(other.tree))
        nodes.network.cuts.clear()
        if compacted:
            await until_async(lambda: client.closed)
            client = await FakeClient(follower).connect(resume=client.connected, last_zxid=seen)
            client.pipeline(zk.set_watches(seen, ["/a"], []))
        assert event_of((await client.receive(1))[0]) == (zk.DELETED, "/a")
        assert nodes.network.snapshots


@on_loop
async def test_a_client_causes_no_write_before_its_login(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (nodes, (server,)):
        client = FakeClient(server)
        client.may_read = client.may_write = False
        await client.connect()
        assert (await client.call(zk.get_data("/"))).error == -102
        assert (await client.call(zk.create("/a"))).error == -102
        assert not nodes.by_name["a"].machine.leases
        client.may_read = client.may_write = True
        await client.call(struct.pack(">iii6si3s", 100, 0, 6, b"digest", 3, b"a:b"))
        assert (await client.call(zk.create("/a", b"", zk.EPHEMERAL))).error == 0
        assert list(nodes.by_name["a"].machine.leases) == [client.connected.session]


async def resume_before_login(
    server: ZooKeeperServer, session: zk.Connected, timeout_ms: int = 4000
) -> FakeClient:
    client = FakeClient(server)
    client.may_read = client.may_write = False
    return await client.connect(timeout_ms, session)


@on_loop
async def test_a_late_resume_renews_the_session_at_its_login(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect(4000)
        session = client.connected
        for _ in range(3):
            for delay_s in (3, 0.8):  # The first connection is lost before its login.
                client.session.connection_lost()
                await asyncio.sleep(delay_s)
                client = await resume_before_login(server, session, 9000)
                assert client.connected == session
            await asyncio.sleep(0.5)
            client.may_read = client.may_write = True
            assert (await client.call(zk.add_auth("a:b"))).error == 0
            assert (await client.call(zk.get_data("/"))).error == 0


@pytest.mark.parametrize(
    ("first", "error"), [(zk.PING, 0), (zk.get_data("/"), -102), (zk.create("/a"), -102)]
)
@on_loop
async def test_requests_may_precede_the_login_of_a_resumed_connection(
    tmp_path: Path, first: bytes, error: int
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        owner = await FakeClient(server).connect(4000)
        client = await resume_before_login(server, owner.connected)
        client.pipeline(first)
        assert not client.closed
        assert (await client.receive(1))[0].error == error
        assert not owner.closed
        client.may_read = client.may_write = True
        assert (await client.call(zk.add_auth("a:b"))).error == 0
        assert (await client.call(zk.create("/a"))).error == 0
        assert owner.closed


@on_loop
async def test_requests_without_a_login_do_not_extend_a_resumed_connection(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        session = (await FakeClient(server).connect(4000)).connected
        client = await resume_before_login(server, session)
        for _ in range(2):
            await asyncio.sleep(1.2)
            assert (await client.call(zk.PING)).error == 0
        await asyncio.sleep(0.3)
        client.pipeline(zk.PING)
        assert client.closed and not client.frames
        assert session.session in node_of(server.tree).machine.leases


@on_loop
async def test_closing_a_resumed_session_requires_a_login(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        owner = await FakeClient(server).connect(4000)
        client = await resume_before_login(server, owner.connected)
        assert (await client.call(zk.add_auth("a:wrong"))).error == 0
        assert (await client.call(zk.CLOSE)).error == -102
        assert client.closed
        assert (await owner.call(zk.create("/a"))).error == 0


@pytest.mark.parametrize("revoked", [False, True])
@on_loop
async def test_a_connection_that_awaits_its_login_does_not_outlive_its_session(
    tmp_path: Path, revoked: bool
) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        owner = await FakeClient(server).connect(4000)
        client = await resume_before_login(server, owner.connected)
        if revoked:
            await owner.call(zk.CLOSE)
            client.pipeline(zk.add_auth("a:b"))
        else:
            await asyncio.sleep(3)
        assert client.closed and not client.frames


@pytest.mark.parametrize("may_read", [False, True])
@on_loop
async def test_resuming_without_permission_does_not_extend_a_lock(
    tmp_path: Path, may_read: bool
) -> None:
    async with serving(tmp_path, "a", "b", "c") as (_, servers):
        node = node_of(servers[0].tree)
        client = await FakeClient(servers[0]).connect(4000)
        session = client.connected
        assert (await client.call(zk.create("/lock", b"", zk.EPHEMERAL))).error == 0
        client.session.connection_lost()
        began, clients = node.clock(), []
        for server in cycle(servers):
            if session.session not in node.machine.leases:
                break
            assert node.clock() - began < 5.6  # The lease's TTL is 5 s.
            clients.append(client := FakeClient(server))
            client.may_read, client.may_write = may_read, False
            await client.connect(4000, session)
            await asyncio.sleep(0.1)
        assert clients[0].connected == session
        assert all(each.closed for each in clients)
        assert (await resume_before_login(servers[0], session)).connected.timeout_ms == 0


@on_loop
async def test_a_reader_resumes_a_session_without_ephemeral_nodes(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect(4000)
        session = client.connected
        for _ in range(3):
            client.session.connection_lost()
            await asyncio.sleep(3.5)
            client = FakeClient(server)
            client.may_write = False
            assert (await client.connect(4000, session)).connected == session


@pytest.mark.integration
@on_loop
async def test_a_new_leader_restarts_the_time_for_a_login(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, (leader, follower, _)):
        session = (await FakeClient(leader).connect(4000)).connected
        # The lease's TTL is 5 s.
        for delay_s, accepted in ((0, True), (3.8, True), (0.4, False)):
            await asyncio.sleep(delay_s)
            assert (await resume_before_login(leader, session)).closed != accepted
        await nodes.have_lead(node_of(follower.tree))
        await nodes.leader_of_all()
        assert not (await resume_before_login(leader, session)).closed


@pytest.mark.patches
@on_loop
async def test_a_client_that_does_not_read_is_paused_and_then_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "MAX_QUEUED_REQUESTS", 4)
    monkeypatch.setattr(pipeline, "MAX_UNREAD_EVENT_BYTES", 10)
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        client.session.pause_writing()
        client.pipeline(*[zk.add_persistent_watch("/a")] * 4)
        await asyncio.sleep(0.1)
        assert client.paused
        assert not client.frames
        client.session.resume_writing()
        await client.receive(4)
        assert not client.paused
        client.session.pause_writing()
        await server.tree.write([Create("/a")])
        assert client.closed
        assert not server.connections
        assert server.watches.count == 0


@on_loop
async def test_a_session_lasts_its_timeout_after_a_reconnect_or_a_request(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect(4000)
        first = client.connected
        for ping in (False, False, True, True):
            if ping:
                await asyncio.sleep(3)
                await client.call(zk.PING)
            client.session.connection_lost()
            await asyncio.sleep(3.5)
            client = await FakeClient(server).connect(4000, first)
            assert client.connected == first


@pytest.mark.integration
@pytest.mark.parametrize("partitioned", [False, True])
@on_loop
async def test_a_late_request_is_answered_only_if_it_renews_the_session(
    tmp_path: Path, partitioned: bool
) -> None:
    async with serving(tmp_path, "a", "b", "c") as (nodes, (_, follower, _)):
        client = await FakeClient(follower).connect(10_000)
        await asyncio.sleep(9)
        if partitioned:
            nodes.network.isolate(node_of(follower.tree).member_id)
        client.pipeline(zk.PING, zk.get_data("/"))
        await until_async(lambda: client.closed or len(client.frames) == 2, timeout_s=3)
        assert (client.closed, len(client.frames)) == ((True, 0) if partitioned else (False, 2))
        if not partitioned:
            client.frames.clear()
            await asyncio.sleep(9)
            assert (await client.call(zk.create("/lock", b"", zk.EPHEMERAL))).error == 0
            await until_async(lambda: not node_of(follower.tree).machine.leases, timeout_s=13)


@on_loop
async def test_a_late_close_takes_effect_if_the_client_disconnects_at_once(tmp_path: Path) -> None:
    async with serving(tmp_path, "a", "b", "c") as (_, (_, follower, _)):
        client = await FakeClient(follower).connect(10_000)
        await asyncio.sleep(7.5)
        assert client.connected.session in node_of(follower.tree).machine.leases
        client.pipeline(zk.CLOSE)
        client.session.connection_lost()
        await until_async(lambda: not node_of(follower.tree).machine.leases, timeout_s=2)


@on_loop
async def test_recursive_watches_respect_acls_and_can_be_removed(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        await client.call(struct.pack(">ii1si", 106, 1, b"/", 1))
        await server.tree.write(
            [Create("/a"), Create("/a/secret", acl=(Acl(31, "ip", "10.0.0.1"),))]
        )
        await server.tree.write([Delete("/a/secret"), Create("/a/b")])
        events = [event_of(each) for each in await client.receive(2)]
        assert events == [(zk.CREATED, "/a"), (zk.CREATED, "/a/b")]
        await server.tree.write([SetAcl("/a", (Acl(31, "ip", "10.0.0.1"),))])
        await server.tree.write([SetData("/a", b"hidden")])
        await server.tree.write([SetAcl("/a", OPEN_ACL)])
        assert not client.frames
        await server.tree.write([SetData("/a", b"visible")])
        assert event_of((await client.receive(1))[0]) == (zk.DATA_CHANGED, "/a")
        remove = struct.pack(">ii1si", 18, 1, b"/", 5)
        assert [(await client.call(remove)).error for _ in range(2)] == [0, -121]
        await server.tree.write([Delete("/a/b")])
        assert not client.frames


@on_loop
async def test_only_the_response_to_a_single_request_is_flushed_at_once(tmp_path: Path) -> None:
    async with serving(tmp_path, "a") as (_, (server,)):
        client = await FakeClient(server).connect()
        with patch.object(client, "send_now", wraps=client.send_now) as send_now:
            await client.call(zk.create("/a"))
            await client.call(zk.get_data("/a"))
            assert send_now.call_count == 2
            client.pipeline(zk.set_data("/a", b""), zk.get_data("/a"))
            await client.receive(2)
            assert send_now.call_count == 2
