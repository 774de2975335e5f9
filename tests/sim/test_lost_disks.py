"""Tests of members that lose their disks while the peers that know them are unreachable."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.pb import rpc_pb2
from raft.types import Role
from tests.sim.cluster import url_of
from tests.sim.directed import KEY, Directed, directed
from tests.sim.frontdoor import Told
from tests.sim.process import Process

WORTH_KEEPING = b"acknowledged"


def add(sim: Directed, *, learner: bool = False, **settings: Any) -> Process:
    """Adds and starts a member. It has not published its client URLs yet."""
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=learner)
    assert sim.call(sim.leader, "Cluster/MemberAdd", request).told is Told.OK
    return sim.join(name, **settings)


def link(sim: Directed, change: Callable[[str, str], None], one: Process, *others: Process) -> None:
    """Applies `change` to both directions of the links between `one` and `others`."""
    for other in others:
        change(one.name, other.name)
        change(other.name, one.name)


def write(sim: Directed) -> None:
    put = rpc_pb2.PutRequest(key=KEY, value=WORTH_KEEPING)
    assert sim.call(sim.leader, "KV/Put", put).told is Told.OK


def read(sim: Directed, process: Process) -> bytes:
    assert sim.serves(process)
    answer = sim.call(process, "KV/Range", rpc_pb2.RangeRequest(key=KEY))
    assert answer.told is Told.OK, answer.text
    return bytes(rpc_pb2.RangeResponse.FromString(answer.body).kvs[0].value)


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
        link(sim, sim.network.mend, lagging, leader, joined)
        joined.launch()
        sim.run(30)
        leader.launch()
        assert read(sim, lagging) == WORTH_KEEPING


def test_lagging_learner_does_not_admit_a_voter() -> None:
    with directed(1) as sim:
        leader = sim.leader
        learner = add(sim, learner=True)
        sim.run(6)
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
        link(sim, sim.network.mend, learner, leader, joined)
        link(sim, sim.network.mend, lagging, leader, joined)
        joined.launch()
        sim.run(30)
        leader.launch()
        assert read(sim, lagging) == WORTH_KEEPING


def test_member_with_an_uncertain_configuration_does_not_admit_a_voter() -> None:
    with directed(4, advertise_client_urls=()) as sim:
        lost = sim.leader
        gone, lagging, other = (process for process in sim.members if process is not lost)
        link(sim, sim.network.cut, gone, lost, lagging, other)
        sim.run(6)
        sim.ask(lost, "Cluster/MemberRemove", rpc_pb2.MemberRemoveRequest(ID=gone.member_id))
        sim.until(lambda: len(lost.raft.conf.voters) == 3)
        link(sim, sim.network.cut, lagging, lost, other)
        assert lagging.raft.conf_in_doubt
        write(sim)

        other.kill()
        lost.kill()
        lost.lose_disk()
        link(sim, sim.network.mend, gone, lost, lagging, other)
        link(sim, sim.network.mend, lagging, lost, other)
        lost.launch()
        sim.run(30)
        other.launch()
        assert read(sim, lagging) == WORTH_KEEPING


@pytest.mark.parametrize("restarts", [False, True])
def test_readmitted_member_does_not_elect_a_removed_member(restarts: bool) -> None:
    with directed(3, advertise_client_urls=()) as sim:
        leader = sim.leader
        gone, lost = (process for process in sim.members if process is not leader)
        link(sim, sim.network.cut, gone, leader, lost)
        new = add(sim, learner=True)
        sim.run(6)
        promote = rpc_pb2.MemberPromoteRequest(ID=new.member_id)
        assert sim.call(leader, "Cluster/MemberPromote", promote).told is Told.OK
        sim.remove(leader, gone)
        link(sim, sim.network.cut, gone, new)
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
        link(sim, sim.network.mend, lost, gone)
        sim.run(10)
        assert gone.raft.role is not Role.LEADER
        link(sim, sim.network.mend, lost, leader, new)
        assert read(sim, lost) == WORTH_KEEPING
