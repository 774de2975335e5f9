"""Tests that the in-memory log is limited by size, for both applied and unapplied entries."""

from __future__ import annotations

from kvstore.store.node.limits import MAX_RAFT_LOG_BYTES
from kvstore.store.node.log_memory import LogMemory
from raft.config import Config
from raft.node import RaftNode
from raft.types import ConfState, Entry, HardState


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
