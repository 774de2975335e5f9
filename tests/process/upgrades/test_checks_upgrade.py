"""Tests Consul checks with newer settings in a cluster that has a member of 1.1.0."""

from __future__ import annotations

import json
import socket
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from tests.support import commits
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.process, pytest.mark.slow]

COPIES = 8
"""Enough services of each kind that the old member is almost certainly assigned some."""


def call(port: int, path: str, body: object = None) -> Any:
    """Returns the response, or None if the request failed."""
    data = None if body is None else json.dumps(body).encode()
    url = f"http://127.0.0.1:{port}/v1/{path}"
    request = urllib.request.Request(url, data, method="PUT" if data else "GET")
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            return json.loads(response.read() or "true")
    except OSError:
        return None


def test_old_member_serves_services_with_newer_checks(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=2, extra=("--enable-agentless-checks",))
    ports = new, old = free_ports(2)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra += (f"--listen-consul=127.0.0.1:{port}",)
    sources = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old")
    cluster.servers[1].variables = {"PYTHONPATH": str(sources)}

    def both_report(status: str) -> bool:
        rows = [call(port, "health/checks/web") or [] for port in ports]
        return all([x["Status"] for x in each] == [status] * 2 * COPIES for each in rows)

    with cluster:
        with socket.create_server(("127.0.0.1", 0), backlog=4096) as application:
            port = application.getsockname()[1]
            checks = (
                {"TCP": f"127.0.0.1:{port}", "Timeout": "8s"},
                {"TCP": f":{port}", "FailuresBeforeWarning": 1, "FailuresBeforeCritical": 3},
            )
            for number, check in enumerate(checks * COPIES):
                body = {"Name": "web", "ID": f"w{number}", "Check": {**check, "Interval": "1s"}}
                until(lambda b=body: call(new, "agent/service/register", b), "a registration")
            until(lambda: both_report("passing"), "passing checks")
            assert call(old, "agent/service/maintenance/w1?enable=true", {})
            assert call(old, "agent/service/maintenance/w1?enable=false", {})
        until(lambda: call(old, "health/state/warning"), "the warning threshold")
        until(lambda: both_report("critical"), "critical checks")
        assert "Traceback" not in cluster.servers[1].log()
