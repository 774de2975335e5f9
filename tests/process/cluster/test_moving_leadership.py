"""Restarts and leadership transfers under load.

No client that knows all members sees a failure or a long delay, and no write is lost or applied
twice.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvstore import errors
from kvstore.client import Client
from kvstore.pb import rpc_pb2
from tests.support.faults.writers import ELECTION_S, Writers
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until
from tests.support.traffic import leader_of, metric

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = (f"--election-timeout={1000 * ELECTION_S}",)
    with make_cluster(tmp_path_factory.mktemp("members"), size=3, extra=flags) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """Three members without keys."""
    with Client(shared.endpoints) as client:
        client.delete_prefix("w")
    return shared


@pytest.mark.parametrize(
    ("clients", "moves"), [(4, 2), pytest.param(12, 4, marks=pytest.mark.nightly)]
)
def test_moving_the_leader_fails_no_write(cluster: Cluster, clients: int, moves: int) -> None:
    writers = Writers(cluster, clients)
    with Client(cluster.endpoints) as client, writers.running():
        for _ in range(moves):
            leader = client.status(endpoint=leader_of(cluster).endpoint).leader
            client.move_leader(next(m.id for m in client.member_list().members if m.id != leader))
            writers.wait_for_writes()
    writers.verify(cluster)


@pytest.mark.no_pauses("a member that stops gives its requests only 1 s to complete")
@pytest.mark.parametrize("clients", [4, pytest.param(12, marks=pytest.mark.nightly)])
def test_a_rolling_restart_fails_no_write(cluster: Cluster, clients: int) -> None:
    writers = Writers(cluster, clients)
    with writers.running():
        leader = leader_of(cluster)
        for server in sorted(cluster.servers, key=lambda server: server is not leader):
            assert server.stop() == 0
            server.start()
    writers.verify(cluster)


def test_leaderless_member_reports_unapplied_writes_at_shutdown(
    tmp_path: Path,
) -> None:
    with make_cluster(tmp_path, size=2) as cluster:
        last, other = cluster.servers
        other.kill()
        with Rpc(last.endpoint, timeout_s=20) as rpc:
            until(lambda: not rpc.status().leader, "the member has no leader")
            begun = r'grpc_server_started_total{[^}]*"Put"[^}]*}'
            before = metric(last.http, begun)
            call = rpc.channel.unary_unary(
                "/etcdserverpb.KV/Put",
                request_serializer=rpc_pb2.PutRequest.SerializeToString,
                response_deserializer=rpc_pb2.PutResponse.FromString,
            ).future(rpc_pb2.PutRequest(key=b"k"), timeout=20)
            until(lambda: metric(last.http, begun) > before, "the member has received the put")
            assert last.stop() == 0
            assert call.code() is grpc.StatusCode.UNAVAILABLE
            assert call.details() == errors.NO_LEADER.message
