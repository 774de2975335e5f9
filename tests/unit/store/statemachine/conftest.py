"""Store fixtures for the state machine tests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.store.storage.store import Store
from tests.unit.store.statemachine.stores import KINDS, open_store


@pytest.fixture(params=KINDS)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """Yields an empty store of each kind."""
    opened = open_store(request.param, tmp_path / "db")
    yield opened
    opened.close()
