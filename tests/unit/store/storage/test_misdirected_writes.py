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


@pytest.mark.parametrize("then", ["get", "seek", "scan", "commit"])
@pytest.mark.parametrize(("letter", "key"), [(b"L", KEYS[2]), (b"O", KEYS[28])])
def test_misdirected_put_in_a_verified_store_is_never_used(
    tmp_path: Path, then: str, letter: bytes, key: bytes
) -> None:
    """The put does not check its position, but whatever follows notices the changed page."""
    path = tmp_path / "store"
    with closing(LmdbStore(path, TABLES)) as store:
        with closing(store.write()) as txn:
            txn.put_many("t", [(each, b"old") for each in KEYS])
            txn.commit()
        store.is_verified = True
        with path.open("r+b") as file:
            file.seek(file.read().index(MIDDLE))
            file.write(MIDDLE.replace(b"M", letter))
        with closing(store.write()) as txn:
            txn.put("t", key + b"+", b"new")
            steps = {
                "get": lambda: txn.get("t", key + b"+"),
                "seek": lambda: txn.seek("t", key),
                "scan": lambda: next(txn.scan("t", key)),
                "commit": txn.commit,
            }
            with pytest.raises(StoreCorruptError):
                steps[then]()
