"""Runs the examples in docs/reference/recipes.md and checks their output."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.client.clock import Clock
from tests.support.documentation.examples import run_examples
from tests.unit.frontends.grpc.conftest import Local

pytestmark = pytest.mark.integration


def test_examples(clock: Clock, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    server = Local()
    try:
        with clock.skipping(0.1):
            run_examples(ROOT / "docs/reference/recipes.md", server.target, tmp_path, capsys)
    finally:
        server.close()
