"""Tests of exporting a backup from a subprocess while the store is being written."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.export_process import ExportedStore
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.errors import CopyCanceledError, StoreFailedError
from kvstore.store.storage.lmdb.store import LmdbStore
from tests.unit.store.statemachine.kit import Bench


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with closing(LmdbStore(tmp_path / "store", StateMachine.TABLES)) as store:
        bench = Bench(store)
        for number in range(40):
            bench.put(b"k%d" % number, bytes(100_000))
        yield bench


@pytest.mark.integration
def test_export_has_state_at_its_start(bench: Bench, tmp_path: Path) -> None:
    with closing(ExportedStore(tmp_path / "store")) as image:
        bench.put(b"later", b"1")
        chunks = list(iter(image.read, b""))
    (tmp_path / "taken").write_bytes(b"".join(chunks))
    assert sum(map(len, chunks)) == image.size_bytes
    with BoltFile(tmp_path / "taken", image.size_bytes) as file:
        assert len(list(file.records(buckets.KEY))) == 40


def test_canceled_export_leaves_no_process_or_reader(bench: Bench, tmp_path: Path) -> None:
    ended = []
    with closing(ExportedStore(tmp_path / "store", lambda: ended.append(True))) as image:
        image.read()
        image.stop()
        with pytest.raises(CopyCanceledError):
            image.read()
    assert ended
    assert image._process.returncode is not None
    bench.store.clear_stale_readers()
    assert str(image._process.pid) not in bench.store._env.readers()


@pytest.mark.integration
def test_subprocess_failure_is_raised(tmp_path: Path) -> None:
    (tmp_path / "store").write_bytes(b"no store at all" * 1000)
    with pytest.raises(StoreFailedError, match="creating a backup"):
        ExportedStore(tmp_path / "store")
