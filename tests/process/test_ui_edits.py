"""The web UI's writes, `?preserve`, keep what Consul and ZooKeeper store with a key."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from kazoo.client import KazooClient

from tests.support.ports import free_ports
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]


def call(method, url, body=None):
    try:
        response = urllib.request.urlopen(
            urllib.request.Request(url, body, method=method), None, 60
        )
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, json.loads(response.read() or "null")


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    consul, zookeeper = free_ports(2)
    flags = (
        f"--listen-consul=127.0.0.1:{consul}",
        f"--listen-zookeeper=127.0.0.1:{zookeeper}",
        *("--consul-kv-prefix=/c/", "--zookeeper-prefix=/z/"),
    )
    with make_cluster(tmp_path_factory.mktemp("edits"), extra=flags) as cluster:
        keys = f"http://127.0.0.1:{cluster.servers[0].client_port}/api/v1/keys"
        yield SimpleNamespace(
            consul=f"http://127.0.0.1:{consul}/v1",
            zookeeper=f"127.0.0.1:{zookeeper}",
            key=lambda name: f"{keys}/{quote(name, safe='')}?preserve",
        )


@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_a_consul_key_keeps_its_flags_and_its_lock(member, behavior):
    url = f"{member.consul}/kv/{behavior}"

    def edit():
        (before,) = call("GET", url)[1]
        status, written = call("PUT", member.key(f"/c/{behavior}"), b"new")
        assert status == 200
        assert call("GET", url)[1] == [
            before | {"Value": "bmV3", "ModifyIndex": written["revision"]}
        ]
        return written["revision"]

    body = json.dumps({"Behavior": behavior}).encode()
    session = call("PUT", f"{member.consul}/session/create", body)[1]["ID"]
    assert call("PUT", f"{url}?flags=42&acquire={session}", b"old") == (200, True)
    index = edit()
    call("PUT", f"{member.consul}/session/destroy/{session}")
    if behavior == "delete":
        assert call("GET", url)[0] == 404
    else:
        assert call("PUT", f"{url}?cas={index}", b"stale") == (200, False), "the lock was lost"
        edit()
        assert call("GET", url)[1][0]["Flags"] == 42
        assert call("DELETE", member.key(f"/c/{behavior}"))[1]["deleted"] == 1


def test_flags_that_an_etcd_client_has_reset_do_not_return(member):
    call("PUT", f"{member.consul}/kv/reset?flags=1", b"a")
    call("PUT", member.key("/c/reset").removesuffix("?preserve"), b"b")
    assert call("PUT", member.key("/c/reset"), b"c")[0] == 200
    assert call("GET", f"{member.consul}/kv/reset")[1][0]["Flags"] == 0
    assert call("PUT", member.key("/c/reset") + "&lease=1", b"d")[0] == 400


def test_the_zookeeper_tree_is_not_changed(member):
    with closing(KazooClient(member.zookeeper)) as client:
        client.start(60)
        try:
            client.create("/app/a", b"data", makepath=True)
            before = client.get("/app"), client.get("/app/a")
            for method, name in (("PUT", "a"), ("DELETE", "a"), ("PUT", "new")):
                status, problem = call(method, member.key(f"/z/nodes/2/app/{name}"))
                assert (status, "use a ZooKeeper client" in problem["message"]) == (400, True)
            assert (client.get("/app"), client.get("/app/a")) == before
        finally:
            client.stop()
