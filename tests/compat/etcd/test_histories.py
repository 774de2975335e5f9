"""Restores the databases of etcd clusters that were upgraded, recovered or had alarms.

etcd is the reference: after the same writes and compactions, both must have the same keys and hash.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.command import kvstore
from tests.support.servers import Server, make_cluster
from tests.support.third_party import cached_go_build
from tests.support.tools import require
from tests.unit.store.statemachine.etcd import etcdctl

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Server]:
    """The newest etcd, not started yet."""
    binary = cached_go_build("etcd", "go.etcd.io/etcd/server/v3")
    cluster = make_cluster(tmp_path / "etcd", argv=[binary])
    try:
        yield cluster.servers[0]
    finally:
        cluster.close()


def member_flags(server: Server) -> list[str]:
    return [
        f"--name={server.name}",
        f"--data-dir={server.data_dir}",
        f"--initial-cluster={server.cluster}",
        f"--initial-advertise-peer-urls={server.peer_url}",
    ]


def save(server: Server) -> str:
    path = str(server.directory / "backup.db")
    etcdctl(f"--endpoints={server.endpoint}", "snapshot", "save", path)
    return path


def write(server: Server, *, compact: bool = False) -> None:
    with Client(server.endpoint) as client:
        for key in ("a", "b", "a", "c"):
            client.put(key, key)
        client.delete("b")
        revision = client.put("a", "last").header.revision
        if compact:
            client.compact(revision - 2, physical=True)


def state(server: Server) -> object:
    with Client(server.endpoint) as client:
        hashed = client.hash_kv()
        return hashed.header.revision, hashed.hash, list(client.get_prefix("").kvs)


def recover(etcd: Server, *flags: str) -> None:
    backup = save(etcd)
    etcd.stop()
    shutil.rmtree(etcd.data_dir)
    tool = cached_go_build("etcdutl", "go.etcd.io/etcd/etcdutl/v3")
    etcdctl("snapshot", "restore", backup, *member_flags(etcd), *flags, binary=tool)
    etcd.start()


def just_bumped(etcd: Server) -> None:
    write(etcd.start())
    recover(etcd, "--bump-revision=1000", "--mark-compacted")


def bumped_twice(etcd: Server) -> None:
    just_bumped(etcd)
    write(etcd, compact=True)
    recover(etcd, "--bump-revision=1000000000000", "--mark-compacted")
    write(etcd)


def from_3_4(etcd: Server) -> None:
    newest, etcd.argv = etcd.argv, (require("etcd"),)
    write(etcd.start(), compact=True)
    etcd.argv = newest
    recover(etcd)
    write(etcd)


def forced(etcd: Server) -> None:
    write(etcd.start(), compact=True)
    etcdctl(
        f"--endpoints={etcd.endpoint}", "member", "add", "lost", "--peer-urls=http://127.0.0.1:1"
    )
    etcd.kill()
    etcd.extra = ("--force-new-cluster",)
    write(etcd.start())
    etcd.extra = ()


def with_alarm(etcd: Server) -> None:
    write(etcd.start())
    etcd.stop()
    etcd.extra = ("--quota-backend-bytes=1",)
    etcd.start()
    with pytest.raises(AssertionError, match="space exceeded"):
        etcdctl(f"--endpoints={etcd.endpoint}", "put", "a", "")
    etcd.extra = ()
    assert "NOSPACE" in etcdctl(f"--endpoints={etcd.endpoint}", "alarm", "list")


@pytest.mark.parametrize("history", [just_bumped, bumped_twice, from_3_4, forced, with_alarm])
def test_restored_member_serves_compacts_and_restarts(
    tmp_path: Path, etcd: Server, history: Callable[[Server], None]
) -> None:
    history(etcd)
    cluster = make_cluster(tmp_path)
    (member,) = cluster.servers
    kvstore("snapshot", "restore", save(etcd), "--continue-history", *member_flags(member))
    etcdctl(f"--endpoints={etcd.endpoint}", "alarm", "disarm")
    etcd.stop()
    database = str(etcd.data_dir / "member/snap/db")
    kvstore("snapshot", "restore", database, "--skip-hash-check", f"--data-dir={tmp_path}/copy")
    etcd.start()
    with cluster:
        assert state(member) == state(etcd)
        for server in (member, etcd):
            write(server, compact=True)
        assert member.stop() == 0
        expected = state(etcd)
        assert state(member.start()) == expected
        shutil.copy(save(member), etcd.directory / "ours.db")
    etcd.stop()
    shutil.rmtree(etcd.data_dir)
    tool = cached_go_build("etcdutl", "go.etcd.io/etcd/etcdutl/v3")
    etcdctl("snapshot", "restore", f"{etcd.directory}/ours.db", *member_flags(etcd), binary=tool)
    assert state(etcd.start()) == expected
