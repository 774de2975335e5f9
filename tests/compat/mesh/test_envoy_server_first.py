"""Tests a real Envoy in front of a server-first protocol such as MySQL."""

from __future__ import annotations

import socket
import ssl
import threading
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.samples import services
from tests.support.ports import free_ports
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.compat, pytest.mark.nightly]

GREETING = b"5.5.5-10.6 please log in"
ORDER, CART = "cluster.local/ns/shop/sa/order", "cluster.local/ns/shop/sa/cart"
STAR = "cluster.local/ns/shop/sa/o*"
ALL = {"order", "cart", "anonymous"}


class Database:
    """A server that sends a greeting before the client sends anything."""

    def __init__(self) -> None:
        self.callers = 0
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._socket.accept()
            except OSError:
                return
            self.callers += 1
            connection.sendall(GREETING)
            connection.close()

    def stop(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


def read_greeting(port: int, issued: IssuedCertificate | None) -> bytes:
    """Connects without sending data and returns what the server sends."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if issued:
        context.load_cert_chain(issued.cert, issued.key)
    with socket.create_connection(("127.0.0.1", port), timeout=10) as plain:
        if issued is None:
            return read_all(plain)
        with context.wrap_socket(plain) as encrypted:
            return read_all(encrypted)


def read_all(connection: socket.socket) -> bytes:
    found = b""
    try:
        while more := connection.recv(100):
            found += more
    except ConnectionResetError, ssl.SSLError:
        pass  # Envoy rejected the connection
    return found


def test_denied_client_gets_no_greeting_and_never_reaches_server(tmp_path: Path) -> None:
    database = Database()
    authority = CertificateAuthority(tmp_path / "identity")
    callers = {
        name: authority.issue(hosts=[f"spiffe://{each}"])
        for name, each in {"order": ORDER, "cart": CART}.items()
    }
    (port,) = free_ports(1)
    at = {"listen": f"127.0.0.1:{port}", "to": f"127.0.0.1:{database.port}", "name": "tcp"}
    discovery = XdsServer(Translation(Policies(()), services()))
    node_metadata = {
        "inbound": {"3306": at},
        "identity": str(identity(tmp_path, "database", authority)),
    }
    envoy = Envoy(tmp_path, discovery, node_metadata, node="shop/database/1")
    source = "rules: [{{from: [{{source: {{{}}}}}]}}]"
    try:
        for spec, welcome in (
            ("", ALL),
            ("{}", set()),
            (source.format(f"principals: [{ORDER}]"), {"order"}),
            (source.format(f'principals: ["{STAR}"]'), {"order"}),
            (source.format('principals: ["*/cart"]'), {"cart"}),
            (source.format("serviceAccounts: [order]"), {"order"}),
            (source.format("notPrincipals: [" + ORDER + "]"), {"cart", "anonymous"}),
            ("action: DENY\n" + source.format(f"principals: [{CART}]"), {"order"}),
            ("action: DENY\n" + source.format('notPrincipals: ["*"]'), {"order", "cart"}),
            (source.format('ipBlocks: ["192.0.2.0/24"]'), set()),
            ("action: DENY\n" + source.format('ipBlocks: ["0.0.0.0/0"]'), set()),
            (source.format('ipBlocks: ["127.0.0.0/8"], notIpBlocks: ["127.0.0.1"]'), set()),
            (source.format(f'ipBlocks: ["127.0.0.1"], principals: [{CART}]'), {"cart"}),
            (source.format('ipBlocks: ["127.0.0.0/8"]'), ALL),
        ):
            documents = [document("ap", spec)] if spec else []
            discovery.publish(Translation(Policies(documents), services()))
            assert discovery.nacks == [], spec
            before = database.callers
            found = {name for name in ALL if read_greeting(port, callers.get(name)) == GREETING}
            assert (found, database.callers - before) == (welcome, len(welcome)), spec
    finally:
        envoy.stop()
        discovery.stop()
        database.stop()
