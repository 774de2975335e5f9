"""Compares the state machine with a dict per revision on random histories, however sliced."""

from __future__ import annotations

import random
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.errors import EtcdError
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from kvstore.store.statemachine import DELETE, StateMachine, run
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench, force_key_sweep, tiny_slices
from tests.unit.store.statemachine.model import Model
from tests.unit.store.statemachine.traffic import Traffic

RESPONSES = {
    PutRequest: PutResponse,
    DeleteRangeRequest: DeleteRangeResponse,
    TxnRequest: TxnResponse,
    LeaseGrantRequest: LeaseGrantResponse,
}

# Drawing a seed and a length is a hundred times faster than drawing requests, and a failure still
# shrinks to its shortest prefix.
seeds = st.integers(0, 2**32)
lengths = st.integers(1, 60)


def _history(seed: int, length: int) -> list[Any]:
    """Returns random write requests. Their revisions are guesses, so some are invalid."""
    revision = 1
    traffic = Traffic(seed, lambda: revision)
    history: list[Any] = []
    while len(history) < length:
        request = traffic.request()
        if not isinstance(request, RangeRequest):
            history.append(request)
            revision += 1
    return history


def _bench() -> Bench:
    return Bench(MemoryStore(StateMachine.TABLES))


def _compare_ranges(bench: Bench, model: Model, request: RangeRequest) -> None:
    try:
        expected: Any = model.range(request)
    except EtcdError as error:
        expected = error
    with bench.machine.view() as view:
        try:
            actual: Any = RangeResponse.FromString(run(view.range(request)).body)
        except EtcdError as error:
            actual = error
    assert actual == expected, request


def _compare_states(bench: Bench, model: Model) -> None:
    machine = bench.machine
    assert (machine.revision, machine.compact_revision) == (model.revision, model.compacted)
    assert {lease.id: lease.ttl_s for lease in machine.leases.values()} == model.leases
    everything = RangeRequest(key=b"\0", range_end=b"\0")
    for revision in range(1, model.revision + 2):
        everything.revision = revision
        _compare_ranges(bench, model, everything)
    with machine.view() as view:
        for lease in model.leases:
            assert run(view.lease_keys(lease)) == model.lease_keys(lease)
        since = max(model.compacted, 1)
        replayed = [
            (change.revision, change.sub, change.kind == DELETE, change.kv)
            for change in view.changes(since, model.revision + 1)
        ]
    assert replayed == [tuple(event) for event in model.events if event.revision >= since]


@pytest.mark.integration
@examples(60)
@given(seeds, lengths, st.booleans())
def test_state_machine_matches_model(seed: int, length: int, tiny: bool) -> None:
    with tiny_slices() if tiny else nullcontext():
        _check_against_model(seed, length)


def _check_against_model(seed: int, length: int) -> None:
    bench, model = _bench(), Model()
    traffic = Traffic(seed, lambda: model.revision)
    for _ in range(length):
        request = traffic.request()
        if isinstance(request, RangeRequest):
            _compare_ranges(bench, model, request)
            continue
        expected = model.apply(request)
        result = bench.apply(request)
        assert result.revision == model.revision
        if isinstance(expected, EtcdError):
            assert result.error == expected
            continue
        assert result.error is None, request
        if expected is not None:
            assert RESPONSES[type(request)].FromString(result.body) == expected, request
        assert bench.last is not None
        live = [(c.revision, c.sub, c.kind == DELETE, c.kv) for c in bench.last.changes]
        expected_events = model.events[len(model.events) - len(live) :]
        assert live == [tuple(event) for event in expected_events]
    _compare_states(bench, model)


@pytest.mark.integration
@examples(40)
@given(seeds, lengths)
def test_batching_and_slicing_do_not_affect_results(seed: int, length: int) -> None:
    """Batch sizes, slice sizes, sweeps and restarts affect neither responses nor hashes."""
    history, rng = _history(seed, length), random.Random(seed)
    plain, cut, model = _bench(), _bench(), Model()
    expected = [plain.apply(request) for request in history]
    actual = []
    left = list(history)
    while left:
        size = rng.randint(1, len(left))
        batch, left = left[:size], left[size:]
        with tiny_slices() if rng.random() < 0.5 else nullcontext():
            actual += cut.apply_all(batch, max_ops=rng.choice((1, 2, 100)))
        if rng.random() < 0.5:
            with force_key_sweep() if rng.random() < 0.5 else nullcontext():
                cut.machine.sweep(rng.randint(1, 4))
        if rng.random() < 0.3:
            cut.reopen()
    assert [r._replace(request_id=0) for r in actual] == [
        r._replace(request_id=0) for r in expected
    ]
    for request in history:
        model.apply(request)
    _compare_states(cut, model)
    for revision in range(max(model.compacted, 1), model.revision + 1):
        with tiny_slices():
            assert cut.hash_kv(revision) == plain.hash_kv(revision)
    assert cut.hash() == plain.hash()
    with force_key_sweep() if rng.random() < 0.5 else nullcontext():
        cut.sweep(rng.randint(1, 5))
    plain.sweep()
    _compare_states(cut, model)
    assert cut.hash() == plain.hash()
    assert _records(cut) == _records(plain)
    _check_leftovers(cut, model)


@pytest.mark.integration
@examples(40)
@given(seeds, lengths, st.integers(0, 40))
def test_older_version_can_continue_interrupted_key_sweep(
    seed: int, length: int, steps: int
) -> None:
    """An older version does not support the key-order sweep.

    No deleted key may reappear, and a newer version must later remove the orphaned revisions.
    """
    rng, model = random.Random(seed), Model()
    swept, plain = _bench(), _bench()
    _apply([*_history(seed, length), CompactionRequest(revision=length // 2)], model, swept, plain)
    with force_key_sweep():
        for _ in range(steps):
            swept.machine.sweep(rng.randint(1, 3))
    with patch("kvstore.store.statemachine.machine.was_interrupted", return_value=False):
        swept.reopen()
        swept.sweep()
        _apply(_history(seed + 1, length), model, swept, plain)
        swept.sweep()
        _compare_states(swept, model)
        assert swept.hash() == plain.hash()
        assert swept.hash_kv() == plain.hash_kv()
    swept.reopen()
    swept.sweep()
    plain.sweep()
    _compare_states(swept, model)
    assert _records(swept) == _records(plain)


def _apply(history: list[Any], model: Model, *benches: Bench) -> None:
    for request in history:
        model.apply(request)
    for bench in benches:
        bench.apply_all(history)


def _revisions(bench: Bench) -> list[bytes]:
    return _records(bench)[0]


def _records(bench: Bench) -> tuple[list[bytes], ...]:
    txn = bench.store.read()
    try:
        return tuple([key for key, _ in txn.scan(table)] for table in ("revisions", "keys", "meta"))
    finally:
        txn.close()


def _check_leftovers(bench: Bench, model: Model) -> None:
    """Checks that a sweep leaves no unreadable revisions in the store."""
    at = max(model.compacted, 1)
    live_then = {kv.mod_revision for kv in model.states[at].values()}
    for key in _revisions(bench):
        main = int.from_bytes(key[:8])
        assert main >= at or main in live_then, main


@examples(12)
@given(seeds, lengths, st.integers(1, 3))
def test_pagination_returns_whole_range(seed: int, length: int, limit: int) -> None:
    bench = _bench()
    for request in _history(seed, length):
        bench.apply(request)
    whole = bench.range(b"\0", b"\0")
    with bench.machine.view() as view:
        pages: list[Any] = []
        start = b"\0"
        while True:
            request = RangeRequest(key=start, range_end=b"\0", limit=limit)
            result = run(view.range(request))
            page = RangeResponse.FromString(result.body)
            assert result.count == page.count == len(whole.kvs) - len(pages)
            assert result.returned == len(page.kvs)
            pages += page.kvs
            if not result.more:
                break
            assert result.last_key == page.kvs[-1].key
            start = result.last_key + b"\0"
    assert pages == list(whole.kvs)


@examples(12)
@given(seeds, lengths, st.sets(st.integers(0, 59)))
def test_skipping_unneeded_responses_does_not_affect_state(
    seed: int, length: int, awaited: set[int]
) -> None:
    with_responses, without_responses = _bench(), _bench()
    for number, request in enumerate(_history(seed, length)):
        full = with_responses.apply(request)
        waiting = {1} if number in awaited else ()
        bare = without_responses.apply(request, waiting=waiting)
        assert (bare.revision, bare.error) == (full.revision, full.error)
        if waiting:
            assert bare == full
    assert with_responses.hash() == without_responses.hash()
