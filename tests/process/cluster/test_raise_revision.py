"""Raising the revision of a running cluster."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.request
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from kvstore.client import Client, users
from kvstore.client.call import Effect, Unary, as_is
from kvstore.errors import EtcdError
from kvstore.pb.zookeeper_pb2 import RaiseRevisionRequest
from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.traffic import Writers, settled_hashes
from tests.support.zookeeper.apps import kazoo, zookeeper_cluster

pytestmark = pytest.mark.process

RAISED = 70_000 << 32


def raise_to(client: Client, revision: int) -> int:
    request = RaiseRevisionRequest(revision=revision)
    return int(client.call(Unary.of(request, Effect.REPEATABLE, as_is)).revision)


def run(*words: str) -> None:
    subprocess.run(
        [sys.executable, "-m", "kvstore.cli.main", *words], check=True, env=environment()
    )


def test_watches_and_history_continue(tmp_path: Path) -> None:
    hosts = f"127.0.0.1:{free_ports(1)[0]}"
    with (
        make_cluster(tmp_path, extra=[f"--listen-zookeeper={hosts}", "--bcrypt-cost=4"]) as cluster,
        Client(cluster.endpoints) as client,
        kazoo(hosts) as session,
    ):
        events = SimpleQueue[Any]()
        session.create("/q/n-", sequence=True, makepath=True)
        session.get_children("/q", events.put)
        first = client.put("k", "1").header.revision
        with client.watch("k") as live:
            assert raise_to(client, RAISED) == raise_to(client, 5) == RAISED
            client.put("k", "2")
            assert next(iter(live)).events[0].kv.mod_revision == RAISED + 1
        for start in (first + 1, 2**32):
            with client.watch("k", start_revision=start) as replay:
                assert next(iter(replay)).events[0].kv.mod_revision == RAISED + 1
            assert client.get("k", revision=start).value == b"1"
        assert session.create("/q/n-", sequence=True) == "/q/n-0000000001"
        stat = session.exists("/q")
        assert (stat.cversion, stat.version, stat.pzxid) == (2, 0, RAISED + 2)
        assert events.get(timeout=30).path == "/q"
        for invalid in (0, -1, 2**52 + 1):
            with pytest.raises(EtcdError, match="cannot raise the revision"):
                raise_to(client, invalid)

        for name in ("root", "ann"):
            client.call(users.user_add(name, "word"))
        client.call(users.user_grant_role("root", "root"))
        client.call(users.auth_enable())
        with (
            Client(cluster.endpoints, user="ann", password="word") as ann,
            pytest.raises(EtcdError, match="permission denied"),
        ):
            raise_to(ann, 2 * RAISED)
        with Client(cluster.endpoints, user="root", password="word") as root:
            assert raise_to(root, RAISED + 100) == RAISED + 100


@pytest.mark.slow
def test_members_and_backups_agree(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.db")
    with zookeeper_cluster(tmp_path) as members, Client(members.cluster.endpoints) as client:
        first, _, lagging = members.cluster.servers
        client.put("k", "1")
        with Writers(members.cluster):
            raise_to(client, 2**32)
            lagging.kill()
            raise_to(client, 2**33)
            lagging.start()
        assert len(set(settled_hashes(members.cluster))) == 1
        raise_to(client, RAISED)
        run("snapshot", "save", backup, f"--endpoints={first.endpoint}")

        client.compact(2**40, physical=True)
        events, indexes = f"http://127.0.0.1:{members.consul_port}/v1/event", []
        for _ in range(5):
            urllib.request.urlopen(urllib.request.Request(f"{events}/fire/e", method="PUT")).close()
            with urllib.request.urlopen(f"{events}/list") as response:
                indexes.append(int(response.headers["X-Consul-Index"]))
                assert len(json.load(response)) == len(indexes)
        assert indexes == sorted(indexes)
        lagging.kill()
        lagging.start()
        assert len(set(settled_hashes(members.cluster))) == 1

    for name, option in (("whole", "--continue-history"), ("gap", f"--to-revision={2**40}")):
        (tmp_path / name).mkdir()
        restored = make_cluster(tmp_path / name)
        (server,) = restored.servers
        run(
            *("snapshot", "restore", backup, option, f"--data-dir={server.data_dir}"),
            *(f"--name={server.name}", f"--initial-cluster={server.name}={server.peer_url}"),
            f"--initial-advertise-peer-urls={server.peer_url}",
        )
        with restored, Client(restored.endpoints) as client:
            assert client.get("k").value == b"1"
            revision = client.put("k", "2").header.revision
            assert revision == RAISED + 1 if name == "whole" else revision > RAISED + 1
