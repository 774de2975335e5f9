"""Real members issue service certificates that openssl, Python and Envoy accept."""

from __future__ import annotations

import asyncio
import base64
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.identity import Identity, IdentityFiles
from kvstore.security.certificates import private_pem
from tests.support.certificates import CertificateAuthority
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.sparse_files import read_condensed
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    keys = directory / "secrets.keys"
    keys.touch(0o600)
    keys.write_text(base64.b64encode(b"the first of the members' keys..").decode())
    with make_cluster(
        directory / "members", size=3, extra=(f"--secrets-key-file={keys}",)
    ) as found:
        yield found


def obtain_identity(endpoints: str, service: str, directory: Path) -> IdentityFiles:
    """Obtains new identity files, as an agent does."""

    async def obtain() -> IdentityFiles:
        async with AsyncClient(endpoints) as client:
            identity = Identity(client, service, directory, namespace="shop")
            await identity.obtain()
            return identity.files

    return asyncio.run(obtain())


def command(*argv: str) -> str:
    """Runs a `kvstore` command and returns its output."""
    words = [sys.executable, "-m", "kvstore.cli.main", *argv]
    done = subprocess.run(words, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def context(files: IdentityFiles, *, server: bool) -> ssl.SSLContext:
    """Returns the TLS context of a service that communicates only within the mesh."""
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    tls_context.check_hostname = False  # the certificate has a SPIFFE ID, not a host name
    tls_context.verify_mode = ssl.CERT_REQUIRED
    tls_context.load_cert_chain(files.certificate, files.key)
    tls_context.load_verify_locations(files.authorities)
    return tls_context


def names(certificate: Any) -> Any:
    return certificate["subjectAltName"]


def shake_hands(client: IdentityFiles, server: IdentityFiles) -> tuple[Any, Any]:
    """Performs a handshake and returns the names that each side sees for its peer."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    one = context(client, server=False).wrap_bio(to_client, to_server)
    other = context(server, server=True).wrap_bio(to_server, to_client, server_side=True)
    for _ in range(3):
        for each in (one, other):
            try:
                each.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return names(one.getpeercert()), names(other.getpeercert())


def test_any_member_issues_service_certificates(cluster: Cluster, tmp_path: Path) -> None:
    first, second, third = cluster.servers
    order = IdentityFiles(tmp_path / "order")
    to = f"--endpoints={second.endpoint}"
    command("mesh", "identity", "order", str(order.directory), "--namespace=shop", "--once", to)
    cart = obtain_identity(third.endpoint, "cart", tmp_path / "cart")
    assert order.authorities.read_text() == cart.authorities.read_text()
    words = ["verify", "-x509_strict", "-CAfile", order.authorities, order.certificate]
    subprocess.run([require("openssl"), *words, cart.certificate], check=True)
    seen = shake_hands(order, cart)
    assert seen == tuple(
        (("URI", f"spiffe://cluster.local/ns/shop/sa/{each}"),) for each in ("cart", "order")
    )

    assert re.search(
        r"CA +SIGNING +TRUSTED UNTIL\n"
        r"CN=kvstore mesh authority \w{8},O=kvstore mesh +now +20\d\d-.*UTC\n$",
        command("mesh", "ca", "show", to),
    )
    assert command("mesh", "ca", "show", "--pem", to) == order.authorities.read_text()
    first.kill()
    renewed = obtain_identity(cluster.endpoints, "order", tmp_path / "order")
    first.start()
    assert shake_hands(renewed, cart) == seen


def test_envoy_reloads_certificates_without_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    pytest.importorskip("envoy.config", reason="xds-protos is not installed")
    from tests.support.mesh.envoys import Envoy

    class Member:
        port = cluster.servers[0].client_port

    order = obtain_identity(cluster.endpoints, "order", tmp_path / "order")
    cart = obtain_identity(cluster.endpoints, "cart", tmp_path / "cart")
    port, program = free_ports(2)
    inbound = {"8080": {"listen": f"127.0.0.1:{port}", "to": f"127.0.0.1:{program}"}}
    metadata = {"identity": str(order.directory), "inbound": inbound}
    envoy = Envoy(tmp_path, Member, metadata, node="shop/order/1")

    def presented_serial() -> int:
        """Returns the serial number of the certificate that Envoy presents."""
        with (
            socket.create_connection(("127.0.0.1", port), 5) as plain,
            context(cart, server=False).wrap_socket(plain) as tls,
        ):
            certificate = tls.getpeercert(binary_form=True)
        assert certificate is not None
        return x509.load_der_x509_certificate(certificate).serial_number

    def current() -> int:
        return x509.load_pem_x509_certificate(order.certificate.read_bytes()).serial_number

    try:
        before = current()
        assert presented_serial() == before
        obtain_identity(cluster.endpoints, "order", order.directory)
        assert current() != before
        until(lambda: presented_serial() == current(), "Envoy presents the new certificate")
    finally:
        envoy.stop()


def test_ca_key_is_never_stored_in_plaintext(cluster: Cluster, tmp_path: Path) -> None:
    own = CertificateAuthority(tmp_path / "own", "services")
    own.file.with_suffix(".key").write_bytes(private_pem(own._key))
    to = f"--endpoints={cluster.endpoints}"
    output = command("mesh", "ca", "import", str(own.file), "--overlap=1h", to)
    assert re.search(r"CN=services +from 20", output)
    backup = tmp_path / "backup.db"
    command("snapshot", "save", str(backup), f"--endpoints={cluster.servers[0].endpoint}")
    for server in cluster.servers:
        server.stop()
    assert isinstance(own._key, ec.EllipticCurvePrivateKey)
    number = own._key.private_numbers().private_value
    text = private_pem(own._key).splitlines()[1]
    directory = cluster.servers[0].directory
    files = [backup, *(path for path in directory.rglob("*") if path.is_file())]
    assert len(files) > 6
    for path in files:
        content = read_condensed(path)
        for form in (text, number.to_bytes(32, "big"), f"{number:x}".encode()):
            assert form not in content, path
