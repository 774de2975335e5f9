"""A peer port that other hosts can reach does not bypass authentication or client certificates."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.servers import READY, STABLE_LEADER, Server, make_cluster

pytestmark = pytest.mark.process
ALLOW = "--peer-allow-unauthenticated"
FLAGS = ("--bcrypt-cost=4", *STABLE_LEADER)


def open_port(server: Server, scheme: str = "http") -> str:
    return f"--listen-peer-urls={scheme}://0.0.0.0:{server.peer_port}"


def assert_refuses_to_run(server: Server) -> None:
    server.log_path.unlink(missing_ok=True)
    assert server.start(wait=False).wait(60) == 2
    assert ALLOW in server.log()
    assert READY not in server.log()


def test_one_open_member_prevents_authentication_or_stops(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=3, extra=FLAGS)
    first, _, exposed = cluster.servers
    exposed.extra += (open_port(exposed),)
    endpoint = f"--endpoints={first.endpoint}"
    with cluster:
        kvstore(endpoint, "user", "add", "root:pw")
        error = kvstore(endpoint, "auth", "enable", code=1)
        assert f"On n3, the peer port http://0.0.0.0:{exposed.peer_port}" in error
        assert "--peer-trusted-ca-file" in error

        # It advertises a loopback URL, so the others cannot tell while it is down.
        assert exposed.stop() == 0
        kvstore(endpoint, "auth", "enable")
        assert_refuses_to_run(exposed)
        exposed.extra += (ALLOW,)
        exposed.start()


def test_membership_changes_need_protected_urls(tmp_path: Path) -> None:
    with make_cluster(tmp_path, extra=FLAGS) as cluster:
        endpoint = f"--endpoints={cluster.endpoints}"
        kvstore(endpoint, "user", "add", "root:pw")
        kvstore(endpoint, "auth", "enable")
        member = (endpoint, "--user=root:pw", "member")
        own_id = kvstore(*member, "list").partition(",")[0]
        (port,) = free_ports(1)
        # A wildcard address is not local, but a member that dials it stays on this host.
        for change in (
            ("add", "n2", "--learner", f"--peer-urls=http://0.0.0.0:{port}"),
            ("add", "n2", "--learner", f"--peer-urls=https://0.0.0.0:{port}"),
            ("update", own_id, f"--peer-urls=http://0.0.0.0:{port}"),
        ):
            assert ALLOW in kvstore(*member, *change, code=1)


def test_a_pending_member_prevents_authentication(tmp_path: Path) -> None:
    with make_cluster(tmp_path, extra=FLAGS) as cluster:
        endpoint = f"--endpoints={cluster.endpoints}"
        kvstore(endpoint, "user", "add", "root:pw")
        url = f"http://0.0.0.0:{free_ports(1)[0]}"
        kvstore(endpoint, "member", "add", "n2", "--learner", f"--peer-urls={url}")
        assert "cannot be checked" in kvstore(endpoint, "auth", "enable", code=1)


def test_client_certificates_need_verified_peers(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    own = ca.issue("n1")
    (server,) = make_cluster(tmp_path).servers
    server.extra = (
        f"--listen-client-urls=https://127.0.0.1:{server.client_port}",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={ca.file}",
        open_port(server, "https"),
        "--peer-auto-tls",
    )
    assert_refuses_to_run(server)


@pytest.mark.parametrize("source", ["file", "variable"])
def test_a_root_password_needs_a_protected_port(tmp_path: Path, source: str) -> None:
    (server,) = make_cluster(tmp_path).servers
    server.extra = (open_port(server),)
    if source == "file":
        (tmp_path / "password").write_text("pw")
        server.extra += (f"--root-password-file={tmp_path / 'password'}",)
    else:
        server.variables["ETCD_ROOT_PASSWORD"] = "pw"
    assert_refuses_to_run(server)
    assert not server.data_dir.exists()


def test_a_restored_backup_with_authentication_needs_a_protected_port(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.db")
    with make_cluster(tmp_path, extra=FLAGS) as cluster:
        (server,) = cluster.servers
        endpoint = f"--endpoints={server.endpoint}"
        kvstore(endpoint, "put", "k", "v")
        kvstore(endpoint, "user", "add", "root:pw")
        kvstore(endpoint, "auth", "enable")
        kvstore(endpoint, "--user=root:pw", "snapshot", "save", backup)
        assert server.stop() == 0
        shutil.rmtree(server.data_dir)
        kvstore(
            *("snapshot", "restore", backup, f"--data-dir={server.data_dir}", "--name=n1"),
            f"--initial-cluster=n1={server.peer_url}",
            f"--initial-advertise-peer-urls={server.peer_url}",
        )
        server.extra += (open_port(server),)
        assert_refuses_to_run(server)
        server.extra += (ALLOW,)
        server.start()
        assert kvstore(endpoint, "--user=root:pw", "get", "k") == "k\nv\n"
