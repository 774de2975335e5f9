"""Follows the disaster recovery page with the data directory that the packages use."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from kvstore.client import Client, users
from kvstore.errors import EtcdError
from kvstore.server.root_password import FILE_NAME
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

PACKAGED = "/var/lib/kvstore/data"


def test_the_docs_use_the_packaged_data_directory() -> None:
    pages = [path.read_text() for path in (ROOT / "docs").rglob("*.md")]
    used = {
        each for page in pages for each in re.findall(r"--data-dir=(/var/lib/kvstore\S*)", page)
    }
    assert used == {PACKAGED}


def test_salvage_and_restore(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        with Client(server.endpoint) as client:
            client.put("greeting", "hello")
        assert server.stop() == 0
        backup, directory = str(tmp_path / "salvaged.db"), f"--data-dir={server.data_dir}"
        kvstore("snapshot", "salvage", directory, backup)
        shutil.move(server.data_dir, tmp_path / "old")
        member = f"--name={server.name}", f"--initial-advertise-peer-urls={server.peer_url}"
        restore = "snapshot", "restore", backup, *member, f"--initial-cluster={server.cluster}"

        # A restore into another level of the directory must not let an empty cluster start.
        kvstore(*restore, f"--data-dir={server.data_dir}/data")
        assert server.start(wait=False).wait() != 0
        assert f"{server.data_dir}/data" in server.log()

        shutil.rmtree(server.data_dir)
        kvstore(*restore, directory)
        with Client(server.start().endpoint) as client:
            assert client.get("greeting").value == b"hello"


def test_lost_root_password(tmp_path: Path) -> None:
    def reads(password: str) -> bool:
        try:
            with Client(other.endpoint, user="root", password=password) as client:
                return client.get("greeting").value == b"hello"
        except EtcdError:
            return False

    def restart_with(content: bytes) -> None:
        (server.data_dir / FILE_NAME).write_bytes(content)
        assert server.stop() == 0
        server.start()
        until(lambda: not (server.data_dir / FILE_NAME).exists(), "the file's removal")

    with make_cluster(tmp_path, size=3, extra=["--bcrypt-cost=4"]) as cluster:
        server, other, _ = cluster.servers
        with Client(cluster.endpoints) as client:
            client.put("greeting", "hello")
            client.call(users.user_add("root", "lost"))
            client.call(users.user_grant_role("root", "root"))
            client.call(users.auth_enable())
        restart_with(b"\n")
        assert f"{FILE_NAME} is empty" in server.log()
        restart_with(bytes(12))  # as a power loss can leave it
        assert reads("lost") and "was reset" not in server.log()
        restart_with("\ufeffnew sécret\r\n".encode())
        assert reads("new sécret")
        assert not reads("lost")
        assert "sécret" not in server.log()


@pytest.mark.parametrize("outdated", ["member list", "flags", "both"])
def test_repair_after_the_peers_have_moved(tmp_path: Path, outdated: str) -> None:
    """A repair can start from an old member list, and a peer may announce its old address."""
    with make_cluster(tmp_path, size=3) as cluster:
        victim, *peers = cluster.servers
        for peer, port in zip(peers, free_ports(2), strict=True):
            with Client(peer.endpoint, timeout=30) as client:
                member_id = client.status().header.member_id
                client.member_update(member_id, [f"http://127.0.0.1:{port}"])
            assert peer.stop() == 0
            peer.advertised_peer_port = peer.peer_port if outdated != "member list" else None
            peer.peer_port = port
            peer.start()
        with Client(victim.endpoint, timeout=30) as client:
            client.put("greeting", "hello")
            assert client.get("greeting")
        for server in cluster.servers:
            server.kill()
        # The store has the current member list, and the first snapshot the original one.
        lost = ["wal/*.wal"] if outdated == "flags" else ["wal/*.wal", "db/*"]
        for pattern in lost:
            for path in (victim.data_dir / "member").glob(pattern):
                path.unlink()
        victim.start(wait=False)
        until(lambda: "member from its peers" in victim.log(), "the repair")
        for server in peers:
            server.start(wait=False)
        victim.wait_ready()
        with Client(victim.endpoint, timeout=30) as client:
            assert client.get("greeting").value == b"hello"
