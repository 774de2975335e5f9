"""Runs the comparisons briefly against the real peers, and checks that every run is valid."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from benchmarks import etcd_tool
from benchmarks.comparison.processes import InvalidRunError
from benchmarks.comparison.results import Document
from benchmarks.discovery import __main__ as discovery
from benchmarks.discovery import contenders
from benchmarks.discovery.catalog import call
from benchmarks.discovery.wake_up import wake_up
from benchmarks.requests import __main__ as requests
from benchmarks.requests.consul import Row, Target
from tests.support.builds import ROOT
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.process, pytest.mark.timeout(600)]


def measured(suite: ModuleType, directory: Path, *options: str) -> dict[str, set[str]]:
    """Returns the contenders that have a valid run, by row."""
    path = directory / "results.json"
    module = suite.__name__.removesuffix(".__main__")
    command = [sys.executable, "-m", module, "--build=source", "--pairs=1"]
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
    assert measured(discovery, tmp_path, "--churn-services=200") == {
        "health": http, "dns": dns, "wake": pair, "register": pair,
        "health-churn": http, "dns-churn": dns,
    }  # fmt: skip


def test_no_follower_is_measured_as_the_leader_after_an_election(tmp_path: Path) -> None:
    require("consul")
    with contenders.consul(tmp_path, 20) as (servers, _):
        servers.load()
        old, ports = servers.write_port(), servers.http_ports
        target = Target("consul", servers.pids, old, servers.catalog, ports, servers.write_port)
        row = Row("nodes", "catalog/nodes", after_change=True)
        assert target.run(row, 0, follower=False).value > 0

        def leader_of(port: int) -> str:
            return call(port, "GET", "/v1/status/leader")[0]

        before, pid = leader_of(old), servers.pids[ports.index(old)]
        os.kill(pid, signal.SIGSTOP)
        until(lambda: leader_of(servers.http_port) not in ("", before))
        os.kill(pid, signal.SIGCONT)
        until(lambda: leader_of(old) == leader_of(servers.http_port) != "")
        assert wake_up(servers).value > 0
        with pytest.raises(InvalidRunError, match="an election changed the role"):
            target.run(row, 0, follower=False)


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
    rows = measured(requests, tmp_path, f"--api={api}", "--sizes=1000", "--auth=on", "--warmup=0")
    assert rows == dict.fromkeys(
        requests.APIS[api], {"source"} | {api} & {"consul", "etcd", "zookeeper"}
    )


def test_etcd_tool(tmp_path: Path) -> None:
    for program in ("benchmark", "etcd"):
        require(program)
    rows = ("put-1", "range", "keepalive", "secure-txn", "secure-keepalive")
    contenders = measured(etcd_tool, tmp_path, f"--only={','.join(rows)}")
    assert contenders == {row: {"source", "etcd"} for row in rows}
