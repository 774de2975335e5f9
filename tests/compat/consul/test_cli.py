"""Tests the real `consul` CLI against three members."""

from __future__ import annotations

import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.hashicorp import Tool, http_json
from tests.support.consul.real import real_consul
from tests.support.consul.registries import Registries, registries
from tests.support.ports import free_ports
from tests.support.servers import Server
from tests.support.third_party import leader_of
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registries]:
    require("consul")
    with registries(tmp_path_factory.mktemp("members")) as members:
        for address in members.consul.values():
            until(lambda at=address: http_json(at, "operator/autopilot/health")[0] == 200)
        yield members


@pytest.fixture
def follower(members: Registries) -> Server:
    leader = leader_of(members.cluster)
    return next(each for each in members.cluster.servers if each is not leader)


@pytest.fixture
def address(members: Registries, follower: Server) -> str:
    return members.consul[follower.name]


@pytest.fixture
def consul(address: str, tmp_path: Path) -> Tool:
    return Tool("consul", tmp_path, CONSUL_HTTP_ADDR=address)


@pytest.fixture
def open_port() -> Iterator[int]:
    """A port on which a TCP check passes. A member refuses to check its own ports."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def table(output: str) -> dict[str, dict[str, str]]:
    """Parses a table into rows by their first column."""
    header, *rows = (re.split(r"\s{2,}", line.strip()) for line in output.splitlines())
    return {row[0]: dict(zip(header, row, strict=False)) for row in rows}


def test_members_and_peers(consul: Tool, members: Registries) -> None:
    listed, peers = table(consul("members")), table(consul("operator", "raft", "list-peers"))
    assert len(listed) == len(peers) == 3
    leader = leader_of(members.cluster)
    for server in members.cluster.servers:
        member, peer = listed[server.name], peers[server.name]
        assert member["Address"] == peer["Address"] == f"127.0.0.1:{server.peer_port}"
        columns = [member[each] for each in ("Status", "Type", "Build", "Protocol", "DC")]
        assert columns == ["alive", "server", "1.22.0", "2", "dc1"]
        assert peer["State"] == ("leader" if server is leader else "follower")
        assert peer["Voter"] == "true"


def test_keys_services_and_locks(consul: Tool, tmp_path: Path) -> None:
    consul("kv", "put", "-flags=7", "cli/a", "1")
    (tmp_path / "keys.json").write_text(consul("kv", "export", "cli/"))
    consul("kv", "delete", "-recurse", "cli/")
    assert consul.run("kv", "get", "cli/a").returncode == 1
    consul("kv", "import", "@keys.json")
    assert re.search(r"Flags +7\n", consul("kv", "get", "-detailed", "cli/a"))
    consul("services", "register", "-name=cli", "-port=80", "-tag=v1")
    assert re.search(r"cli +v1\n", consul("catalog", "services", "-tags"))
    consul("maint", "-enable", "-service=cli", "-reason=repair")
    assert "repair" in consul("maint")
    consul("services", "deregister", "-id=cli")
    assert "cli" not in consul("catalog", "services")
    assert consul("lock", "cli/lock", "echo held") == "held\n"
    assert "server = true" in consul("info")


def test_snapshot(consul: Tool, address: str, members: Registries, open_port: int) -> None:
    def statuses() -> list[str]:
        return [each["Status"] for each in http_json(address, "health/checks/saved?consistent")[1]]

    def register(port: int) -> None:
        check = {"TCP": f"127.0.0.1:{port}", "Interval": "1s", "Status": "passing"}
        service = {"Name": "saved", "Port": port, "Check": check}
        assert http_json(address, "agent/service/register", service)[0] == 200

    value = "".join(map(str, range(5_000)))  # large enough for a compressed response
    consul("kv", "put", "saved", value)
    register(open_port)
    index = re.search(r"to index (\d+)", consul("snapshot", "save", "backup.snap"))
    assert index is not None
    assert re.search(rf"Index +{index[1]}\n", consul("snapshot", "inspect", "backup.snap"))
    consul("snapshot", "save", "-stale", "stale.snap")
    consul("kv", "delete", "saved")
    consul("kv", "put", "later", "x")
    register(free_ports(1)[0])
    until(lambda: statuses() == ["critical"], "the check of the closed port fails")
    assert consul("snapshot", "restore", "backup.snap") == "Restored snapshot\n"
    for other in members.consul.values():
        assert consul("kv", "get", f"-http-addr={other}", "saved") == f"{value}\n"
    assert consul.run("kv", "get", "later").returncode == 1
    assert statuses() == ["passing"]


def test_checks_correct_a_restored_status(consul: Tool, address: str) -> None:
    def status() -> str:
        return http_json(address, "health/checks/gone?consistent")[1][0]["Status"]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        check = {"TCP": f"127.0.0.1:{listener.getsockname()[1]}", "Interval": "1s"}
        http_json(address, "agent/service/register", {"Name": "gone", "Check": check})
        until(lambda: status() == "passing", "the check passes")
        consul("snapshot", "save", "backup.snap")
    until(lambda: status() == "critical", "the check fails")
    consul("snapshot", "restore", "backup.snap")
    until(lambda: status() == "critical", "the check fails after the restore")


def test_snapshots_are_not_interchangeable(consul: Tool, tmp_path: Path) -> None:
    with real_consul(consul.binary, tmp_path / "consul") as real:
        theirs = f"-http-addr=127.0.0.1:{real.http_port}"
        consul("kv", "put", theirs, "theirs", "1")
        consul("snapshot", "save", theirs, "theirs.snap")
        assert "saved by a Consul server" in consul.run("snapshot", "restore", "theirs.snap").stderr
        consul("snapshot", "save", "ours.snap")
        rejected = consul.run("snapshot", "restore", theirs, "ours.snap")
        assert "unsupported snapshot version" in rejected.stderr
        assert consul("kv", "get", theirs, "theirs") == "1\n"


@pytest.mark.parametrize("failure", ["killed", "frozen"])
def test_health_after_the_leader_fails(
    failure: str, consul: Tool, address: str, members: Registries
) -> None:
    def health() -> tuple[int, int, list[str]]:
        status, body = http_json(address, "operator/autopilot/health")
        rows: list[dict[str, Any]] = body["Servers"]
        return status, body["FailureTolerance"], [x["Name"] for x in rows if not x["Healthy"]]

    leader = leader_of(members.cluster)
    if failure == "killed":
        leader.kill()
        until(lambda: table(consul("members"))[leader.name]["Status"] == "failed", "it is failed")
    else:
        leader.signal(signal.SIGSTOP)
    try:
        until(lambda: health() == (429, 0, [leader.name]), "only it is unhealthy", 60)
    finally:
        leader.start() if failure == "killed" else leader.signal(signal.SIGCONT)
    until(lambda: health() == (200, 1, []), "all members are healthy", 60)
