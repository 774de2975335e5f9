"""Runs the traces in tests/golden/raft. Each file is named after the behavior it checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.golden.runner import check
from tests.golden.runner_raft import RaftScript

TRACES = sorted(Path(__file__).with_name("raft").glob("*.txt"))


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_trace(path: Path) -> None:
    check(path, RaftScript())


def test_traces_are_found() -> None:
    assert len(TRACES) >= 60
