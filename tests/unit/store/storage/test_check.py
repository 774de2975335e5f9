"""Tests that the offline check locates corruption and modifies nothing."""

from __future__ import annotations

import os
from pathlib import Path

import lmdb
import pytest

from kvstore.store.storage.check import check_data_dir
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.layout import Layout, StoreMark
from kvstore.store.storage.lmdb.checksummed import append_checksum, table_seed
from kvstore.store.storage.lmdb.store import LmdbStore, tail_name
from kvstore.store.storage.snapshot import SnapshotHeader, write_snapshot
from kvstore.store.storage.store import TableSpec
from kvstore.store.storage.wal.log import Wal, WalIdentity
from raft.types import ConfState, Entry, HardState
from tests.unit.store.storage.store_kit import begin_file

TABLES = (TableSpec("meta"), TableSpec("keys", long_keys=True))


@pytest.fixture(params=["0.9", "1.0"])
def engine(request: pytest.FixtureRequest) -> str:
    """Returns the LMDB version of the store."""
    version: str = request.param
    return version


@pytest.fixture
def layout(tmp_path: Path, engine: str) -> Layout:
    """Returns a data directory after a graceful shutdown."""
    disk = OsDisk()
    layout = Layout(tmp_path)
    layout.create(disk)
    mark = StoreMark(disk, layout.store_mark, "cache")
    mark.set_in_use()
    begin_file(layout.store, int(engine[0]))
    store = LmdbStore(layout.store, TABLES, map_bytes=64 * 1024**2)
    txn = store.write()
    txn.put_many("keys", [(b"key%d" % number, b"payload") for number in range(50)])
    txn.put("keys", b"k" * 1500, b"long")
    txn.commit()
    header = SnapshotHeader(20, 1, ConfState((1,)), 0xC1, store.engine)
    write_snapshot(disk, layout.snap, store, lambda _: header)
    store.sync()
    store.close()
    mark.set_clean()
    wal = Wal.create(disk, layout.wal, WalIdentity(0xC1, 1), segment_bytes=8192)
    for index in range(1, 41):
        entry = Entry(index, 1, 0, b"data" * 100)
        wal.write(wal.encode(HardState(1, 1, index), [entry]), True)
    wal.release(20)
    wal.close()
    return layout


def contents(layout: Layout) -> dict[Path, tuple[bytes, int]]:
    return {
        path: (path.read_bytes(), path.stat().st_mtime_ns)
        for path in layout.data_dir.rglob("*")
        if path.is_file()
    }


def test_valid_directory_is_clean_and_unmodified(layout: Layout, engine: str) -> None:
    before = contents(layout)
    report = check_data_dir(layout.data_dir)
    assert report.clean, report.problems
    assert any("entries" in note and "commit 40" in note for note in report.notes)
    assert any("entry 20" in note for note in report.notes)
    assert any("table keys" in note for note in report.notes)
    assert f"store: written by LMDB {engine}" in report.notes
    assert any(f"engine lmdb {engine}." in note for note in report.notes)
    assert contents(layout) == before


def flip(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def test_corrupt_log_is_reported(layout: Layout) -> None:
    path = sorted(layout.wal.glob("*.wal"))[0]
    flip(path, 700)
    before = contents(layout)
    report = check_data_dir(layout.data_dir)
    assert len(report.problems) == 1
    assert f"{path} is corrupt at byte 512" in report.problems[0].message
    assert contents(layout) == before


def test_torn_write_is_only_a_note(layout: Layout) -> None:
    path = sorted(layout.wal.glob("*.wal"))[-1]
    content = bytearray(path.read_bytes())
    used = -(-len(content.rstrip(b"\0")) // 512) * 512
    content[used + 512 : used + 520] = b"trailing"  # after a batch head that was never written
    path.write_bytes(content)
    before = contents(layout)
    report = check_data_dir(layout.data_dir)
    assert report.clean
    assert any(f"torn write at byte {used}" in note for note in report.notes)
    assert contents(layout) == before


def test_truncated_last_segment_is_reported_unless_only_zeros_are_missing(layout: Layout) -> None:
    path = sorted(layout.wal.glob("*.wal"))[-1]
    content = path.read_bytes()
    used = len(content.rstrip(b"\0"))
    path.write_bytes(content[:used])
    report = check_data_dir(layout.data_dir)
    assert report.clean
    short = f"{path.name} is {len(content) - used} bytes shorter than"
    assert any(short in note for note in report.notes)
    path.write_bytes(content[: used - 700])
    before = contents(layout)
    (finding,) = check_data_dir(layout.data_dir).problems
    assert f"{path} is corrupt" in finding.message
    assert "it had been synced up to byte" in finding.message
    assert contents(layout) == before


def test_corrupt_snapshot_and_resulting_gap_are_reported(layout: Layout) -> None:
    path = next(layout.snap.iterdir())
    flip(path, 1000)
    report = check_data_dir(layout.data_dir)
    assert [str(path) in finding.location for finding in report.problems] == [True, False]
    assert "entries are missing" in report.problems[1].message


def test_corrupt_store_is_reported(layout: Layout) -> None:
    at = layout.store.read_bytes().index(b"payload")
    flip(layout.store, at)
    report = check_data_dir(layout.data_dir)
    assert len(report.problems) == 1
    assert "table keys, key " in report.problems[0].location


def test_truncated_store_is_reported(layout: Layout) -> None:
    env = lmdb.open(str(layout.store), subdir=False, readonly=True, lock=False)
    end = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    env.close()
    os.truncate(layout.store, end)
    assert check_data_dir(layout.data_dir).clean, "the space after the last page is unused"
    os.truncate(layout.store, end - 1)
    (finding,) = check_data_dir(layout.data_dir).problems
    assert "the file is truncated" in finding.message


def test_long_key_node_without_pointer_is_reported(layout: Layout) -> None:
    env = lmdb.open(str(layout.store), subdir=False, max_dbs=8, lock=False)
    tail = env.open_db(tail_name("keys").encode())
    with env.begin(write=True) as txn:
        key = b"\0"
        txn.put(key, append_checksum(table_seed("keys/tail"), key, (9).to_bytes(8, "big")), db=tail)
    env.close()
    report = check_data_dir(layout.data_dir)
    assert ["9 long-key nodes but 3 pointers" in f.message for f in report.problems] == [True]


def test_store_that_will_be_rebuilt_is_not_checked(layout: Layout) -> None:
    layout.store_mark.unlink()
    flip(layout.store, layout.store.read_bytes().index(b"payload"))
    report = check_data_dir(layout.data_dir)
    assert report.clean
    assert any("no readable marker file; it will be rebuilt" in note for note in report.notes)
    layout.store.unlink()
    assert check_data_dir(layout.data_dir).clean


def test_file_that_is_not_a_store_is_reported(layout: Layout) -> None:
    layout.store.write_bytes(b"nonsense" * 1024)
    report = check_data_dir(layout.data_dir)
    assert ["not an LMDB file" in finding.message for finding in report.problems] == [True]


def test_directory_in_use_is_rejected(layout: Layout) -> None:
    lock = layout.lock()
    report = check_data_dir(layout.data_dir)
    assert ["in use by process" in finding.message for finding in report.problems] == [True]
    lock.release()
    assert check_data_dir(layout.data_dir).clean


@pytest.mark.integration
def test_missing_directory_and_log_are_reported(layout: Layout, tmp_path: Path) -> None:
    assert not check_data_dir(tmp_path / "elsewhere").clean
    for path in layout.wal.iterdir():
        path.unlink()
    report = check_data_dir(layout.data_dir)
    assert ["no log segment" in finding.message for finding in report.problems] == [True]
    layout.bootstrap_marker.touch()
    report = check_data_dir(layout.data_dir)
    assert report.clean
    assert any("the first start was interrupted" in note for note in report.notes)
