"""Tests that files of both LMDB engines open, and that unsupported ones are left unchanged."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import lmdb
import pytest

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.host import OsHost
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import IncompatibleEngineError, StoreCorruptError
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.lmdb import engine as lmdb_engine
from kvstore.store.storage.lmdb.store import LmdbStore
from tests.support.sizes import nightly
from tests.unit.store.storage.store_kit import TABLES, begin_file, fill, keys_of

FORMATS = {0: 1, 1: 3}
"""The file format version for each major engine version."""


def files_of(directory: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("major", [0, 1])
def test_a_file_is_opened_by_the_engine_that_wrote_it(tmp_path: Path, major: int) -> None:
    path = tmp_path / "store.mdb"
    begin_file(path, major)
    for number in range(3):
        store = LmdbStore(path, TABLES)
        assert store.engine.version.startswith(f"{major}.")
        fill(store, "plain", [b"%d" % number])
        fill(store, "long", [b"%d" % number * 900])
        assert keys_of(store, "plain") == [b"%d" % each for each in range(number + 1)]
        assert keys_of(store, "long") == [b"%d" % each * 900 for each in range(number + 1)]
        store.copy_to(tmp_path / f"copy-{number}.mdb")
        store.close()
    copy = LmdbStore(tmp_path / "copy-2.mdb", TABLES)
    assert copy.engine.version.startswith(f"{major}.")
    assert keys_of(copy, "plain") == [b"0", b"1", b"2"]
    copy.close()


@pytest.mark.integration
@pytest.mark.parametrize("preferred", [nightly("0"), "1", "7"])
def test_new_file_uses_oldest_engine_regardless_of_default(tmp_path: Path, preferred: str) -> None:
    script = (
        "import sys; from pathlib import Path; "
        "from kvstore.store.storage.lmdb.store import LmdbStore; "
        "from kvstore.store.storage.store import TableSpec; "
        "LmdbStore(Path(sys.argv[1]), (TableSpec('plain'), TableSpec('long', True))).close()"
    )
    path = tmp_path / "store.mdb"
    env = os.environ | {"LMDB_DEFAULT_LIB_VERSION": preferred}
    for _ in range(2):
        subprocess.run([sys.executable, "-c", script, path], check=True, env=env)
    assert lmdb_engine.engine_name(OsDisk(), path) == "LMDB 0.9"


@pytest.mark.parametrize("major", [0, 1])
def test_start_without_required_engine_fails_and_changes_nothing(
    tmp_path: Path, major: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = Layout(tmp_path / "data")
    layout.create(OsDisk())
    begin_file(layout.store, major)
    LmdbStore(layout.store, TABLES).close()
    layout.lock().release()
    before = files_of(tmp_path)
    monkeypatch.delitem(lmdb_engine._INSTALLED, FORMATS[major])
    config = MemberConfig(
        name="m",
        data_dir=layout.data_dir,
        listen_peer_urls=(),
        advertise_peer_urls=(),
        advertise_client_urls=(),
        initial_cluster={},
        initial_cluster_token="",
    )
    written_by = r"LMDB 0\.9" if major == 0 else r"LMDB 1\.0"
    for _ in range(2):
        with pytest.raises(IncompatibleEngineError, match=f"written by {written_by}.*both engines"):
            MemberFiles.lock(config, OsHost())
        assert files_of(tmp_path) == before
    with pytest.raises(IncompatibleEngineError):
        LmdbStore(layout.store, TABLES)
    monkeypatch.undo()
    MemberFiles.lock(config, OsHost()).close()


def test_library_with_unknown_format_is_rejected_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulates a future library version that writes an unknown format."""
    monkeypatch.setattr(lmdb_engine, "_INSTALLED", {})
    with pytest.raises(IncompatibleEngineError, match="no known engine"):
        LmdbStore(tmp_path / "store.mdb", TABLES)


@pytest.mark.parametrize("major", [0, 1])
@pytest.mark.parametrize("page", [0, 1])
def test_corrupt_format_version_is_reported_as_corruption(
    tmp_path: Path, major: int, page: int
) -> None:
    path = tmp_path / "store.mdb"
    begin_file(path, major)
    LmdbStore(path, TABLES).close()
    with open(path, "r+b") as file:
        file.seek(page * 4096 + (16, 24)[major] + 4)
        file.write(b"\x09")
    with pytest.raises(StoreCorruptError):
        LmdbStore(path, TABLES)


def test_single_engine_library_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb, "version", lambda: (0, 9, 31))
    assert lmdb_engine._installed() == {1: {}}
    monkeypatch.setattr(lmdb, "version", lambda: (1, 0, 2))
    assert lmdb_engine._installed() == {3: {}}
