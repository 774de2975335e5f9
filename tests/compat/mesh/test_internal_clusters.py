"""Tests that no request can select a static cluster, using the agents' bootstraps in a real
Envoy."""

from __future__ import annotations

import json
import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

import dns.message
import dns.rcode
from envoy.config.route.v3.route_pb2 import RouteConfiguration

from kvstore.agent.config import GatewayConfig, ListenAddress, MeshConfig, ServiceConfig
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.extensions.mesh.agent.gateway import bootstrap as gateway
from kvstore.extensions.mesh.agent.sidecar import bootstrap as sidecar
from kvstore.extensions.mesh.envoy.messages import finished
from kvstore.extensions.mesh.envoy.names import INTERNAL_CLUSTERS, PROXY
from kvstore.extensions.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.samples import services
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.compat]

HERE = "127.0.0.1"
SERVICES = (*INTERNAL_CLUSTERS, "keystore", "payment")
SELECTORS = ("x-call", "x-kvstore-called", "x-envoy-original-dst-host", "x-forwarded-host")


class NoSuchName(socketserver.BaseRequestHandler):
    """A DNS server that always returns NXDOMAIN, so that no lookup leaves the test."""

    def handle(self) -> None:
        query, udp = self.request
        response = dns.message.make_response(dns.message.from_wire(query))
        response.set_rcode(dns.rcode.NXDOMAIN)
        udp.sendto(response.to_wire(), self.client_address)


class OlderMember(Translation):
    """A translation that uses any short host as a cluster name, as commit 96ce8cac does."""

    def build(self, kind: ResourceType, name: str, client: Any) -> BuildResult:
        found = super().build(kind, name, client)
        if (kind, name) != (ResourceType.ROUTES, PROXY) or found.resource is None:
            return found
        table = RouteConfiguration.FromString(found.resource.body)
        routes = table.virtual_hosts[-1].routes
        for at in reversed(range(len(routes))):
            if routes[at].name.startswith("service."):
                del routes[at]
        return found._replace(resource=finished(kind, name, table))


class Site:
    """An Envoy launcher. Every service in SERVICES has the same instance, `program`."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.program, self.collector = EchoBackend("service"), EchoBackend("collector")
        stack.callback(self.program.stop)
        stack.callback(self.collector.stop)
        self._dns = stack.enter_context(socketserver.UDPServer((HERE, 0), NoSuchName))
        threading.Thread(target=self._dns.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(self._dns.shutdown)
        port = self.program.server_port
        self.services = services(
            *(Instance("shop", name, "1", HERE, {"http": port}) for name in SERVICES),
            Instance("shop", "database", "1", HERE, {"tcp": port}),
        )
        self.discovery = XdsServer(Translation(Policies(()), self.services))
        stack.callback(self.discovery.stop)
        client = AsyncClient(f"http://{HERE}:{self.discovery.port}")
        self._members = Members(connection_of(client), directory).cluster()
        self._tracing: dict[str, Any] = {
            "trace_to": f"http://{HERE}:{self.collector.server_port}/api/v2/spans",
            "trace_sample": 0,
        }
        self.proxy = (HERE, 0)

    def start(self, kind: str) -> Envoy:
        folder = self.directory / kind
        folder.mkdir()
        config = self._gateway() if kind == "gateway" else self._sidecar(kind == "transparent")
        server = {"address": HERE, "port_value": self._dns.server_address[1]}
        config["typed_dns_resolver_config"] = {
            "name": "envoy.network.dns_resolver.cares",
            "typed_config": {
                "@type": "type.googleapis.com/"
                "envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig",
                "resolvers": [{"socket_address": server}],
            },
        }
        envoy = Envoy(folder, self.discovery, {}, bootstrap=config)
        self._stack.callback(envoy.stop)
        return envoy

    def _sidecar(self, is_transparent: bool) -> dict[str, Any]:
        proxy, http, tcp, payment, database, redirected, other = free_ports(7)
        port = self.program.server_port
        self.proxy = (HERE, proxy)
        more: dict[str, Any] = {
            "outbound": (
                sidecar.Outbound("payment", port, (f"{HERE}:{payment}",)),
                sidecar.Outbound("database", port, (f"{HERE}:{database}",)),
            )
        }
        if is_transparent:
            # Without redirection, a connection's original destination is the listener itself.
            network = {"listen": [f"{HERE}:{redirected}"], "virtual": ["127.0.0.0/8"]}
            more = {"redirected": network, "calls": "calls.sock"}
        context = sidecar.SidecarContext(
            inbound=(
                sidecar.Inbound("http", port, HERE, http),
                sidecar.Inbound("tcp", other, HERE, tcp),
            ),
            proxy=f"{HERE}:{proxy}",
            identity="",
            authorities="",
            **more,
        )
        mesh = MeshConfig(**self._tracing)
        ports = {"http": port}
        config = ServiceConfig(service="order", namespace="shop", id="1", ports=ports, mesh=mesh)
        return sidecar.bootstrap(config, context, self._members, "admin.sock")

    def _gateway(self) -> dict[str, Any]:
        (port,) = free_ports(1)
        edge = GatewayConfig(
            listen=(ListenAddress(HERE, port),),
            is_open=True,
            published=None,
            dns_zone="kvstore.local",
            **self._tracing,
        )
        return gateway.bootstrap(
            ServiceConfig(service="gateway", namespace="shop", id="1", ports={"http": port}),
            edge,
            members=self._members,
            admin="admin.sock",
            identity="",
            authorities="",
            certificate="",
            credentials="credentials.sock",
        )


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def static_clusters(envoy: Envoy) -> list[str]:
    dump = json.loads(envoy.admin_get("config_dump?resource=static_clusters"))
    return [each["cluster"]["name"] for each in dump["configs"]]


def usage(envoy: Envoy, cluster: str) -> str:
    """Returns the counters that change when a request or a connection selects a cluster."""
    counters = envoy.admin_get(
        f"stats?type=Counters&filter=^cluster.{cluster}.upstream_(cx_total|rq_(total|[1-5]xx))"
    )
    assert counters
    return counters


def listeners(envoy: Envoy) -> list[Any]:
    found = json.loads(envoy.admin_get("listeners?format=json"))["listener_statuses"]
    return [
        (HERE, at["socket_address"]["port_value"]) if "socket_address" in at else at["pipe"]["path"]
        for at in (each["local_address"] for each in found)
    ]


def requests_naming(name: str) -> Iterator[bytes]:
    """Yields requests with the name in every field from which Envoy might select a cluster."""
    selectors = "".join(f"{header}: {name}\r\n" for header in SELECTORS)
    for head in (
        *(f"GET / HTTP/1.1\r\nhost: {it}\r\n" for it in (name, name.upper(), f"{name}.")),
        f"GET / HTTP/1.1\r\nhost: {name}:80\r\n",
        f"GET / HTTP/1.1\r\nhost: {name}.lb.kvstore.local\r\n",
        f"GET http://{name}/ HTTP/1.1\r\nhost: payment\r\n",
        f"GET http://{name}/ HTTP/1.0\r\n",
        f"GET / HTTP/1.1\r\nhost: payment\r\nhost: {name}\r\n",
        f"GET / HTTP/1.1\r\nhost: payment\r\n{selectors}",
        f"GET / HTTP/1.1\r\nhost: {name}\r\nconnection: upgrade\r\nupgrade: websocket\r\n",
        f"POST / HTTP/1.1\r\nhost: {name}\r\ncontent-type: application/grpc\r\n",
        f"CONNECT {name} HTTP/1.1\r\nhost: {name}\r\n",
    ):
        yield f"{head}\r\n".encode()
    hello = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=name).do_handshake()
    yield hello.read() + b"\r\n\r\n"


def send(address: Any, request: bytes) -> None:
    """Returns when the response begins or the connection is closed."""
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as client:
        client.settimeout(20)
        client.connect(address)
        with suppress(ConnectionError):
            client.sendall(request)
            client.recv(1)


@pytest.mark.parametrize(("kind", "count"), [("sidecar", 5), ("transparent", 5), ("gateway", 1)])
def test_no_listener_routes_to_a_static_cluster(
    site: Site, kind: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    envoy = site.start(kind)
    monkeypatch.chdir(site.directory / kind)  # socket paths are relative
    clusters, addresses = static_clusters(envoy), listeners(envoy)
    assert {"discovery", "issuers", "tracing"} <= set(clusters)
    assert all(name in INTERNAL_CLUSTERS or "|" in name for name in clusters)
    assert len(addresses) == count
    before = {name: usage(envoy, name) for name in clusters}
    for address in addresses:
        for name in clusters:
            for request in requests_naming(name):
                send(address, request)
    assert {name: usage(envoy, name) for name in clusters} == before
    assert site.program.requests
    assert site.discovery.nacks == []


def test_a_service_may_have_the_name_of_an_internal_cluster(site: Site) -> None:
    envoy = site.start("transparent")
    for name in SERVICES:
        response = http_request(site.proxy, f"http://{name}/")
        assert (name, response.status, response.program) == (name, 200, "service")
        assert response.payload["headers"]["host"] == name
    # Listeners reject connections by sending them to these clusters, which must stay missing.
    clusters = json.loads(envoy.admin_get("clusters?format=json"))["cluster_statuses"]
    assert not {"nobody", "nowhere"} & {each["name"] for each in clusters}


def test_the_agent_protects_its_clusters_from_the_routes_of_an_older_member(site: Site) -> None:
    site.discovery.publish(OlderMember(Policies(()), site.services))
    envoy = site.start("sidecar")
    for name in static_clusters(envoy):
        before = usage(envoy, name)
        for headers in ({}, {"x-forwarded-proto": ""}, {"connection": "x-forwarded-proto"}):
            response = http_request(site.proxy, f"http://{name}/", {"te": "trailers", **headers})
            assert response.status in (400, 403, 404), (name, headers, response)
        assert "reserved" in http_request(site.proxy, f"http://{name}/").text
        assert usage(envoy, name) != before, "the request has selected the cluster"
    assert site.collector.requests == []
