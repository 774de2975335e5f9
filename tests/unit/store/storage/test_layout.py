"""Tests of a data directory's paths, lock and store marker."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DirectoryLockedError
from kvstore.store.storage.layout import DirectoryLock, Layout, StoreMark, StoreTrust
from tests.unit.store.storage.fake_disk import Crashed, FakeDisk

MARK = Path("/db/store.mark")


def test_paths(tmp_path: Path) -> None:
    layout = Layout(tmp_path / "data")
    layout.create(OsDisk())
    assert layout.wal == tmp_path / "data" / "member" / "wal"
    assert layout.snap.is_dir()
    assert layout.db.is_dir()
    assert not layout.wal.exists(), "the WAL creates its own directory"
    assert Layout(tmp_path, Path("/fast/wal")).wal == Path("/fast/wal")


def test_second_lock_is_rejected_and_names_holder(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    code = (
        "import sys; from pathlib import Path; from kvstore.store.storage.layout import Layout;"
        "lock = Layout(Path(sys.argv[1])).lock(); print('locked', flush=True); sys.stdin.read()"
    )
    child = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert child.stdout is not None
    assert child.stdout.readline() == "locked\n"
    with pytest.raises(DirectoryLockedError, match=f"in use by process {child.pid}.*--data-dir"):
        layout.lock()
    assert DirectoryLock.holder(layout.lock_file) == str(child.pid)
    child.kill()
    child.wait()
    child.communicate()
    assert DirectoryLock.holder(layout.lock_file) is None
    lock = layout.lock()
    with pytest.raises(DirectoryLockedError):
        layout.lock()
    lock.release()
    lock.release()
    layout.lock().release()


def test_marker_records_how_store_was_closed() -> None:
    disk = FakeDisk()
    mark = StoreMark(disk, MARK, "cache-1")
    assert mark.read() is StoreTrust.UNMARKED
    mark.set_in_use()
    assert mark.read() is StoreTrust.CACHED
    assert StoreMark(disk, MARK, "cache-2").read() is StoreTrust.CACHE_LOST
    mark.set_clean()
    assert StoreMark(disk, MARK, "cache-2").read() is StoreTrust.CLEAN
    trusted = {trust for trust in StoreTrust if trust.is_trusted}
    assert trusted == {StoreTrust.CLEAN, StoreTrust.CACHED}


def test_only_clean_store_is_trusted_without_cache_id() -> None:
    mark = StoreMark(FakeDisk(), MARK, "")
    mark.set_in_use()
    assert mark.read() is StoreTrust.CACHE_LOST
    mark.set_clean()
    assert mark.read() is StoreTrust.CLEAN


def test_corrupt_marker_is_treated_as_missing() -> None:
    disk = FakeDisk()
    mark = StoreMark(disk, MARK, "cache-1")
    mark.set_clean()
    content = disk.content(MARK)
    for bit in range(len(content) * 8):
        content[bit // 8] ^= 1 << bit % 8
        assert mark.read() is StoreTrust.UNMARKED
        content[bit // 8] ^= 1 << bit % 8
    for left in range(len(content) - 1, -1, -1):
        disk.resize(MARK, left)
        assert mark.read() is StoreTrust.UNMARKED


def test_marking_in_use_is_atomic_at_every_crash_point() -> None:
    for crash_after in range(20):
        for seed in range(8):
            disk = FakeDisk()
            mark = StoreMark(disk, MARK, "cache-1")
            mark.set_clean()
            disk.crash_at = disk.steps + crash_after
            try:
                mark.set_in_use()
            except Crashed:
                disk.crash(random.Random(seed).randrange)
                assert mark.read() in (StoreTrust.CLEAN, StoreTrust.CACHED)
            else:
                disk.crash(random.Random(seed).randrange)
                assert mark.read() is StoreTrust.CACHED, "must be durable on return"
                return
    raise AssertionError("set_in_use never completed")


def test_untrusted_store_is_quarantined(tmp_path: Path) -> None:
    disk = OsDisk()
    layout = Layout(tmp_path)
    layout.create(disk)
    assert layout.quarantine_store(disk, "damaged") is None
    layout.store.write_bytes(b"x")
    (layout.db / "store.mdb-lock").write_bytes(b"x")
    aside = layout.quarantine_store(disk, "damaged")
    assert aside == layout.db / "store.mdb.damaged"
    assert disk.list(layout.db) == ["store.mdb.damaged"]
