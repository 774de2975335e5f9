"""The store implementations that the conformance suite runs against."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from kvstore.store.storage.disk import Disk, OsDisk, make_directory
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import Store
from tests.sim.prng import Prng
from tests.sim.storage.disk import DiskSession, VirtualDisk
from tests.sim.storage.store import SimStoreEngine
from tests.support.memory_store import MemoryStore
from tests.unit.store.storage.store_kit import TABLES, begin_file


@pytest.fixture
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Disk:
    """Returns the disk for the store's files, which is virtual for the simulator's store."""
    if request.getfixturevalue("engine") != "simulated":
        return OsDisk()
    session = VirtualDisk(Prng(1)).session()
    make_directory(session, tmp_path)
    return session


@pytest.fixture(params=["lmdb", "lmdb-1.0", "memory", "simulated"])
def engine(request: pytest.FixtureRequest) -> str:
    """Returns the name of the store implementation under test."""
    name: str = request.param
    return name


@pytest.fixture
def store(engine: str, disk: Disk, tmp_path: Path) -> Iterator[Store]:
    opened: Store
    if engine.startswith("lmdb"):
        if engine == "lmdb-1.0":
            begin_file(tmp_path / "store.mdb", 1)
        opened = LmdbStore(tmp_path / "store.mdb", TABLES, map_bytes=64 * 1024**2)
    elif engine == "simulated":
        opened = SimStoreEngine(cast("DiskSession", disk)).open(tmp_path / "store.mdb", TABLES)
    else:
        opened = MemoryStore(TABLES)
    yield opened
    opened.close()
