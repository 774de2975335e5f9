"""A 1.1.0 cluster with authentication is upgraded one member at a time, as the changelog says."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support import commits
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.servers import STABLE_LEADER, Cluster, Server, make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]
ALLOW = "--peer-allow-unauthenticated"
FLAGS = ("--bcrypt-cost=4", *STABLE_LEADER)


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """Three members of 1.1.0 that have not been started."""
    old = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old")
    cluster = make_cluster(tmp_path, size=3)
    for server in cluster.servers:
        server.variables = {"PYTHONPATH": str(old)}
    return cluster


def listening(server: Server, *schemes: str) -> str:
    urls = (f"{scheme}://0.0.0.0:{server.peer_port}" for scheme in schemes)
    return f"--listen-peer-urls={','.join(urls)}"


def certificate_flags(directory: Path) -> tuple[str, ...]:
    ca = CertificateAuthority(directory)
    issued = ca.issue("member")
    return (
        f"--peer-cert-file={issued.cert}",
        f"--peer-key-file={issued.key}",
        f"--peer-trusted-ca-file={ca.file}",
    )


def as_root(cluster: Cluster, *words: str) -> str:
    return kvstore(f"--endpoints={cluster.endpoints}", "--user=root:pw", *words)


def enable_authentication(cluster: Cluster) -> None:
    assert all('"version": "1.1.0"' in server.log() for server in cluster.servers)
    kvstore(f"--endpoints={cluster.endpoints}", "user", "add", "root:pw")
    kvstore(f"--endpoints={cluster.endpoints}", "auth", "enable")
    as_root(cluster, "put", "before", "kept")


def restart_upgraded(cluster: Cluster, server: Server, *flags: str) -> None:
    """Restarts a member with this version, and checks that every member has all data."""
    server.stop()
    server.variables, server.extra = {}, flags
    server.start()
    value = " ".join(flags).encode()
    with Client(server.endpoint, user="root", password="pw") as client:
        client.put(server.name, value)
    for each in cluster.servers:
        with Client(each.endpoint, user="root", password="pw") as client:
            assert (client.get("before").value, client.get(server.name).value) == (b"kept", value)


def assert_requires_users(cluster: Cluster) -> None:
    error = kvstore(f"--endpoints={cluster.endpoints}", "get", "before", code=1)
    assert "user name is empty" in error


def test_peer_tls_needs_no_step(cluster: Cluster, tmp_path: Path) -> None:
    certificates = certificate_flags(tmp_path)
    for server in cluster.servers:
        server.cluster = server.cluster.replace("http:", "https:")
        advertised = f"--initial-advertise-peer-urls=https://127.0.0.1:{server.peer_port}"
        server.extra = (*FLAGS, *certificates, listening(server, "https"), advertised)
    with cluster:
        enable_authentication(cluster)
        for server in cluster.servers:
            restart_upgraded(cluster, server, *server.extra)
        assert_requires_users(cluster)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("adds_tls", [False, True])
def test_plaintext_peers_need_a_flag_until_they_have_tls(
    cluster: Cluster, tmp_path: Path, adds_tls: bool
) -> None:
    for server in cluster.servers:
        server.extra = (*FLAGS, listening(server, "http"))
    with cluster:
        enable_authentication(cluster)
        first = cluster.servers[0]
        assert first.stop() == 0
        first.variables = {}
        assert first.start(wait=False).wait(60) == 2
        assert ALLOW in first.log()

        certificates = certificate_flags(tmp_path) if adds_tls else ()
        schemes = ("http", "https") if adds_tls else ("http",)
        for server in cluster.servers:
            # As in docker-compose.yml, --initial-cluster may change before the member list does.
            server.cluster = server.cluster.replace("http:", f"{schemes[-1]}:")
            listen = listening(server, *schemes)
            restart_upgraded(cluster, server, *FLAGS, *certificates, listen, ALLOW)
        if adds_tls:
            for line in as_root(cluster, "member", "list").splitlines():
                member_id, _, _, url, *_ = line.split(", ")
                secure = url.replace("http:", "https:")
                as_root(cluster, "member", "update", member_id, f"--peer-urls={secure}")
            for server in cluster.servers:
                restart_upgraded(cluster, server, *FLAGS, *certificates, listening(server, "https"))
        assert_requires_users(cluster)
