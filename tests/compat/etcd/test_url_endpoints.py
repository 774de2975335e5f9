"""Tests Debian's etcdctl with URL endpoints, for which it sends a URL as the HTTP/2 authority."""

from __future__ import annotations

import json
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(120)]


def etcdctl(endpoint: str, *arguments: str) -> str:
    done = subprocess.run(
        [require("etcdctl"), f"--endpoints=http://{endpoint}", "--dial-timeout=10s", *arguments],
        capture_output=True,
        text=True,
        timeout=30,
        env={"ETCDCTL_API": "3"},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def leader_of(servers: list[Server]) -> tuple[Server | None, int, list[int]]:
    """Returns the leader, its ID and the IDs of the other members."""
    found: tuple[Server | None, int] = None, 0
    others = []
    for server in servers:
        status = json.loads(etcdctl(server.endpoint, "endpoint", "status", "-w", "json"))[0]
        member = status["Status"]["header"]["member_id"]
        if status["Status"]["leader"] == member:
            found = server, member
        else:
            others.append(member)
    return *found, others


def test_every_maintenance_command(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3) as cluster:
        until(lambda: leader_of(cluster.servers)[0], "a leader is elected")
        leader, _, others = leader_of(cluster.servers)
        assert leader is not None
        endpoint = leader.endpoint
        assert etcdctl(endpoint, "put", "k", "v") == "OK\n"
        assert etcdctl(endpoint, "get", "k") == "k\nv\n"
        assert f"http://{endpoint}, " in etcdctl(endpoint, "endpoint", "status")
        assert f"http://{endpoint}, " in etcdctl(endpoint, "endpoint", "hashkv")
        assert "Finished defragmenting" in etcdctl(endpoint, "defrag")
        assert etcdctl(endpoint, "alarm", "list") == ""
        assert etcdctl(endpoint, "member", "list").count("started") == 3
        target = f"{others[0]:x}"
        assert target in etcdctl(endpoint, "move-leader", target)
        until(lambda: leader_of(cluster.servers)[1] == others[0], "leadership is transferred")


def test_client_port_also_serves_http(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        endpoint = cluster.servers[0].endpoint
        etcdctl(endpoint, "put", "k", "v")
        for path, text in (
            ("health", '"health":"true"'),
            ("version", "etcdserver"),
            ("metrics", "etcd_server_has_leader 1"),
        ):
            with urllib.request.urlopen(f"http://{endpoint}/{path}", timeout=5) as response:
                assert text in response.read().decode()


def test_listen_client_http_urls_disables_http_on_client_port(tmp_path: Path) -> None:
    port = "--listen-client-http-urls=http://127.0.0.1:0"
    with make_cluster(tmp_path, extra=(port,)) as cluster:
        endpoint = cluster.servers[0].endpoint
        etcdctl(endpoint, "put", "k", "v")
        with pytest.raises(urllib.error.HTTPError, match="505"):
            urllib.request.urlopen(f"http://{endpoint}/health", timeout=5)
