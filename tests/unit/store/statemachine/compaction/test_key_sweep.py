"""Tests that the key-order sweep gives the same result as the default sweep."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store.storage.store import Store
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.stores import open_store

pytestmark = pytest.mark.integration


KEYS = [b"%04d" % number for number in range(1000)] + [b"long" * 150, b"\0", b"0001\0"]


def _write(bench: Bench, turn: int) -> None:
    """Puts every key, and one key many times; deletes some and recreates half of those."""
    requests = [PutRequest(key=key, value=b"%d" % turn) for key in KEYS]
    requests += [PutRequest(key=b"often", value=b"%d" % number) for number in range(700)]
    requests.append(DeleteRangeRequest(key=b"01", range_end=b"02"))
    requests += [PutRequest(key=b"01%02d" % number) for number in range(50)]
    bench.apply_all(requests)


def _records(store: Store, table: str) -> list[tuple[bytes, bytes]]:
    txn = store.read()
    try:
        return list(txn.scan(table))
    finally:
        txn.close()


def _listed(store: Store) -> int:
    return sum(key.startswith(b"swept/") for key, _ in _records(store, "meta"))


@pytest.mark.parametrize(
    ("kind", "reopened"),
    [
        pytest.param("memory", False, marks=pytest.mark.nightly),
        ("lmdb", True),
        pytest.param("memory", True, marks=pytest.mark.nightly),
        pytest.param("lmdb", False, marks=pytest.mark.nightly),
    ],
)
def test_one_large_sweep_matches_many_small_ones(kind: str, reopened: bool, tmp_path: Path) -> None:
    often = Bench(open_store(kind, tmp_path / "often"))
    once = Bench(open_store(kind, tmp_path / "once"))
    for turn in range(4):
        for bench in (often, once):
            _write(bench, turn)
        often.compact(often.machine.revision - 60)
        often.sweep()
        assert _listed(often.store) == 0
    expected = once.pairs()
    once.compact(once.machine.revision - 60)
    lists = steps = 0
    while not once.machine.sweep(50):
        steps += 1
        lists = max(lists, _listed(once.store))
        assert steps < 1000
        if reopened and steps in (7, 30, 60):
            once.reopen()
    assert lists > 3, "the key-order sweep was not used"
    assert _listed(once.store) == 0
    for table in ("revisions", "keys"):
        assert _records(once.store, table) == _records(often.store, table)
    assert once.pairs() == often.pairs() == expected
    assert once.hash_kv() == often.hash_kv()


def test_compaction_during_sweep_is_swept_next(tmp_path: Path) -> None:
    bench = Bench(open_store("lmdb", tmp_path / "store"))
    for turn in range(4):
        _write(bench, turn)
    bench.compact(bench.machine.revision // 2)
    for _ in range(10):
        assert not bench.machine.sweep(50)
    _write(bench, 4)
    bench.compact(bench.machine.revision)
    bench.sweep()
    live = len(bench.pairs())
    assert live == len(KEYS) + 1 - 50
    assert len(_records(bench.store, "revisions")) == len(_records(bench.store, "keys")) == live
