"""Tests for leadership and memory use while WAL writes are stalled."""

from __future__ import annotations

import pytest

from kvstore import errors
from raft.limits import INFLIGHT_BYTES_MAX, UNCOMMITTED_BYTES_MAX
from tests.support.sizes import nightly
from tests.unit.store.member.cluster import Cluster, Peer

SLACK_BYTES = 2 << 20
"""Tolerance, because the last batch accepted below a limit may exceed it."""


def unpersisted_bytes(peer: Peer) -> int:
    """Returns the total size of the member's entries that are not persisted yet."""
    log = peer.core.raft._state.log
    return sum(len(entry.data) for entry in log._entries[log.stable - log.base_index :])


def others(cluster: Cluster, peer: Peer) -> list[Peer]:
    return [each for each in cluster.peers.values() if each is not peer]


def test_leader_with_stalled_disk_transfers_leadership_and_catches_up_later() -> None:
    cluster = Cluster()
    stalled = cluster.elect()
    one, two = others(cluster, stalled)
    stalled.slow_disk = True
    outcomes = []
    for number in range(100):
        outcomes.append(cluster.put((one, two)[number % 2], b"k%d" % number))
        cluster.tick()
        assert stalled.core.is_leader == (number < 50), (
            "must step down five election timeouts after the first write"
        )
    assert all(outcome.error is None for outcome in outcomes), (
        "writes through the other members failed"
    )
    stalled.slow_disk = False
    stalled.finish_write()
    cluster.tick(30)
    assert not stalled.core.is_leader
    assert stalled.core.machine.revision == one.core.machine.revision == 101


@pytest.mark.parametrize("intermittently", [True, False])
def test_slow_writes_cause_a_leader_change_only_if_they_persist(intermittently: bool) -> None:
    cluster = Cluster()
    leader = cluster.elect()
    for _ in range(5):
        leader.slow_disk = True
        outcome = cluster.put(leader, b"k")
        cluster.tick(40)
        leader.slow_disk = False
        leader.finish_write()
        cluster.tick()
        assert outcome.error is None
        if intermittently:
            cluster.put(leader, b"fast")
            cluster.tick()
    assert leader.core.is_leader == intermittently
    assert leader.core.leader_changes == (1 if intermittently else 2)


@pytest.mark.parametrize("scale", [64, nightly(1)])
@pytest.mark.parametrize("leads", [True, False])
def test_unpersisted_entries_are_limited_by_size(scale: int, leads: bool) -> None:
    cluster = Cluster(scale=scale)
    leader = cluster.elect()
    stalled = leader if leads else others(cluster, leader)[0]
    target = others(cluster, stalled)[-1]
    stalled.slow_disk = True
    peak = 0
    for number in range(120):
        cluster.put(target, b"k%d" % (number % 9), bytes(1_000_000 // scale))
        cluster.settle()
        if number % 5 == 0:
            cluster.tick()
        peak = max(peak, unpersisted_bytes(stalled))
    bound = UNCOMMITTED_BYTES_MAX if leads else INFLIGHT_BYTES_MAX
    assert bound / 2 < peak * scale < bound + SLACK_BYTES


@pytest.mark.integration
def test_pending_requests_are_limited_by_size() -> None:
    """The member that received the requests cannot apply what the other members commit."""
    cluster = Cluster()
    stalled = others(cluster, cluster.elect())[0]
    cluster.settle()
    stalled.slow_disk = True
    # The lease does not exist, which saves the other members from storing the values.
    outcomes, value = [], bytes(1_000_000)
    while all(outcome.pending for outcome in outcomes):
        outcomes.append(cluster.put(stalled, b"k", value, lease=1))
        cluster.settle()
        assert len(outcomes) < 200
    assert outcomes[-1].error == errors.TOO_MANY_REQUESTS
    assert len(outcomes) > 100
    cluster.tick(80)
    assert not any(outcome.pending for outcome in outcomes)
    assert cluster.put(stalled, b"k").pending, "capacity must be available again"
