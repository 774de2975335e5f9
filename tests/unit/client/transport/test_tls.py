"""Tests for TLS error diagnostics and certificate reloading."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
import sys
import threading
from codecs import BOM_UTF8
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import grpc
import pytest

from kvstore.client import AsyncClient, Client, KvError, TlsError
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.tls import Tls
from kvstore.client.transport.tls_diagnostics import diagnose
from kvstore.pb import rpc_pb2 as pb
from tests.support.builds import environment
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.client.clock import Clock
from tests.support.event_loops import in_real_time
from tests.support.ports import free_ports


@pytest.fixture(autouse=True)
def _no_system_cas(monkeypatch: pytest.MonkeyPatch) -> None:
    """They are slow to load, and have signed no certificate of these tests."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("ca"), "ours")


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("other"), "theirs")


@contextmanager
def handshake_server(
    own: IssuedCertificate | None, clients: CertificateAuthority | None = None
) -> Iterator[str]:
    """Runs a server that only does a TLS handshake, or plaintext HTTP. Yields host:port."""
    context = None
    if own is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(own.cert, own.key)
        context.set_alpn_protocols(["h2"])
    if context is not None and clients is not None:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(clients.file)

    def serve(connection: socket.socket) -> None:
        try:
            with connection:
                connection.settimeout(5)
                if context is None:
                    connection.recv(1000)
                    connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                    return
                with context.wrap_socket(connection, server_side=True) as secure:
                    while secure.recv(1000):
                        pass
        except OSError:
            pass

    def accept() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=serve, args=(connection,), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)
    thread.join(5)


def tls_error(endpoint: str, **files: Any) -> str:
    """Returns the message of the TlsError that a request to `endpoint` raises."""
    with Client(endpoint, timeout=20, **files) as client, pytest.raises(TlsError) as caught:
        client.get("k")
    return caught.value.message


def test_rejected_server_certificate_is_diagnosed(
    ca: CertificateAuthority, other: CertificateAuthority
) -> None:
    with handshake_server(ca.issue("n1")) as address:
        message = tls_error(f"https://{address}", ca=other.file)
        assert f"not signed by a CA in {other.file}, but by CN=ours" in message
        assert "by a CA that the system trusts, but by CN=ours" in tls_error(f"https://{address}")
    with handshake_server(ca.issue("n1", ["n1.example", "10.0.0.1"])) as address:
        message = tls_error(address, ca=ca.file.read_bytes())
        assert f"of {address} is valid for n1.example, 10.0.0.1, not 127.0.0.1" in message
    with handshake_server(ca.issue("n1", days=-1)) as address:
        assert "; replace it on the server" in tls_error(address, ca=ca.file)


def test_rejected_client_certificate_is_diagnosed(
    ca: CertificateAuthority, other: CertificateAuthority
) -> None:
    with handshake_server(ca.issue("n1"), clients=ca) as address:
        assert "requires a client certificate" in tls_error(address, ca=ca.file)
        untrusted = other.issue("al")
        message = tls_error(address, ca=ca.file, cert=untrusted.cert, key=untrusted.key)
        assert (
            f"does not trust the CA that signed the client certificate {untrusted.cert}" in message
        )
        expired = ca.issue("al", days=-1)
        message = tls_error(address, ca=ca.file, cert=expired.cert, key=expired.key)
        assert f"the client certificate {expired.cert} has expired" in message


def test_tls_and_plaintext_mismatch_is_diagnosed(ca: CertificateAuthority) -> None:
    with handshake_server(ca.issue("n1")) as address:
        assert f"{address} requires TLS; use https://{address}" in tls_error(address)
    with handshake_server(None) as address:
        message = tls_error(f"https://{address}", ca=ca.file)
        assert message == f"https://{address} does not use TLS; use http://{address}"


def test_server_that_is_shutting_down_is_retried(ca: CertificateAuthority) -> None:
    """A closed connection is not evidence of a TLS problem."""
    closed: list[socket.socket] = []

    def close_first() -> None:
        for _ in range(3):
            connection, _ = listener.accept()
            connection.recv(1000)
            connection.close()
            closed.append(connection)
        listener.close()

    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)) as listener:
        thread = threading.Thread(target=close_first, daemon=True)
        thread.start()
        with Client(f"https://127.0.0.1:{port}", ca=ca.file, timeout=20) as client:
            waiting = ThreadPoolExecutor(1).submit(client.get, "k")
            thread.join(20)
            with server(ca.issue("n1"), port=port):
                assert waiting.result(20) is None
    assert len(closed) == 3


@in_real_time("grpcio")
async def test_asyncio_client_gives_the_same_diagnosis(
    ca: CertificateAuthority, other: CertificateAuthority
) -> None:
    with handshake_server(ca.issue("n1")) as address:
        async with AsyncClient(address, ca=other.file, timeout=20) as client:
            with pytest.raises(TlsError, match="but by CN=ours"):
                await client.get("k")


def test_invalid_tls_files_are_rejected_by_the_constructor(
    ca: CertificateAuthority, other: CertificateAuthority
) -> None:
    one, two = ca.issue("one"), other.issue("two")
    with pytest.raises(ValueError, match="does not match certificate"):
        Client(cert=one.cert, key=two.key)
    with pytest.raises(ValueError, match="must be given together"):
        Client(cert=one.cert)
    with pytest.raises(ValueError, match="no PEM certificate found"):
        Client(ca=one.key)
    with pytest.raises(ValueError, match="passed as key=: no PEM private key"):
        Client(cert=one.cert, key=b"x")


@contextmanager
def server(
    own: IssuedCertificate, clients: CertificateAuthority | None = None, port: int = 0
) -> Iterator[int]:
    """Runs a TLS gRPC server that returns an empty response to every Range."""

    def respond(_request: bytes, _context: object) -> bytes:
        return pb.RangeResponse().SerializeToString()

    handlers = {"Range": grpc.unary_unary_rpc_method_handler(respond)}
    running = grpc.server(ThreadPoolExecutor(2))
    running.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("etcdserverpb.KV", handlers),)
    )
    credentials = grpc.ssl_server_credentials(
        [(own.key.read_bytes(), own.cert.read_bytes())],
        clients and clients.file.read_bytes(),
        clients is not None,
    )
    found = running.add_secure_port(f"127.0.0.1:{port}", credentials)
    running.start()
    try:
        yield found
    finally:
        running.stop(None).wait()


def test_replaced_certificate_is_used_without_a_new_client(
    clock: Clock,
    ca: CertificateAuthority,
    other: CertificateAuthority,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for limit in ("HANDSHAKE_S", "TLS_ALERT_WAIT_S"):  # a slow server gets no diagnosis
        monkeypatch.setattr(f"kvstore.client.transport.tls_diagnostics.{limit}", 30)
    own, theirs = ca.issue("al"), other.issue("al")
    with server(ca.issue("n1"), clients=other) as port:
        endpoint = f"https://127.0.0.1:{port}"
        with Client(endpoint, ca=ca.file, cert=own.cert, key=own.key, timeout=20) as client:
            with clock.skipping(1), pytest.raises(KvError):
                client.get("k", timeout=0.1)
            found = diagnose(Endpoint.parse(endpoint), Tls(ca.file, own.cert, own.key))
            assert found is not None
            # This server sends no alert, so the diagnosis is a guess and the client keeps retrying.
            assert f"may not trust the issuer of {own.cert}" in found.message
            assert not found.permanent
            own.replace_by(theirs)
            with clock.skipping(1):
                assert client.get("k") is None


FORKS = """
import os, sys
from pathlib import Path
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.transport.tls import Tls
from kvstore.client.transport.insecure_tls import Tunnels

socket = Tunnels(Tls(verify=False)).target(Endpoint.parse("https://h")).removeprefix("unix:")
child = os.fork()
if child:
    os.waitpid(child, 0)
    sys.exit(0 if Path(socket).exists() else "the child has removed it")
"""


def test_forked_child_does_not_remove_parents_tunnel_socket() -> None:
    subprocess.run([sys.executable, "-c", FORKS], env=environment(), check=True, timeout=30)


def test_verify_false_accepts_any_server_certificate(
    client_type: Any, other: CertificateAuthority
) -> None:
    with (
        server(other.issue("n1", ["elsewhere"], days=-1)) as port,
        closing(client_type(f"https://127.0.0.1:{port}", verify=False)) as client,
    ):
        assert client.get("k") is None


def test_files_saved_on_windows_are_accepted(
    ca: CertificateAuthority, other: CertificateAuthority
) -> None:
    def saved(path: Any) -> bytes:
        return BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n")

    user = ca.issue("windows")
    files = {"cert": saved(user.cert), "key": saved(user.key)}
    with server(ca.issue("member"), ca) as port:
        for bundle in (saved(ca.file), saved(other.file) + saved(ca.file)):
            with Client(f"127.0.0.1:{port}", timeout=20, ca=bundle, **files) as client:
                assert client.get("k") is None
