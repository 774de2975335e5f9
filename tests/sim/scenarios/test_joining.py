"""Tests that a new member starts even if the cluster has no leader or a peer is out of date."""

from __future__ import annotations

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.cluster import config_of, url_of
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed
from tests.sim.scenarios.test_lost_disks import link


def add_unstarted(sim: DirectedCluster, *, learner: bool = False) -> tuple[Process, int]:
    """Adds a member without starting it, and returns its process and ID."""
    name = sim.cluster.new_name()
    request = rpc_pb2.MemberAddRequest(peerURLs=[url_of(name)], isLearner=learner)
    response = sim.call(sim.leader, "Cluster/MemberAdd", request)
    assert response.status is CallStatus.OK, response.text
    config = config_of(sim.params, name, [*sim.cluster.processes, name], joins=True)
    member_id = rpc_pb2.MemberAddResponse.FromString(response.body).member.ID
    return sim.cluster.add_host(config), member_id


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("change", ["Remove", "Update"])
def test_the_second_member_starts_although_a_change_is_pending(change: str, restarts: bool) -> None:
    with directed(1) as sim:
        first = sim.leader
        second, member_id = add_unstarted(sim)
        request = {
            "Remove": rpc_pb2.MemberRemoveRequest(ID=member_id),
            "Update": rpc_pb2.MemberUpdateRequest(ID=member_id, peerURLs=[url_of(second.name)]),
        }[change]
        assert sim.call(first, f"Cluster/Member{change}", request).status is not CallStatus.OK
        assert first.raft.conf_in_doubt
        if restarts:
            first.kill()
            first.launch()
        second.launch()
        assert sim.serves(first)


def test_a_new_member_waits_while_it_reaches_only_a_peer_that_lags() -> None:
    with directed(3, strict_reconfig_check=False) as sim:
        leader = sim.leader
        lagging, other = (process for process in sim.members if process is not leader)
        link(sim, sim.network.cut, lagging, leader, other)
        sim.run(6)
        new, _ = add_unstarted(sim, learner=True)
        link(sim, sim.network.cut, new, leader, other)
        new.launch()
        sim.run(30)
        assert new.alive, new.ended_with
        link(sim, sim.network.uncut, new, leader, other)
        sim.until(lambda: new.serving)
