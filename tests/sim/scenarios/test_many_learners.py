"""Tests that many learners keep up with a few voters without slowing down writes."""

from __future__ import annotations

import pytest

from kvstore.pb import rpc_pb2
from kvstore.store.member.limits import (
    LEARNER_FAN_OUT,
    LEARNER_ROUND_INTERVAL_S,
    RELAY_POLL_INTERVAL_S,
)
from tests.sim.cluster import url_of
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed
from tests.support.sizes import sized

pytestmark = pytest.mark.integration


LEARNERS = 30
MAX_LAG_S = 1.2 * (LEARNER_ROUND_INTERVAL_S + RELAY_POLL_INTERVAL_S)
"""The maximum learner lag during writes, as documented in docs/reference/membership.md."""


def add_learner(sim: DirectedCluster) -> Process:
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=True)
    result = sim.call(sim.leader, "Cluster/MemberAdd", request)
    assert result.status is CallStatus.OK, result.text
    sim.run(0.2)  # The new member may query a learner, which must know of it first.
    return sim.join(name, learner_serves=True)


def write(sim: DirectedCluster, via: Process, count: int) -> float:
    """Writes `count` values sequentially and returns the elapsed seconds."""
    began = sim.world.now_ns
    for _ in range(count):
        result = sim.call(via, "KV/Put", rpc_pb2.PutRequest(key=b"k"))
        assert result.status is CallStatus.OK, result.text
    return (sim.world.now_ns - began) / 1e9


def caught_up(sim: DirectedCluster) -> bool:
    """Returns whether all serving members have the same revision."""
    return len({each.machine.revision for each in sim.members if each.serving}) == 1


@pytest.mark.slow
def test_thirty_learners_keep_up_through_crashes_promotion_and_failover() -> None:
    with directed(3, max_learners=LEARNERS) as sim:
        alone_s = write(sim, sim.leader, 50)
        learners = [add_learner(sim) for _ in range(LEARNERS)]
        sim.settle()
        leader = sim.leader
        for _ in range(5):
            assert write(sim, leader, 50) < 1.2 * alone_s
            sim.until(lambda: caught_up(sim), MAX_LAG_S)

        for learner in learners[:10]:
            learner.kill()
        request = rpc_pb2.MemberPromoteRequest(ID=learners[20].member_id)
        result = sim.call(leader, "Cluster/MemberPromote", request)
        assert result.status is CallStatus.OK, result.text
        assert write(sim, leader, 50) < 1.2 * alone_s
        leader.kill()
        sim.until(lambda: sim.cluster.leader() not in (None, leader))
        write(sim, sim.leader, 50)
        for stopped in (*learners[:10], leader):
            stopped.launch()
        sim.until(lambda: all(each.serving for each in sim.members))
        sim.until(lambda: caught_up(sim), 10)


@sized("fan_out", 2, LEARNER_FAN_OUT)
def test_learner_partitioned_from_voters_replicates_through_a_relay(
    fan_out: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.member.replication.learner_relay.LEARNER_FAN_OUT", fan_out)
    with directed(3, max_learners=fan_out + 1) as sim:
        voters = sim.members
        learners = [add_learner(sim) for _ in range(fan_out + 1)]
        sim.settle()
        last = max(learners, key=lambda each: each.member_id)
        first = min(learners, key=lambda each: each.member_id)
        for voter in voters:
            sim.network.cut(voter.name, last.name)
            sim.network.cut(last.name, voter.name)
        write(sim, sim.leader, 50)
        sim.until(lambda: caught_up(sim), 2 * MAX_LAG_S)
        for voter in voters:
            sim.network.uncut(voter.name, last.name)
            sim.network.uncut(last.name, voter.name)
        sim.run(6)
        write(sim, sim.leader, 50)
        first.kill()
        write(sim, sim.leader, 50)
        sim.until(lambda: caught_up(sim), 2 * sim.params.election_ms / 1000)


@pytest.mark.slow
def test_the_leader_takes_over_learners_whose_source_falls_behind() -> None:
    count = 2 * LEARNER_FAN_OUT + 4
    with directed(3, max_learners=count) as sim:
        learners = [add_learner(sim) for _ in range(count)]
        source, *others = sorted(learners, key=lambda each: each.member_id)
        leader = sim.leader
        put = rpc_pb2.PutRequest(key=b"k", value=bytes(1_000))
        lag = 0
        for step in range(130):
            if step == 30:
                sim.network.throttle(leader.name, source.name, 10_000)
            assert sim.call(leader, "KV/Put", put).status is CallStatus.OK
            sim.run(0.05)
            lag = max(lag, leader.machine.revision - min(each.machine.revision for each in others))
        assert leader.machine.revision - source.machine.revision > 45
        assert lag < 30, "1.5 s of writes"


def test_requests_through_a_learner_skip_the_replication_delay() -> None:
    with directed(3, max_learners=1) as sim:
        learner = add_learner(sim)
        sim.settle()
        follower = next(each for each in sim.members if each not in (learner, sim.leader))
        assert write(sim, learner, 50) < 1.5 * write(sim, follower, 50)
        for _ in range(20):
            write(sim, sim.leader, 1)
            began = sim.world.now_ns
            assert (
                sim.call(learner, "KV/Range", rpc_pb2.RangeRequest(key=b"k")).status
                is CallStatus.OK
            )
            assert sim.world.now_ns - began < LEARNER_ROUND_INTERVAL_S / 2 * 1e9
