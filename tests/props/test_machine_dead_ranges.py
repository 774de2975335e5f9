"""Compares scans that skip deleted keys with a model, for any history, view and interleaving."""

from __future__ import annotations

import random
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine import StateMachine, StateView, run
from kvstore.store.statemachine.limits import DEAD_SCAN_MIN
from tests.support.memory_store import MemoryStore
from tests.support.sizes import for_examples
from tests.unit.store.statemachine.kit import Bench, finish, tiny_slices

pytestmark = pytest.mark.integration

_KEYS = sorted([b"%02d" % n for n in range(30)] + [b"\0", b"07\0", b"07\0\xff", b"1" * 40, b"\xff"])


def _write(
    rng: random.Random, bench: Bench, live: set[bytes], states: dict[int, set[bytes]]
) -> None:
    """Applies a transaction, which may be abandoned first, or held."""
    low, high = sorted(rng.sample(_KEYS, 2))
    doomed = [key for key in _KEYS if low <= key < high] if rng.random() < 0.3 else []
    ops = [RequestOp(request_delete_range=DeleteRangeRequest(key=low, range_end=high))]
    ops = ops if doomed else []
    for key in rng.sample(sorted(live), min(len(live), 2)):
        doomed.append(key)
        ops.append(RequestOp(request_delete_range=DeleteRangeRequest(key=key)))
    added = rng.sample(_KEYS, rng.choice((0, 1, 2, 9)))
    ops += [RequestOp(request_put=PutRequest(key=key)) for key in added]
    entries = [bench.entry(TxnRequest(success=ops))]
    if rng.random() < 0.3:
        batch = bench.machine.begin(entries)
        for _ in range(rng.randrange(30)):
            batch.apply(1)
        with bench.machine.view() as view:
            _check(rng, view, states)
            batch.abandon()
            _check(rng, view, states)
    finish(bench.machine.begin(entries, hold=rng.random() < 0.3))
    live.difference_update(doomed)
    live.update(added)


def _check(rng: random.Random, view: StateView, states: dict[int, set[bytes]]) -> None:
    revision = max(1, view.compact_revision, view.revision - rng.choice((0, 0, 1, 5)))
    low, high = rng.choice(((b"\0", b"\xff\xff"), sorted(rng.sample(_KEYS, 2))))
    request = RangeRequest(key=low, range_end=high, revision=revision, limit=rng.randrange(4))
    request.keys_only, request.min_mod_revision = rng.random() < 0.5, rng.randrange(2)
    response = RangeResponse.FromString(run(view.range(request)).body)
    expected = sorted(key for key in states[revision] if low <= key < high)
    assert [kv.key for kv in response.kvs] == expected[: request.limit or None]
    assert response.count == len(expected)


@for_examples(12, 600, seed=st.integers(0, 2**32), length=st.integers(1, 120))
def test_skipping_deleted_keys_changes_no_result(seed: int, length: int) -> None:
    rng = random.Random(seed)
    limits = {
        "mvcc.STALE_RUN": rng.choice((1, 3)),
        "mvcc.SLICE_RECORDS": rng.choice((9, 1000)),
        "reads.ranges.SLICE_VALUES": 9,
        "reads.key_counts.SLICE_COUNTED": 9,
        "compaction.dead_ranges.DEAD_RANGES": rng.choice((2, 100)),
        "compaction.dead_ranges.DEAD_RECENT": rng.choice((3, 100)),
        "compaction.dead_ranges.DEAD_BOUND_BYTES": 30,
        "compaction.dead_ranges.DEAD_SCAN_MIN": rng.choice((1, 30)),
        "write_txn.DEAD_STEP_KEYS": rng.choice((1, 1000)),
    }
    bench = Bench(MemoryStore(StateMachine.TABLES))
    machine, live, states = bench.machine, set(), {1: set()}
    with ExitStack() as stack:
        stack.enter_context(tiny_slices())
        for name, value in limits.items():
            stack.enter_context(patch(f"kvstore.store.statemachine.{name}", value))
        pinned = stack.enter_context(machine.view())
        for _ in range(length):
            _write(rng, bench, live, states)
            states[machine.revision] = set(live)
            for _ in range(rng.randrange(4)):
                machine.index_deleted_keys()
            _check(rng, pinned, states)
            with machine.peek() as view:
                _check(rng, view, states)
            if rng.random() < 0.2:
                pinned = stack.enter_context(machine.view())
            if rng.random() < 0.05:
                bench.compact(machine.revision)
                machine.sweep(rng.randrange(1, 50))
            assert len(machine._dead._starts) <= 2 * limits[
                "compaction.dead_ranges.DEAD_RANGES"
            ] + len(_KEYS)


def test_scan_waits_for_the_end_of_a_mass_deletion() -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    machine = bench.machine
    while machine.index_deleted_keys():
        pass
    for number in range(DEAD_SCAN_MIN):
        bench.put(b"k%d" % number)
    bench.delete(b"k", b"l")
    assert machine.is_mass_deletion_running()
    assert not machine.is_mass_deletion_running()
    assert machine.index_deleted_keys()
