"""The company-scale benchmark with a few services: every client must receive every update."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from tests.support.builds import ROOT, environment
from tests.support.time_limits import within_s

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


@pytest.mark.nightly
def test_company_benchmark_with_three_services(tmp_path: Path) -> None:
    results_file = tmp_path / "results.json"
    arguments = ["--scale=0.003", "--rounds=2", f"--directory={tmp_path}", f"--json={results_file}"]
    arguments += ["--only", "drains", "policies", "deployment", "death"]
    run = subprocess.run(
        [sys.executable, "-m", "benchmarks", "company", *arguments],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=within_s(50),
        check=False,
    )
    # A missing result file is a failure. The timings do not matter here.
    assert results_file.exists(), run.stdout + run.stderr
    results = json.loads(results_file.read_text())
    assert results["xDS clients"] == 6
    assert results["member failure: clients that fail over"] == 2
    expected = {"clients updated": 6, "inconsistent clusters": 0, "instances lost": 0}
    found = {name: value for name, value in results.items() if name.rpartition(": ")[2] in expected}
    assert len(found) == 6
    for name, value in found.items():
        assert value == expected[name.rpartition(": ")[2]], name
