"""Chunk hashes of equal histories match, regardless of each member's sweep progress."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.statemachine import StateMachine, run
from kvstore.store.statemachine.hashing import ChunkHash
from kvstore.store.statemachine.tables import REVISIONS, revision_key
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.traffic import Traffic

pytestmark = pytest.mark.integration


def chunk_hashes(bench: Bench) -> list[ChunkHash]:
    """Returns the chunk hashes that a member would send for comparison."""
    found: list[ChunkHash] = []
    start: bytes | None = b""
    with bench.machine.view() as view:
        while start is not None:
            found.append(view.hash_chunk(start, view.revision))
            start = found[-1].next
    return found


def change_newest(bench: Bench) -> bytes | None:
    """Corrupts the latest revision. Returns its key, or None if there is none."""
    txn = bench.store.write()
    found = txn.seek_last(REVISIONS)
    if found is not None:
        txn.put(REVISIONS, found[0], found[1] + b"\x28\x01")
        txn.commit()
    txn.close()
    return None if found is None else found[0]


def agrees(bench: Bench, chunk: ChunkHash) -> bool:
    with bench.machine.view() as view:
        return run(view.hash_span(chunk.start, chunk.stop, chunk.compact_revision)) == chunk.hash


@examples(80)
@given(
    seed=st.integers(0, 2**32),
    length=st.integers(1, 60),
    limits=st.tuples(st.integers(1, 9), st.integers(1, 200)),
    swept=st.tuples(st.integers(0, 30), st.integers(0, 30)),
    compacted=st.integers(0, 70),
)
def test_chunk_hashes_match_for_equal_histories_and_detect_corruption(
    seed: int, length: int, limits: tuple[int, int], swept: tuple[int, int], compacted: int
) -> None:
    here, there = (Bench(MemoryStore(StateMachine.TABLES)) for _ in range(2))
    traffic = Traffic(seed, lambda: here.machine.revision)
    for _ in range(length):
        request = traffic.request()
        if not isinstance(request, RangeRequest):
            here.apply(request)
            there.apply(request)
    if compacted <= here.machine.revision:
        here.compact(compacted)  # The other member lags by this entry, or it fails on both.
    for bench, revisions in zip((here, there), swept, strict=True):
        if revisions:
            bench.machine.sweep(revisions)
    with (
        patch("kvstore.store.statemachine.hashing.HASH_CHUNK_RECORDS", limits[0]),
        patch("kvstore.store.statemachine.hashing.HASH_CHUNK_BYTES", limits[1]),
    ):
        compared = chunk_hashes(here)
    assert [chunk.stop for chunk in compared[:-1]] == [chunk.start for chunk in compared[1:]]
    assert [chunk for chunk in compared if not agrees(there, chunk)] == []

    newest = change_newest(there)
    if newest is not None and newest >= revision_key(here.machine.compact_revision + 1, 0):
        differing = [chunk for chunk in compared if not agrees(there, chunk)]
        assert [chunk.start <= newest < chunk.stop for chunk in differing] == [True]
