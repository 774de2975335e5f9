"""A leader whose connections have closed is replaced soon, and no other one."""

from __future__ import annotations

import pytest

from kvstore.store.node.timing import Timing
from raft.messages import Heartbeat
from tests.unit.store.node.cluster import Cluster


def heirs(cluster: Cluster, old: int) -> list[int]:
    return [peer.id for peer in cluster.peers.values() if peer.id != old and peer.core.is_leader]


@pytest.mark.parametrize("size", [3, 5])
def test_a_leader_without_connections_has_an_heir_after_four_ticks(size: int) -> None:
    cluster = Cluster(size)
    old = cluster.elect()
    term = old.core.term
    cluster.isolate(old.id)
    cluster.tick(3)
    assert not heirs(cluster, old.id)
    cluster.tick()
    (heir,) = heirs(cluster, old.id)
    assert cluster.peers[heir].core.term == term + 1, "no vote was split"


def test_a_leader_that_is_only_silent_has_its_whole_timeout() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.kill(old.id)
    cluster.tick(9)
    assert not heirs(cluster, old.id)


def test_a_leader_that_is_heard_stays_though_nobody_can_dial_it() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.isolate(old.id)
    others = [peer for peer in cluster.peers.values() if peer is not old]
    for _ in range(8):
        for peer in others:
            peer.core.receive([Heartbeat(old.id, peer.id, old.core.term, 0, 0)])
        cluster.settle()
        cluster.tick(2)
        assert {peer.core.leader_id for peer in others} == {old.id}


def test_ticks_that_come_at_once_do_not_shorten_the_wait() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.isolate(old.id)
    for _ in range(8):
        for peer in cluster.peers.values():
            peer.core.tick()
        cluster.settle()
    assert not heirs(cluster, old.id)


def test_no_follower_gives_up_a_leader_that_still_counts_on_it() -> None:
    timings = [Timing(ms, ticks) for ms in (1, 10, 100, 5_000) for ticks in (5, 10, 50)]
    # Clocks may run a tenth too fast, or too slowly.
    longest_s = max(each.confirmed_s for each in timings) / 0.9
    assert min(each.lost_leader_s for each in timings) / 1.1 > longest_s
