"""Tests of availability and correct responses when members fail during a membership change."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.cluster import url_of
from tests.sim.directed import Directed, directed
from tests.sim.frontdoor import Told
from tests.sim.process import Process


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


def cut_off(sim: Directed, leader: Process, other: Process) -> Iterator[None]:
    links = ((leader.name, other.name), (other.name, leader.name))
    for link in links:
        sim.network.cut(*link)
    yield
    for link in links:
        sim.network.mend(*link)


def killed(_sim: Directed, _leader: Process, other: Process) -> Iterator[None]:
    other.kill()
    yield
    other.launch()


def both_without_power(sim: Directed, leader: Process, other: Process) -> Iterator[None]:
    sim.lose_power(leader, other)
    yield
    leader.launch()
    other.launch()


@pytest.mark.parametrize("trouble", [cut_off, killed, both_without_power])
def test_removed_leader_stays_until_the_last_member_learns_of_the_removal(
    trouble: Callable[[Directed, Process, Process], Iterator[None]],
) -> None:
    with directed(2) as sim:
        leader = sim.leader
        (other,) = (process for process in sim.members if process is not leader)
        request = rpc_pb2.MemberRemoveRequest(ID=leader.member_id)
        got = sim.ask(leader, "Cluster/MemberRemove", request)
        # Only the leader knows so far that its removal is committed.
        sim.until(lambda: leader.raft.conf.voters == (other.member_id,))
        troubles = trouble(sim, leader, other)
        next(troubles)
        sim.run(3)
        assert not any(answer.told is Told.OK for answer in got)
        next(troubles, None)
        assert sim.serves(other)
        sim.until(lambda: not leader.alive)
        assert leader.removed


def test_last_member_learns_of_removal_from_a_leader_with_a_longer_log() -> None:
    with directed(2) as sim:
        leader = sim.leader
        (other,) = (process for process in sim.members if process is not leader)
        sim.ask(leader, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=leader.member_id))
        sim.until(lambda: other.raft.conf_in_doubt)
        # The acknowledgment is in flight. The leader's entries after the removal will be lost.
        sim.network.clog(leader.name, other.name)
        while len(leader.raft.conf.voters) == 2:
            sim.ask(leader, "KV/Put", rpc_pb2.PutRequest(key=b"more"))
            sim.run(0.00005)
        assert leader.raft.last_index > other.raft.last_index
        sim.network.reset(leader.name, other.name)
        sim.network.unclog(leader.name, other.name)
        troubles = cut_off(sim, leader, other)
        next(troubles)
        sim.run(3)
        next(troubles, None)
        assert sim.serves(other)


@pytest.mark.parametrize("dead", range(3))
def test_two_of_three_members_serve_after_shrinking_from_five_and_power_loss(dead: int) -> None:
    with directed(5) as sim:
        leader = sim.leader
        first, second = [process for process in sim.members if process is not leader][:2]
        for gone in (first, second):
            gone.kill()
        sim.run(6)
        for gone in (first, second):
            sim.remove(leader, gone)
        left = [process for process in sim.members if process not in (first, second)]
        sim.lose_power(*left)
        del left[dead]
        for process in left:
            process.launch()
        assert all(map(sim.serves, left))


def test_concurrent_changes_through_a_follower_all_succeed() -> None:
    with directed(3) as sim:
        asked = next(process for process in sim.members if process is not sim.leader)
        answers = [
            sim.ask(
                asked,
                "Cluster/MemberUpdate",
                rpc_pb2.MemberUpdateRequest(ID=target.member_id, peerURLs=[url_of(target.name)]),
            )
            for target in sim.members
        ]
        sim.until(lambda: all(answers), 1)
        assert {got[0].told for got in answers} == {Told.OK}


def with_learner(sim: Directed) -> Process:
    """Adds a learner and waits for it to catch up."""
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=True)
    assert sim.call(sim.leader, "Cluster/MemberAdd", request).told is Told.OK
    learner = sim.join(name)
    sim.run(6)
    return learner


@pytest.mark.parametrize("leader_dies", [False, True])
def test_committed_promotion_is_reported_as_successful(leader_dies: bool) -> None:
    with directed(3) as sim:
        learner, leader = with_learner(sim), sim.leader
        others = [process for process in sim.members if process is not leader]
        asked = next(process for process in others if process is not learner)
        request = rpc_pb2.MemberPromoteRequest(ID=learner.member_id)
        got = sim.ask(asked, "Cluster/MemberPromote", request)
        sim.until(lambda: learner.member_id in leader.raft.conf.voters)
        if leader_dies:
            sim.until(lambda: any(p.raft.commit_index >= leader.raft.commit_index for p in others))
            leader.kill()
        else:
            sim.network.reset(asked.name, leader.name)
        sim.until(lambda: bool(got))
        assert got[0].told is Told.OK, got[0].text
        members = rpc_pb2.MemberPromoteResponse.FromString(got[0].body).members
        assert not any(member.isLearner for member in members)


def test_promoting_a_voter_fails_even_if_the_first_request_is_lost() -> None:
    with directed(3) as sim:
        leader = sim.leader
        asked = next(process for process in sim.members if process is not leader)
        got = sim.ask(
            asked, "Cluster/MemberPromote", rpc_pb2.MemberPromoteRequest(ID=leader.member_id)
        )
        sim.network.reset(asked.name, leader.name)
        sim.until(lambda: bool(got))
        assert got[0].text == "etcdserver: can only promote a learner member"


def test_an_address_can_be_added_again_within_a_second() -> None:
    with directed(3) as sim:
        leader = sim.leader
        add = rpc_pb2.MemberAddRequest(peerURLs=["http://n9:2380"], isLearner=True)
        began = sim.world.now_ns
        for _ in range(5):
            answer = sim.call(leader, "Cluster/MemberAdd", add)
            assert answer.told is Told.OK, answer.text
            added = rpc_pb2.MemberAddResponse.FromString(answer.body).member.ID
            gone = sim.call(leader, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=added))
            assert gone.told is Told.OK, gone.text
        assert sim.world.now_ns - began < 10**9
