"""Tests of page cache IDs. See tests/process/faults/test_lost_cache.py for real disks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvstore.store.storage import page_cache
from kvstore.store.storage.page_cache import WriteBack, cache_id


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "store"
    path.write_bytes(b"old")
    if not cache_id(path):
        pytest.skip("this system provides no page cache ID")
    return path


def test_cache_id_survives_writes_and_renames(file: Path, tmp_path: Path) -> None:
    before = cache_id(file)
    with file.open("r+b") as open_file:
        open_file.write(b"new" * 10_000)
    assert cache_id(file) == before
    assert cache_id(file.rename(tmp_path / "moved")) == before


def test_copy_has_different_cache_id_even_at_same_path(file: Path, tmp_path: Path) -> None:
    before, backup = cache_id(file), tmp_path / "kept"
    shutil.copy2(file, backup)
    assert cache_id(backup) != before
    for _ in range(20):  # File systems reuse inode numbers.
        file.unlink()
        shutil.copy2(backup, file)
        assert cache_id(file) != before


def test_reboot_or_remount_changes_cache_id(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = {cache_id(file)}
    with monkeypatch.context() as patch:
        patch.setattr(page_cache, "boot_id", lambda: "another")
        names.add(cache_id(file))
    monkeypatch.setattr(page_cache, "_mount_id", lambda major, minor: "ext4 1")
    names.add(cache_id(file))
    assert len(names) == 3


@pytest.mark.parametrize("unknown", ["boot_id", "_statx"])
def test_cache_id_is_empty_if_information_is_unavailable(
    file: Path, monkeypatch: pytest.MonkeyPatch, unknown: str
) -> None:
    monkeypatch.setattr(page_cache, unknown, lambda *_: None)
    assert cache_id(file) == ""


def test_missing_file_has_no_cache_id(tmp_path: Path) -> None:
    assert cache_id(tmp_path / "missing") == ""


def test_healthy_disk_reports_no_write_back_failure(file: Path) -> None:
    write_back = WriteBack(file)
    file.write_bytes(b"x" * 1_000_000)
    assert write_back.failure() == ""
    write_back.close()
    write_back.close()
    assert write_back.failure() == ""
