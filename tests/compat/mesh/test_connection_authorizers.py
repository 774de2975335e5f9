"""Tests that CUSTOM policies on TCP ports send a client no data before the authorization check."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance
from tests.compat.mesh.test_authorizers import AuthorizationServer
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import IN_MESH, services
from tests.support.ports import free_ports
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.integration, pytest.mark.compat]

HERE = "127.0.0.1"
NAMES = ("tcp-feed", "tcp-exempt", "mysql", "tcp-denied", "tcp-listed")
DATA = b"prices\n"


class Feed(socketserver.BaseRequestHandler):
    """Sends data without waiting for the client."""

    def handle(self) -> None:
        with suppress(OSError):
            self.request.sendall(DATA)
            self.request.recv(100)


class Proxy:
    """A sidecar or a gateway with a port for each name."""

    def __init__(self, kind: str, directory: Path, stack: ExitStack) -> None:
        self.provider = AuthorizationServer()
        stack.callback(self.provider.stop)
        server = stack.enter_context(socketserver.ThreadingTCPServer((HERE, 0), Feed))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.shutdown)
        feed = server.server_address[1]
        spare, *numbers = free_ports(1 + 2 * len(NAMES))
        listening = dict(zip(NAMES, numbers[::2], strict=True))
        self.ports = listening
        instances = [Instance("shop", "check", "1", HERE, {"grpc": self.provider.grpc_port})]
        check = f"{{service: check.shop.svc.cluster.local, port: {self.provider.grpc_port}}}"
        settings = f"meshConfig: {{extensionProviders: [{{name: a, envoyExtAuthzGrpc: {check}}}]}}"
        exempt = [str(listening[name]) for name in ("tcp-exempt", "tcp-denied", "tcp-listed")]
        rule = f"{{to: [{{operation: {{notPorts: {exempt}}}}}]}}"
        by_address = ", ".join(
            f"{{to: [{{operation: {{ports: ['{listening[name]}']}}}}], "
            f"from: [{{source: {{{field}: [127.0.0.0/8]}}}}]}}"
            for name, field in (("tcp-denied", "ipBlocks"), ("tcp-listed", "notRemoteIpBlocks"))
        )
        resources = [
            document("iop", settings, namespace="istio-system"),
            document("ap", f"action: CUSTOM\nprovider: {{name: a}}\nrules: [{rule}]"),
            document("ap", f"action: DENY\nrules: [{by_address}]", name="addresses"),
        ]
        if kind == "gateway":
            instances.append(Instance("shop", "feed", "1", HERE, {"tcp": feed}))
            servers = ", ".join(
                f"{{port: {{number: {port}, name: {name}, protocol: TCP}}, hosts: ['*']}}"
                for name, port in listening.items()
            )
            route = "hosts: ['*']\ngateways: [a]\ntcp: [{route: [{destination: {host: feed}}]}]"
            resources += (document("gw", f"servers: [{servers}]"), document("vs", route))
            node = gateway_metadata(f"{HERE}:{spare}")
        else:
            inbound = {
                str(port): {"listen": f"{HERE}:{port}", "to": f"{HERE}:{feed}", "name": name}
                for name, port in listening.items()
            }
            node = {"inbound": inbound}
        if kind == "mutual-tls":  # the sidecar connects to itself
            instances.append(Instance("shop", kind, "1", HERE, listening, metadata=IN_MESH))
            self.ports = dict(zip(NAMES, numbers[1::2], strict=True))
            node["identity"] = str(identity(directory, kind))
            node["calls"] = {
                f"{kind}:{port}": {"port": port, "listen": [f"{HERE}:{self.ports[name]}"]}
                for name, port in listening.items()
            }
        discovery = XdsServer(Translation(Policies(resources), services(*instances)))
        stack.callback(discovery.stop)
        self.envoy = Envoy(directory, discovery, node, f"shop/{kind}/1")
        stack.callback(self.envoy.stop)
        assert discovery.nacks == []

    def connect(self, name: str) -> socket.socket:
        return socket.create_connection((HERE, self.ports[name]), timeout=30)


@pytest.fixture(scope="module", params=["plaintext", "mutual-tls", "gateway"])
def proxy(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Proxy]:
    with ExitStack() as stack:
        yield Proxy(request.param, tmp_path_factory.mktemp("authorizers"), stack)


def receive(connection: socket.socket) -> bytes:
    with suppress(ConnectionError):
        return connection.recv(100)
    return b""


@pytest.mark.parametrize("name", ["tcp-feed", "mysql"])
@pytest.mark.parametrize("is_allowed", [False, True])
def test_a_client_reads_only_after_the_provider_allows_it(
    proxy: Proxy, is_allowed: bool, name: str
) -> None:
    proxy.provider.allows_connections = is_allowed
    with proxy.connect(name) as client:
        # A proxy that did not wait for the check would forward the first connection meanwhile.
        for _ in range(3):
            with proxy.connect("tcp-exempt") as other:
                assert receive(other) == DATA
        client.sendall(b"hello\n")
        assert receive(client) == (DATA if is_allowed else b"")


def test_an_address_rule_applies_before_the_client_sends_data(proxy: Proxy) -> None:
    for name, expected in (("tcp-denied", b""), ("tcp-listed", DATA)):
        with proxy.connect(name) as client:
            assert receive(client) == expected
