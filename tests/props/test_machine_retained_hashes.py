"""A retained hash equals HashKV before the compaction, regardless of sweep progress."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.statemachine import StateMachine, run
from kvstore.store.statemachine.hashing import HashResult
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench, tiny_slices
from tests.unit.store.statemachine.traffic import Traffic

pytestmark = pytest.mark.integration


def hash_at(bench: Bench, revision: int) -> HashResult:
    with bench.machine.view() as view:
        return run(view.hash_kv(revision))


@examples(20)
@given(seed=st.integers(0, 2**32), length=st.integers(1, 80))
def test_retained_hash_equals_hash_before_compaction(seed: int, length: int) -> None:
    rng = random.Random(seed)
    idle, busy = (Bench(MemoryStore(StateMachine.TABLES)) for _ in range(2))
    traffic = Traffic(seed, lambda: idle.machine.revision)
    retained: dict[int, HashResult] = {}
    with tiny_slices():
        for _ in range(length):
            request = traffic.request()
            if not isinstance(request, RangeRequest):
                idle.apply(request)
                busy.apply(request)
            revision = rng.randint(max(idle.machine.compact_revision, 0), idle.machine.revision)
            if rng.random() < 0.15 and revision > max(idle.machine.compact_revision, 0):
                retained[revision] = hash_at(idle, revision)
                idle.compact(revision, keep=True)
                busy.compact(revision, keep=True)
            for _ in range(rng.randint(0, 2)):
                busy.machine.sweep(rng.randint(1, 4))
            if rng.random() < 0.1:
                busy.reopen()
            for revision in list(retained)[-10:]:
                assert hash_at(busy, revision) == retained[revision]
        idle.sweep()
        busy.sweep()
        for revision in list(retained)[-10:]:
            assert hash_at(idle, revision) == hash_at(busy, revision) == retained[revision]
    assert list(idle.store.read().scan("revisions")) == list(busy.store.read().scan("revisions"))
