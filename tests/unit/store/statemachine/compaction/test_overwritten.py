"""Compares the revision ranges that the sweep scans with a simple set."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store.statemachine import limits
from kvstore.store.statemachine.compaction.overwritten import NEVER, Overwritten
from tests.support.sizes import nightly, seeds
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.stores import open_store


@pytest.mark.parametrize("seed", seeds(2, 5))
def test_no_overwrite_is_skipped(seed: int) -> None:
    pick = random.Random(seed)
    stretches = Overwritten(100)
    changed = set(range(101))
    revision = 100
    for _ in range(5 * limits.OVERWRITTEN_RANGES):
        revision += pick.choice((1, 20, 2 * limits.OVERWRITTEN_GAP))
        first, revision = revision, revision + pick.randrange(5)
        stretches.add(first, revision)
        changed.update(range(first, revision + 1))
    covered: set[int] = set()
    number, at = 0, 0
    while (found := stretches.after(at)) != NEVER:
        covered.update(range(found[0], found[1] + 1))
        number, at = number + 1, found[1] + 1
    assert changed <= covered
    assert 1 < number <= limits.OVERWRITTEN_RANGES
    assert len(covered) < revision, "some revisions should be skipped"
    assert all(stretches.has(main) for main in pick.sample(sorted(changed), 100))


@pytest.mark.integration
@pytest.mark.parametrize("count", [3_000, nightly(20_000)])
def test_append_only_store_is_swept_in_one_step(count: int, tmp_path: Path) -> None:
    bench = Bench(open_store("lmdb", tmp_path / "store"))
    for start in range(0, count, 1000):
        bench.apply_all(PutRequest(key=b"%05d" % key) for key in range(start, start + 1000))
    bench.compact(bench.machine.revision)
    assert bench.machine.sweep(1)
    # Later overwrites are found even among new keys.
    bench.apply(PutRequest(key=b"00007", value=b"again"))
    bench.apply_all(PutRequest(key=b"more%05d" % key) for key in range(3000))
    bench.apply(DeleteRangeRequest(key=b"00008"))
    bench.compact(bench.machine.revision)
    bench.sweep()
    txn = bench.store.read()
    # The tombstone at the compact revision remains, and its put was deleted.
    assert txn.count("revisions") == txn.count("keys") == count + 3000
    txn.close()
