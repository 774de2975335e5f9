"""Mixed-version clusters under load, with members of earlier commits and of the current one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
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
RECENT = ("96ce8cac", "a012ac6f", "631d81da")


@pytest.fixture
def old(commit: str, tmp_path: Path) -> Iterator[dict[str, str]]:
    with commits.preloaded(commit, tmp_path / "old") as variables:
        yield variables


@pytest.mark.parametrize(
    ("commit", "threads"),
    [
        (commits.FORMAT_1, 1),
        pytest.param(commits.FORMAT_1, 4, marks=pytest.mark.nightly),
        *(pytest.param(each, 4, marks=pytest.mark.slow) for each in RECENT),
    ],
)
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
                # Compaction stores the hash at this revision, which the old version does not do.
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
@pytest.mark.parametrize("commit", RECENT)
def test_a_cluster_works_with_one_old_member(tmp_path: Path, commit: str) -> None:
    cluster = make_cluster(tmp_path, size=3)
    old = cluster.servers[0]
    old.variables = {"PYTHONPATH": str(commits.require(commit, tmp_path / "old"))}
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
