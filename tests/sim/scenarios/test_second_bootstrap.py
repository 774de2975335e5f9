"""The first member of a cluster that has grown loses its disk and bootstraps with the same IDs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvstore.pb import rpc_pb2
from tests.sim.networking.client_network import CallStatus
from tests.sim.process import Process
from tests.sim.scenarios.scripted_cluster import DirectedCluster, directed
from tests.sim.scenarios.test_lost_disks import ACKNOWLEDGED_VALUE, add, link, read, write


def grow(sim: DirectedCluster, count: int) -> list[Process]:
    """Adds voters one at a time."""
    added = []
    for _ in range(count):
        added.append(add(sim))
        sim.settle()
    return added


def test_start_fails_permanently_once_a_former_peer_has_dialed() -> None:
    with directed(1) as sim:
        first = sim.leader
        others = grow(sim, 2)
        write(sim)
        first.kill()
        first.lose_disk()
        sim.run(5)
        for _ in range(2):
            first.launch()
            sim.until(lambda: first.serving or not first.alive)
            assert not first.alive
            assert f"member replace {first.member_id:x}" in first.ended_with
            link(sim, sim.network.cut, first, *others)
        assert read(sim, others[0]) == ACKNOWLEDGED_VALUE


@pytest.mark.integration
@pytest.mark.parametrize("replaced", [False, True])
def test_a_first_member_that_lags_accepts_a_leader_that_it_does_not_know(replaced: bool) -> None:
    """With `replaced`, the leader knows the first member's peers only as removed members."""
    with directed(1) as sim:
        first = sim.leader
        old = grow(sim, 2)
        first.kill()
        sim.run(6)
        for process in old:
            process.config = replace(process.config, strict_reconfig_check=False)
            process.kill()
            process.launch()
        sim.run(6)
        new = []
        for _ in range(2):
            new.append(add(sim, learner=True, strict_reconfig_check=False))
            sim.settle()
            promote = rpc_pb2.MemberPromoteRequest(ID=new[-1].member_id)
            assert sim.call(sim.leader, "Cluster/MemberPromote", promote).status is CallStatus.OK
        write(sim)
        for process in old:
            if replaced:
                sim.remove(new[0], process)
                sim.run(6)
            else:
                process.kill()
        first.launch()
        assert read(sim, first) == ACKNOWLEDGED_VALUE
