"""Members that rejoin, join or leave: by snapshot, as a learner and under load."""

from __future__ import annotations

import asyncio
import os
import time
import urllib.error
import urllib.request
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, Put
from kvstore.client.registry import Instance
from kvstore.pb import rpc_pb2
from tests.support.joining import add_learner, member_call
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.traffic import Writers, leader_of, settled_hashes

MISSED = int(os.environ.get("KVSTORE_MISSED_WRITES", "2000"))

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.timeout(120 + MISSED // 500),
]


async def put_many(endpoint: str, count: int, *, in_flight: int = 128) -> None:
    """Puts `count` distinct keys, `in_flight` at a time."""
    async with grpc.aio.insecure_channel(endpoint) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        numbers = iter(range(count))

        async def worker() -> None:
            for number in numbers:
                request = rpc_pb2.PutRequest(key=b"missed/%07d" % number, value=b"v" * 64)
                await put(request.SerializeToString(), timeout=within_s(10))

        await asyncio.gather(*(worker() for _ in range(in_flight)))


@pytest.mark.parametrize("missed", [300, pytest.param(MISSED, marks=pytest.mark.nightly)])
def test_member_that_missed_many_writes_catches_up(tmp_path: Path, missed: int) -> None:
    with make_cluster(tmp_path, size=3, extra=STABLE_LEADER) as cluster:
        leader = leader_of(cluster)
        late = next(server for server in cluster.servers if server is not leader)
        late.kill()
        asyncio.run(put_many(leader.endpoint, missed))
        late.start(wait=False)
        began = time.monotonic()
        late.wait_ready(60)
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        with Rpc(late.endpoint) as rpc:
            response = rpc.range("missed/", "missed0", count_only=True, serializable=True)
        assert response.count == missed
        print(f"\ncaught up with {missed} missed writes in {time.monotonic() - began:.1f} s")


@pytest.mark.parametrize("strict", ["false", pytest.param("true", marks=pytest.mark.nightly)])
def test_a_learner_joins_is_promoted_and_an_old_member_leaves_under_load(
    tmp_path: Path, strict: str
) -> None:
    """The strict check makes each change wait until the peers have been connected for 5 s."""
    flags = (*STABLE_LEADER, f"--strict-reconfig-check={strict}")
    with make_cluster(tmp_path, size=3, extra=flags) as cluster, Writers(cluster, 2) as writers:
        until(lambda: len(writers.acked) > 10, "the first writes")
        leader = leader_of(cluster)
        client, peer, http = free_ports(3)
        url = f"http://127.0.0.1:{peer}"
        added = member_call(leader, "MemberAdd", peerURLs=[url], isLearner=True)
        assert added.member.isLearner  # type: ignore[attr-defined]
        fourth = Server(
            argv=cluster.servers[0].argv,
            name="n4",
            directory=tmp_path,
            client_port=client,
            peer_port=peer,
            http_port=http,
            cluster=f"{cluster.servers[0].cluster},n4={url}",
            state="existing",
            extra=flags,
        )
        cluster.servers.append(fourth)
        fourth.start(wait=False)
        member_call(leader, "MemberPromote", ID=added.member.ID)  # type: ignore[attr-defined]
        fourth.wait_ready()
        leaving = next(s for s in cluster.servers[:3] if s is not leader)
        with Rpc(leaving.endpoint) as rpc:
            leaving_id = rpc.status().header.member_id
        member_call(leader, "MemberRemove", ID=leaving_id)
        leaving.wait(15)
        assert "removed" in leaving.log()[-6000:]
        cluster.servers.remove(leaving)
        before = len(writers.acked)
        until(lambda: len(writers.acked) > before + 10, "writes continue")
    assert_nothing_lost(cluster, writers)


def test_learner_serves_all_requests_when_enabled(tmp_path: Path) -> None:
    """Covers reads, watches, leases, locks and services."""
    with make_cluster(tmp_path, size=1) as cluster:
        learner = add_learner(cluster, "--learner-serves-clients")
        with Client(learner.endpoint) as client, client.watch("k") as watch:
            client.put("k", "1", lease=client.lease_grant(60).id)
            assert next(watch).events[0].kv.value == b"1"
            with client.lock("l", ttl=10) as lock:
                assert client.txn().when(lock.guard()).then(Put("k", "2")).commit().succeeded
            found = client.get("k")
            assert found is not None
            assert found.value == b"2"
            instance = Instance(service="s", id="i", address="h", ports={"p": 1}, ttl_s=600)
            client.registry.register_instance(instance)
            assert [each.id for each in client.registry.get_instances("s")] == ["i"]
        with urllib.request.urlopen(f"{learner.http}/readyz") as response:
            assert response.read() == b"ok\n"


def test_learner_logs_ready_after_catching_up(tmp_path: Path) -> None:
    """As in etcd, /readyz still reports to load balancers that it serves no clients."""
    with make_cluster(tmp_path, size=1) as cluster:
        with Rpc(cluster.servers[0].endpoint) as rpc:
            for number in range(100):
                rpc.put(f"k{number}", "v" * 3000)
            revision = rpc.range("k").header.revision
        learner = add_learner(cluster)
        with Rpc(learner.endpoint) as rpc:
            assert rpc.range("k", serializable=True).header.revision == revision
        with urllib.request.urlopen(f"{learner.http}/readyz?exclude=non_learner") as response:
            assert response.read() == b"ok\n"
        with pytest.raises(urllib.error.HTTPError, match="503") as refused:
            urllib.request.urlopen(f"{learner.http}/readyz")
        assert b"[-]non_learner failed: not supported for learner\n" in refused.value.read()


def assert_nothing_lost(cluster: Cluster, writers: Writers) -> None:
    for server in cluster.servers:
        if not server.running:
            server.start(wait=False)
    for server in cluster.servers:
        server.wait_ready()
    try:
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        for server in cluster.servers:
            with Rpc(server.endpoint, timeout_s=20) as rpc:
                found = {kv.key.decode(): kv.value.decode() for kv in rpc.range("w", "x").kvs}
            lost = {k for k, v in writers.acked.items() if found.get(k) != v}
            assert not lost, (
                f"{len(lost)} of {len(writers.acked)} writes are missing on {server.name}"
            )
    finally:
        cluster.close()
