"""The store conformance suite, continued: copies, background commits, sizes and failures."""

from __future__ import annotations

import gc
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue

import pytest

from kvstore.base import faults
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import (
    CopyCanceledError,
    DiskError,
    StoreFailedError,
    StoreFullError,
)
from kvstore.store.storage.lmdb.store import LmdbImage, LmdbStore
from kvstore.store.storage.store import Store
from tests.support.memory_store import MemoryStore
from tests.unit.store.storage.store_kit import LONG_KEYS, TABLES, fill, keys_of, open_image


@pytest.mark.parametrize("table", ["plain", "long"])
def test_copy_has_state_of_its_transaction(store: Store, table: str, tmp_path: Path) -> None:
    keys = [b"%05d" % number for number in range(3000)]
    fill(store, table, keys + (LONG_KEYS if table == "long" else []))
    pinned = store.read()
    fill(store, table, [b"later"])
    chunks: list[bytes] = []
    store.copy_into(pinned, chunks.append)
    copy = open_image(store, chunks, tmp_path)
    assert keys_of(copy, table) == [key for key, _ in pinned.scan(table)]
    view = copy.read()
    assert view.get(table, b"later") is None
    assert view.get(table, b"00007") == b"value of 00007"
    view.close()
    copy.close()
    pinned.close()


def test_a_stopped_copy_leaves_no_file(store: Store, disk: Disk, tmp_path: Path) -> None:
    fill(store, "plain", [b"%05d" % number for number in range(3000)])
    with pytest.raises(CopyCanceledError):
        store.copy_to(tmp_path / "copy", stop=lambda: True)
    assert not disk.exists(tmp_path / "copy")
    store.copy_to(tmp_path / "copy")
    assert read_file(disk, tmp_path / "copy")
    with pytest.raises(Exception, match="exists"):
        store.copy_to(tmp_path / "copy")


def read_file(disk: Disk, path: Path) -> bytes:
    """Returns a file's contents."""
    file = disk.open(path)
    try:
        return file.read_at(0, file.size())
    finally:
        file.close()


LARGE = [b"%05d" % number for number in range(4000)]


def large_value(key: bytes) -> bytes:
    return key * 200


def fill_large(store: Store) -> None:
    """Writes enough data for several image chunks."""
    txn = store.write()
    txn.put_many("plain", ((key, large_value(key)) for key in LARGE))
    txn.commit()


class Report:
    """A `commit_in_background` callback that checks that it is called only once."""

    def __init__(self) -> None:
        self._results: SimpleQueue[BaseException | None] = SimpleQueue()

    def __call__(self, error: BaseException | None) -> None:
        self._results.put(error)

    def error(self) -> BaseException | None:
        error = self._results.get(timeout=10)
        assert self._results.empty(), "the callback was called twice"
        return error


def test_background_commit_reports_completion(store: Store) -> None:
    before = store.read()
    txn = store.write(long=True)
    txn.put_many("plain", [(b"%05d" % number, b"v" * 100) for number in range(5000)])
    report = Report()
    txn.commit_in_background(report)
    assert report.error() is None
    assert before.count("plain") == 0
    before.close()
    after = store.read()
    assert after.count("plain") == 5000
    after.close()
    txn.close()
    txn.close()
    fill(store, "plain", [b"next"])
    assert keys_of(store, "plain", b"n") == [b"next"]


def test_background_commit_is_atomic_when_closed_immediately(store: Store) -> None:
    """A member that shuts down closes open transactions, which must remain atomic."""
    txn = store.write(long=True)
    txn.put_many("plain", [(b"%05d" % number, b"v" * 100) for number in range(5000)])
    report = Report()
    txn.commit_in_background(report)
    txn.close()
    assert report.error() is None
    view = store.read()
    assert view.count("plain") == 5000
    view.close()
    store.write().close()


def test_copy_does_not_see_concurrent_writes(store: Store, tmp_path: Path) -> None:
    """A commit happens after every chunk, but the image has the state at the start of its view."""
    fill_large(store)
    view = store.read()
    chunks: list[bytes] = []

    def take(chunk: bytes) -> None:
        chunks.append(chunk)
        txn = store.write()
        txn.put("plain", b"later %d" % len(chunks), chunk[:100])
        txn.delete("plain", b"%05d" % len(chunks))
        txn.put("plain", LARGE[-len(chunks)], b"changed")
        txn.commit()

    store.copy_into(view, take)
    view.close()
    copy = open_image(store, chunks, tmp_path)
    assert len(chunks) > 2
    assert keys_of(copy, "plain") == LARGE
    image = copy.read()
    assert all(value == large_value(key) for key, value in image.scan("plain"))
    image.close()
    copy.close()
    assert keys_of(store, "plain", b"later ", b"later!") != []


def test_canceled_copy_leaves_no_reference_cycle(store: Store) -> None:
    fill_large(store)
    view = store.read()
    gc.collect(0)
    gc.disable()
    try:
        with pytest.raises(CopyCanceledError):
            store.copy_into(view, len, stop=lambda: True)
        assert not [each for each in gc.get_objects(0) if type(each) is LmdbImage]
    finally:
        gc.enable()
        view.close()


def test_canceled_copy_leaves_view_usable(store: Store, tmp_path: Path) -> None:
    fill_large(store)
    view = store.read()
    chunks: list[bytes] = []
    with pytest.raises(CopyCanceledError):
        store.copy_into(view, chunks.append, stop=lambda: len(chunks) == 1)
    assert len(chunks) == 1
    chunks.clear()
    store.copy_into(view, chunks.append)
    view.close()
    copy = open_image(store, chunks, tmp_path)
    assert keys_of(copy, "plain") == LARGE
    copy.close()


def test_copy_propagates_write_error(store: Store) -> None:
    fill_large(store)
    view = store.read()

    def full(chunk: bytes) -> None:
        raise DiskError("writing", "snap", "No space left on device")

    with pytest.raises(DiskError, match="No space left"):
        store.copy_into(view, full)
    assert view.count("plain") == len(LARGE), "the view is still usable"
    view.close()
    fill(store, "plain", [b"more"])


def test_file_copy_has_last_commit_and_is_compacted(
    store: Store, disk: Disk, tmp_path: Path
) -> None:
    txn = store.write()
    txn.put_many("plain", [(b"%05d" % number, b"v" * 1000) for number in range(2000)])
    txn.commit()
    txn = store.write()
    for number in range(1, 2000):
        txn.delete("plain", b"%05d" % number)
    txn.commit()
    path = tmp_path / "copy"
    store.copy_to(path)
    image = read_file(disk, path)
    assert len(image) < 200_000
    copy = open_image(store, [image], tmp_path)
    assert keys_of(copy, "plain") == [b"00000"]
    assert copy.size_in_use_bytes() <= copy.size_bytes()
    copy.close()


def test_sizes_track_stored_data(store: Store) -> None:
    before = store.size_bytes()
    txn = store.write()
    txn.put_many("plain", [(b"%05d" % number, b"v" * 1000) for number in range(1000)])
    txn.commit()
    assert store.size_bytes() >= before + 1_000_000
    in_use = store.size_in_use_bytes()
    assert 1_000_000 <= in_use <= store.size_bytes()
    txn = store.write()
    for number in range(1000):
        txn.delete("plain", b"%05d" % number)
    txn.commit()
    assert store.size_in_use_bytes() < in_use / 4


def test_closed_store_rejects_operations(store: Store) -> None:
    store.close()
    for use in (store.read, store.write, store.sync):
        with pytest.raises(StoreFailedError):
            use()


FullStore = Callable[[Path], Store]


def _small_lmdb(path: Path) -> Store:
    return LmdbStore(path / "small.mdb", TABLES, map_bytes=1024**2)


def _small_memory(path: Path) -> Store:
    return MemoryStore(TABLES, capacity_bytes=1024**2)


@pytest.mark.parametrize("make", [_small_lmdb, _small_memory])
def test_full_store_rolls_back_whole_transaction(make: FullStore, tmp_path: Path) -> None:
    store = make(tmp_path)
    fill(store, "plain", [b"kept"])
    txn = store.write()

    def write_too_much() -> None:
        for number in range(3000):
            txn.put("plain", b"%05d" % number, b"v" * 1000)
        txn.commit()

    with pytest.raises(StoreFullError, match="rolled back"):
        write_too_much()
    txn.close()
    assert keys_of(store, "plain") == [b"kept"]
    fill(store, "plain", [b"more"])
    assert keys_of(store, "plain") == [b"kept", b"more"]
    store.close()


@pytest.mark.parametrize("make", [_small_lmdb, _small_memory])
def test_full_store_fails_background_commit(make: FullStore, tmp_path: Path) -> None:
    """One implementation fails during the writes, and the other at the commit."""
    store = make(tmp_path)
    fill(store, "plain", [b"kept"])
    txn = store.write(long=True)
    report = Report()
    error: BaseException | None
    try:
        txn.put_many("plain", [(b"%05d" % number, b"v" * 1000) for number in range(3000)])
        txn.commit_in_background(report)
        error = report.error()
    except StoreFullError as raised:
        error = raised
    assert isinstance(error, StoreFullError)
    txn.close()
    assert keys_of(store, "plain") == [b"kept"]
    fill(store, "plain", [b"more"])
    assert keys_of(store, "plain") == [b"kept", b"more"]
    store.close()


@pytest.mark.parametrize("action", ["eio", "enospc"])
def test_failed_commit_has_no_effect(store: Store, action: str) -> None:
    """Covers every kind of commit."""
    fill(store, "plain", [b"kept"])
    errors = []
    try:
        for long in (False, True):
            faults.arm(faults.parse(f"store.before_commit={action}:1"))
            txn = store.write(long=long)
            txn.put("plain", b"lost", b"")
            with pytest.raises((StoreFailedError, StoreFullError)) as raised:
                txn.commit()
            txn.close()
            errors.append(type(raised.value))
        faults.arm(faults.parse(f"store.before_commit={action}:1"))
        txn = store.write(long=True)
        txn.put("plain", b"lost", b"")
        report = Report()
        txn.commit_in_background(report)
        errors.append(type(report.error()))
        txn.close()
    finally:
        faults.install(None)
    assert errors == [StoreFailedError if action == "eio" else StoreFullError] * 3
    assert keys_of(store, "plain") == [b"kept"]
    fill(store, "plain", [b"more"])
    assert keys_of(store, "plain") == [b"kept", b"more"]
