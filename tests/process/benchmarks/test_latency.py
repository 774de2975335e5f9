"""Runs the single-client latency benchmark briefly and checks that it produces all results."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT, environment
from tests.support.time_limits import within_s
from tests.support.tools import require

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


@pytest.mark.nightly
def test_latency_benchmark_reports_calls_lower_bound_and_put_stages(tmp_path: Path) -> None:
    require("etcd")
    results_file = tmp_path / "results.json"
    words = ["--scale=0.01", f"--directory={tmp_path}", f"--json={results_file}"]
    run = subprocess.run(
        [sys.executable, "-m", "benchmarks.waiting", *words],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=within_s(50),
        check=False,
    )
    assert (run.returncode, run.stderr) == (0, ""), run.stdout
    results = json.loads(results_file.read_text())
    assert sum(name.endswith("speedup and interval") for name in results) == 5
    assert results["three processes that only send and sync, µs"] > 0
    order = ["leader replicates it", "follower receives it", "follower has synced"]
    times = [results[f"{name} after, µs"] for name in order]
    assert 0 < times[0] < times[1] < times[2]
