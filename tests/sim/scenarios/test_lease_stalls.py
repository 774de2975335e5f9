"""Tests that stalls and suspends neither expire leases early or too late, nor revive them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.networking.client_network import CallStatus, Stream
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed
from tests.sim.storage.disk import Hang
from tests.sim.world import MS

LEASE = 7
nightly = partial(pytest.param, marks=pytest.mark.nightly)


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

    def send(self, lease_id: int = LEASE) -> None:
        self._stream.send(rpc_pb2.LeaseKeepAliveRequest(ID=lease_id).SerializeToString())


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
    with directed(3) as sim:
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
    with directed(3, heartbeat_ms=50, election_ms=500) as sim:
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
    with directed(3) as sim:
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


def write_while(sim, member, seconds, every_s=0.1, each=lambda: None):
    """Writes through `member` for a while, without waiting for the responses."""
    for _ in range(round(seconds / every_s)):
        sim.send(member, "KV/Put", rpc_pb2.PutRequest(key=b"other"))
        each()
        sim.run(every_s)


@pytest.mark.parametrize(
    ("slow", "every_s"),
    [("leader", 1.25), ("all", 0.25), nightly("leader", 0.25), nightly("all", 1.25)],
)
def test_slow_disks_delay_expiry_by_a_few_syncs(slow, every_s) -> None:
    """The long election timeout keeps the slow leader in place."""
    with directed(3, election_ms=3_000) as sim:
        leader = sim.leader
        follower = next(each for each in sim.members if each is not leader)
        grant(sim, 5)
        grant(sim, 5, LEASE + 1)
        for member in sim.members if slow == "all" else [leader]:
            member.disk.extra_ns = 1_000 * MS
        client = KeepAlives(sim, follower)
        write_while(sim, follower, 5, every_s, client.send)
        assert set(follower.machine.leases) == {LEASE, LEASE + 1}
        write_while(sim, follower, 5, every_s, client.send)
        assert sim.leader is leader
        assert set(follower.machine.leases) == {LEASE}
        assert set(client.ttls) == {5}


def test_repeated_pauses_of_the_leader_do_not_add_up() -> None:
    with directed(1) as sim:
        leader = sim.leader
        grant(sim, 3)
        grant(sim, 3, LEASE + 1)
        client = KeepAlives(sim, leader)
        for _ in range(6):
            leader.pause(suspend=False)
            client.send()
            sim.run(0.9)
            leader.resume()
            sim.run(0.1)
        assert set(leader.machine.leases) == {LEASE}


@pytest.mark.integration
@pytest.mark.parametrize("members", [nightly(3), 5])
def test_a_leader_with_a_slow_disk_hands_over_to_a_member_with_a_fast_one(members) -> None:
    with directed(members) as sim:
        old = sim.leader
        term = old.raft.term
        slow = [old, *(each for each in sim.members if each is not old)][: members // 2]
        for member in slow:
            member.disk.extra_ns = 600 * MS
        write_while(sim, old, 3, 0.5)
        assert sim.leader is old
        write_while(sim, old, 15, 0.5)
        assert sim.leader not in slow
        assert sim.leader.raft.term == term + 1


@pytest.mark.parametrize(
    ("syncs_ms", "every_s"),
    [
        *(((700, 700, 700), 1.1), nightly((700, 700, 700), 0.25)),
        *(((900, 600, 600), 0.25), nightly((900, 600, 600), 1.1)),
        *(((120, 90, 90), 1.1), nightly((120, 90, 90), 0.25)),
    ],
)
def test_leadership_stays_while_all_disks_are_slow(syncs_ms, every_s) -> None:
    with directed(3) as sim:
        leader = sim.leader
        term = leader.raft.term
        members = sorted(sim.members, key=lambda each: each is not leader)
        for member, sync_ms in zip(members, syncs_ms, strict=True):
            member.disk.extra_ns = sync_ms * MS
        write_while(sim, leader, 22, every_s)
        assert (sim.leader, leader.raft.term) == (leader, term)


@pytest.mark.integration
def test_a_slow_leader_stays_if_the_others_are_too_slow_to_elect_a_new_one() -> None:
    """An election takes two syncs, which here is longer than any election timeout."""
    with directed(3) as sim:
        old = sim.leader
        term = old.raft.term
        others = [each for each in sim.members if each is not old]
        for member in sim.members:
            member.disk.extra_ns = (4_800 if member is old else 1_050) * MS
        write_while(sim, others[0], 35, 1.25)
        assert [each.raft.term for each in sim.members] == [term] * 3
        for member in others:
            member.disk.extra_ns = 300 * MS
        write_while(sim, others[0], 20, 1.25)
        assert sim.leader in others


@pytest.mark.parametrize("position", [0, 1])
def test_a_slow_leader_tries_another_successor_if_one_does_not_campaign(position) -> None:
    """A member that is low on disk space replicates entries, but does not campaign."""
    with directed(3) as sim:
        old = sim.leader
        others = [each for each in sim.members if each is not old]
        others.pop(position).raft.suppress_campaigns(True)
        old.disk.extra_ns = 1_000 * MS
        write_while(sim, others[0], 25, 0.5)
        assert sim.leader is others[0]


def test_occasional_slow_syncs_do_not_move_leadership() -> None:
    with directed(3) as sim:
        leader = sim.leader
        for _ in range(6):
            leader.disk.extra_ns = 1_400 * MS
            write_while(sim, leader, 0.25, 0.25)
            leader.disk.extra_ns = 0
            write_while(sim, leader, 2.5, 0.25)
        assert sim.leader is leader


def expire_many(sim, count):
    """Lets many leases reach their deadline while disks are slow, and returns the last in line."""
    for lease_id in range(100, 100 + count):
        grant(sim, 2, lease_id)
    for member in sim.members:
        member.disk.extra_ns = 100 * MS
    sim.run(2.5)
    left = sorted(sim.leader.machine.leases.keys() - {LEASE})
    assert len(left) > count // 2
    return left[-1]


@patch("kvstore.store.member.leases.expirer.LEASE_EXPIRY_WINDOW", 1)
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_renewal_does_not_wait_for_a_mass_expiry_on_its_stream(through) -> None:
    with directed(3) as sim:
        member = next(each for each in sim.members if (each is sim.leader) == (through == "leader"))
        grant(sim, 60)
        expired = expire_many(sim, 20)
        client = KeepAlives(sim, member)
        client.send(expired)
        client.send()
        sim.until(lambda: len(client.ttls) == 2, 0.5)
        assert client.ttls == [0, 60]
        assert expired not in sim.leader.machine.leases
        assert len(sim.leader.machine.leases) > 5


@patch("kvstore.store.member.leases.expirer.LEASE_EXPIRY_WINDOW", 1)
def test_a_renewal_does_not_wait_for_the_revocation_of_another_lease_in_its_batch() -> None:
    with directed(3) as sim:
        follower = next(each for each in sim.members if each is not sim.leader)
        grant(sim, 60)
        expired = expire_many(sim, 20)
        for member in sim.members:
            member.disk.extra_ns = 1_000 * MS
        ttls = {}

        def renew():
            for each in (expired, LEASE):
                follower.member.leases.keep_alive(
                    each, lambda ttl, _, id_=each: ttls.update({id_: ttl})
                )

        follower.loop.call_soon(renew)
        sim.run(0.3)
        assert ttls == {LEASE: 60}
        sim.until(lambda: ttls.get(expired) == 0, 3)
        assert expired not in sim.leader.machine.leases


def test_a_deposed_leader_forwards_a_renewal_without_waiting_for_its_disk() -> None:
    with directed(3) as sim:
        old = sim.leader
        follower = next(each for each in sim.members if each is not old)
        grant(sim, 2)
        old.hang_disk(Hang.BEFORE)
        write_while(sim, follower, 0.1)
        client = KeepAlives(sim, old)
        client.send()
        sim.run(0.1)
        assert client.ttls == []
        old.loop.call_soon(old.raft.transfer_leader, follower.member_id)
        sim.until(lambda: client.ttls == [2], 0.5)


def test_a_defragmentation_without_writes_is_a_stall() -> None:
    """No entry is waiting, but a renewal's permission check could not read the store."""
    with directed(1) as sim:
        leader = sim.leader
        grant(sim, 2)
        leader.slow_down_defragmentation(0, 4_000 * MS)
        done = sim.call(leader, "Maintenance/Defragment", rpc_pb2.DefragmentRequest())
        assert done.status is CallStatus.OK
        sim.run(1.5)
        assert LEASE in leader.machine.leases
        sim.until(lambda: LEASE not in leader.machine.leases, 1)
