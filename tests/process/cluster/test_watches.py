"""Watches on a real cluster have no gaps: many, slow or resumed, across leaders and snapshots."""

from __future__ import annotations

import asyncio
import queue
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.support.event_loops import in_real_time
from tests.support.faults.attacks import Bystander, p99_s, rss_mib
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.traffic import leader_of, metric
from tests.unit.frontends.grpc.client import Bidi, Client, create

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

WATCH = "/etcdserverpb.Watch/Watch"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("watches")
    flags = ("--snapshot-count=200", "--snapshot-catchup-entries=200", *STABLE_LEADER)
    with make_cluster(directory, size=3, extra=flags) as cluster:
        yield cluster


@pytest.fixture
def leader(cluster: Cluster) -> Server:
    for server in cluster.servers:
        if not server.running:
            server.start()
    return leader_of(cluster)


def channel(server: Server, *more: tuple[str, int]) -> grpc.Channel:
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]
    return grpc.insecure_channel(server.endpoint, options=[*options, *more])


def followers(cluster: Cluster, leader: Server) -> list[Server]:
    return [server for server in cluster.servers if server is not leader]


class ResumingWatcher:
    """Watches a prefix, fails over between members, and records the events in order."""

    def __init__(self, servers: list[Server], prefix: bytes) -> None:
        self.seen: list[tuple[int, bytes, bytes]] = []
        self.resumed = 0
        self._servers = servers
        self._range = (prefix, prefix[:-1] + bytes((prefix[-1] + 1,)))
        self._stopping = threading.Event()
        self._next = 0
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        turn = 0
        while not self._stopping.is_set():
            server = self._servers[turn % len(self._servers)]
            turn += 1
            with channel(server) as connection:
                stream = Client(connection).watch_stream()
                stream.send(create(*self._range, start_revision=self._next))
                try:
                    self._take(stream)
                except grpc.RpcError:
                    self.resumed += 1
                    time.sleep(0.05)
                stream.cancel()

    def _take(self, stream: Bidi) -> None:
        while not self._stopping.is_set():
            try:
                response = stream.receive(0.2)
            except queue.Empty:
                continue
            assert not response.canceled, response
            if response.created and not self._next:
                self._next = response.header.revision + 1
            for event in response.events:
                self.seen.append((event.kv.mod_revision, event.kv.key, event.kv.value))
                self._next = event.kv.mod_revision + 1

    def __enter__(self) -> ResumingWatcher:
        self._thread.start()
        until(lambda: self._next, "the watch is created")
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()


def history(rpc: Rpc, prefix: str, first: int, last: int) -> list[tuple[int, bytes, bytes]]:
    """Returns the events under `prefix` from revision `first` to `last`, using a single replay."""
    stream = Client(rpc.channel).watch_stream()
    end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    stream.send(create(prefix.encode(), end.encode(), start_revision=first))
    found: list[tuple[int, bytes, bytes]] = []
    while not found or found[-1][0] < last:
        found += [
            (event.kv.mod_revision, event.kv.key, event.kv.value)
            for event in stream.receive(10).events
        ]
    stream.cancel()
    return found


def test_two_hundred_watchers_on_one_stream(cluster: Cluster, leader: Server) -> None:
    for server in cluster.servers:
        # A watch starts at the member's own revision, so let it apply the previous round's put.
        with Rpc(server.endpoint) as own:
            own.get("many/42")
        with channel(server) as connection, Rpc(leader.endpoint) as rpc:
            client = Client(connection)
            stream = client.watch_stream()
            for number in range(200):
                # Half watch the same prefix, and the other half one key each.
                stream.send(
                    create(b"many/", b"many0") if number % 2 else create(b"many/%d" % number)
                )
            ids = {stream.receive().watch_id for _ in range(200)}
            assert ids == set(range(200))
            revision = rpc.put("many/42", "x").header.revision
            got = [stream.receive() for _ in range(101)]
            assert {r.watch_id for r in got} == {42, *range(1, 200, 2)}
            assert {r.events[0].kv.mod_revision for r in got} == {revision}
            assert stream.receives_nothing(0.1)
            stream.cancel()


@pytest.mark.parametrize(
    ("streams", "puts"), [(6, 40), pytest.param(50, 200, marks=pytest.mark.nightly)]
)
@in_real_time("the members are processes")
async def test_concurrent_streams_each_see_everything(
    cluster: Cluster, leader: Server, streams: int, puts: int
) -> None:
    async def watch(server: Server, ready: asyncio.Semaphore) -> list[int]:
        async with grpc.aio.insecure_channel(server.endpoint) as connection:
            call = connection.stream_stream(WATCH)()
            await call.write(create(b"each/", b"each0").SerializeToString())
            rpc_pb2.WatchResponse.FromString(await call.read())
            ready.release()
            seen: list[int] = []
            while len(seen) < puts:
                response = rpc_pb2.WatchResponse.FromString(await call.read())
                seen += [event.kv.mod_revision for event in response.events]
            call.cancel()
            return seen

    async def put_all() -> list[int]:
        async with grpc.aio.insecure_channel(leader.endpoint) as connection:
            put = connection.unary_unary("/etcdserverpb.KV/Put")

            async def one(number: int) -> int:
                request = rpc_pb2.PutRequest(key=b"each/%d" % number)
                response = await put(request.SerializeToString(), timeout=10)
                revision: int = rpc_pb2.PutResponse.FromString(response).header.revision
                return revision

            return sorted(await asyncio.gather(*(one(number) for number in range(puts))))

    ready = asyncio.Semaphore(0)
    tasks = [
        asyncio.create_task(watch(cluster.servers[number % 3], ready)) for number in range(streams)
    ]
    for _ in tasks:
        await ready.acquire()
    revisions = await put_all()
    for seen in await asyncio.wait_for(asyncio.gather(*tasks), within_s(20)):
        assert seen == revisions


@pytest.mark.parametrize(
    ("events", "value_bytes"), [(200, 5_000), pytest.param(400, 50_000, marks=pytest.mark.nightly)]
)
def test_slow_reader_loses_nothing_and_does_not_delay_others(
    tmp_path: Path, events: int, value_bytes: int
) -> None:
    """The events exceed a stalled stream's queue and flow control window."""
    fixed_window = ("grpc.http2.bdp_probe", 0)
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        value = bytes(value_bytes)
        with (
            channel(server, fixed_window) as slow,
            channel(server) as quick,
            Rpc(server.endpoint) as rpc,
        ):
            held = threading.Event()
            sleeper = slow.stream_stream(WATCH)(requests(create(b"s/", b"s0"), held))
            assert rpc_pb2.WatchResponse.FromString(next(sleeper)).created
            stream = Client(quick).watch_stream()
            stream.send(create(b"s/", b"s0"))
            assert stream.receive().created
            before = rss_mib(server)
            delays = []
            for number in range(events):
                began = time.monotonic()
                revision = rpc.put(f"s/{number}", value).header.revision
                response = stream.receive()
                delays.append(time.monotonic() - began)
                assert response.events[0].kv.mod_revision == revision
            grown = rss_mib(server) - before
            print(f"p99 {p99_s(delays) * 1000:.0f} ms, memory {grown:+.0f} MiB")
            assert p99_s(delays) < within_s(0.3)
            assert slow_watchers(server) == 1
            # Only the slow reader's 128 responses and socket buffers are retained.
            assert grown < 60
            keys = []
            while len(keys) < events:
                response = rpc_pb2.WatchResponse.FromString(next(sleeper))
                keys += [event.kv.key for event in response.events]
            assert keys == [b"s/%d" % number for number in range(events)]
            held.set()


def slow_watchers(server: Server) -> int:
    """Returns the number of lagging watchers."""
    return int(metric(server.http, "etcd_debugging_mvcc_slow_watcher_total"))


def requests(first: Any, finished: threading.Event) -> Iterator[bytes]:
    yield first.SerializeToString()
    finished.wait(60)


def put_after_failover(rpc: Rpc, key: str, value: str) -> int:
    """Returns the revision of a put, which fails as long as there is no leader."""

    def put() -> int:
        try:
            return int(rpc.put(key, value).header.revision)
        except grpc.RpcError:
            return 0

    return int(until(put, "the cluster accepts a write"))


@pytest.mark.slow
def test_watch_resumes_when_members_die(cluster: Cluster, leader: Server) -> None:
    """Kills the watcher's member and then the leader. There must be no gaps or duplicates."""
    first, second = followers(cluster, leader)
    with ResumingWatcher([first, second, leader], b"die/") as watcher, Rpc(second.endpoint) as rpc:
        revisions = []
        for number in range(300):
            if number == 100:
                first.kill()
            if number == 200:
                first.start()
                leader_of(cluster).kill()
            revisions.append(put_after_failover(rpc, f"die/{number % 10}", str(number)))
        until(lambda: watcher.seen and watcher.seen[-1][0] >= revisions[-1], "the last event")
        expected = history(rpc, "die/", revisions[0], revisions[-1])
    assert watcher.resumed >= 1
    assert watcher.seen == expected
    assert {each[0] for each in expected} >= set(revisions)


def test_watch_on_a_follower_survives_a_leader_change(cluster: Cluster, leader: Server) -> None:
    follower, other = followers(cluster, leader)
    with channel(follower) as connection, Rpc(other.endpoint, timeout_s=2) as rpc:
        stream = Client(connection).watch_stream()
        stream.send(create(b"live/", b"live0"))
        start = stream.receive().header.revision
        revisions = []
        for number in range(20):
            if number == 10:
                leader.kill()
            revisions.append(put_after_failover(rpc, f"live/{number}", "x"))
        seen: list[int] = []
        while not seen or seen[-1] < revisions[-1]:
            seen += [event.kv.mod_revision for event in stream.receive(10).events]
        assert seen == [each[0] for each in history(rpc, "live/", start + 1, revisions[-1])]
        stream.cancel()


@pytest.mark.nightly
def test_watch_survives_a_snapshot_install_on_its_member(cluster: Cluster, leader: Server) -> None:
    """A suspended member must catch up by snapshot, and its watchers still receive every event.

    The log that it needs is dropped only after several more snapshots.
    """
    follower = followers(cluster, leader)[0]
    installed = follower.log().count("installed snapshot")
    batches = (750, 1500, 3000)
    with channel(follower) as connection, Rpc(leader.endpoint) as rpc:
        stream = Client(connection).watch_stream()
        stream.send(create(b"snap/", b"snap0"))
        stream.send(create(b"snap/1", b"", prev_kv=True))
        for _ in range(2):
            assert stream.receive().created
        rpc.put("snap/1", "before")
        assert {stream.receive().watch_id for _ in range(2)} == {0, 1}
        follower.signal(signal.SIGSTOP)
        try:
            for count in batches:  # A snapshot is due when the log has grown by half the store.
                made = leader.log().count("snapshot at index")
                asyncio.run(put_many(leader, count))
                while leader.log().count("snapshot at index") == made:
                    time.sleep(0.1)
        finally:
            follower.signal(signal.SIGCONT)
        last = rpc.put("snap/1", "after").header.revision
        seen: dict[int, list[tuple[int, bytes]]] = {0: [], 1: []}
        while any(not each or each[-1][0] < last for each in seen.values()):
            response = stream.receive(20)
            assert not response.canceled
            for event in response.events:
                seen[response.watch_id].append((event.kv.mod_revision, event.kv.key))
        expected = history(rpc, "snap/", seen[0][0][0], last)
        assert seen[0] == [each[:2] for each in expected]
        assert len(seen[0]) == sum(batches) + 1
        assert [key for _, key in seen[1]] == [b"snap/1"] * len(seen[1])
        stream.cancel()
    assert follower.log().count("installed snapshot") > installed, (
        "the member caught up without a snapshot"
    )


async def put_many(server: Server, count: int) -> None:
    async with grpc.aio.insecure_channel(server.endpoint) as connection:
        put = connection.unary_unary("/etcdserverpb.KV/Put")
        numbers = iter(range(count))

        async def worker() -> None:
            for number in numbers:
                request = rpc_pb2.PutRequest(key=b"snap/%d" % (number % 100), value=bytes(100_000))
                await put(request.SerializeToString(), timeout=15)

        await asyncio.gather(*(worker() for _ in range(64)))


def test_progress_and_compaction_on_every_member(cluster: Cluster, leader: Server) -> None:
    with Rpc(leader.endpoint) as rpc:
        old = rpc.put("comp/1", "1").header.revision
        rpc.put("comp/1", "2")
        now = rpc.put("comp/1", "3").header.revision
        rpc.call("KV", "Compact", rpc_pb2.CompactionRequest(revision=now))
    for server in cluster.servers:
        with channel(server) as connection:
            client = Client(connection)
            client.range(b"comp/1")  # linearizable, so this member has applied the compaction
            stream = client.watch_stream()
            stream.send(create(b"comp/", b"comp0", start_revision=old))
            assert stream.receive().created
            gone = stream.receive()
            assert (gone.canceled, gone.compact_revision, gone.header.revision) == (True, now, 0)
            stream.send(create(b"comp/", b"comp0", start_revision=now))
            assert stream.receive().created
            assert stream.receive().events[0].kv.value == b"3"
            stream.send(rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()))
            progress = stream.receive()
            assert (progress.watch_id, len(progress.events)) == (-1, 0)
            assert progress.header.revision >= now
            stream.cancel()


def test_periodic_progress(tmp_path: Path) -> None:
    flags = ("--watch-progress-notify-interval=300ms",)
    with make_cluster(tmp_path, extra=flags) as cluster, channel(cluster.servers[0]) as connection:
        client = Client(connection)
        stream = client.watch_stream()
        stream.send(create(b"quiet", progress_notify=True))
        assert stream.receive().created
        revision = client.put(b"other").header.revision
        until(lambda: stream.receive().header.revision >= revision, "the progress notification")
        assert stream.receive().header.revision == revision


@pytest.mark.parametrize("connections", [20, pytest.param(500, marks=pytest.mark.nightly)])
@in_real_time("the member is a process")
async def test_many_connections_with_a_watch_each(tmp_path: Path, connections: int) -> None:
    """Includes a watch that is never read. Memory must stay bounded and be released afterward."""
    with make_cluster(tmp_path) as cluster:
        server = cluster.servers[0]
        with Rpc(server.endpoint) as rpc:
            rpc.put("c/0", "x")
        before = rss_mib(server)
        held = threading.Event()

        async def connect() -> tuple[float, float]:
            channels = [
                grpc.aio.insecure_channel(
                    server.endpoint, options=[("grpc.use_local_subchannel_pool", 1)]
                )
                for _ in range(connections)
            ]
            calls = [each.stream_stream(WATCH)() for each in channels]
            for call in calls:
                await call.write(create(b"c/", b"c0").SerializeToString())
            for call in calls:
                await asyncio.wait_for(call.read(), within_s(20))
            idle = rss_mib(server)
            async with grpc.aio.insecure_channel(server.endpoint) as connection:
                put = connection.unary_unary("/etcdserverpb.KV/Put")
                for number in range(10):
                    request = rpc_pb2.PutRequest(key=b"c/%d" % number, value=bytes(10_000))
                    await put(request.SerializeToString(), timeout=20)
            for call in calls:
                seen = 0
                while seen < 10:
                    data = await asyncio.wait_for(call.read(), within_s(20))
                    seen += len(rpc_pb2.WatchResponse.FromString(data).events)
            busy = rss_mib(server)
            for each in channels:
                await each.close()
            return idle, busy

        with channel(server) as stalled:
            sleeper = stalled.stream_stream(WATCH)(requests(create(b"", b"\0"), held))
            next(sleeper)
            idle, busy = await connect()
            with Bystander(server.endpoint) as bystander:
                bystander.wait_for_samples(10, timeout_s=within_s(10))
            held.set()
        assert not bystander.failures
        print(f"{idle - before:+.0f} MiB idle, {busy - before:+.0f} MiB after events")
        assert idle - before < 150
        assert busy - before < 300
