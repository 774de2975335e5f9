"""Tests that the scan of a backup notices every kind of damage without the page verifier."""

from __future__ import annotations

import mmap
import os
import random
import struct
import tracemalloc
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.limits import MAP_BYTES_MIN
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import TableSpec

TABLES = (TableSpec("plain"),)
RECORDS = [(b"key-%03d" % number, b"value-%03d" % number * (number % 9)) for number in range(500)]
_FLAGS_AT, _LOWER_AT, _OFFSETS_AT = 10, 12, 16
_BRANCH = 1


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with closing(LmdbStore(tmp_path / "store", TABLES)) as store:
        txn = store.write()
        txn.put_many("plain", RECORDS)
        txn.commit()
    return tmp_path / "store"


def scanned(path: Path) -> list[tuple[bytes, bytes]]:
    with closing(LmdbStore(path, TABLES, read_only=True)) as store, closing(store.read()) as txn:
        sizes = list(txn.value_sizes("plain"))
        batches = txn.scan_batches("plain", [1] * 300 + [len(sizes) - 300])
        records = [record for batch in batches for record in zip(*batch, strict=True)]
    assert sizes == [len(value) for _, value in records]
    return records


def test_reader_of_a_large_file_maps_more_than_the_file(path):
    """The writer may grow the file during a backup. This one is sparse."""
    os.truncate(path, 2 * MAP_BYTES_MIN)
    with closing(LmdbStore(path, TABLES, read_only=True)) as store:
        assert store._env.info()["map_size"] > path.stat().st_size
    assert scanned(path) == RECORDS


def flip_value(page: memoryview) -> None:
    page[bytes(page).rindex(b"value-")] ^= 1  # The middle of a page may have stale bytes.


def lose_record(page: memoryview) -> None:
    struct.pack_into("=H", page, _LOWER_AT, struct.unpack_from("=H", page, _LOWER_AT)[0] - 2)


def repeat_record(page: memoryview) -> None:
    page[_OFFSETS_AT : _OFFSETS_AT + 2] = bytes(page[_OFFSETS_AT + 2 : _OFFSETS_AT + 4])


def test_intact_table_is_scanned(path: Path) -> None:
    assert scanned(path) == RECORDS


@pytest.mark.parametrize("engine", [0, 1])
def test_deep_table_with_large_values_is_scanned(tmp_path: Path, engine: int) -> None:
    rng = random.Random(engine)
    sizes = [0, 1, 50, 1500, 4096, 70_000]
    records = sorted(
        (rng.randbytes(rng.randint(200, 400)), rng.randbytes(rng.choice(sizes))) for _ in range(600)
    )
    lmdb.open(str(tmp_path / "store"), subdir=False, lib_version=engine).close()
    with closing(LmdbStore(tmp_path / "store", TABLES)) as store:
        txn = store.write()
        txn.put_many("plain", records)
        txn.commit()
    assert scanned(tmp_path / "store") == records


def test_large_values_are_copied_only_for_their_batch(tmp_path: Path) -> None:
    """One leaf points to all of them."""
    value = bytes(100_000)
    with closing(LmdbStore(tmp_path / "store", TABLES)) as store:
        txn = store.write()
        txn.put_many("plain", [(b"%03d" % number, value) for number in range(100)])
        txn.commit()
        with closing(store.read()) as view:
            batches = view.scan_batches("plain", [1] * 100)
            tracemalloc.start()
            try:
                assert all(values == [value] for _, values in batches)
                assert tracemalloc.get_traced_memory()[1] < 10 * len(value)
            finally:
                tracemalloc.stop()


def test_any_damaged_byte_of_the_structure_is_detected_or_harmless(path: Path) -> None:
    intact = path.read_bytes()
    leaf = intact.index(b"".join(RECORDS[250])) // mmap.PAGESIZE * mmap.PAGESIZE
    pages = range(2 * mmap.PAGESIZE, len(intact), mmap.PAGESIZE)
    branch = next(start for start in pages if intact[start + _FLAGS_AT] == _BRANCH)
    detected = 0
    for start in (leaf, branch):
        for at in (*range(32), *range(mmap.PAGESIZE - 40, mmap.PAGESIZE)):
            content = bytearray(intact)
            content[start + at] ^= 0x81
            path.write_bytes(content)
            try:
                assert scanned(path) == RECORDS
            except StoreCorruptError:
                detected += 1
    assert detected > 50


@pytest.mark.parametrize("number", [1, 250, 499])
@pytest.mark.parametrize("damage", [flip_value, lose_record, repeat_record])
def test_damage_is_detected(path: Path, damage: Callable[[memoryview], None], number: int) -> None:
    content = bytearray(path.read_bytes())
    start = content.index(b"".join(RECORDS[number])) // mmap.PAGESIZE * mmap.PAGESIZE
    damage(memoryview(content)[start : start + mmap.PAGESIZE])
    path.write_bytes(content)
    with pytest.raises(StoreCorruptError):
        scanned(path)
