"""Renewals and lease checkpoints in a cluster with one member of an earlier commit."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from kvstore.client import Client
from kvstore.pb import rpc_pb2
from tests.support import commits
from tests.support.rpc import Rpc
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.traffic import leader_of, settled_hashes

pytestmark = [pytest.mark.process, pytest.mark.slow]


def lead(cluster, server) -> None:
    with Rpc(server.endpoint) as rpc:
        target = rpc.range("x").header.member_id
    with Client(cluster.endpoints) as client:
        client.move_leader(target)
    until(lambda: leader_of(cluster) is server, "the new leader")


def renew_together(server, lease_ids) -> list[int]:
    """Sends the renewals on one stream without waiting, so that a follower batches them."""
    with grpc.insecure_channel(server.endpoint) as channel:
        keep_alive = channel.stream_stream(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            rpc_pb2.LeaseKeepAliveRequest.SerializeToString,
            rpc_pb2.LeaseKeepAliveResponse.FromString,
        )
        requests = [rpc_pb2.LeaseKeepAliveRequest(ID=each) for each in lease_ids]
        return [response.TTL for response in keep_alive(iter(requests), timeout=20)]


def test_renewals_and_checkpoints_work_with_the_previous_release(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3)
    old, new, _ = cluster.servers
    old.variables = {"PYTHONPATH": str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))}
    with cluster, Client(cluster.endpoints, timeout=20) as client:
        leases = [client.lease_grant(600).id for _ in range(100)]
        client.lease_grant(600)  # It stays idle, so the last leader needs a checkpoint for it.
        for leader, follower in ((old, new), (new, old)):
            lead(cluster, leader)
            assert renew_together(follower, [*leases, 1] * 5) == ([600] * 100 + [0]) * 5

        # The old member has the feature gate off, but honors the other leader's checkpoints.
        until(lambda: "enabled lease-checkpoints" in new.log(), "the feature")
        idle, renewed = client.lease_grant(16).id, client.lease_grant(16).id
        until(lambda: client.lease_time_to_live(renewed).ttl_s <= 5, "the checkpoints", 20)
        assert renew_together(old, [renewed, leases[0]]) == [16, 600]
        lead(cluster, old)
        assert client.lease_time_to_live(renewed).ttl_s >= 14
        assert client.lease_time_to_live(idle).ttl_s <= 9
        until(lambda: client.lease_time_to_live(idle).ttl_s < 0, "the expiry", 15)
        assert len(set(settled_hashes(cluster))) == 1
