"""Runs the xDS traces in tests/golden/discovery. Each file is named after the behavior it
checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.golden.discovery_runner import Script
from tests.golden.runner import check

FILES = sorted((Path(__file__).parent / "discovery").glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_trace(path: Path) -> None:
    check(path, Script().execute)
