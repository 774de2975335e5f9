"""Compares both stores with a sorted dict, including long keys and pinned reads."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.store.storage.lmdb.long_keys import LongKeys
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import ReadTxn, Store, TableSpec
from tests.props.example_counts import examples
from tests.support.memory_store import MemoryStore
from tests.support.sizes import nightly

TABLES = (TableSpec("plain"), TableSpec("long", long_keys=True))

# These fragments favor shared prefixes, keys that end at or one byte from a segment boundary, and
# runs of 00 and ff.
FRAGMENTS = (
    b"a",
    b"b",
    b"\0",
    b"\xff",
    b"a" * 399,
    b"a" * 400,
    b"\0" * 400,
    b"\xff" * 400,
    b"a" * 399 + b"b",
    b"a" * 2000,
)
long_key = st.lists(st.sampled_from(FRAGMENTS), min_size=1, max_size=5).map(b"".join)
short_key = st.binary(min_size=1, max_size=3)
values = st.binary(max_size=6)


@contextmanager
def opened(kind: str) -> Iterator[Store]:
    if kind == "memory":
        yield MemoryStore(TABLES)
        return
    with tempfile.TemporaryDirectory() as directory:
        store = LmdbStore(Path(directory) / "s.mdb", TABLES, map_bytes=64 * 1024**2)
        try:
            yield store
        finally:
            store.close()


def check_everything(view: ReadTxn, table: str, model: dict[bytes, bytes]) -> None:
    records = sorted(model.items())
    assert list(view.scan(table)) == records
    assert list(view.scan(table, reverse=True)) == records[::-1]
    assert view.count(table) == len(records)


def check_bounds(view: ReadTxn, table: str, model: dict[bytes, bytes], keys: list[bytes]) -> None:
    records = sorted(model.items())
    assert view.get_many(table, keys) == [model.get(key) for key in keys]
    for start in keys:
        assert view.get(table, start) == model.get(start)
        assert view.seek(table, start) == next((r for r in records if r[0] >= start), None)
        assert view.seek_last(table, start) == next(
            (r for r in reversed(records) if r[0] < start), None
        )
        for stop in keys:
            expected = [record for record in records if start <= record[0] < stop]
            assert list(view.scan(table, start, stop)) == expected
            assert list(view.scan(table, start, stop, reverse=True)) == expected[::-1]


@pytest.mark.parametrize("kind", ["lmdb", "memory"])
@pytest.mark.parametrize(("table", "key"), [("plain", short_key), ("long", long_key)])
def test_store_matches_sorted_dict(kind: str, table: str, key: st.SearchStrategy[bytes]) -> None:
    write = st.tuples(st.just("put"), key, values)
    delete = st.tuples(st.just("delete"), key, st.just(b""))
    batch = st.tuples(st.booleans(), st.lists(st.one_of(write, write, delete), max_size=8))

    @examples(10)
    @given(st.lists(batch, max_size=5), st.lists(key, max_size=4))
    def run(
        batches: list[tuple[bool, list[tuple[str, bytes, bytes]]]], probes: list[bytes]
    ) -> None:
        with opened(kind) as store:
            model: dict[bytes, bytes] = {}
            pinned: list[tuple[ReadTxn, dict[bytes, bytes]]] = []
            for commit, operations in batches:
                pinned.append((store.read(), model))
                txn = store.write()
                changed = dict(model)
                for what, record_key, value in operations:
                    if what == "put":
                        txn.put(table, record_key, value)
                        changed[record_key] = value
                    else:
                        removed = txn.delete(table, record_key)
                        assert removed == (changed.pop(record_key, None) is not None)
                check_everything(txn, table, changed)
                check_bounds(txn, table, changed, probes)
                if commit:
                    txn.commit()
                    model = changed
                else:
                    txn.close()
            pinned.append((store.read(), model))
            for view, seen in pinned:
                check_everything(view, table, seen)
                check_bounds(view, table, seen, probes)
                view.close()

    run()


@pytest.mark.parametrize("seed", [0, *map(nightly, range(1, 30))])
def test_deep_keys_that_branch_at_any_level(seed: int) -> None:
    rng = random.Random(seed)
    stem = rng.randbytes(400 * 140)
    cuts = [400 * rng.choice((1, 2, 5, 128, 129, 130, 140)) + rng.randint(-1, 1) for _ in range(8)]
    keys = [stem[:at] + rng.randbytes(rng.choice((0, 1, 400, 1700))) for at in cuts]
    model = {key: b"%d" % at for at, key in enumerate(keys[:6])}
    with opened("lmdb") as store:
        txn = store.write()
        txn.put_many("long", model.items())
        for key in list(model)[:2]:
            check_everything(txn, "long", model)
            check_bounds(txn, "long", model, rng.sample(keys, 4))
            assert txn.delete("long", key) and model.pop(key)
        txn.close()


class Dicts:
    """Two dicts that implement the engine interface of `LongKeys` and enforce its key limit."""

    def __init__(self) -> None:
        self.databases: tuple[dict[bytes, bytes], dict[bytes, bytes]] = ({}, {})

    def get(self, tail: bool, key: bytes) -> bytes | None:
        return self.databases[tail].get(key)

    def at_or_after(self, tail: bool, key: bytes) -> tuple[bytes, bytes] | None:
        found = min((k for k in self.databases[tail] if k >= key), default=None)
        return None if found is None else (found, self.databases[tail][found])

    def records(self, start: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        keys = sorted(key for key in self.databases[True] if key >= start)[:count]
        return keys, [self.databases[True][key] for key in keys]

    def wrap(self, tail: bool, key: bytes | None) -> tuple[bytes, bytes] | None:
        found = max((k for k in self.databases[tail] if key is None or k < key), default=None)
        return None if found is None else (found, self.databases[tail][found])

    def put(self, tail: bool, key: bytes, value: bytes) -> None:
        assert 0 < len(key) <= 511, "key exceeds the engine's limit"
        self.databases[tail][key] = value

    def delete(self, tail: bool, key: bytes) -> bool:
        return self.databases[tail].pop(key, None) is not None


@examples(20)
@given(st.lists(long_key.map(lambda key: b"a" * 400 + key), max_size=12, unique=True))
def test_deleting_all_long_keys_frees_every_node(keys: list[bytes]) -> None:
    engine = Dicts()
    long_keys = LongKeys(engine)
    for key in keys:
        long_keys.put(key, b"v")
        long_keys.put(key, b"w")
    pointers = sum(len(key) in (401, 409) for side in engine.databases for key in side)
    assert long_keys.nodes() == pointers
    for key in keys[1::2] + keys[::2]:
        assert long_keys.get(key) == b"w"
        assert long_keys.delete(key)
        assert not long_keys.delete(key)
    assert long_keys.nodes() == 0
    assert engine.databases[0] == {}
    assert set(engine.databases[1]) <= {b"\0"}
