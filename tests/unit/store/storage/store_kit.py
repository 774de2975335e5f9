"""Helpers for the store conformance suite."""

from __future__ import annotations

from pathlib import Path

import lmdb
import pytest

from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import Store, TableSpec
from tests.support.memory_store import MemoryStore

TABLES = (TableSpec("plain"), TableSpec("long", long_keys=True))

LONG_KEYS = sorted(
    {
        b"a",
        b"s" * 399,
        b"s" * 400,
        b"s" * 401,
        b"s" * 400 + b"\0",
        b"s" * 400 + b"\0\0",
        b"s" * 400 + b"\xff",
        b"s" * 799,
        b"s" * 800,
        b"s" * 800 + b"\0",
        b"s" * 801,
        b"s" * 2000,
        b"s" * 400 + b"t" * 400 + b"u",
        b"s" * 399 + b"t",
        b"s" * 399 + b"t" + b"\0" * 900,
        b"\0",
        b"\0" * 400,
        b"\0" * 401,
        b"\0" * 1200,
        b"\xff" * 400,
        b"\xff" * 401,
        b"\xff" * 1200,
        b"z",
    }
)


def begin_file(path: Path, major: int) -> None:
    """Creates an empty LMDB file with the engine of this major version."""
    try:
        lmdb.open(str(path), subdir=False, lib_version=major).close()
    except TypeError, lmdb.Error:
        pytest.skip(f"the lmdb package {lmdb.__version__} has no engine {major}.x")


def fill(store: Store, table: str, keys: list[bytes]) -> None:
    txn = store.write()
    txn.put_many(table, [(key, b"value of " + key[:20]) for key in keys])
    txn.commit()


def keys_of(store: Store, table: str, *bounds: bytes, reverse: bool = False) -> list[bytes]:
    txn = store.read()
    try:
        return [key for key, _ in txn.scan(table, *bounds, reverse=reverse)]
    finally:
        txn.close()


def open_image(store: Store, chunks: list[bytes], tmp_path: Path) -> Store:
    if isinstance(store, MemoryStore):
        return MemoryStore.from_image(TABLES, chunks)
    path = tmp_path / "copy.mdb"
    path.write_bytes(b"".join(chunks))
    return LmdbStore(path, TABLES, map_bytes=64 * 1024**2)
