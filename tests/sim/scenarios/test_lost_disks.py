"""Tests of members that lose their disks while the peers that know them are unreachable."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from raft.types import Role
from tests.sim.cluster import url_of
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import KEY, DirectedCluster, directed

ACKNOWLEDGED_VALUE = b"acknowledged"


def add(sim: DirectedCluster, *, learner: bool = False, **settings: Any) -> Process:
    """Adds and starts a member. It has not published its client URLs yet."""
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=learner)
    assert sim.call(sim.leader, "Cluster/MemberAdd", request).status is CallStatus.OK
    return sim.join(name, **settings)


def link(
    sim: DirectedCluster, change: Callable[[str, str], None], one: Process, *others: Process
) -> None:
    """Applies `change` to both directions of the links between `one` and `others`."""
    for other in others:
        change(one.name, other.name)
        change(other.name, one.name)


def write(sim: DirectedCluster) -> None:
    put = rpc_pb2.PutRequest(key=KEY, value=ACKNOWLEDGED_VALUE)
    assert sim.call(sim.leader, "KV/Put", put).status is CallStatus.OK


def read(sim: DirectedCluster, process: Process) -> bytes:
    assert sim.serves(process)
    result = sim.call(process, "KV/Range", rpc_pb2.RangeRequest(key=KEY))
    assert result.status is CallStatus.OK, result.text
    return bytes(rpc_pb2.RangeResponse.FromString(result.body).kvs[0].value)


def test_new_member_with_a_lost_disk_does_not_elect_a_lagging_member() -> None:
    with directed(2) as sim:
        leader = sim.leader
        (lagging,) = (process for process in sim.members if process is not leader)
        joined = add(sim)
        link(sim, sim.network.cut, lagging, leader, joined)
        assert not lagging.machine.members[joined.member_id].client_urls
        write(sim)

        leader.kill()
        joined.kill()
        joined.lose_disk()
        link(sim, sim.network.uncut, lagging, leader, joined)
        joined.launch()
        sim.run(30)
        leader.launch()
        assert read(sim, lagging) == ACKNOWLEDGED_VALUE


def test_lagging_learner_does_not_admit_a_voter() -> None:
    with directed(1) as sim:
        leader = sim.leader
        learner = add(sim, learner=True)
        sim.settle()
        # Simulate a member whose client URLs are not published in time.
        joined = add(sim, advertise_client_urls=())
        sim.until(lambda: len(learner.raft.conf.voters) == 2)
        link(sim, sim.network.cut, learner, leader, joined)
        sim.run(6)
        lagging = add(sim)
        sim.until(lambda: len(lagging.raft.conf.voters) == 3)
        link(sim, sim.network.cut, lagging, leader, joined)
        write(sim)

        leader.kill()
        joined.kill()
        joined.lose_disk()
        link(sim, sim.network.uncut, learner, leader, joined)
        link(sim, sim.network.uncut, lagging, leader, joined)
        joined.launch()
        sim.run(30)
        leader.launch()
        assert read(sim, lagging) == ACKNOWLEDGED_VALUE


def test_member_with_an_uncertain_configuration_does_not_admit_a_voter() -> None:
    with directed(4, advertise_client_urls=()) as sim:
        lost = sim.leader
        removed, lagging, other = (process for process in sim.members if process is not lost)
        link(sim, sim.network.cut, removed, lost, lagging, other)
        sim.run(6)
        sim.send(lost, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=removed.member_id))
        sim.until(lambda: len(lost.raft.conf.voters) == 3)
        link(sim, sim.network.cut, lagging, lost, other)
        assert lagging.raft.conf_in_doubt
        write(sim)

        other.kill()
        lost.kill()
        lost.lose_disk()
        link(sim, sim.network.uncut, removed, lost, lagging, other)
        link(sim, sim.network.uncut, lagging, lost, other)
        lost.launch()
        sim.run(30)
        other.launch()
        assert read(sim, lagging) == ACKNOWLEDGED_VALUE


@pytest.mark.parametrize("restarts", [False, True])
def test_readmitted_member_does_not_elect_a_removed_member(restarts: bool) -> None:
    with directed(3, advertise_client_urls=()) as sim:
        leader = sim.leader
        removed, lost = (process for process in sim.members if process is not leader)
        link(sim, sim.network.cut, removed, leader, lost)
        new = add(sim, learner=True)
        sim.settle()
        promote = rpc_pb2.MemberPromoteRequest(ID=new.member_id)
        assert sim.call(leader, "Cluster/MemberPromote", promote).status is CallStatus.OK
        sim.remove(leader, removed)
        link(sim, sim.network.cut, removed, new)
        write(sim)

        lost.kill()
        lost.lose_disk()
        # The next leader has never been in contact with it.
        leader.kill()
        leader.launch()
        sim.run(6)
        lost.launch()
        sim.until(lambda: lost.serving)
        link(sim, sim.network.cut, lost, leader, new)
        if restarts:
            lost.kill()
            lost.launch()
        link(sim, sim.network.uncut, lost, removed)
        sim.run(10)
        assert removed.raft.role is not Role.LEADER
        link(sim, sim.network.uncut, lost, leader, new)
        assert read(sim, lost) == ACKNOWLEDGED_VALUE
