"""Consul's ACL records across restarts, backups and upgrades."""

from __future__ import annotations

import pytest

from tests.support.command import kvstore
from tests.support.consul.hashicorp import http_json
from tests.support.ports import free_ports
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]

POLICY = {"Name": "app", "Rules": 'key "a" { policy = "write" }'}


def with_consul(server):
    """Enables a member's Consul API, and returns a function that sends a request to it."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server.extra += (f"--listen-consul={address}", "--bcrypt-cost=4")
    return lambda token, path, body=None: http_json(address, path, body, {"X-Consul-Token": token})


def enable_authentication(server):
    """Returns a management token."""
    endpoints = f"--endpoints={server.endpoint}"
    kvstore(endpoints, "user", "add", "root:pw")
    kvstore(endpoints, "auth", "enable")
    return kvstore(endpoints, "--user=root:pw", "user", "token", "create", "admin", "root").strip()


def create_token(send, root):
    return send(root, "acl/token", {"Policies": [{"Name": "app"}]})[1]["SecretID"]


def test_restart_and_backup(tmp_path):
    cluster, backup = make_cluster(tmp_path), tmp_path / "backup.db"
    (server,) = cluster.servers
    send = with_consul(server)
    with cluster:
        root = enable_authentication(server)
        send(root, "acl/policy", POLICY)
        secret, tokens = create_token(send, root), send(root, "acl/tokens")
        kvstore(f"--endpoints={server.endpoint}", "--user=root:pw", "snapshot", "save", str(backup))
        assert secret.encode() not in backup.read_bytes()
        for restored in (False, True):
            assert server.stop() == 0
            if restored:
                server.data_dir.rename(tmp_path / "old")
                member = f"--name={server.name}", f"--initial-advertise-peer-urls={server.peer_url}"
                target = f"--data-dir={server.data_dir}", f"--initial-cluster={server.cluster}"
                kvstore("snapshot", "restore", str(backup), *member, *target)
            server.start()
            assert send(root, "acl/tokens") == tokens
            assert [send(secret, f"kv/{key}", 1)[0] for key in "ab"] == [200, 403]
            assert send(root, "acl/role", {"Name": "r"})[1]["CreateIndex"] == 4
