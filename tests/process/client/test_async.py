"""The asyncio client against a real server."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvstore.client import (
    AsyncClient,
    ClientClosedError,
    ConnectError,
    ElectionError,
    KvError,
    LeaseNotFoundError,
    LockTimeoutError,
    Outcome,
    Put,
    Version,
    WatchCompacted,
)
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.process.client.test_kv import unread_bytes
from tests.support.event_loops import in_real_time
from tests.support.ports import free_ports
from tests.support.time_limits import until_async, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]
cluster = cluster_fixture(1)

with_grpcio = in_real_time("the server is a process, and the client uses grpcio")


@asynccontextmanager
async def connected(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    """Yields a client of an empty store, and then asserts that no client task remains."""
    async with AsyncClient(cluster.endpoints) as client:
        await client.delete_prefix("")
        yield client
    assert not [each for each in asyncio.all_tasks() if each.get_name().startswith("kvstore")]


@with_grpcio
async def test_keys_and_transactions(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        assert await client.get("k") is None
        await client.put("k", "v")
        found = await client.get("k")
        assert found is not None
        assert found.value == b"v"
        txn = client.txn().when(Version("n") == 0).then(Put("n", "1"))
        assert (await txn.commit()).succeeded
        await asyncio.gather(*(client.put(f"p/{i}", "") for i in range(50)))
        assert len([kv async for kv in client.scan("p/", page=20)]) == 50
        assert (await client.delete_prefix("p/")).deleted == 50
        assert (await client.health()).healthy
        assert len((await client.member_list()).members) == 1


@with_grpcio
async def test_errors(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        with pytest.raises(LeaseNotFoundError) as caught:
            await client.put("k", "v", lease=77)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        async with AsyncClient(f"127.0.0.1:{free_ports(1)[0]}") as unreachable:
            with pytest.raises(ConnectError):
                await unreachable.get("k", timeout=2)
            with pytest.raises(ConnectError):
                await unreachable.watch("k", timeout=2)
        with pytest.raises(ClientClosedError):
            await unreachable.get("k")


@with_grpcio
async def test_close_fails_in_flight_calls(cluster: Cluster) -> None:
    async with connected(cluster):
        other = AsyncClient(cluster.endpoints)
        await other.get("k")
        cluster.servers[0].freeze()
        try:
            before = unread_bytes(cluster.servers[0])
            pending = asyncio.create_task(other.put("k", "v" * 1000))
            await until_async(
                lambda: unread_bytes(cluster.servers[0]) > before + 1000, "the request is sent"
            )
            await other.close()
            with pytest.raises(ClientClosedError) as caught:
                await pending
            assert caught.value.outcome is Outcome.UNKNOWN
        finally:
            cluster.servers[0].thaw()


@with_grpcio
async def test_watch(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        async with client.watch("w/", prefix=True) as watch:
            first = (await client.put("w/1", "a")).header.revision
            response = await watch.get(within_s(5))
            assert response is not None
            assert response.revision == first
            assert await watch.get(0.05) is None
            # A canceled read loses no events.
            reading = asyncio.create_task(anext(watch))
            await asyncio.sleep(0.01)
            reading.cancel()
            await client.put("w/2", "b")
            assert (await anext(watch)).events[0].kv.value == b"b"
            # Neither does leaving a loop in the middle of a revision.
            await client.txn().then(Put("w/3"), Put("w/4"), Put("w/5")).commit()
            keys = [(await anext(watch.events())).kv.key for _ in range(3)]
            assert keys == [b"w/3", b"w/4", b"w/5"]
            await watch.cancel()
            assert [each async for each in watch] == []
        last = (await client.put("w/3", "c")).header.revision
        await client.compact(last)
        with pytest.raises(WatchCompacted) as caught:
            async for _ in client.watch("w/1", start_revision=first):
                pass
        assert caught.value.compact_revision == last


@with_grpcio
async def test_watch_has_no_gaps_or_duplicates_when_the_server_is_killed(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        server = cluster.servers[0]
        watch = await client.watch("n")
        stop = asyncio.Event()
        written = 0

        async def write() -> None:
            nonlocal written
            while not stop.is_set():
                try:
                    await client.put("n", "", timeout=2)
                    written += 1
                except KvError:
                    continue

        async def write_more() -> None:
            enough = written + 10
            await until_async(lambda: written >= enough, "more writes")

        writer = asyncio.create_task(write())
        await write_more()
        server.kill()
        await asyncio.sleep(0.1)
        server.start()
        await write_more()
        stop.set()
        await writer
        found = await client.get("n")
        assert found is not None
        revisions: list[int] = []
        while not revisions or revisions[-1] < found.mod_revision:
            response = await watch.get(within_s(10))
            assert response is not None
            revisions += [each.kv.mod_revision for each in response.events]
        assert revisions == list(range(revisions[0], found.mod_revision + 1))
        await watch.cancel()


@with_grpcio
async def test_a_slow_reader_loses_nothing(cluster: Cluster) -> None:
    async with connected(cluster) as client, client.watch("s") as watch:
        for i in range(100):
            await client.put("s", str(i))
        assert len(watch._ready) <= 64
        values: list[int] = []
        while len(values) < 100:
            response = await watch.get(within_s(5))
            assert response is not None
            values += [int(each.kv.value) for each in response.events]
        assert values == list(range(100))


@with_grpcio
async def test_leases(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        async with client.lease(3) as lease:
            await client.put("k", "", lease=lease.id)
            await asyncio.sleep(4.5)
            assert await client.get("k") is not None
            assert not lease.lost
            assert await lease.refresh() == lease.ttl_s
        assert await client.get("k") is None
        lost = await client.lease(3)
        called = asyncio.Event()
        lost.on_lost(called.set)
        await client.lease_revoke(lost.id)
        assert await lost.wait_lost(within_s(2))
        assert called.is_set()
        with pytest.raises(LeaseNotFoundError):
            await client.keep_alive(lost.id)


@with_grpcio
async def test_lock(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        inside = 0
        tokens: list[int] = []

        async def work() -> None:
            nonlocal inside
            async with client.lock("l", ttl=5) as lock:
                inside += 1
                assert inside == 1
                tokens.append(lock.token)
                await asyncio.sleep(0.01)
                inside -= 1

        await asyncio.gather(*(work() for _ in range(10)))
        assert tokens == sorted(set(tokens))
        async with client.lock("l", ttl=5) as lock:
            # A canceled waiter leaves the queue.
            now = (await client.get_prefix("l/")).header.revision
            waiting = asyncio.create_task(client.lock("l", ttl=5).acquire())
            async with client.watch("l/", prefix=True, start_revision=now + 1) as queue:
                await anext(queue)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert (await client.get_prefix("l/")).count == 1
            with pytest.raises(LockTimeoutError):
                await client.lock("l", ttl=5).acquire(0.1)
            assert lock.held


@with_grpcio
async def test_election(cluster: Cluster) -> None:
    async with connected(cluster) as client:
        election = client.election("e")
        with pytest.raises(ElectionError):
            await election.leader()
        seen: list[bytes] = []
        started = asyncio.Event()

        async def observe() -> None:
            async for kv in election.observe():
                seen.append(kv.value)
                started.set()
                if kv.value == b"end":
                    return

        observer = asyncio.create_task(observe())
        async with await election.campaign("a", ttl=5) as leadership:
            assert (await election.leader()).create_revision == leadership.token
            await started.wait()
            await leadership.proclaim("end")
            await observer
        assert seen == [b"a", b"end"]


@with_grpcio
async def test_snapshot(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncing: list[threading.Thread] = []
    monkeypatch.setattr(os, "fsync", lambda _: syncing.append(threading.current_thread()))

    async with connected(cluster) as client:
        info = await client.snapshot(tmp_path / "snap.db")
        assert (tmp_path / "snap.db").stat().st_size == info.size_bytes
    # An fsync of gigabytes on the event loop would block lease renewals.
    assert syncing[0] is not threading.main_thread()


@with_grpcio
async def test_no_thread_is_started_by_the_client(cluster: Cluster) -> None:
    before = set(threading.enumerate())

    async with connected(cluster) as client:
        await client.get("k")
        new = set(threading.enumerate()) - before
        assert not [each for each in new if each.name.startswith("kvstore")]
