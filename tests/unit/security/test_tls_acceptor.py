"""Tests of the TLS acceptor: accepted clients, alerts for rejected ones, and logging."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import uvloop
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.extensions.mesh.services.authorities import new_authority
from kvstore.security import certificate_names
from kvstore.security import tls_acceptor as acceptor_module
from kvstore.security.certificates import KeyPair, make_identity, new_key, private_pem
from kvstore.security.pem_files import BadFileError
from tests.support.certificates import SERVERS_ONLY, CertificateAuthority, IssuedCertificate
from tests.support.time_limits import until
from tests.unit.security.tls_harness import TlsHarness, client_context, connect, settings_of

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=[asyncio.new_event_loop, uvloop.new_event_loop])
def step(request: pytest.FixtureRequest) -> Iterator[TlsHarness]:
    """Runs each test on both asyncio's event loop and uvloop, which servers use."""
    step = TlsHarness(request.param)
    yield step
    step.close()


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def own(ca: CertificateAuthority) -> IssuedCertificate:
    return ca.issue("server")


@pytest.fixture
def wait_for_log(step: TlsHarness, caplog: pytest.LogCaptureFixture) -> Any:
    """Returns a function that waits for a log line, which no earlier test's client can cause."""
    until(lambda: not step.shared._handshakes, "earlier handshakes have ended")
    until(lambda: not step.shared._suppressing, "log suppression has ended")
    caplog.set_level(logging.INFO)

    def wait(words: str) -> None:
        until(lambda: words in caplog.text, f"{words!r} in the log: {caplog.text}")

    return wait


def is_closed(connection: socket.socket) -> bool:
    """Waits and returns whether the server closed or reset the connection."""
    try:
        return connection.recv(1) == b""
    except ConnectionError:
        return True


def is_accepted(port: int, context: ssl.SSLContext) -> bool:
    try:
        return connect(port, context)[0] != b""
    except OSError:
        return False


def test_user_is_accepted_and_any_message_size_is_echoed(
    step: TlsHarness, ca: CertificateAuthority, own: IssuedCertificate
) -> None:
    alice = client_context(ca.file, ca.issue("alice"))
    with step.open(settings_of(ca, own)) as port:
        assert connect(port, alice, b"x")[0] == b"hello alice\n"
        assert connect(port, alice, os.urandom(1_200_000))[0] == b"hello alice\n"
        assert connect(port, client_context(ca.file, ca.issue("")))[0] == b"hello \n"
    with step.open(settings_of(ca, own, names_users=False)) as port:
        assert connect(port, alice)[0] == b"hello None\n"


@pytest.mark.parametrize(
    ("presented", "alert", "reason"),
    [
        ("none", "certificate required", "sent no certificate, but one is required"),
        ("other authority", "unknown ca", "not signed by a trusted CA"),
        (
            "expired",
            "certificate expired",
            "cannot verify the remote certificate: certificate has expired",
        ),
        ("for servers", "(unsupported|bad) certificate", "certificate purpose"),
    ],
)
def test_invalid_certificate_gets_alert_and_is_logged(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    tmp_path: Path,
    presented: str,
    alert: str,
    reason: str,
) -> None:
    wrong = {
        "none": lambda: None,
        "other authority": lambda: CertificateAuthority(tmp_path, "other").issue("alice"),
        "expired": lambda: ca.issue("alice", days=-1),
        "for servers": lambda: ca.issue("alice", uses=SERVERS_ONLY),
    }[presented]()
    with step.open(settings_of(ca, own)) as port:
        with pytest.raises(ssl.SSLError, match=alert):
            connect(port, client_context(ca.file, wrong))
        wait_for_log("rejected connection from 127.0.0.1:")
        wait_for_log(reason)


def test_allowed_names_and_hosts(
    step: TlsHarness, ca: CertificateAuthority, own: IssuedCertificate, wait_for_log: Any
) -> None:
    alice, bob = (client_context(ca.file, ca.issue(name, [f"{name}.io"])) for name in ("al", "bo"))
    for more in ({"allowed_names": ("x", "al")}, {"allowed_hosts": ("x.io", "AL.io")}):
        with step.open(settings_of(ca, own, **more)) as port:
            assert connect(port, alice)[0] == b"hello al\n"
            assert not is_accepted(port, bob)
    wait_for_log("common name 'bo', which is not allowed")


def identity(directory: Path, authority: KeyPair) -> IssuedCertificate:
    """Issues a mesh service certificate."""
    key, now = new_key(), datetime.now(UTC)
    name = "spiffe://cluster.local/ns/shop/sa/order"
    certificate = make_identity(authority, name, key.public_key(), now, timedelta(days=1))
    issued = IssuedCertificate(directory / "order.pem", directory / "order.key", certificate)
    issued.cert.write_bytes(certificate.public_bytes(Encoding.PEM))
    issued.key.write_bytes(private_pem(key))
    return issued


def test_service_certificate_is_not_accepted_as_user(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    tmp_path: Path,
) -> None:
    """This holds whether it was signed by the mesh CA or by a CA that also signs for users."""
    shared = identity(tmp_path, KeyPair(ca.certificate, ca._key))
    for more in ({}, {"names_users": False}):
        with step.open(settings_of(ca, own, **more)) as port:
            assert not is_accepted(port, client_context(ca.file, shared))
    wait_for_log("is a mesh service identity")

    mesh = new_authority()
    services = mesh.key_pair.certificate.public_bytes(Encoding.PEM)
    both = tmp_path / "both.pem"
    both.write_bytes(services + ca.file.read_bytes())
    alice, order = ca.issue("alice"), identity(tmp_path, mesh.key_pair)
    with step.open(settings_of(ca, own, authorities=str(both))) as port:
        wait_for_log(f"ignoring the mesh CA (kvstore mesh) in {both}")
        assert connect(port, client_context(ca.file, alice))[0] == b"hello alice\n"
        with pytest.raises(ssl.SSLError, match="unknown ca"):
            connect(port, client_context(ca.file, order))
    both.write_bytes(services)
    with pytest.raises(BadFileError, match="contains only the mesh CA"):
        step.dialer(settings_of(ca, own, authorities=str(both)))


def test_plaintext_client_is_rejected_unless_allowed(
    step: TlsHarness, ca: CertificateAuthority, own: IssuedCertificate, wait_for_log: Any
) -> None:
    for response, also_plain in ((b"", False), (b"use TLS", False), (b"", True)):
        settings = settings_of(ca, own)
        with (
            step.open(settings, plaintext_response=response, also_plain=also_plain) as port,
            socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
        ):
            raw.sendall(b"GET / HTTP/1.1\r\n\r\n")
            if not also_plain:
                assert raw.makefile("rb").read() == response
            else:
                expected = b"hello None\nGET / HTTP/1.1\r\n\r\n"
                assert raw.makefile("rb").read(len(expected)) == expected
                alice = client_context(ca.file, ca.issue("alice"))
                assert connect(port, alice)[0] == b"hello alice\n"
    wait_for_log("is not using TLS")


def test_unsupported_versions_and_ciphers_are_rejected(
    step: TlsHarness, ca: CertificateAuthority, own: IssuedCertificate, wait_for_log: Any
) -> None:
    old = client_context(ca.file, ca.issue("alice"))
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with step.open(settings_of(ca, own, oldest_version="TLS1.3")) as port:
        with pytest.raises(ssl.SSLError, match="protocol version"):
            connect(port, old)
        wait_for_log("offers only unsupported TLS versions")
    until(lambda: not step.shared._suppressing)
    old.set_ciphers("ECDHE-ECDSA-AES256-GCM-SHA384")
    with step.open(settings_of(ca, own, ciphers="ECDHE-ECDSA-AES128-GCM-SHA256")) as port:
        with pytest.raises(ssl.SSLError, match="handshake failure"):
            connect(port, old)
        wait_for_log("no cipher suite in common")


@pytest.mark.parametrize(
    ("kind", "offered", "chosen"),
    [
        ("grpc", ("h2",), "h2"),
        ("grpc", ("http/1.1", "h2"), "h2"),
        ("grpc", ("http/1.1",), None),
        ("grpc", (), None),
        ("http", ("h2", "http/1.1"), "http/1.1"),
    ],
)
def test_alpn_negotiation(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    kind: str,
    offered: tuple[str, ...],
    chosen: str | None,
) -> None:
    with step.open(settings_of(ca, own, demands_certificates=False), kind) as port:
        assert connect(port, client_context(ca.file, alpn=offered))[1] == chosen


def test_stalled_client_times_out_without_blocking_others(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(acceptor_module, "HANDSHAKE_TIMEOUT_S", 1_000)
    alice = client_context(ca.file, ca.issue("alice"))
    with step.open(settings_of(ca, own)) as port:
        with socket.create_connection(("127.0.0.1", port), timeout=20) as stalled:
            stalled.sendall(b"\x16\x03\x01\x02\x00")
            assert connect(port, alice)[0] == b"hello alice\n"
            monkeypatch.setattr(acceptor_module, "HANDSHAKE_TIMEOUT_S", 0.3)
            with socket.create_connection(("127.0.0.1", port), timeout=20) as expiring:
                expiring.sendall(b"\x16\x03\x01\x02\x00")
                assert is_closed(expiring)
        wait_for_log("did not complete the handshake within 0.3 s")


@pytest.mark.parametrize("sent", [b"", b"\x16", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"])
def test_disconnect_during_handshake_is_not_an_internal_error(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    caplog: pytest.LogCaptureFixture,
    sent: bytes,
) -> None:
    caplog.set_level(logging.DEBUG)
    with step.open(settings_of(ca, own)) as port:
        client = socket.create_connection(("127.0.0.1", port))
        client.sendall(sent)
        # Reset the connection instead of closing it, so that the kernel discards the peer address.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        wait_for_log("closed the connection during the handshake")
    assert not [each for each in caplog.records if each.exc_info]


def test_oldest_handshake_is_dropped_at_limit(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(acceptor_module, "HANDSHAKES_MAX", 2)
    alice = client_context(ca.file, ca.issue("alice"))
    with step.open(settings_of(ca, own)) as port:
        stalled = [socket.create_connection(("127.0.0.1", port), timeout=20) for _ in range(2)]
        until(lambda: len(step.shared._handshakes) == 2)
        assert connect(port, alice)[0] == b"hello alice\n"
        assert is_closed(stalled[0])
        wait_for_log("too many concurrent handshakes")
        stalled[1].close()
        stalled[0].close()


@pytest.mark.no_pauses("five rejections must fall into one logging interval")
def test_rejections_are_counted_and_logging_is_rate_limited(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    wait_for_log: Any,
    caplog: pytest.LogCaptureFixture,
) -> None:
    step.shared.log_interval_s = 0.5
    before = step.shared.rejected.get("grpc", 0)
    with step.open(settings_of(ca, own)) as port:
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", port), timeout=20) as raw:
                raw.sendall(b"GET")
                assert raw.recv(1) == b""
    wait_for_log("rejected 4 more connections, the last from 127.0.0.1:")
    assert caplog.text.count("rejected connection from") == 1
    assert step.shared.rejected["grpc"] == before + 5
    step.shared.log_interval_s = 0.01


def test_replaced_files_apply_to_next_connection(
    step: TlsHarness, tmp_path: Path, wait_for_log: Any
) -> None:
    ca = CertificateAuthority(tmp_path)
    own, alice = ca.issue("server"), client_context(ca.file, ca.issue("alice"))
    newer, newest = ca.issue("newer"), ca.issue("newest")

    def seen(issued: IssuedCertificate) -> bool:
        return connect(port, alice)[2] == ssl.PEM_cert_to_DER_cert(issued.cert.read_text())

    with step.open(settings_of(ca, own)) as port:
        assert seen(own)
        own.replace_by(newer)
        assert seen(newer)
        # First the key does not match the certificate, and then the certificate is missing.
        own.key.write_bytes(newest.key.read_bytes())
        assert seen(newer)
        wait_for_log("does not match certificate")
        wait_for_log("Continuing to use the previous certificate")
        own.cert.unlink()
        assert seen(newer)
        own.cert.write_bytes(newest.cert.read_bytes())
        assert seen(newest)


def test_all_clients_are_rejected_without_valid_ca_bundle_and_crl(
    step: TlsHarness, tmp_path: Path, wait_for_log: Any
) -> None:
    ca, other = CertificateAuthority(tmp_path), CertificateAuthority(tmp_path, "other")
    alice, bob = (ca.issue(name) for name in ("alice", "bob"))
    revoked = tmp_path / "revoked"
    revoked.write_bytes(ca.revoke(bob))
    trusting = ca.file.with_name("trusted-by-clients")
    trusting.write_bytes(ca.file.read_bytes())

    def accepts(issued: IssuedCertificate) -> bool:
        return is_accepted(port, client_context(trusting, issued))

    with step.open(settings_of(ca, ca.issue("server"), revoked=str(revoked))) as port:
        assert (accepts(alice), accepts(bob)) == (True, False)
        wait_for_log("certificate was revoked (serial number ")
        revoked.write_bytes(ca.revoke(alice, form="DER", days=-1))
        assert (accepts(alice), accepts(bob)) == (False, True)
        wait_for_log("was due for an update on")
        revoked.write_bytes(b"nonsense")
        assert not accepts(bob)
        wait_for_log("contains no certificate revocation list")
        wait_for_log("Rejecting new connections")
        revoked.write_bytes(ca.revoke())
        assert accepts(bob)
        ca.file.write_bytes(other.file.read_bytes())
        assert not accepts(bob)
        ca.file.unlink()
        assert not accepts(bob)
        ca.file.write_bytes(trusting.read_bytes() + other.file.read_bytes())
        assert accepts(bob)
        assert accepts(other.issue("carol"))


def test_revoking_intermediate_ca_revokes_its_certificates(
    step: TlsHarness, tmp_path: Path, wait_for_log: Any
) -> None:
    root = CertificateAuthority(tmp_path)
    below = [CertificateAuthority(tmp_path, name, root) for name in ("good", "stolen")]
    revoked = tmp_path / "revoked"
    revoked.write_bytes(root.revoke(below[1]))
    with step.open(settings_of(root, root.issue("server"), revoked=str(revoked))) as port:
        accepted = [
            is_accepted(port, client_context(root.file, each.issue("al"))) for each in below
        ]
    assert accepted == [True, False]
    wait_for_log(f"{below[1].certificate.serial_number:x}")


def test_revoking_intermediate_ca_closes_open_and_resumed_connections(
    step: TlsHarness, tmp_path: Path
) -> None:
    root = CertificateAuthority(tmp_path)
    stolen = CertificateAuthority(tmp_path, "stolen", root)
    revoked = tmp_path / "revoked"
    revoked.write_bytes(root.revoke())
    alice, bob = (client_context(root.file, each.issue("al")) for each in (root, stolen))

    def greeted(context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSocket:
        raw = socket.create_connection(("127.0.0.1", port), timeout=20)
        tls = context.wrap_socket(raw, server_hostname="127.0.0.1", session=session)
        assert tls.recv(100) == b"hello al\n"
        return tls

    with (
        step.open(settings_of(root, root.issue("server"), revoked=str(revoked))) as port,
        greeted(alice) as kept,
        greeted(bob) as first,
        greeted(bob, first.session) as resumed,
    ):
        assert resumed.session_reused
        revoked.write_bytes(root.revoke(stolen))
        assert is_accepted(port, alice)  # reloads the list
        assert is_closed(first)
        assert is_closed(resumed)
        kept.sendall(b"x")
        assert kept.recv(1) == b"x"


def test_revocation_closes_a_dialed_connection(
    step: TlsHarness, ca: CertificateAuthority, own: IssuedCertificate, tmp_path: Path
) -> None:
    revoked = tmp_path / "revoked"
    revoked.write_bytes(ca.revoke())
    dialer = step.dialer(settings_of(ca, ca.issue("peer"), revoked=str(revoked)))
    lost = threading.Event()

    class Peer(asyncio.Protocol):
        def connection_lost(self, _error: Exception | None) -> None:
            lost.set()

    with step.open(settings_of(ca, own), "peers") as port:
        step.run(dialer.connect(Peer(), "127.0.0.1", port))
        revoked.write_bytes(ca.revoke(own))
        with pytest.raises(ConnectionError, match="was revoked"):
            step.run(dialer.connect(asyncio.Protocol(), "127.0.0.1", port))
        assert lost.wait(20)


def test_data_received_during_address_lookup_is_not_lost(
    step: TlsHarness,
    ca: CertificateAuthority,
    own: IssuedCertificate,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lookup_started = threading.Event()
    sent = threading.Event()

    async def look_up(*_: object) -> str:
        lookup_started.set()
        await asyncio.to_thread(sent.wait, 20)
        await asyncio.sleep(0.05)
        return ""

    monkeypatch.setattr(certificate_names, "address_mismatch", look_up)
    settings = settings_of(ca, own, checks_addresses=True)
    with (
        step.open(settings, "peers") as port,
        socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
        client_context(ca.file, own).wrap_socket(raw, server_hostname="localhost") as tls,
    ):
        assert lookup_started.wait(20)
        tls.sendall(b"early")
        sent.set()
        assert tls.makefile("rb").read(18) == b"hello server\nearly"


def test_peer_connections_succeed_or_report_cause(
    step: TlsHarness, tmp_path: Path, ca: CertificateAuthority, own: IssuedCertificate
) -> None:
    class Recorder(asyncio.Protocol):
        def __init__(self) -> None:
            self.data = b""
            self.lost: list[Exception | None] = []

        def data_received(self, data: bytes) -> None:
            self.data += data

        def connection_lost(self, error: Exception | None) -> None:
            self.lost.append(error)

    def call(settings: Any, host: str = "127.0.0.1") -> Recorder:
        recorder = Recorder()
        step.run(step.dialer(settings).connect(recorder, host, port))
        return recorder

    other = CertificateAuthority(tmp_path, "other")
    peers = {"prefix": "peer-", "checks_addresses": True}
    with step.open(settings_of(ca, own, **peers), "peers") as port:
        good = call(settings_of(ca, own, **peers))
        until(lambda: good.data == b"hello server\n")
        with pytest.raises(ConnectionError, match="not signed by a trusted CA"):
            call(settings_of(other, other.issue("member"), **peers))
        elsewhere = call(settings_of(ca, ca.issue("away", ["10.9.8.7"]), **peers))
        until(lambda: elsewhere.lost)
        assert elsewhere.data == b""
        untrusted = call(settings_of(ca, other.issue("untrusted"), **peers))
        until(lambda: untrusted.lost)
        assert "does not trust the CA that signed our certificate" in str(untrusted.lost[0])
        revoked = tmp_path / "revoked"
        revoked.write_bytes(ca.revoke(own))
        with pytest.raises(ConnectionError, match="certificate was revoked"):
            call(settings_of(ca, ca.issue("member"), **peers, revoked=str(revoked)))
        for limit in ({"allowed_names": ("member",)}, {"allowed_hosts": ("n1.example",)}):
            member = settings_of(ca, ca.issue("member"), **peers, **limit)
            with pytest.raises(ConnectionError, match="allowed"):
                call(member)
            callers = {"calling_certificate": member.certificate, "calling_key": member.key}
            answered = call(replace(member, **callers))
            until(lambda answered=answered: answered.data == b"hello member\n")
    with (
        step.open(settings_of(ca, ca.issue("away", ["10.9.8.7"])), "peers") as port,
        pytest.raises(ConnectionError, match="IP address mismatch"),
    ):
        call(settings_of(ca, own, **peers))


def test_expiring_certificates_are_logged(
    step: TlsHarness, ca: CertificateAuthority, wait_for_log: Any
) -> None:
    for days, words in ((20, "replace the file before"), (-1, "expired on")):
        with step.open(settings_of(ca, ca.issue("server", days=days))):
            wait_for_log(words)
    with (
        pytest.raises(BadFileError, match="does not exist"),
        step.open(settings_of(ca, ca.issue("server"), revoked="/nowhere/revoked")),
    ):
        pass
