"""Runs the comparisons briefly against the real peers, and checks that every run is valid."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.comparison.results import Document
from benchmarks.requests.main import APIS
from tests.support.builds import ROOT
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.timeout(600)]


def measured(tool: str, directory: Path, *options: str) -> dict[str, set[str]]:
    """Returns the contenders that have a valid run, by row."""
    path = directory / "results.json"
    command = [sys.executable, "-m", "benchmarks", tool, "--build=source", "--pairs=1"]
    command += ["--seconds=1", f"--directory={directory}", f"--json={path}", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(directory.iterdir()) == [path]
    results = Document.from_json(json.loads(path.read_text())).results
    return {result.name: set(result.rounds[0]) for result in results}


def test_discovery(tmp_path: Path) -> None:
    for program in ("consul", "coredns", "etcd", "wrk", "dnsperf"):
        require(program)
    pair = {"source", "consul"}
    http, dns = {*pair, "consul-cached"}, {*pair, "consul-cached", "coredns"}
    assert measured("discovery", tmp_path, "--churn-services=200") == {
        "health": http,
        "dns": dns,
        "wake": pair,
        "health-churn": http,
        "dns-churn": dns,
    }


@pytest.mark.parametrize(
    ("api", "programs"),
    [
        ("consul", ["consul", "wrk"]),
        ("etcd", ["etcd", "wrk"]),
        ("zookeeper", ["java"]),
        ("eureka", ["wrk"]),
        ("native", ["wrk"]),
    ],
)
def test_requests(api: str, programs: list[str], tmp_path: Path) -> None:
    for program in programs:
        require(program)
    rows = measured("requests", tmp_path, f"--api={api}", "--sizes=1000", "--auth=on", "--warmup=0")
    assert rows == dict.fromkeys(APIS[api], {"source"} | {api} & {"consul", "etcd", "zookeeper"})


def test_etcd_tool(tmp_path: Path) -> None:
    for program in ("benchmark", "etcd"):
        require(program)
    rows = ("put-1", "range", "keepalive", "secure-txn", "secure-keepalive")
    contenders = measured("etcd-tool", tmp_path, f"--only={','.join(rows)}")
    assert contenders == {row: {"source", "etcd"} for row in rows}
