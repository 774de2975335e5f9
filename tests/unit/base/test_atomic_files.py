"""Tests for atomic file replacement."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.base import atomic_files
from kvstore.base.atomic_files import create_new, replacing, write_atomic_many


def test_files_are_replaced_in_order_once_all_are_synced(tmp_path: Path, monkeypatch) -> None:
    steps = []
    replace = os.replace
    monkeypatch.setattr(os, "fsync", lambda _: steps.append("sync"))
    monkeypatch.setattr(os, "replace", lambda old, new: (steps.append(new.name), replace(old, new)))
    (tmp_path / "key.new").write_bytes(b"left by a crash")
    write_atomic_many([(tmp_path / "key", b"k", 0o600), (tmp_path / "cert", b"c", 0o644)])
    assert steps == ["sync", "sync", "key", "cert"]
    assert {it.name: it.read_bytes() for it in tmp_path.iterdir()} == {"key": b"k", "cert": b"c"}
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


def test_failure_changes_no_file_and_leaves_none(tmp_path: Path) -> None:
    old = tmp_path / "old"
    old.write_bytes(b"old")
    with pytest.raises(FileNotFoundError):
        write_atomic_many([(tmp_path / "missing" / "file", b"", 0o600), (old, b"new", 0o600)])
    assert {it.name: it.read_bytes() for it in tmp_path.iterdir()} == {"old": b"old"}


@pytest.mark.parametrize(("system", "closed"), [("posix", False), ("nt", True)])
def test_only_windows_closes_the_file_before_renaming_it(
    system: str, closed: bool, tmp_path: Path, monkeypatch
) -> None:
    file = create_new(tmp_path / "part", 0o600)
    seen = []
    monkeypatch.setattr(atomic_files, "os", SimpleNamespace(name=system))
    monkeypatch.setattr(Path, "replace", lambda *_: seen.append(file.closed))
    with replacing(tmp_path / "whole", file):
        file.write(b"data")
    assert seen == [closed]
    assert file.closed
