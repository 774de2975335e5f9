"""Tests of availability and correct responses when members fail during a membership change."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.cluster import url_of
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed


def test_last_of_two_members_serves_after_power_loss() -> None:
    with directed(2) as sim:
        leader = sim.leader
        (other,) = (process for process in sim.members if process is not leader)
        sim.remove(leader, other)
        sim.until(lambda: not other.alive)
        assert other.removed
        sim.run(20)  # There are no further writes.
        sim.lose_power(leader)
        leader.launch()
        assert sim.serves(leader)


def cut_off(sim: DirectedCluster, leader: Process, other: Process) -> Iterator[None]:
    links = ((leader.name, other.name), (other.name, leader.name))
    for link in links:
        sim.network.cut(*link)
    yield
    for link in links:
        sim.network.uncut(*link)


def killed(_sim: DirectedCluster, _leader: Process, other: Process) -> Iterator[None]:
    other.kill()
    yield
    other.launch()


def both_without_power(sim: DirectedCluster, leader: Process, other: Process) -> Iterator[None]:
    sim.lose_power(leader, other)
    yield
    leader.launch()
    other.launch()


@pytest.mark.parametrize("fault", [cut_off, killed, both_without_power])
def test_removed_leader_stays_until_the_last_member_learns_of_the_removal(
    fault: Callable[[DirectedCluster, Process, Process], Iterator[None]],
) -> None:
    with directed(2) as sim:
        leader = sim.leader
        (other,) = (process for process in sim.members if process is not leader)
        request = rpc_pb2.MemberRemoveRequest(ID=leader.member_id)
        results = sim.send(leader, "Cluster/MemberRemove", request)
        # Only the leader knows so far that its removal is committed.
        sim.until(lambda: leader.raft.conf.voters == (other.member_id,))
        fault_steps = fault(sim, leader, other)
        next(fault_steps)
        sim.run(3)
        assert not any(result.status is CallStatus.OK for result in results)
        next(fault_steps, None)
        assert sim.serves(other)
        sim.until(lambda: not leader.alive)
        assert leader.removed


def test_last_member_learns_of_removal_from_a_leader_with_a_longer_log() -> None:
    with directed(2) as sim:
        leader = sim.leader
        (other,) = (process for process in sim.members if process is not leader)
        sim.send(leader, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=leader.member_id))
        sim.until(lambda: other.raft.conf_in_doubt)
        # The acknowledgment is in flight. The leader's entries after the removal will be lost.
        sim.network.clog(leader.name, other.name)
        while len(leader.raft.conf.voters) == 2:
            sim.send(leader, "KV/Put", rpc_pb2.PutRequest(key=b"more"))
            sim.run(0.00005)
        assert leader.raft.last_index > other.raft.last_index
        sim.network.reset(leader.name, other.name)
        sim.network.unclog(leader.name, other.name)
        fault_steps = cut_off(sim, leader, other)
        next(fault_steps)
        sim.run(3)
        next(fault_steps, None)
        assert sim.serves(other)


@pytest.mark.parametrize("dead", range(3))
def test_two_of_three_members_serve_after_shrinking_from_five_and_power_loss(dead: int) -> None:
    with directed(5) as sim:
        leader = sim.leader
        first, second = [process for process in sim.members if process is not leader][:2]
        for removed in (first, second):
            removed.kill()
        sim.run(6)
        for removed in (first, second):
            sim.remove(leader, removed)
        left = [process for process in sim.members if process not in (first, second)]
        sim.lose_power(*left)
        del left[dead]
        for process in left:
            process.launch()
        assert all(map(sim.serves, left))


def test_concurrent_changes_through_a_follower_all_succeed() -> None:
    with directed(3) as sim:
        via = next(process for process in sim.members if process is not sim.leader)
        responses = [
            sim.send(
                via,
                "Cluster/MemberUpdate",
                rpc_pb2.MemberUpdateRequest(ID=target.member_id, peerURLs=[url_of(target.name)]),
            )
            for target in sim.members
        ]
        sim.until(lambda: all(responses), 1)
        assert {results[0].status for results in responses} == {CallStatus.OK}


def with_learner(sim: DirectedCluster) -> Process:
    """Adds a learner and waits for it to catch up."""
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=True)
    assert sim.call(sim.leader, "Cluster/MemberAdd", request).status is CallStatus.OK
    learner = sim.join(name)
    sim.settle()
    return learner


@pytest.mark.parametrize("leader_dies", [False, True])
def test_committed_promotion_is_reported_as_successful(leader_dies: bool) -> None:
    with directed(3) as sim:
        learner, leader = with_learner(sim), sim.leader
        others = [process for process in sim.members if process is not leader]
        via = next(process for process in others if process is not learner)
        request = rpc_pb2.MemberPromoteRequest(ID=learner.member_id)
        results = sim.send(via, "Cluster/MemberPromote", request)
        sim.until(lambda: learner.member_id in leader.raft.conf.voters)
        if leader_dies:
            sim.until(lambda: any(p.raft.commit_index >= leader.raft.commit_index for p in others))
            leader.kill()
        else:
            sim.network.reset(via.name, leader.name)
        sim.until(lambda: bool(results))
        assert results[0].status is CallStatus.OK, results[0].text
        members = rpc_pb2.MemberPromoteResponse.FromString(results[0].body).members
        assert not any(member.isLearner for member in members)


def test_promoting_a_voter_fails_even_if_the_first_request_is_lost() -> None:
    with directed(3) as sim:
        leader = sim.leader
        via = next(process for process in sim.members if process is not leader)
        results = sim.send(
            via, "Cluster/MemberPromote", rpc_pb2.MemberPromoteRequest(ID=leader.member_id)
        )
        sim.network.reset(via.name, leader.name)
        sim.until(lambda: bool(results))
        assert results[0].text == "etcdserver: can only promote a learner member"


def test_an_address_can_be_added_again_within_a_second() -> None:
    with directed(3) as sim:
        leader = sim.leader
        add = rpc_pb2.MemberAddRequest(peerURLs=["http://n9:2380"], isLearner=True)
        began = sim.world.now_ns
        for _ in range(5):
            result = sim.call(leader, "Cluster/MemberAdd", add)
            assert result.status is CallStatus.OK, result.text
            added = rpc_pb2.MemberAddResponse.FromString(result.body).member.ID
            removed = sim.call(
                leader, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=added)
            )
            assert removed.status is CallStatus.OK, removed.text
        assert sim.world.now_ns - began < 10**9
