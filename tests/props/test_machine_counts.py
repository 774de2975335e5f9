"""Compares cached key counts with a full scan, for any history, view and interleaving."""

from __future__ import annotations

import random
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.store.statemachine import Job, StateMachine, StateView, run
from kvstore.store.statemachine.reads.key_counts import LiveCounts
from kvstore.store.statemachine.tables import range_bounds
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench, tiny_slices

pytestmark = pytest.mark.integration


_KEYS = [b"%02d" % number for number in range(60)]
_KEYS += [b"\0", b"0\0", b"07\0", b"07\0\xff", b"3" * 30, b"3" * 30 + b"4", b"\xff"]
_ENDS = [b"\0", b"", b"\xff\xff", *_KEYS]
_BOUNDS = {
    "COUNT_SEGMENTS": 12,
    "COUNT_EXACT_SEGMENTS": 8,
    "COUNT_CHANGES": 4,
    "COUNT_BOUNDARY_BYTES": 20,
    "COUNT_RANGE_KEYS": 3,
}
"""Limits small enough to be exceeded constantly."""


def _write(rng: random.Random, bench: Bench) -> None:
    kind = rng.random()
    if kind < 0.4:
        bench.put(rng.choice(_KEYS), b"v")
    elif kind < 0.55:
        bench.delete(rng.choice(_KEYS), rng.choice(_ENDS) if rng.random() < 0.3 else b"")
    elif kind < 0.7:
        # Delete and recreate the same keys in one revision.
        key, others = rng.choice(_KEYS), rng.sample(_KEYS, 4)
        ends = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
        puts = [RequestOp(request_put=PutRequest(key=other)) for other in {key, *others}]
        bench.txn(TxnRequest(success=[ends, *puts]))
    elif kind < 0.85:
        bench.apply_all(PutRequest(key=key) for key in rng.sample(_KEYS, 5))
    elif kind < 0.95:
        bench.compact(rng.randint(max(1, bench.machine.compact_revision), bench.machine.revision))
        bench.machine.sweep(rng.randrange(1, 50))
    else:
        bench.reopen()


class _Count:
    """A count job that is interleaved with commits."""

    def __init__(self, rng: random.Random, view: StateView) -> None:
        self._view = view
        self._bounds = range_bounds(rng.choice(_KEYS), rng.choice(_ENDS))
        self._revision = max(1, view.compact_revision, view.revision - rng.choice((0, 0, 1, 9)))
        reader = view._reader
        assert reader.counts is not None
        self._job = reader.counts.live.count(reader.txn, *self._bounds, self._revision)
        self._count: int | None = None

    def step(self) -> None:
        if self._count is None:
            try:
                next(self._job)
            except StopIteration as stop:
                self._count = stop.value

    def finish(self) -> None:
        while self._count is None:
            self.step()
        walked = LiveCounts(-1).count(self._view._reader.txn, *self._bounds, self._revision)
        assert self._count == run(walked), (self._bounds, self._revision)
        self._view.close()


@given(seed=st.integers(0, 2**32), length=st.integers(1, 100))
@examples(16)
def test_cached_counts_match_full_scan(seed: int, length: int) -> None:
    rng = random.Random(seed)
    bench = Bench(MemoryStore(StateMachine.TABLES))
    counts: list[_Count] = []
    with ExitStack() as small:
        small.enter_context(tiny_slices())
        small.enter_context(patch("kvstore.store.statemachine.write_txn.CHANGES_MAX", 12))
        for name, value in _BOUNDS.items():
            small.enter_context(patch(f"kvstore.store.statemachine.reads.key_counts.{name}", value))
        for _ in range(length):
            _write(rng, bench)
            for _ in range(2):
                _Count(rng, bench.machine.view()).finish()
            counts.append(_Count(rng, bench.machine.view()))
            if len(counts) > 4:
                counts.pop(rng.randrange(5)).finish()
            for count in counts:
                if rng.random() < 0.5:
                    count.step()
            live = bench.machine._counts.live
            assert len(live._boundaries) == len(live._counts) <= 12
            assert live._boundaries == sorted(set(live._boundaries))
            assert len(live._deltas) == len(live._revisions) < 8
        for count in counts:
            count.finish()


@pytest.mark.parametrize("is_paging", [False, True])
def test_short_counts_do_not_fragment_an_enclosing_range(is_paging: bool) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    keys = [b"%03d" % number for number in range(200)]
    bench.apply_all(PutRequest(key=key) for key in keys)
    live = LiveCounts(bench.machine.revision)
    limits = {"COUNT_EXACT_SEGMENTS": 8, "COUNT_RANGE_KEYS": 1}
    with bench.machine.view() as view, patch.multiple(LiveCounts.__module__, **limits):

        def count(key: bytes, end: bytes) -> Job[int]:
            return live.count(view._reader.txn, *range_bounds(key, end), view.revision)

        assert run(count(b"0", b"2")) == len(keys)
        for at, key in enumerate(keys):
            assert run(count(key, b"2" if is_paging else b"")) == (200 - at if is_paging else 1)
        slices = list(count(b"0", b"2"))
        assert len(slices) <= 4
