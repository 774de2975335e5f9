"""Tests that a leader is replaced early only if its connections have closed."""

from __future__ import annotations

import pytest

from kvstore.store.member.timing import Timing
from raft.messages import Heartbeat
from tests.unit.store.member.cluster import Cluster


def successors(cluster: Cluster, old: int) -> list[int]:
    return [peer.id for peer in cluster.peers.values() if peer.id != old and peer.core.is_leader]


@pytest.mark.parametrize("size", [3, 5])
def test_disconnected_leader_is_replaced_after_four_ticks(size: int) -> None:
    cluster = Cluster(size)
    old = cluster.elect()
    term = old.core.term
    cluster.isolate(old.id)
    cluster.tick(3)
    assert not successors(cluster, old.id)
    cluster.tick()
    (successor,) = successors(cluster, old.id)
    assert cluster.peers[successor].core.term == term + 1, "the vote must not be split"


def test_unresponsive_leader_gets_the_full_election_timeout() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.kill(old.id)
    cluster.tick(9)
    assert not successors(cluster, old.id)


def test_unreachable_leader_is_retained_while_its_heartbeats_arrive() -> None:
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


def test_burst_of_ticks_does_not_shorten_the_wait() -> None:
    cluster = Cluster()
    old = cluster.elect()
    cluster.isolate(old.id)
    for _ in range(8):
        for peer in cluster.peers.values():
            peer.core.tick()
        cluster.settle()
    assert not successors(cluster, old.id)


def test_follower_never_abandons_a_leader_whose_confirmation_is_still_valid() -> None:
    timings = [Timing(ms, ticks) for ms in (1, 10, 100, 5_000) for ticks in (5, 10, 50)]
    # Allow for 10% clock drift in either direction.
    longest_s = max(each.confirmed_s for each in timings) / 0.9
    assert min(each.lost_leader_s for each in timings) / 1.1 > longest_s
