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

from kvstore.security import certificate_names
from kvstore.security import door as door_module
from kvstore.security.authorities import new_authority
from kvstore.security.certificates import Made, make_identity, new_key, private_pem
from kvstore.security.files import BadFileError
from tests.support.certificates import SERVERS_ONLY, Authority, Issued
from tests.support.quiet import until
from tests.unit.security.doorstep import Doorstep, client_context, knock, settings_of


@pytest.fixture(scope="module", params=[asyncio.new_event_loop, uvloop.new_event_loop])
def step(request: pytest.FixtureRequest) -> Iterator[Doorstep]:
    """Runs each test on both asyncio's event loop and uvloop, which servers use."""
    step = Doorstep(request.param)
    yield step
    step.close()


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def own(ca: Authority) -> Issued:
    return ca.issue("server")


@pytest.fixture
def wait_for_log(step: Doorstep, caplog: pytest.LogCaptureFixture) -> Any:
    """Returns a function that waits for a log line."""
    until(lambda: not step.hall._quiet, "log suppression has ended")
    caplog.set_level(logging.INFO)

    def wait(words: str) -> None:
        until(lambda: words in caplog.text, f"{words!r} in the log: {caplog.text}")

    return wait


def is_over(connection: socket.socket) -> bool:
    """Waits and returns whether the server closed or reset the connection."""
    try:
        return connection.recv(1) == b""
    except ConnectionError:
        return True


def gets_in(port: int, context: ssl.SSLContext) -> bool:
    try:
        return knock(port, context)[0] != b""
    except OSError:
        return False


def test_user_is_accepted_and_any_message_size_is_echoed(
    step: Doorstep, ca: Authority, own: Issued
) -> None:
    alice = client_context(ca.file, ca.issue("alice"))
    with step.open(settings_of(ca, own)) as port:
        assert knock(port, alice, b"x")[0] == b"hello alice\n"
        assert knock(port, alice, os.urandom(1_200_000))[0] == b"hello alice\n"
        assert knock(port, client_context(ca.file, ca.issue("")))[0] == b"hello \n"
    with step.open(settings_of(ca, own, names_users=False)) as port:
        assert knock(port, alice)[0] == b"hello None\n"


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
    step: Doorstep,
    ca: Authority,
    own: Issued,
    wait_for_log: Any,
    tmp_path: Path,
    presented: str,
    alert: str,
    reason: str,
) -> None:
    wrong = {
        "none": lambda: None,
        "other authority": lambda: Authority(tmp_path, "other").issue("alice"),
        "expired": lambda: ca.issue("alice", days=-1),
        "for servers": lambda: ca.issue("alice", uses=SERVERS_ONLY),
    }[presented]()
    with step.open(settings_of(ca, own)) as port:
        with pytest.raises(ssl.SSLError, match=alert):
            knock(port, client_context(ca.file, wrong))
        wait_for_log("rejected connection from 127.0.0.1:")
        wait_for_log(reason)


def test_allowed_names_and_hosts(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any
) -> None:
    alice, bob = (client_context(ca.file, ca.issue(name, [f"{name}.io"])) for name in ("al", "bo"))
    for more in ({"allowed_names": ("x", "al")}, {"allowed_hosts": ("x.io", "AL.io")}):
        with step.open(settings_of(ca, own, **more)) as port:
            assert knock(port, alice)[0] == b"hello al\n"
            assert not gets_in(port, bob)
    wait_for_log("common name 'bo', which is not allowed")


def identity(directory: Path, authority: Made) -> Issued:
    """Issues a mesh service certificate."""
    key, now = new_key(), datetime.now(UTC)
    name = "spiffe://cluster.local/ns/shop/sa/order"
    made = make_identity(authority, name, key.public_key(), now, timedelta(days=1))
    issued = Issued(directory / "order.pem", directory / "order.key", made)
    issued.cert.write_bytes(made.public_bytes(Encoding.PEM))
    issued.key.write_bytes(private_pem(key))
    return issued


def test_service_certificate_is_not_accepted_as_user(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any, tmp_path: Path
) -> None:
    """This holds whether it was signed by the mesh CA or by a CA that also signs for users."""
    shared = identity(tmp_path, Made(ca.certificate, ca._key))
    for more in ({}, {"names_users": False}):
        with step.open(settings_of(ca, own, **more)) as port:
            assert not gets_in(port, client_context(ca.file, shared))
    wait_for_log("is a mesh service identity")

    mesh = new_authority()
    services = mesh.made.certificate.public_bytes(Encoding.PEM)
    both = tmp_path / "both.pem"
    both.write_bytes(services + ca.file.read_bytes())
    alice, order = ca.issue("alice"), identity(tmp_path, mesh.made)
    with step.open(settings_of(ca, own, authorities=str(both))) as port:
        wait_for_log(f"ignoring the mesh CA (kvstore mesh) in {both}")
        assert knock(port, client_context(ca.file, alice))[0] == b"hello alice\n"
        with pytest.raises(ssl.SSLError, match="unknown ca"):
            knock(port, client_context(ca.file, order))
    both.write_bytes(services)
    with pytest.raises(BadFileError, match="contains only the mesh CA"):
        step.caller(settings_of(ca, own, authorities=str(both)))


def test_plaintext_client_is_rejected_unless_allowed(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any
) -> None:
    for answer, also_plain in ((b"", False), (b"use TLS", False), (b"", True)):
        settings = settings_of(ca, own)
        with (
            step.open(settings, plain_answer=answer, also_plain=also_plain) as port,
            socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
        ):
            raw.sendall(b"GET / HTTP/1.1\r\n\r\n")
            if not also_plain:
                assert raw.makefile("rb").read() == answer
            else:
                expected = b"hello None\nGET / HTTP/1.1\r\n\r\n"
                assert raw.makefile("rb").read(len(expected)) == expected
                alice = client_context(ca.file, ca.issue("alice"))
                assert knock(port, alice)[0] == b"hello alice\n"
    wait_for_log("is not using TLS")


def test_unsupported_versions_and_ciphers_are_rejected(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any
) -> None:
    old = client_context(ca.file, ca.issue("alice"))
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    with step.open(settings_of(ca, own, oldest_version="TLS1.3")) as port:
        with pytest.raises(ssl.SSLError, match="protocol version"):
            knock(port, old)
        wait_for_log("offers only unsupported TLS versions")
    until(lambda: not step.hall._quiet)
    old.set_ciphers("ECDHE-ECDSA-AES256-GCM-SHA384")
    with step.open(settings_of(ca, own, ciphers="ECDHE-ECDSA-AES128-GCM-SHA256")) as port:
        with pytest.raises(ssl.SSLError, match="handshake failure"):
            knock(port, old)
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
    step: Doorstep,
    ca: Authority,
    own: Issued,
    kind: str,
    offered: tuple[str, ...],
    chosen: str | None,
) -> None:
    with step.open(settings_of(ca, own, demands_certificates=False), kind) as port:
        assert knock(port, client_context(ca.file, alpn=offered))[1] == chosen


def test_stalled_client_times_out_without_blocking_others(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(door_module, "HANDSHAKE_S", 0.3)
    alice = client_context(ca.file, ca.issue("alice"))
    with (
        step.open(settings_of(ca, own)) as port,
        socket.create_connection(("127.0.0.1", port), timeout=20) as silent,
    ):
        silent.sendall(b"\x16\x03\x01\x02\x00")
        assert knock(port, alice)[0] == b"hello alice\n"
        assert is_over(silent)
        wait_for_log("did not complete the handshake within 0.3 s")


@pytest.mark.parametrize("sent", [b"", b"\x16", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"])
def test_disconnect_during_handshake_is_not_an_internal_error(
    step: Doorstep, ca: Authority, own: Issued, caplog: pytest.LogCaptureFixture, sent: bytes
) -> None:
    caplog.set_level(logging.DEBUG)
    with step.open(settings_of(ca, own)) as port:
        client = socket.create_connection(("127.0.0.1", port))
        client.sendall(sent)
        # Reset the connection instead of closing it, so that the kernel discards the peer address.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        until(lambda: "closed the connection during the handshake" in caplog.text, "a log line")
    assert not [each for each in caplog.records if each.exc_info]


def test_oldest_handshake_is_dropped_at_limit(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(door_module, "HANDSHAKES_MAX", 2)
    alice = client_context(ca.file, ca.issue("alice"))
    with step.open(settings_of(ca, own)) as port:
        silent = [socket.create_connection(("127.0.0.1", port), timeout=20) for _ in range(2)]
        until(lambda: len(step.hall._waiting) == 2)
        assert knock(port, alice)[0] == b"hello alice\n"
        assert is_over(silent[0])
        wait_for_log("too many concurrent handshakes")
        silent[1].close()
        silent[0].close()


def test_rejections_are_counted_and_logging_is_rate_limited(
    step: Doorstep, ca: Authority, own: Issued, wait_for_log: Any, caplog: pytest.LogCaptureFixture
) -> None:
    step.hall.quiet_s = 0.5
    before = step.hall.refused.get("grpc", 0)
    with step.open(settings_of(ca, own)) as port:
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", port), timeout=20) as raw:
                raw.sendall(b"GET")
                assert raw.recv(1) == b""
    wait_for_log("rejected 4 more connections, the last from 127.0.0.1:")
    assert caplog.text.count("rejected connection from") == 1
    assert step.hall.refused["grpc"] == before + 5
    step.hall.quiet_s = 0.01


def test_replaced_files_apply_to_next_connection(
    step: Doorstep, tmp_path: Path, wait_for_log: Any
) -> None:
    ca = Authority(tmp_path)
    own, alice = ca.issue("server"), client_context(ca.file, ca.issue("alice"))
    newer, newest = ca.issue("newer"), ca.issue("newest")

    def seen(issued: Issued) -> bool:
        return knock(port, alice)[2] == ssl.PEM_cert_to_DER_cert(issued.cert.read_text())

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
    step: Doorstep, tmp_path: Path, wait_for_log: Any
) -> None:
    ca, other = Authority(tmp_path), Authority(tmp_path, "other")
    alice, bob = (ca.issue(name) for name in ("alice", "bob"))
    revoked = tmp_path / "revoked"
    revoked.write_bytes(ca.revoke(bob))
    trusting = ca.file.with_name("trusted-by-clients")
    trusting.write_bytes(ca.file.read_bytes())

    def enters(who: Issued) -> bool:
        return gets_in(port, client_context(trusting, who))

    with step.open(settings_of(ca, ca.issue("server"), revoked=str(revoked))) as port:
        assert (enters(alice), enters(bob)) == (True, False)
        wait_for_log("certificate was revoked (serial number ")
        revoked.write_bytes(ca.revoke(alice, form="DER", days=-1))
        assert (enters(alice), enters(bob)) == (False, True)
        wait_for_log("was due for an update on")
        revoked.write_bytes(b"nonsense")
        assert not enters(bob)
        wait_for_log("contains no certificate revocation list")
        wait_for_log("Rejecting new connections")
        revoked.write_bytes(ca.revoke())
        assert enters(bob)
        ca.file.write_bytes(other.file.read_bytes())
        assert not enters(bob)
        ca.file.unlink()
        assert not enters(bob)
        ca.file.write_bytes(trusting.read_bytes() + other.file.read_bytes())
        assert enters(bob)
        assert enters(other.issue("carol"))


def test_revoking_intermediate_ca_revokes_its_certificates(
    step: Doorstep, tmp_path: Path, wait_for_log: Any
) -> None:
    root = Authority(tmp_path)
    below = [Authority(tmp_path, name, root) for name in ("good", "stolen")]
    revoked = tmp_path / "revoked"
    revoked.write_bytes(root.revoke(below[1]))
    with step.open(settings_of(root, root.issue("server"), revoked=str(revoked))) as port:
        entering = [gets_in(port, client_context(root.file, each.issue("al"))) for each in below]
    assert entering == [True, False]
    wait_for_log(f"{below[1].certificate.serial_number:x}")


def test_data_received_during_address_lookup_is_not_lost(
    step: Doorstep, ca: Authority, own: Issued, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = threading.Event()
    sent = threading.Event()

    async def look_up(*_: object) -> str:
        asked.set()
        await asyncio.to_thread(sent.wait, 20)
        await asyncio.sleep(0.05)
        return ""

    monkeypatch.setattr(certificate_names, "address_problem", look_up)
    settings = settings_of(ca, own, checks_addresses=True)
    with (
        step.open(settings, "peers") as port,
        socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
        client_context(ca.file, own).wrap_socket(raw, server_hostname="localhost") as tls,
    ):
        assert asked.wait(20)
        tls.sendall(b"early")
        sent.set()
        assert tls.makefile("rb").read(18) == b"hello server\nearly"


def test_peer_connections_succeed_or_report_cause(
    step: Doorstep, tmp_path: Path, ca: Authority, own: Issued
) -> None:
    class Heard(asyncio.Protocol):
        def __init__(self) -> None:
            self.data = b""
            self.lost: list[Exception | None] = []

        def data_received(self, data: bytes) -> None:
            self.data += data

        def connection_lost(self, error: Exception | None) -> None:
            self.lost.append(error)

    def call(settings: Any, host: str = "127.0.0.1") -> Heard:
        heard = Heard()
        step.run(step.caller(settings).connect(heard, host, port))
        return heard

    other = Authority(tmp_path, "other")
    peers = {"prefix": "peer-", "checks_addresses": True}
    with step.open(settings_of(ca, own, **peers), "peers") as port:
        good = call(settings_of(ca, own, **peers))
        until(lambda: good.data == b"hello server\n")
        with pytest.raises(ConnectionError, match="not signed by a trusted CA"):
            call(settings_of(other, other.issue("member"), **peers))
        elsewhere = call(settings_of(ca, ca.issue("away", ["10.9.8.7"]), **peers))
        until(lambda: elsewhere.lost)
        assert elsewhere.data == b""
        stranger = call(settings_of(ca, other.issue("stranger"), **peers))
        until(lambda: stranger.lost)
        assert "does not trust the CA that signed our certificate" in str(stranger.lost[0])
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


def test_expiring_certificates_are_logged(step: Doorstep, ca: Authority, wait_for_log: Any) -> None:
    for days, words in ((20, "replace the file before"), (-1, "expired on")):
        with step.open(settings_of(ca, ca.issue("server", days=days))):
            wait_for_log(words)
    with (
        pytest.raises(BadFileError, match="does not exist"),
        step.open(settings_of(ca, ca.issue("server"), revoked="/nowhere/revoked")),
    ):
        pass
