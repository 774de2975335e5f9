"""Tests two Vault servers in HA mode on each of the storage back ends `consul` and `etcd`."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.hashicorp import Tool, http_json
from tests.support.consul.registries import Registries, registries
from tests.support.ports import free_ports
from tests.support.third_party import leader_of
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]

ACTIVE, STANDBY, UNINITIALIZED, SEALED = 200, 429, 501, 503
"""The statuses of Vault's `sys/health`."""


def configuration(backend: str, members: Registries, member: str, address: str) -> dict[str, Any]:
    """The `consul` back end takes one address, that of `member`."""
    endpoints = ",".join(f"http://{each.endpoint}" for each in members.cluster.servers)
    storage = {
        "consul": {"address": members.consul[member], "session_ttl": "10s"},
        "etcd": {"address": endpoints, "etcd_api": "v3", "ha_enabled": "true"},
    }
    cluster_address = f"127.0.0.1:{free_ports(1)[0]}"
    listener = {"address": address, "cluster_address": cluster_address, "tls_disable": True}
    return {
        "storage": {backend: storage[backend]},
        "listener": {"tcp": listener},
        "api_addr": f"http://{address}",
        "cluster_addr": f"https://{cluster_address}",
        "disable_mlock": True,
    }


@pytest.mark.parametrize("backend", ["consul", "etcd"])
def test_secrets_survive_failovers(backend: str, tmp_path: Path) -> None:
    vault = Tool("vault", tmp_path, AWS_EC2_METADATA_DISABLED="true")
    first, second = addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]

    def state(address: str) -> int:
        return http_json(address, "sys/health")[0]

    def write(address: str, name: str) -> None:
        until(lambda: http_json(address, f"kv/{name}", {"v": name}, root)[0] == 204, name, 90)

    def assert_advertised(address: str) -> None:
        def ports() -> list[int]:
            _, rows = http_json(consul, "health/service/vault?passing&tag=active")
            return [each["Service"]["Port"] for each in rows]

        if backend == "consul":
            until(lambda: ports() == [int(address.split(":")[1])], "the active Vault is listed", 60)

    with registries(tmp_path / "members") as members, ExitStack() as stack:
        leader = leader_of(members.cluster)
        followers = [each.name for each in members.cluster.servers if each is not leader]
        consul = members.consul[followers[0]]
        processes = {}
        for address, member in zip(addresses, followers, strict=True):
            config = tmp_path / f"vault-{member}.json"
            config.write_text(json.dumps(configuration(backend, members, member, address)))
            server = vault.started(config.with_suffix(".log"), "server", f"-config={config}")
            processes[address] = stack.enter_context(server)
        until(lambda: {*map(state, addresses)} == {UNINITIALIZED}, "both Vaults start", 120)

        status, keys = http_json(first, "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        assert status == 200, keys
        root = {"X-Vault-Token": keys["root_token"]}
        for address, role in ((first, ACTIVE), (second, STANDBY)):
            assert state(address) == SEALED
            assert http_json(address, "sys/unseal", {"key": keys["keys"][0]})[0] == 200
            until(lambda at=address, role=role: state(at) == role, f"{address} is {role}", 60)
        assert http_json(first, "sys/mounts/kv", {"type": "kv"}, root)[0] == 204
        write(first, "at-start")
        assert_advertised(first)

        leader.kill()
        write(first, "without-our-leader")
        leader.start()
        until(lambda: {*map(state, addresses)} == {ACTIVE, STANDBY}, "one Vault is active", 90)

        active, standby = sorted(addresses, key=state)
        processes[active].kill()
        until(lambda: state(standby) == ACTIVE, "the standby takes over", 120)
        write(standby, "after-failover")
        assert_advertised(standby)
        names = ["after-failover", "at-start", "without-our-leader"]
        assert http_json(standby, "kv?list=true", headers=root)[1]["data"]["keys"] == names
        for name in names:
            assert http_json(standby, f"kv/{name}", headers=root)[1]["data"] == {"v": name}
