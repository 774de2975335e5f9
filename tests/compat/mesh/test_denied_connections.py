"""Tests that a new policy closes the open connections of denied clients and no others."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvstore.client import Client, mesh
from tests.compat.mesh.test_sidecars import cluster_with_ca, stop_all
from tests.support.agents import Agent
from tests.support.ports import free_ports
from tests.support.servers import Cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

PAYMENT = """
import os, socketserver, sys, threading

class Talk(socketserver.StreamRequestHandler):
    "Serves HTTP. Echoes data after an upgrade, or on a port without HTTP."
    def handle(self):
        while self.server.speaks_http:
            lines = []
            while (line := self.rfile.readline().decode().strip().lower()):
                lines.append(line)
            if not lines:
                return
            if "upgrade: websocket" in lines:
                self.wfile.write(b"HTTP/1.1 101 Switching Protocols\\r\\n"
                                 b"connection: upgrade\\r\\nupgrade: websocket\\r\\n\\r\\n")
                break
            self.wfile.write(b"HTTP/1.1 200 OK\\r\\ncontent-length: 4\\r\\n\\r\\npaid")
        while data := self.request.recv(100):
            self.request.sendall(data)

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

for port in sys.argv[1:]:
    server = Server(("127.0.0.1", int(port)), Talk)
    server.speaks_http = port == sys.argv[1]
    threading.Thread(target=server.serve_forever, args=[None]).start()
"""
CALLER = """
import os, sys, time
with open(sys.argv[1] + ".new", "w") as file:
    file.write(os.environ["PAYMENT_ADDRESS"] + " " + os.environ["PAYMENT_SERVICE_PORT_TCP"])
os.rename(sys.argv[1] + ".new", sys.argv[1])
time.sleep(1_000)
"""
DENY = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-orders}
spec:
  selector: {matchLabels: {app: payment}}
  action: DENY
  rules: [{from: [{source: {principals: ["cluster.local/ns/default/sa/order"]}}]}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict-mtls}
spec: {selector: {matchLabels: {app: payment}}, mtls: {mode: STRICT}}
"""
DENY_BY_HEADER = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-upgrades}
spec:
  selector: {matchLabels: {app: payment}}
  action: DENY
  rules: [{when: [{key: "request.headers[upgrade]", values: [websocket]}]}]
"""
UPGRADE = (
    b"GET /talk HTTP/1.1\r\nhost: payment\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
)


class Caller:
    """A client with three open connections to `payment`: HTTP, WebSocket and TCP."""

    def __init__(self, ip: str, port: int, tcp: int) -> None:
        self.requests = HTTPConnection(ip, port, timeout=30)
        assert self.status() == 200
        self.web = socket.create_connection((ip, port), timeout=120)
        self.web.sendall(UPGRADE)
        assert b" 101 " in self.web.recv(1_000)
        self.stream = socket.create_connection((ip, tcp), timeout=120)
        self.assert_streams_open()

    @classmethod
    def behind_sidecar(cls, address_file: Path) -> Caller:
        """Connects through a service's sidecar, using the addresses that it wrote to a file."""
        address, _, tcp = address_file.read_text().partition(" ")
        ip, _, port = address.partition(":")
        return cls(ip, int(port), int(tcp))

    def status(self, *, may_close: bool = False) -> int:
        """Sends a request on the open HTTP connection and returns the status."""
        self.requests.request("GET", "/")
        response = self.requests.getresponse()
        response.read()
        assert self.requests.sock or (may_close and response.status == 403), (
            "the connection was closed"
        )
        return response.status

    def assert_streams_open(self) -> None:
        """Asserts that the WebSocket and TCP connections still echo data."""
        for each in (self.web, self.stream):
            each.sendall(b"ping")
            assert each.recv(100) == b"ping"


def is_closed(connection: socket.socket) -> bool:
    """Waits for an idle connection to close, and returns whether it did."""
    try:
        return connection.recv(100) == b""
    except ConnectionResetError:
        return True


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with cluster_with_ca(tmp_path) as found:
        yield found


def test_only_connections_of_denied_clients_are_closed(cluster: Cluster, tmp_path: Path) -> None:
    http, tcp, *others = map(str, free_ports(4))
    agents = [
        Agent(
            tmp_path / "payment",
            cluster.endpoints,
            *("--service=payment", "--id=payment-0", f"--port={http}", f"--port=tcp={tcp}"),
            *("--mesh", "--", sys.executable, "-S", "-c", PAYMENT, http, tcp),
        )
    ]
    try:
        until(lambda: "payment-0 is UP" in agents[0].log(), "payment is UP", timeout_s=30.0)
        address_files = {name: tmp_path / f"{name}.place" for name in ("order", "cart")}
        for (name, address_file), port in zip(address_files.items(), others, strict=True):
            flags = (f"--service={name}", f"--port={port}", "--mesh", "--upstreams=payment", "--")
            command = (sys.executable, "-S", "-c", CALLER, str(address_file))
            agents.append(Agent(tmp_path / name, cluster.endpoints, *flags, *command))
        until(
            lambda: all(each.exists() for each in address_files.values()),
            "they know",
            timeout_s=30.0,
        )
        order, cart = map(Caller.behind_sidecar, address_files.values())
        with Client(cluster.endpoints) as client:
            (payment,) = client.registry.get_instances("payment")
            plaintext_client = Caller(payment.address, *payment.ports.values())
            client.call(mesh.apply({"deny.yaml": DENY}))
        until(lambda: order.status() == 403, "the next request is denied")
        until(
            lambda: (
                plaintext_client.status(may_close=True) == 403
                and not plaintext_client.requests.sock
            ),
            "a request without a certificate is denied, and its connection is drained",
        )
        for denied in (order, plaintext_client):
            assert is_closed(denied.web)
            assert is_closed(denied.stream)
        assert cart.status() == 200
        # In a container the agent may be unable to reset single connections, so it closes all.
        if "cannot reset them individually" not in agents[0].log():
            cart.assert_streams_open()
        with Client(cluster.endpoints) as client:
            client.call(mesh.apply({"header.yaml": DENY_BY_HEADER}))
        assert is_closed(cart.web)
    finally:
        stop_all(agents)
