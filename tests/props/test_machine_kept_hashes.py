"""A retained hash equals HashKV before the compaction, regardless of sweep progress."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.machine import Machine, run
from kvstore.store.machine.hashing import HashAnswer
from tests.props.effort import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.machine.kit import Bench, tiny_slices
from tests.unit.store.machine.traffic import Traffic


def answer(bench: Bench, revision: int) -> HashAnswer:
    with bench.machine.view() as view:
        return run(view.hash_kv(revision))


@examples(50)
@given(seed=st.integers(0, 2**32), length=st.integers(1, 80))
def test_retained_hash_equals_hash_before_compaction(seed: int, length: int) -> None:
    pick = random.Random(seed)
    idle, busy = (Bench(MemoryStore(Machine.TABLES)) for _ in range(2))
    traffic = Traffic(seed, lambda: idle.machine.revision)
    kept: dict[int, HashAnswer] = {}
    with tiny_slices():
        for _ in range(length):
            request = traffic.request()
            if not isinstance(request, RangeRequest):
                idle.apply(request)
                busy.apply(request)
            revision = pick.randint(max(idle.machine.compact_revision, 0), idle.machine.revision)
            if pick.random() < 0.15 and revision > max(idle.machine.compact_revision, 0):
                kept[revision] = answer(idle, revision)
                idle.compact(revision, keep=True)
                busy.compact(revision, keep=True)
            for _ in range(pick.randint(0, 2)):
                busy.machine.sweep(pick.randint(1, 4))
            if pick.random() < 0.1:
                busy.reopen()
            for revision in list(kept)[-10:]:
                assert answer(busy, revision) == kept[revision]
        idle.sweep()
        busy.sweep()
        for revision in list(kept)[-10:]:
            assert answer(idle, revision) == answer(busy, revision) == kept[revision]
    assert list(idle.store.read().scan("revisions")) == list(busy.store.read().scan("revisions"))
