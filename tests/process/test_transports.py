"""Clients that disconnect mid-request, and request floods, over real sockets."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterator

import grpc
import pytest

from kvstore.pb import rpc_pb2
from tests.support.event_loops import in_real_time
from tests.support.faults.attacks import Bystander, open_files, rss_mib
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.traffic import watchers
from tests.unit.frontends.grpc.client import create

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]

OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]
FIXED_WINDOW = ("grpc.http2.bdp_probe", 0)
"""Keeps the flow control window from growing to megabytes."""
PUT = "/etcdserverpb.KV/Put"
WATCH = "/etcdserverpb.Watch/Watch"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with make_cluster(tmp_path_factory.mktemp("transports")) as cluster:
        yield cluster.servers[0]
        log = cluster.servers[0].log()
        assert "Traceback" not in log, log[log.index("Traceback") - 500 :][:3000]


def channel(server: Server) -> grpc.Channel:
    return grpc.insecure_channel(server.endpoint, options=OPTIONS)


def one_watch(over: threading.Event) -> Iterator[bytes]:
    yield create(b"big/", b"big0", start_revision=2).SerializeToString()
    over.wait(30)


@pytest.mark.parametrize(
    ("megabytes", "clients"), [(3, 4), pytest.param(30, 12, marks=pytest.mark.nightly)]
)
def test_stalled_and_abandoned_streams(server: Server, megabytes: int, clients: int) -> None:
    """Clients stop reading snapshots and watch replays, and then disconnect abruptly."""
    with Rpc(server.endpoint) as rpc:
        for number in range(megabytes):
            rpc.put(f"big/{number:02}", bytes(1_000_000))
    files = open_files(server)
    leaving = threading.Event()
    options = [*OPTIONS, FIXED_WINDOW]
    channels = [grpc.insecure_channel(server.endpoint, options=options) for _ in range(clients)]
    with Bystander(server.endpoint) as bystander:
        streams = [each.unary_stream(SNAPSHOT)(b"") for each in channels[::2]]
        streams += [each.stream_stream(WATCH)(one_watch(leaving)) for each in channels[1::2]]
        for stream in streams:
            next(stream)
        bystander.wait_for_samples(15, timeout_s=within_s(10))
        assert not any(stream.done() for stream in streams)
        assert watchers(server.http) == clients // 2
        for each in channels:
            each.close()
        leaving.set()
        until(lambda: not watchers(server.http), "the watches are canceled")
    assert not bystander.failures
    assert bystander.worst_p99_s() < within_s(0.5)
    until(lambda: open_files(server) <= files + clients // 3, "the streams' files are closed")


@pytest.mark.parametrize("rounds", [2, pytest.param(12, marks=pytest.mark.nightly)])
@in_real_time("the member is a process")
async def test_canceled_calls_do_not_leak_memory(server: Server, rounds: int) -> None:
    request = rpc_pb2.PutRequest(key=b"c", value=bytes(1000)).SerializeToString()

    async def play(rounds: int) -> None:
        async with grpc.aio.insecure_channel(server.endpoint, options=OPTIONS) as connection:
            put = connection.unary_unary(PUT)
            for _ in range(rounds):
                calls = [put(request) for _ in range(300)]
                await asyncio.sleep(0.002)
                for call in calls:
                    call.cancel()
                await asyncio.gather(*calls, return_exceptions=True)
        # grpcio has one queue of events per process. Those of the canceled calls must be consumed
        # here, or each would raise an error in the event loop of a later test.
        async with grpc.aio.insecure_channel(server.endpoint, options=OPTIONS) as connection:
            await connection.unary_unary(PUT)(request, wait_for_ready=True)

    await play(1 + rounds // 6)
    before = rss_mib(server)
    await play(rounds)
    with Rpc(server.endpoint) as rpc:
        rpc.put("c", "after")
    assert rss_mib(server) < before + 5 * rounds


@pytest.mark.nightly
@in_real_time("the member is a process")
async def test_flood_of_large_writes_is_rejected_beyond_the_limit(server: Server) -> None:
    """280 MB of concurrent puts: some succeed, the rest are rejected, and memory stays bounded."""
    request = rpc_pb2.PutRequest(key=b"flood", value=bytes(1_400_000)).SerializeToString()
    outcomes: Counter[str] = Counter()

    async with grpc.aio.insecure_channel(server.endpoint, options=OPTIONS) as connection:
        put = connection.unary_unary(PUT)

        async def one() -> None:
            try:
                await put(request, timeout=30)
                outcomes["ok"] += 1
            except grpc.RpcError as error:
                outcomes[error.details() or ""] += 1

        await asyncio.gather(*(one() for _ in range(200)))
    print(outcomes, f"{rss_mib(server):.0f} MiB")
    assert outcomes["ok"] > 10
    assert set(outcomes) <= {"ok", "etcdserver: too many requests"}
    with Rpc(server.endpoint) as rpc:
        rpc.put("after", "the flood")
    assert rss_mib(server) < 1500


def test_watches_created_by_the_thousand_and_never_read(server: Server) -> None:
    one = create(b"x", b"y").SerializeToString()

    def many() -> Iterator[bytes]:
        for _ in range(30_000):
            yield one
        time.sleep(3)

    before = rss_mib(server)
    with Bystander(server.endpoint) as bystander, channel(server) as connection:
        call = connection.stream_stream(WATCH)(many())
        time.sleep(2)
        grown = rss_mib(server) - before
        call.cancel()
    assert not bystander.failures
    assert bystander.worst_p99_s() < within_s(0.5)
    assert grown < 150
