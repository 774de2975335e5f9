"""Compares cached ranges with the store, for any history, view and interleaving."""

from __future__ import annotations

import random
from contextlib import nullcontext
from itertools import pairwise
from typing import Any, cast
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine import StateMachine, StateView, run
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import RANGE_CACHE_BYTES
from kvstore.store.statemachine.reads.range_cache import PairCache, RangeCache
from kvstore.store.statemachine.reads.ranges import RangeReader, RangeResult
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench, tiny_slices

_KEYS = [b"k%02d" % number for number in range(40)] + [
    b"k\x00",
    b"k01\x00",
    b"k01\x00\xff",
    b"k02" + b"long" * 40,
    b"\xff",
]
_SMALL_BYTES = 3000
_LEASES = (7, -1, 2**62)


def _key(rng: random.Random) -> bytes:
    return rng.choice(_KEYS)


def _put(rng: random.Random) -> PutRequest:
    size = rng.choice((0, 3, 3, 200, 5000))
    value = b"%d" % rng.randrange(1000) * size
    return PutRequest(key=_key(rng), value=value, lease=rng.choice((0, 0, *_LEASES)))


def _delete(rng: random.Random) -> DeleteRangeRequest:
    end = b"" if rng.random() < 0.7 else _key(rng)
    return DeleteRangeRequest(key=_key(rng), range_end=end)


def _write(rng: random.Random, bench: Bench) -> None:
    kind = rng.random()
    if kind < 0.5:
        bench.apply(_put(rng))
    elif kind < 0.7:
        bench.apply(_delete(rng))
    elif kind < 0.85:
        keys = rng.sample(_KEYS, 5)
        puts = [RequestOp(request_put=PutRequest(key=key, value=b"t")) for key in keys]
        bench.apply(TxnRequest(success=puts))
    elif kind < 0.95:
        bench.apply_all([_put(rng) for _ in range(8)])
    else:
        bench.apply(CompactionRequest(revision=rng.randint(1, bench.machine.revision)))
        bench.machine.sweep(rng.randrange(1, 50))


def _range(rng: random.Random, view: StateView) -> RangeRequest:
    end = rng.choice((b"\x00", b"", b"l", b"k2", _key(rng)))
    return RangeRequest(
        key=rng.choice((b"\x00", b"k", _key(rng))),
        range_end=end,
        limit=rng.choice((0, 0, 1, 3, 10)),
        keys_only=rng.random() < 0.4,
        count_only=rng.random() < 0.1,
        sort_order=rng.choice(("NONE", "NONE", "NONE", "ASCEND", "DESCEND")),
        sort_target=rng.choice(("KEY",) * 8 + ("MOD", "CREATE", "VERSION", "VALUE")),
        revision=rng.choice((0, 0, 0, max(1, view.revision - rng.randrange(5)))),
    )


def _stored(reader: RangeReader, request: RangeRequest) -> RangeResult | EtcdError:
    """Returns the result read directly from the store."""
    return _outcome(reader._replace(counts=None, cache=None).range(request))


def _outcome(job: Job[RangeResult]) -> RangeResult | EtcdError:
    try:
        return run(job)
    except EtcdError as error:
        return error


def _same(one: RangeResult | EtcdError, other: RangeResult | EtcdError) -> bool:
    if isinstance(one, RangeResult) and isinstance(other, RangeResult):
        return one.body == other.body and one[1:] == other[1:]
    return one == other


class _Reader:
    """A range job that is interleaved with commits."""

    def __init__(self, rng: random.Random, view: StateView) -> None:
        self._view = view
        self._request = _range(rng, view)
        self._job = view.range(self._request)
        self._result: RangeResult | EtcdError | None = None

    def step(self) -> None:
        if self._result is None:
            try:
                next(self._job)
            except StopIteration as stop:
                self._result = stop.value
            except EtcdError as error:
                self._result = error

    def finish(self) -> None:
        while self._result is None:
            self.step()
        assert _same(self._result, _stored(self._view._reader, self._request)), self._request
        self._view.close()


def _exact(cache: RangeCache) -> None:
    _exact_blocks(cache.pairs)
    _exact_blocks(cache.keys_only)


def _exact_blocks(cache: PairCache) -> None:
    """Checks that the blocks are sorted, disjoint, consistent and correctly accounted for."""
    blocks = [cache._blocks[start] for start in cache._starts]
    assert len(blocks) == len(cache._blocks)
    assert cache._cost == sum(block.cost for block in blocks) <= cache._max_bytes
    for block, after in pairwise(blocks):
        assert block.stop is not None
        assert block.stop <= after.start
    for block in blocks:
        assert block.keys == sorted(set(block.keys))
        assert len(block.keys) == len(block.fields)


@pytest.mark.integration
@pytest.mark.parametrize("max_bytes", [RANGE_CACHE_BYTES, _SMALL_BYTES])
@pytest.mark.parametrize("tiny", [False, True])
@given(seed=st.integers(0, 2**32), length=st.integers(1, 60))
@examples(6)
def test_cached_ranges_match_store(max_bytes: int, tiny: bool, seed: int, length: int) -> None:
    rng = random.Random(seed)
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.machine._cache = RangeCache(bench.machine.revision, max_bytes)
    readers: list[_Reader] = []
    slices = tiny_slices() if tiny else nullcontext()
    with slices, patch("kvstore.store.statemachine.write_txn.CHANGES_MAX", 6):
        bench.apply_all([LeaseGrantRequest(ID=each, TTL=60) for each in _LEASES])
        bench.apply_all([PutRequest(key=key, value=b"first") for key in _KEYS[::2]])
        for _ in range(length):
            _write(rng, bench)
            _exact(bench.machine._cache)
            view = bench.machine.view()
            for _ in range(3):
                request = _range(rng, view)
                assert _same(_outcome(view.range(request)), _stored(view._reader, request)), request
            _exact(bench.machine._cache)
            # Other readers continue with their pinned views after the next commits.
            readers.append(_Reader(rng, view))
            if len(readers) > 4:
                readers.pop(rng.randrange(5)).finish()
            for reader in readers:
                if rng.random() < 0.5:
                    reader.step()
        for reader in readers:
            reader.finish()


def test_view_may_be_ahead_of_cache() -> None:
    """This happens between a background commit and the state machine adopting it."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    for key in (b"a", b"b", b"c"):
        bench.put(key, b"first")
    cached_revision = bench.machine.revision
    cache = RangeCache(cached_revision)
    changes = []
    for _ in range(5):
        bench.put(b"b", b"later")
        assert bench.last is not None
        changes += bench.last.changes
    request = RangeRequest(key=b"\x00", range_end=b"\x00")
    with bench.machine.view() as view, tiny_slices():
        before = RangeReader(view._txn, cached_revision, -1, (), None, cache)
        for _ in range(2):
            assert _same(_outcome(before.range(request)), _stored(before, request))
        assert cache.pairs._cost
        cache.committed(changes, view.revision)
        after = RangeReader(view._txn, view.revision, -1, (), None, cache)
        for _ in range(2):
            assert _same(_outcome(after.range(request)), _stored(after, request))


@pytest.mark.parametrize("keys", [1, 40, 700])
@pytest.mark.parametrize(
    "options",
    [
        {"keys_only": True},
        {"limit": 10},
        {"limit": 10, "keys_only": True},
        {"sort_order": "DESCEND"},
    ],
)
def test_repeated_range_does_not_scan_while_keys_change(keys: int, options: dict[str, Any]) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.apply_all([PutRequest(key=b"k%03d" % number) for number in range(keys)])
    bench.apply_all([PutRequest(key=key) for key in (b"a", b"z", *[b"k000"] * 4)])
    request = RangeRequest(key=b"k", range_end=b"l", **options)
    with bench.machine.view() as view:
        # The range's bounds then lie inside segments whose counts are known.
        run(view.range(RangeRequest(key=b"\x00", range_end=b"\x00", count_only=True)))
        run(view.range(request))
    for key in (b"k0", b"k000", b"k00"):
        bench.put(key, b"changed")
        with bench.machine.view() as view:
            without_store = view._reader._replace(txn=cast("Any", None))
            assert _same(run(without_store.range(request)), _stored(view._reader, request))
