"""Runs examples/mesh, without the wait for certificate rotation."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.agent.exits import StartError
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from tests.support.builds import ROOT
from tests.support.tools import require

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(180)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


def test_a_canary_and_an_instance_that_fails(tmp_path: Path) -> None:
    for program in ("perl", "node"):
        require(program)
    try:
        find_envoy()
    except StartError as error:
        pytest.skip(error.message)
    example = subprocess.run(
        [str(ROOT / "examples/mesh/run"), "--quick", f"--directory={tmp_path}"],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    assert example.returncode == 0, example.stdout + example.stderr
    parts = re.split(r"^── ", example.stdout, flags=re.MULTILINE)
    canary, everyone, failing = parts[3:6]
    assert "v1 (Perl)" in canary
    assert "v2 (Node.js)" in everyone
    assert "v1 (Perl)" not in everyone
    assert "payment returned 500" in failing
    last = [line for line in failing.splitlines() if " × " in line][-1]
    assert "FAILED" not in last
    assert re.search(r"order +payment +v2 .* 1 instance$", failing, re.MULTILINE), failing
    assert "all processes have been stopped" in example.stdout
