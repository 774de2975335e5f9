"""Mixed-version clusters under load, with members of the previous release and of this one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.pb import rpc_pb2
from tests.support import commits
from tests.support.rpc import Rpc
from tests.support.servers import STABLE_LEADER, Server, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import Writers, leader_of, settled_hashes

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture
def old(tmp_path: Path) -> Iterator[dict[str, str]]:
    with commits.preloaded(commits.PREVIOUS_RELEASE, tmp_path / "old") as variables:
        yield variables


@pytest.mark.parametrize("threads", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_rolling_upgrade_and_downgrade_of_one_member(
    tmp_path: Path, old: dict[str, str], threads: int
) -> None:
    # Frequent hash checks between the versions must not report corruption.
    flags = ("--compact-hash-check-time=300ms", *STABLE_LEADER)
    cluster = make_cluster(tmp_path, size=3, extra=flags)
    for server in cluster.servers:
        server.variables = old
    with cluster, Writers(cluster, threads) as writers:
        first, second, third = cluster.servers
        until(lambda: writers.times, "the first write to the old version")
        old_log = first.log()

        def restart(server: Server, variables: dict[str, str]) -> None:
            assert server.stop() == 0
            server.variables = variables
            server.start()
            with Rpc(server.endpoint) as rpc:
                rpc.put(f"written by {server.name}", str(len(writers.acked)))
            assert writers.wait_success_after(writers.times[-1]) < 20
            hashes = settled_hashes_of_three()
            assert len(set(hashes)) == 1, hashes

        def settled_hashes_of_three() -> list[int]:
            """Compares at a fixed revision, because the load continues."""
            with Rpc(first.endpoint) as rpc:
                revision = rpc.range("x").header.revision
            hashes = []
            for server in cluster.servers:
                with Rpc(server.endpoint) as rpc:
                    rpc.range("x")  # linearizable, so the member has that revision
                    hashes.append(rpc.hash_kv(revision).hash)
            with Rpc(first.endpoint) as rpc:
                # Compaction stores the hash at this revision, which the members compare.
                rpc.call("KV", "Compact", rpc_pb2.CompactionRequest(revision=revision))
                assert not rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms
            return hashes

        restart(first, {})
        build = re.findall('"build_id": ".*?"', first.log())[-1]
        assert build not in old_log, "the member ran another version before"
        restart(second, {})
        restart(second, old)
        restart(second, {})
        restart(third, {})
        restart(leader_of(cluster), {})
        until(lambda: len(writers.acked) > 25 * threads, "enough writes")
        writers.stopping.set()
        for thread in writers.threads:
            thread.join()
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        with Rpc(first.endpoint) as rpc:
            assert not rpc.call("Maintenance", "Alarm", rpc_pb2.AlarmRequest()).alarms
        for server in cluster.servers:
            with Rpc(server.endpoint) as rpc:
                found = {kv.key.decode(): kv.value.decode() for kv in rpc.range("w", "x").kvs}
            lost = {key for key, value in writers.acked.items() if found.get(key) != value}
            assert not lost, f"{server.name} lost {len(lost)} acknowledged keys"


@pytest.mark.slow
def test_a_cluster_works_with_one_old_member(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    old = cluster.servers[0]
    old.variables = {"PYTHONPATH": str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))}
    with cluster, ExitStack() as stack:
        clients = [stack.enter_context(Client(each.endpoint)) for each in cluster.servers]
        for port, client in enumerate(clients, 1):
            stack.enter_context(client.registry.register("payment", port=port, ttl=3))
        with Writers(cluster) as writers:
            for heir in cluster.servers:
                with Rpc(heir.endpoint) as rpc:
                    target = rpc.range("x").header.member_id
                with Rpc(leader_of(cluster).endpoint) as rpc:
                    rpc.call(
                        "Maintenance", "MoveLeader", rpc_pb2.MoveLeaderRequest(targetID=target)
                    )
                    abandoned = rpc.call("Lease", "LeaseGrant", rpc_pb2.LeaseGrantRequest(TTL=4))
                    request = rpc_pb2.LeaseTimeToLiveRequest(ID=abandoned.ID)
                    until(
                        lambda r=request: rpc.call("Lease", "LeaseTimeToLive", r).TTL < 0, "expiry"
                    )
                assert leader_of(cluster) is heir
                for client in clients:
                    found = client.registry.get_instances("payment")
                    assert sorted(each.port for each in found) == [1, 2, 3]
        assert len(writers.acked) > 100
        assert len(set(settled_hashes(cluster))) == 1
        with Rpc(old.endpoint) as rpc:
            stored = {kv.key.decode(): kv.value.decode() for kv in rpc.range("w", "x").kvs}
        assert writers.acked.items() <= stored.items()


@pytest.mark.slow
@pytest.mark.parametrize("old_members", [1, 2])
def test_members_of_1_0_are_rejected_until_they_are_upgraded(
    tmp_path: Path, old_members: int
) -> None:
    """The version that has a majority keeps serving."""
    cluster = make_cluster(tmp_path, size=3)
    old, new = cluster.servers[:old_members], cluster.servers[old_members:]
    sources = commits.require("631d81da", tmp_path / "1.0.0", to_run=False)
    for server in old:
        server.variables = {"PYTHONPATH": str(sources)}
    minority, majority = sorted((old, new), key=len)
    with closing(cluster):
        for server in cluster.servers:
            server.start(wait=False)
        error = "upgrade all members to 1.1.0 first"
        until(lambda: all(error in each.log() for each in cluster.servers), "the error", 60)
        majority[0].wait_ready()
        with Client(majority[0].endpoint, timeout=30) as client:
            client.put("k", "v")
        assert not minority[0].healthy()

        sources = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "1.1.0")
        for server in old:
            server.stop()
            server.variables = {"PYTHONPATH": str(sources)}
            server.start()
        for server in cluster.servers:
            with Client(server.endpoint, timeout=30) as client:
                assert client.get("k").value == b"v"
