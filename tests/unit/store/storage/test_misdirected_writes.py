"""Tests that a write fails if a corrupt key misdirects LMDB's search."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.store.storage.errors import StorageError, StoreCorruptError
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import TableSpec, WriteTxn

TABLES = (TableSpec("t", long_keys=True),)
KEYS = [b"key-M-%02d" % number for number in range(31)]
MIDDLE = KEYS[15]
"""The key that a binary search of the page examines first."""

WRITES: dict[str, Callable[[WriteTxn, bytes], object]] = {
    "put": lambda txn, key: txn.put("t", key + b"+", b"new"),
    "put with a successor": lambda txn, key: txn.put(
        "t", key + b"+", b"new", KEYS[KEYS.index(key) + 1]
    ),
    "put_many": lambda txn, key: txn.put_many("t", [(key + b"+", b"new")]),
    "put of a long key": lambda txn, key: txn.put("t", key + b"+" * 2000, b"new"),
    "delete": lambda txn, key: txn.delete("t", key),
    "delete_many": lambda txn, key: txn.delete_many("t", [key]),
}


def corrupt_store(path: Path, letter: bytes) -> LmdbStore:
    with closing(LmdbStore(path, TABLES)) as store, closing(store.write()) as txn:
        txn.put_many("t", [(each, b"old") for each in KEYS])
        txn.commit()
    path.write_bytes(path.read_bytes().replace(MIDDLE, MIDDLE.replace(b"M", letter)))
    return LmdbStore(path, TABLES)


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize(("letter", "key"), [(b"L", KEYS[2]), (b"O", KEYS[28])])
def test_misdirected_write_fails(tmp_path: Path, write: str, letter: bytes, key: bytes) -> None:
    with (
        closing(corrupt_store(tmp_path / "store", letter)) as store,
        closing(store.write()) as txn,
        pytest.raises(StoreCorruptError, match="checksum mismatch"),
    ):
        WRITES[write](txn, key)


def test_misplaced_record_cannot_be_committed(tmp_path: Path) -> None:
    with closing(corrupt_store(tmp_path / "store", b"L")) as store:
        txn = store.write()
        with pytest.raises(StoreCorruptError):
            txn.put("t", KEYS[2] + b"+", b"new")
        with pytest.raises(StorageError):
            txn.commit()
        with closing(store.read()) as view:
            assert view.count("t") == len(KEYS)


@pytest.mark.parametrize("key", [b"a", KEYS[2] + b"+", b"z"])
@pytest.mark.parametrize("successor", [KEYS[0], KEYS[3], b"missing"])
def test_successor_is_only_a_hint(tmp_path: Path, key: bytes, successor: bytes) -> None:
    with closing(LmdbStore(tmp_path / "store", TABLES)) as store, closing(store.write()) as txn:
        txn.put_many("t", [(each, b"old") for each in KEYS])
        txn.put("t", key, b"new", successor)
        assert [each for each, _ in txn.scan("t")] == sorted([*KEYS, key])
