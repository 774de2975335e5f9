"""Tests that stalls and suspends neither expire leases early nor revive expired ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.client_network import CallStatus, Stream
from tests.sim.disk import Hang
from tests.sim.process import Process
from tests.sim.scripted_cluster import DirectedCluster, directed
from tests.sim.world import MS

LEASE = 7


def grant(sim: DirectedCluster, ttl_s: int, lease_id: int = LEASE) -> None:
    request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
    assert sim.call(sim.leader, "Lease/LeaseGrant", request).status is CallStatus.OK


class KeepAlives:
    """One keep-alive stream, and the TTLs of its responses."""

    def __init__(self, sim: DirectedCluster, member: Process) -> None:
        self.ttls: list[int] = []
        self._stream = Stream(
            sim.client_network,
            member,
            "/etcdserverpb.Lease/LeaseKeepAlive",
            self._received,
            lambda _: None,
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


def test_a_stall_of_the_leaders_disk_does_not_count_against_a_lease() -> None:
    with directed(3, heartbeat_ms=100, election_ms=1_000) as sim:
        leader = sim.leader
        follower = next(each for each in sim.members if each is not leader)
        grant(sim, 2)
        grant(sim, 2, LEASE + 1)
        client = KeepAlives(sim, follower)
        leader.hang_disk(Hang.BEFORE)
        assert (
            sim.call(follower, "KV/Put", rpc_pb2.PutRequest(key=b"other")).status is CallStatus.OK
        )
        client.send()
        sim.run(3)
        leader.free_disk()
        sim.until(lambda: client.ttls == [2], 1)
        sim.run(1)
        assert sim.leader is leader
        assert set(follower.machine.leases) == {LEASE, LEASE + 1}
        sim.until(lambda: not follower.machine.leases, 1.5)


def test_a_pause_of_the_leaders_process_does_not_count_against_a_lease() -> None:
    with directed(1) as sim:
        grant(sim, 2)
        client = KeepAlives(sim, sim.leader)
        leader = sim.leader
        leader.pause(suspend=False)
        sim.run(5)
        leader.resume()
        sim.run(1)
        client.send()
        sim.until(lambda: client.ttls == [2], 1)


def test_a_renewal_that_waits_for_a_quorum_protects_its_lease() -> None:
    with directed(3) as sim:
        leader = sim.leader
        others = [each for each in sim.members if each is not leader]
        grant(sim, 2)
        client = KeepAlives(sim, leader)
        sim.run(1.9)
        for other in others:
            other.pause(suspend=False)
        sim.run(0.05)
        client.send()
        sim.run(0.25)
        for other in others:
            other.resume()
        sim.until(lambda: client.ttls == [2], 1)


@pytest.mark.parametrize("renewed", [False, True])
def test_a_steady_round_trip_time_does_not_slow_the_lease_clock(renewed: bool) -> None:
    """Reads keep a quorum round of 0.6 s in flight at all times."""
    with directed(3, heartbeat_ms=100, election_ms=1_000) as sim:
        leader = sim.leader
        sim.network.params = replace(sim.network.params, delay_ns=(300 * MS, 301 * MS))
        grant(sim, 2)
        client = KeepAlives(sim, leader)
        for step in range(100):
            sim.send(leader, "KV/Range", rpc_pb2.RangeRequest(key=b"k"))
            if renewed and step % 12 == 0:
                client.send()
            sim.run(0.05)
        assert sim.leader is leader
        assert (LEASE in leader.machine.leases) == renewed
