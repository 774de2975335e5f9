"""Tests Consul's lock delay during and after a rolling upgrade from 1.0.0."""

from __future__ import annotations

import json
import urllib.request

import pytest

from kvstore.client import Client
from tests.support import commits
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.timeout(240)]


def test_delay_is_replicated_once_the_last_member_is_upgraded(tmp_path):
    def put(port, path, body=None):
        url, data = f"http://127.0.0.1:{port}/v1/{path}", json.dumps(body or {}).encode()
        with urllib.request.urlopen(urllib.request.Request(url, data, method="PUT")) as response:
            return json.load(response)

    cluster, ports = make_cluster(tmp_path, size=3), list(free_ports(3))
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra += (f"--listen-consul=127.0.0.1:{port}",)
    new, _, old = cluster.servers
    old.variables = {"PYTHONPATH": str(commits.require("631d81da", tmp_path / "old"))}
    with cluster, Client(cluster.endpoints, timeout=60) as client:
        first, second, waiter = (
            put(ports[0], "session/create", {"LockDelay": "40s"})["ID"] for _ in range(3)
        )
        assert put(ports[0], f"kv/mixed?acquire={first}")
        assert put(ports[2], f"kv/upgraded?acquire={second}")
        assert put(ports[0], f"session/destroy/{first}")
        assert not any(put(port, f"kv/mixed?acquire={waiter}") for port in ports)
        assert client.get("/kvstore/consul/delays/mixed") is None
        assert "cannot replicate Consul's lock delays yet" in new.log()

        assert old.stop() == 0
        old.variables = {}
        old.start()
        until(lambda: any("enabled lock-delays" in each.log() for each in cluster.servers))
        assert put(ports[0], f"session/destroy/{second}")
        old.kill()
        old.start()
        assert not any(put(port, f"kv/upgraded?acquire={waiter}") for port in ports)
        until(lambda: client.get("/kvstore/consul/delays/upgraded") is None, "the delay's end", 120)
        assert put(ports[2], f"kv/upgraded?acquire={waiter}")
