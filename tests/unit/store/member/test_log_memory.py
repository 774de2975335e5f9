"""Tests that the in-memory log is limited by size, for both applied and unapplied entries."""

from __future__ import annotations

import pytest

from kvstore.store.member.limits import MAX_RAFT_LOG_BYTES, REPLICATED_LOG_BYTES
from kvstore.store.member.log_memory import LogMemory
from raft.config import Config
from raft.node import RaftNode
from raft.types import ConfState, Entry, HardState
from tests.unit.store.member.cluster import Cluster


def test_unapplied_entries_are_evicted_above_the_size_limit() -> None:
    size = MAX_RAFT_LOG_BYTES // 10
    data = bytes(size)
    raft = RaftNode(
        Config(1, random=lambda n: 0),
        hard_state=HardState(1, 0, 30),
        conf=ConfState((1, 2)),
        snapshot=(0, 0),
        entries=[Entry(index, 1, 0, data) for index in range(1, 31)],
        applied=0,
    )
    memory = LogMemory(raft, catchup_entries=5_000)
    for index in range(1, 31):
        memory.add(index, index, size)
    memory.trim()
    assert 20 < raft.first_index <= 30
    assert raft.floor_index == 0


@pytest.mark.integration
def test_applied_entries_stay_in_memory_only_for_a_lagging_follower() -> None:
    cluster = Cluster(catchup=5_000)
    leader = cluster.elect()
    lagging, current = (peer for peer in cluster.peers.values() if peer is not leader)

    def write(count: int) -> None:
        for _ in range(count):
            cluster.put(leader, b"k", bytes(REPLICATED_LOG_BYTES // 8))
            cluster.settle()

    def in_memory(raft: RaftNode) -> int:
        return raft.last_index - raft.first_index + 1

    write(20)
    assert all(4 <= in_memory(peer.core.raft) <= 8 for peer in cluster.peers.values())
    cluster.isolate(lagging.id)
    write(20)
    assert in_memory(leader.core.raft) == 20
    assert in_memory(current.core.raft) <= 8
    cluster.heal()
    cluster.tick(2)
    write(1)
    assert lagging.core.machine.revision == leader.core.machine.revision
    assert in_memory(leader.core.raft) <= 8
    assert cluster.snapshots_sent == 0
