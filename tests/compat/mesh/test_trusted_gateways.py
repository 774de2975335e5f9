"""Tests which callers a real sidecar believes about a client's address and API key."""

from __future__ import annotations

import shutil
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Instance
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.envoys import Envoy, XdsServer, identity
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import IN_MESH, services
from tests.support.mesh.web_backends import EchoBackend
from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.unit.extensions.mesh.builders import document

pytestmark = [pytest.mark.integration, pytest.mark.compat]

PORTS = {"http": 7000, "main": 7001}
"""The sidecar detects the protocol of the second."""
HEADERS = {"x-api-client": "alice", "x-api-plan": "gold", "x-forwarded-for": "192.0.2.7"}
OFFICE = "{from: [{source: {remoteIpBlocks: [192.0.2.0/24]}}]}"


class Site:
    """The sidecar of `store`, and a gateway with a TCP route to each of its ports."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        backend = EchoBackend("store")
        stack.callback(backend.stop)
        self.inbound = dict(zip(PORTS, free_ports(2), strict=True))
        self.relayed = dict(zip(PORTS, free_ports(2), strict=True))
        self.authority = CertificateAuthority(directory / "identity")
        metadata = {**IN_MESH, "usual-ports": "http=7000 main=7001"}
        self._services = services(
            Instance("shop", "store", "1", "127.0.0.1", self.inbound, metadata=metadata)
        )
        inbound = {
            str(port): {
                "listen": f"127.0.0.1:{self.inbound[name]}",
                "to": f"127.0.0.1:{backend.server_port}",
                "name": name,
            }
            for name, port in PORTS.items()
        }
        nodes = {
            "store": {"inbound": inbound},
            "gateway": gateway_metadata(f"127.0.0.1:{free_ports(1)[0]}", publish=[]),
        }
        self._proxies: list[tuple[XdsServer, Envoy]] = []
        for service, node in nodes.items():
            folder = directory / service
            shutil.copytree(identity(directory, service, self.authority), folder)
            discovery = XdsServer(self._translation())
            stack.callback(discovery.stop)
            node |= {"identity": str(folder), "reads_reports": True}
            self._proxies.append((discovery, Envoy(folder, discovery, node, f"shop/{service}/1")))
            stack.callback(self._proxies[-1][1].stop)

    def _translation(self, *policies: AnyResource) -> Translation:
        resources = [*policies]
        for name, port in self.relayed.items():
            server = f"{{port: {{number: {port}, name: a, protocol: TCP}}, hosts: ['*']}}"
            destination = f"{{host: store, port: {{number: {PORTS[name]}}}}}"
            route = f"tcp: [{{route: [{{destination: {destination}}}]}}]"
            resources.append(document("gw", f"servers: [{server}]", name))
            resources.append(document("vs", f"hosts: ['*']\ngateways: [{name}]\n{route}", name))
        return Translation(Policies(resources), self._services)

    def allow(self, *rules: str) -> None:
        """Applies an ALLOW policy with these rules, or no policy."""
        policies = [document("ap", f"rules: [{', '.join(rules)}]")] if rules else []
        discovery, sidecar = self._proxies[0]
        discovery.publish(self._translation(*policies))
        assert discovery.nacks == []
        warming = "stats?filter=total_listeners_warming|warming_clusters"
        until(lambda: sidecar.admin_get(warming).count(": 0") == 2, "the new configuration")

    def call_as(self, account: str) -> tuple[int, bytes]:
        """Sends a request with the certificate of `NAMESPACE/SERVICE`."""
        namespace, service = account.split("/")
        issued = self.authority.issue(hosts=[f"spiffe://cluster.local/ns/{namespace}/sa/{service}"])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(issued.cert, issued.key)
        return response_of(context.wrap_socket(connect(self.inbound["main"])))


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=20)


def response_of(opened: socket.socket) -> tuple[int, bytes]:
    with closing(HTTPConnection("store")) as connection:
        connection.sock = opened
        connection.request("GET", "/", headers=HEADERS)
        response = connection.getresponse()
        return response.status, response.read()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path_factory.mktemp("trust"), stack)


@pytest.mark.parametrize(
    ("account", "is_trusted"),
    [
        ("shop/gateway", True),
        ("default/gateway", True),
        ("istio-system/gateway", True),
        ("blog/gateway", False),
        ("workshop/gateway", False),
        ("shop/gateway-2", False),
        ("shop/order", False),
    ],
)
def test_only_some_gateways_are_trusted(site: Site, account: str, is_trusted: bool) -> None:
    site.allow()
    status, body = site.call_as(account)
    assert (status, b"alice" in body, b"gold" in body) == (200, is_trusted, is_trusted)
    site.allow(OFFICE)
    assert site.call_as(account)[0] == (200 if is_trusted else 403)


@pytest.mark.parametrize(
    ("source", "is_trusted"),
    [
        ("principals: [cluster.local/ns/blog/sa/gateway]", True),
        ("serviceAccounts: [blog/gateway]", True),
        ("principals: ['*/sa/gateway']", False),
        ("namespaces: [blog]", False),
    ],
)
def test_an_allow_rule_that_names_a_gateway_trusts_it(
    site: Site, source: str, is_trusted: bool
) -> None:
    site.allow(f"{{from: [{{source: {{{source}}}}}]}}")
    status, body = site.call_as("blog/gateway")
    assert (status, b"alice" in body) == (200, is_trusted)
    site.allow(f"{{from: [{{source: {{{source}, remoteIpBlocks: [192.0.2.0/24]}}}}]}}")
    assert site.call_as("blog/gateway")[0] == (200 if is_trusted else 403)


@pytest.mark.parametrize("port", PORTS)
def test_the_client_of_a_tcp_route_cannot_speak_for_the_gateway(site: Site, port: str) -> None:
    site.allow()
    status, body = response_of(connect(site.relayed[port]))
    assert status == 200
    assert b"/ns/shop/sa/gateway" in body
    assert [each for each in HEADERS.values() if each.encode() in body] == []
    site.allow(OFFICE)
    assert response_of(connect(site.relayed[port]))[0] == 403
