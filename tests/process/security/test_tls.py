"""TLS on every port, between members, and during certificate rotation."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from select import select

import pytest

from kvstore.client import Client
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.ports import free_ports
from tests.support.servers import READY, STABLE_LEADER, Cluster, Server, make_cluster
from tests.support.time_limits import until
from tests.unit.security.tls_harness import client_context

pytestmark = [pytest.mark.integration, pytest.mark.process]


def https(
    server: Server, ca: CertificateAuthority, own: IssuedCertificate, *more: str
) -> tuple[str, ...]:
    """Returns the flags for a client port with TLS and required client certificates."""
    url = f"https://127.0.0.1:{server.client_port}"
    return (
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={ca.file}",
        *more,
    )


def get(port: int, path: str, context: ssl.SSLContext | None, **headers: str) -> int:
    """Returns the status of an HTTP/1.1 GET, or 0 if the server closed the connection."""
    kind = http.client.HTTPConnection if context is None else http.client.HTTPSConnection
    more = {} if context is None else {"context": context}
    connection = kind("127.0.0.1", port, timeout=30, **more)
    try:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status
    except OSError, http.client.HTTPException:
        return 0
    finally:
        connection.close()


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def secured(ca: CertificateAuthority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A member with TLS that has bob's certificate on its revocation list."""
    directory = tmp_path_factory.mktemp("secured")
    (directory / "revoked").write_bytes(ca.revoke(issued(ca, "bob")))
    cluster = make_cluster(directory)
    (server,) = cluster.servers
    more = (f"--client-crl-file={directory}/revoked", "--client-cert-auth")
    server.extra = https(server, ca, ca.issue("server"), *more, "--host-whitelist=127.0.0.1")
    with cluster:
        yield server


_issued: dict[str, IssuedCertificate] = {}


def issued(ca: CertificateAuthority, name: str) -> IssuedCertificate:
    """Returns the same certificate for the same name."""
    return _issued.setdefault(name, ca.issue(name))


def test_revocation_closes_open_connections(ca: CertificateAuthority, tmp_path: Path) -> None:
    revoked, stolen = tmp_path / "revoked", ca.issue("carol")
    revoked.write_bytes(ca.revoke())
    cluster = make_cluster(tmp_path)
    (server,) = cluster.servers
    server.extra = https(server, ca, ca.issue("server"), f"--client-crl-file={revoked}")

    def status(connection: http.client.HTTPSConnection) -> int:
        try:
            connection.request("GET", "/version")
            response = connection.getresponse()
            response.read()
            return response.status
        except OSError, http.client.HTTPException:
            return 0

    def open_with(certificate: IssuedCertificate) -> closing[http.client.HTTPSConnection]:
        context = client_context(ca.file, certificate)
        port = server.client_port
        return closing(http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context))

    with cluster, open_with(stolen) as carol, open_with(issued(ca, "alice")) as alice:
        assert (status(carol), status(alice)) == (200, 200)
        revoked.write_bytes(ca.revoke(stolen))
        until(lambda: select([carol.sock], [], [], 0)[0], "the member closes a connection")
        # OpenSSL can report a failed write again on the thread's next connection, so it goes last.
        assert (status(alice), status(carol)) == (200, 0)


def test_every_client_port_requires_a_valid_certificate(
    secured: Server, ca: CertificateAuthority
) -> None:
    alice, bob = (client_context(ca.file, issued(ca, name)) for name in ("alice", "bob"))
    anonymous = client_context(ca.file)
    for port in (secured.client_port, secured.client_port + 2):
        # The host allowlist prevents DNS rebinding, which is not possible with TLS.
        assert get(port, "/version", alice, Host="evil.example") == 200
        assert (get(port, "/version", bob), get(port, "/version", anonymous)) == (0, 0)
        with socket.create_connection(("127.0.0.1", port), timeout=30) as plain:
            plain.sendall(b"GET /version HTTP/1.1\r\n\r\n")
            assert plain.recv(100) == b""
    assert get(secured.http_port, "/health", None, Host="evil.example") == 421
    assert get(secured.http_port, "/health", None, Host="127.0.0.1:1") == 200
    until(lambda: "rejected connection from 127.0.0.1:" in secured.log(), "the rejection is logged")


def test_client_puts_and_watches_over_tls(secured: Server, ca: CertificateAuthority) -> None:
    alice = issued(ca, "alice")
    files = {"ca": str(ca.file), "cert": str(alice.cert), "key": str(alice.key)}
    with Client(f"https://{secured.endpoint}", **files) as client:
        with client.watch("big") as watch:
            client.put("big", "x" * 1_000_000)
            assert len(next(iter(watch)).events[0].kv.value) == 1_000_000
        assert client.get("big") is not None


def members_by_tls(cluster: Cluster, own: dict[str, IssuedCertificate], ca: Path) -> None:
    """Configures TLS between the members."""
    for server in cluster.servers:
        mine = own[server.name]
        url = f"https://127.0.0.1:{server.peer_port}"
        server.extra = (
            f"--listen-peer-urls={url}",
            f"--initial-advertise-peer-urls={url}",
            f"--initial-cluster={server.cluster.replace('http://', 'https://')}",
            f"--peer-cert-file={mine.cert}",
            f"--peer-key-file={mine.key}",
            f"--peer-trusted-ca-file={ca}",
            "--peer-client-cert-auth",
            *STABLE_LEADER,
        )


def test_joining_member_reports_why_tls_failed(tmp_path: Path, ca: CertificateAuthority) -> None:
    (tmp_path / "other").mkdir()
    other = CertificateAuthority(tmp_path / "other")
    cluster = make_cluster(tmp_path / "cluster")
    members_by_tls(cluster, {"n1": ca.issue("n1")}, ca.file)
    url = cluster.servers[0].peer_url.replace("http:", "https:")
    stopped = f"https://127.0.0.1:{free_ports(1)[0]}"
    remedy = "`kvstore cert init DIR --host=ADDRESS`"
    cases = [
        (url, other.issue("a"), other, "it is not signed by a trusted CA", remedy),
        (url, ca.issue("b", hosts=("10.0.0.1",)), ca, "closed by the peer", remedy),
        (stopped, ca.issue("c"), ca, "", "Check that these members are running"),
    ]
    # All join at once, because each tries for ten seconds.
    joining = Cluster([make_cluster(tmp_path / str(n)).servers[0] for n in range(len(cases))])
    with cluster, closing(joining):
        for server, (peer, own, trusted, _, _) in zip(joining.servers, cases, strict=True):
            server.name, server.state = "n2", "existing"
            server.cluster = f"n1={peer},n2={server.peer_url}"
            members_by_tls(Cluster([server]), {"n2": own}, trusted.file)
            server.start(wait=False)
        for server, (peer, _, _, cause, advice) in zip(joining.servers, cases, strict=True):
            assert server.wait(30) == 1
            lines = server.log().splitlines()
            (error,) = (line for line in lines if "cannot fetch the member list" in line)
            assert f"{peer} (" in error
            assert cause in error
            assert advice in error
            assert any(f"no response from {peer} (" in line for line in lines)


def test_members_rotate_their_ca_without_downtime(tmp_path: Path) -> None:
    old, new = CertificateAuthority(tmp_path / "old"), CertificateAuthority(tmp_path / "new")
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes(old.file.read_bytes())
    cluster = make_cluster(tmp_path, size=3)
    own = {server.name: old.issue(server.name) for server in cluster.servers}
    members_by_tls(cluster, own, trusted)

    def trust(*authorities: CertificateAuthority) -> None:
        draft = trusted.with_suffix(".draft")
        draft.write_bytes(b"".join(each.file.read_bytes() for each in authorities))
        draft.replace(trusted)

    with cluster, Client(cluster.endpoints) as client:
        trust(old, new)
        for name, pair in own.items():
            pair.replace_by(new.issue(name))
        for server in cluster.servers[:2]:
            # A restart reopens all connections of this member.
            server.stop()
            server.start()
            client.put("last", server.name)
            trust(new)
        # The old CA is no longer trusted, so a member with a certificate from it is rejected.
        last = cluster.servers[-1]
        last.stop()
        own[last.name].replace_by(old.issue(last.name))
        last.start(wait=False)
        message = "not signed by a trusted CA"
        until(lambda: any(message in each.log() for each in cluster.servers[:2]), message)
        own[last.name].replace_by(new.issue(last.name))
        last.wait_ready()
        for server in cluster.servers:
            with Client(server.endpoint) as each:
                assert each.get("last").value == b"n2"


def test_cluster_migrates_to_tls_one_member_at_a_time(
    tmp_path: Path, ca: CertificateAuthority
) -> None:
    """A port can serve TLS and plaintext, and a member that uses the wrong scheme logs why."""
    cluster = make_cluster(tmp_path, size=2)
    one, two = cluster.servers
    own = {server.name: ca.issue(server.name) for server in cluster.servers}
    members_by_tls(cluster, own, ca.file)
    plain = f"http://127.0.0.1:{one.peer_port}"
    peers = f"--initial-cluster={one.cluster}"
    one.extra += (f"--listen-peer-urls={plain},{plain.replace('http', 'https')}", peers)
    one.extra += (f"--initial-advertise-peer-urls={plain}",)
    two.extra += (f"--initial-advertise-peer-urls=http://127.0.0.1:{two.peer_port}", peers)
    try:
        for server in cluster.servers:
            server.start(wait=False)
        until(lambda: "must begin with https://" in one.log(), "the scheme mismatch is logged")
        two.stop()
        two.extra += (f"--listen-peer-urls=http://127.0.0.1:{two.peer_port}",)
        two.start(wait=False)
        for server in cluster.servers:
            server.wait_ready()
    finally:
        cluster.close()


def test_auto_tls_generates_a_certificate(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path)
    (server,) = cluster.servers
    url = f"https://127.0.0.1:{server.client_port}"
    server.extra = (f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--auto-tls")
    with cluster:
        made = server.data_dir / "fixtures/client/cert.pem"
        assert (made.parent / "key.pem").stat().st_mode & 0o777 == 0o600
        with Client(url, ca=str(made)) as client:
            client.put("a", "1")


def test_server_does_not_start_with_a_mismatched_key(
    tmp_path: Path, ca: CertificateAuthority
) -> None:
    (server,) = make_cluster(tmp_path).servers
    server.extra = https(server, ca, ca.issue("server"), f"--key-file={ca.issue('other').key}")
    server.start(wait=False)
    assert server.wait(60) == 2
    assert "does not match certificate" in server.log()
    assert READY not in server.log()
    assert not (server.data_dir / "member").exists()
