"""Tests of a gateway's local files: named certificates and the access log."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
from collections.abc import Iterator
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.network.tls_contexts import web_context
from kvstore.client import Client, mesh
from tests.support.agents import GatewayAgent
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

DOCUMENTS = """
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  servers:
  - port: {number: PORT, name: shop, protocol: HTTPS}
    hosts: [shop.example.com]
    tls: {mode: SIMPLE, credentialName: shop}
  - port: {number: PORT, name: pay, protocol: HTTPS}
    hosts: [pay.example.com]
    tls: {mode: MUTUAL, credentialName: pay}
  - port: {number: PORT, name: file, protocol: HTTPS}
    hosts: [file.example.com]
    tls: {mode: SIMPLE, serverCertificate: FILE, privateKey: FILE}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: edge}
spec:
  hosts: [shop.example.com, pay.example.com, file.example.com]
  gateways: [edge]
  http: [{rewrite: {uri: /inside}, route: [{destination: {host: payment}}]}]
"""


class GatewaySetup:
    """A gateway with a credentials directory and an access log."""

    def __init__(self, directory: Path, endpoints: str) -> None:
        self.log = directory / "access.log"
        self.certificates = directory / "certificates"
        self.authority = CertificateAuthority(directory / "authority")
        self.plain, self.secure = free_ports(2)
        self.put("shop", self.issue("shop"))
        self.payment = EchoBackend("payment")
        self.client = Client(endpoints)
        self.client.registry.register("payment", port=self.payment.server_port, address="127.0.0.1")
        self.file = directory / "file.pem"
        documents = DOCUMENTS.replace("PORT", str(self.secure)).replace("FILE", str(self.file))
        self.client.call(mesh.apply({"a.yaml": documents}))
        self.agent = GatewayAgent(
            directory / "gateway",
            endpoints,
            f"--listen=127.0.0.1:{self.plain}",
            *("--open", "--tcp-ports=", "--drain=1s"),
            f"--access-log={self.log}",
            f"--credentials={self.certificates}",
        )
        until(lambda: "is listening on" in self.agent.output(), "a gateway", timeout_s=30.0)

    def issue(self, name: str) -> IssuedCertificate:
        return self.authority.issue(hosts=[f"{name}.example.com"])

    def put(self, name: str, issued: IssuedCertificate) -> None:
        """Installs a certificate by atomically swapping a symlink, as Kubernetes does."""
        folder = self.certificates / name
        new = folder / f"..{issued.cert.stem}"
        new.mkdir(parents=True)
        shutil.copy(issued.cert, new / "tls.crt")
        shutil.copy(issued.key, new / "tls.key")
        shutil.copy(self.authority.file, new / "ca.crt")
        next_link = folder / "..next"
        next_link.symlink_to(new.name)
        next_link.replace(folder / "..data")
        for each in ("tls.crt", "tls.key", "ca.crt"):
            if not (folder / each).is_symlink():
                (folder / each).symlink_to(f"..data/{each}")

    def connect(self, name: str, client: IssuedCertificate | None = None) -> HTTPSConnection:
        context = web_context(str(self.authority.file))
        if client:
            context.load_cert_chain(client.cert, client.key)
        connection = HTTPSConnection(f"{name}.example.com", self.secure, context=context)
        plain = socket.create_connection(("127.0.0.1", self.secure), timeout=10)
        connection.sock = context.wrap_socket(plain, server_hostname=connection.host)
        return connection

    def served_serial(self, name: str) -> int:
        """Returns the serial number of the served certificate, or 0 if the handshake fails."""
        try:
            connection = self.connect(name)
        except ssl.SSLError, OSError:
            return 0
        certificate: Any = connection.sock.getpeercert()
        connection.close()
        return int(certificate["serialNumber"], 16)

    def lines(self, file: Path) -> list[dict[str, Any]]:
        return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


@pytest.fixture
def env(tmp_path: Path) -> Iterator[GatewaySetup]:
    envoy()
    with make_cluster(tmp_path) as cluster:
        found = GatewaySetup(tmp_path, cluster.endpoints)
        try:
            yield found
            assert found.agent.stop() == 0
        finally:
            found.agent.close()
            found.payment.stop()
            found.client.close()
            print(found.agent.log())


def status(connection: HTTPSConnection, path: str = "/") -> int:
    connection.request("GET", path)
    response = connection.getresponse()
    response.read()
    return response.status


@pytest.mark.nightly
def test_certificate_and_access_log_rotation(env: GatewaySetup) -> None:
    until(lambda: env.served_serial("shop"), "a certificate")
    before = env.connect("shop")
    assert status(before, '/a"b?token=secret') == 200
    assert env.served_serial("pay") == 0
    assert "cannot use credential 'default/pay'" in env.agent.log()
    new, pay = env.issue("shop"), env.issue("pay")
    env.put("shop", new)
    env.put("pay", pay)
    until(lambda: env.served_serial("shop") == new.certificate.serial_number, "the new certificate")
    until(
        lambda: env.served_serial("pay") == pay.certificate.serial_number, "the added certificate"
    )
    assert status(before) == 200, "open connections must survive the rotation"
    for written in (env.issue("file"), env.issue("file")):
        env.file.write_bytes(written.cert.read_bytes() + written.key.read_bytes())
        until(lambda: env.served_serial("file") == written.certificate.serial_number, "a file")  # noqa: B023
    with pytest.raises((ssl.SSLError, OSError)):
        status(env.connect("pay"))
    assert status(env.connect("pay", env.issue("ann"))) == 200

    until(lambda: len(env.lines(env.log)) >= 3, "access log entries")
    (first, *_) = env.lines(env.log)
    host = f"shop.example.com:{env.secure}"
    assert (first["path"], first["status"], first["host"]) == ("/a%22b", 200, host)
    assert first["instance"] == f"127.0.0.1:{env.payment.server_port}"
    assert "secret" not in env.log.read_text()
    aside = env.log.rename(env.log.with_suffix(".1"))
    until(lambda: "reopened access log" in env.agent.log(), "another file")
    http_request(("127.0.0.1", env.plain), "/next", {"host": "payment.lb.kv.local"})
    until(lambda: env.lines(env.log), "an entry in the new file")
    assert [each["path"] for each in env.lines(env.log)] == ["/next"]
    assert "/next" not in aside.read_text()
