"""Tests a Lock call that fails on a partitioned member and is retried on a member of 1.0.0."""

from __future__ import annotations

import time

import grpc
import pytest

from kvstore.client import Client
from kvstore.pb.v3lock_pb2 import LockRequest, LockResponse
from tests.support import commits
from tests.support.faults.cluster import FaultCluster
from tests.support.faults.proxy import Cut, Rules
from tests.support.time_limits import until, within_s
from tests.support.traffic import watchers

pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.timeout(240)]


def lock(channel, lease_id):
    path, request = "/v3lockpb.Lock/Lock", LockRequest(name=b"l", lease=lease_id)
    method = channel.unary_unary(path, LockRequest.SerializeToString, LockResponse.FromString)
    return method.future(request, timeout=within_s(20))


@pytest.mark.parametrize("cut", [Cut.SWALLOW, Cut.HOLD])
def test_returning_member_leaves_the_lock_to_the_retry(tmp_path, cut):
    cluster = FaultCluster(tmp_path, size=3, seed=0)
    victim, new, old = cluster.servers
    old.variables = {"PYTHONPATH": str(commits.require("631d81da", tmp_path / "old"))}
    with (
        cluster,
        Client([new.endpoint, old.endpoint], timeout=within_s(20)) as client,
        grpc.insecure_channel(victim.endpoint) as first,
        grpc.insecure_channel(old.endpoint) as second,
    ):
        holder, lease_id = client.lock("l").acquire(), client.lease(600).id
        watches = watchers(victim.http)
        waiting = lock(first, lease_id)
        until(lambda: client.range("l/", prefix=True).count == 2)
        # The other members can have the key while the call's write or read is still in flight.
        until(lambda: watchers(victim.http) > watches, "the call watches the holder's key")
        for peer in (new, old):
            cluster.proxy.set(victim.name, peer.name, Rules(cut))
            cluster.proxy.set(peer.name, victim.name, Rules(cut))
        if cut is Cut.HOLD:  # the member submits its undo before it notices the partition
            waiting.cancel()
        else:
            assert waiting.exception().details() == "etcdserver: no leader"
        holder.release()
        key = lock(second, lease_id).result().key
        cluster.proxy.heal()
        cluster.wait_healthy()
        deadline = time.monotonic() + 10  # longer than the member waits to retry a write
        while time.monotonic() < deadline:
            assert client.get(key)
            time.sleep(0.2)
