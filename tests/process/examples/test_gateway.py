"""Runs examples/gateway."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.mesh.envoys import envoy

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(300)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


def test_keys_a_canary_and_restarts(tmp_path: Path) -> None:
    envoy()
    example = subprocess.run(
        [str(ROOT / "examples/gateway/run"), f"--directory={tmp_path}"],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert example.returncode == 0, example.stdout + example.stderr
    parts = re.split(r"^── ", example.stdout, flags=re.MULTILINE)
    without, quota, canary, restarts, closed, usage = parts[3:9]
    assert '401 {"error": "no_key"' in without
    assert "× 429 " in quota
    assert "with `x-user: beta`: alice has paid (payment v2)" in canary
    assert "× alice has paid" in restarts
    assert not re.search(r"× (FAILED|\d{3} )", restarts), restarts
    assert "down for maintenance" in closed
    assert re.search(r"alice +\d+ +\d+$", usage, re.MULTILINE), usage
    assert "all processes have been stopped" in example.stdout
