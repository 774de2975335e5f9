"""Leases while a member is stalled or suspended: none expires early, and none comes back."""

from __future__ import annotations

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.directed import Directed, directed
from tests.sim.frontdoor import Stream, Told
from tests.sim.process import Process

LEASE = 7


def grant(sim: Directed, ttl_s: int, lease_id: int = LEASE) -> None:
    request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
    assert sim.call(sim.leader, "Lease/LeaseGrant", request).told is Told.OK


class KeepAlives:
    """One keep-alive stream, and the TTLs of its responses."""

    def __init__(self, sim: Directed, member: Process) -> None:
        self.ttls: list[int] = []
        self._stream = Stream(
            sim.door, member, "/etcdserverpb.Lease/LeaseKeepAlive", self._received, lambda _: None
        )

    def _received(self, body: bytes) -> None:
        self.ttls.append(rpc_pb2.LeaseKeepAliveResponse.FromString(body).TTL)

    def send(self) -> None:
        self._stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=LEASE).SerializeToString())


@pytest.mark.parametrize("wall_step_s", [0, -3600])
def test_a_leader_that_resumes_from_suspend_does_not_confirm_an_expired_lease(wall_step_s) -> None:
    """The monotonic clock stops during a suspend, so the last quorum round still looks recent."""
    with directed(3) as sim:
        old = sim.leader
        others = [each for each in sim.members if each is not old]
        grant(sim, 2)
        client = KeepAlives(sim, old)
        client.send()
        sim.until(lambda: client.ttls == [2])
        old.pause(suspend=True)
        for other in others:
            sim.network.cut(other.name, old.name)
        sim.until(lambda: all(LEASE not in each.machine.leases for each in others))
        old.clock.wall_offset_s += wall_step_s
        client.send()
        sim.run(0.1)
        old.resume()
        sim.run(10)
        assert not any(client.ttls[1:])
