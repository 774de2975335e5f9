"""Tests ZooKeeper's keys and the secrets of checks during a rolling upgrade from 1.1.0."""

from __future__ import annotations

import json
import urllib.request
from functools import partial
from pathlib import Path

import pytest

from kvstore.client import Client, KvError, users
from tests.support import commits
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.timeout(240)]

SECRET = "card-4711"


def test_data_becomes_private_once_the_last_member_is_upgraded(tmp_path: Path) -> None:
    flags = ("--bcrypt-cost=4", "--enable-agentless-checks", "--check-allow-cidr=127.0.0.0/8")
    cluster = make_cluster(tmp_path, size=3, extra=flags)
    consul, zookeeper, target = free_ports(3)
    # The other members neither serve the tree nor know its prefix.
    cluster.servers[0].extra += (
        f"--listen-consul=127.0.0.1:{consul}",
        f"--listen-zookeeper=127.0.0.1:{zookeeper}",
        "--zookeeper-prefix=/tree/",
    )
    old = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old")
    for server in cluster.servers:
        server.variables = {"PYTHONPATH": str(old)}

    def upgrade(server: Server) -> None:
        assert server.stop() == 0
        server.variables = {}
        server.start()

    def can_write(server: Server) -> bool:
        with Client(server.endpoint, token=token, timeout=30) as client:
            try:
                client.put("/tree/other", "value")
            except KvError as error:
                assert "permission denied" in str(error)
                return False
        return True

    def reveals_secret() -> bool:
        with Client(cluster.endpoints, token=token, timeout=30) as client:
            (stored,) = client.range("/kvstore/services/", prefix=True).kvs
        return SECRET.encode() in stored.value

    def is_closed(server: Server) -> bool:
        return not can_write(server)

    with cluster:
        with Client(cluster.endpoints, timeout=30) as client:
            until(lambda: client.range("/kvstore/checkers/", prefix=True).kvs, "a checker")
            check = {"HTTP": f"http://127.0.0.1:{target}/?key={SECRET}", "Interval": "10s"}
            body = json.dumps({"Name": "web", "Address": "127.0.0.1", "Port": 80, "Check": check})
            url = f"http://127.0.0.1:{consul}/v1/agent/service/register"
            urllib.request.urlopen(urllib.request.Request(url, body.encode(), method="PUT")).close()
            for name in ("root", "app"):
                client.call(users.user_add(name, "secret"))
                client.call(users.role_add(name))
                client.call(users.user_grant_role(name, name))
            client.call(users.role_grant_permission("app", "/", prefix=True, read=True, write=True))
            token = client.call(users.token_create("app", "app"))
            client.call(users.auth_enable())

        *first, last = cluster.servers
        for server in first:
            upgrade(server)
        until(lambda: "cannot protect ZooKeeper's keys yet" in first[0].log(), "the warning")
        assert all(map(can_write, cluster.servers)), "the members must apply each entry alike"
        assert reveals_secret()

        upgrade(last)
        for server in cluster.servers:
            until(partial(is_closed, server), "the tree is protected", 30)
        until(lambda: not reveals_secret(), "the secret is encrypted", 30)
