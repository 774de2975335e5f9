"""Tests that sidecars and proxyless gRPC clients apply Gateway API routes whose parent is a
Service."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance
from tests.support.mesh.envoys import Envoy, XdsServer
from tests.support.mesh.gateway_api import document, header, manifest, path, route, rule
from tests.support.mesh.grpc_apps import ProxylessClient, Shop
from tests.support.mesh.samples import services
from tests.support.mesh.web_backends import (
    BackendResponse,
    EchoBackend,
    http_request,
    http_requests,
)
from tests.support.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(120)]

VERSIONS = ("v1", "v2")


class MeshSetup:
    """Sidecars for `order` and for a client in another namespace, plus HTTP and gRPC backends."""

    def __init__(self, directory: Path) -> None:
        self.backends = {each: EchoBackend(each) for each in VERSIONS}
        self.shops = {each: Shop(each) for each in VERSIONS}
        grpc_ports = {name: {"grpc": each.port} for name, each in self.shops.items()}
        ports = {
            "web": {name: {"main": each.server_port} for name, each in self.backends.items()},
            **dict.fromkeys(("calls", *map(str.lower, CANARIES)), grpc_ports),
        }
        self.services = services(
            *(
                Instance("shop", service, name, "127.0.0.1", instance_ports, version=name)
                for service, by_version in ports.items()
                for name, instance_ports in by_version.items()
            )
        )
        self.discovery = XdsServer(Translation(Policies([]), self.services))
        self.ports = dict(zip((8080, 9090), free_ports(2), strict=True))
        self.sidecars = [
            self._sidecar(directory, "shop/order/1", 1),
            self._sidecar(directory, "far/guest/1", 2),
        ]

    def _sidecar(self, directory: Path, node: str, at: int) -> Envoy:
        calls = {
            f"web.shop:{port}": {"port": port, "listen": [f"127.3.{at}.1:{listen}"]}
            for port, listen in self.ports.items()
        }
        folder = directory / str(at)
        folder.mkdir()
        return Envoy(folder, self.discovery, {"calls": calls}, node)

    def publish(self, *documents: dict[str, Any]) -> None:
        self.discovery.publish(self.translation(documents))
        assert self.discovery.nacks == []

    def translation(self, documents: Iterable[dict[str, Any]]) -> Translation:
        found = read(manifest(documents), "documents.yaml", Scope("shop"))
        assert not found.errors, "\n".join(map(str, found.errors))
        return Translation(Policies(found.resources), self.services)

    def address(self, *, guest: bool = False, port: int = 8080) -> tuple[str, int]:
        return f"127.3.{2 if guest else 1}.1", self.ports[port]

    def request(
        self, url: str = "/", *, guest: bool = False, port: int = 8080, **headers: str
    ) -> BackendResponse:
        """Sends a request to `web` from `order`, or from the client in the other namespace."""
        return http_request(self.address(guest=guest, port=port), url, headers)

    def stop(self) -> None:
        for each in self.sidecars:
            each.stop()
        self.discovery.stop()
        for each in (*self.backends.values(), *self.shops.values()):
            each.stop()


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshSetup]:
    found = MeshSetup(tmp_path_factory.mktemp("mesh"))
    yield found
    found.stop()


@pytest.fixture(scope="module")
def grpc_discovery(env: MeshSetup) -> Iterator[XdsServer]:
    """Serves each canary on a gRPC service named after its kind, and missing backends on
    `calls`."""
    rules = rule({"calls": 1, "misspelt": 1}), rule("misspelt", header(**{"x-user": "b"}))
    documents = [route("a", *rules, kind="GRPCRoute", parentRefs=to_service("calls"))]
    for kind, canary in CANARIES.items():
        documents += canary(kind.lower())
    discovery = XdsServer(env.translation(documents))
    yield discovery
    discovery.stop()


@pytest.fixture(scope="module")
def caller(grpc_discovery: XdsServer) -> Iterator[ProxylessClient]:
    client = ProxylessClient(grpc_discovery.port)
    yield client
    client.stop()


def to_service(name: str, namespace: str = "shop", **more: Any) -> list[dict[str, Any]]:
    return [{"group": "", "kind": "Service", "name": name, "namespace": namespace, **more}]


def versions(service: str) -> list[dict[str, Any]]:
    """Returns a Service for each version."""
    return [
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": f"{service}-{version}"},
            "spec": {"selector": {"app": service, "version": version}, "ports": [{"port": 8080}]},
        }
        for version in VERSIONS
    ]


def as_virtual_service(service: str) -> list[dict[str, Any]]:
    targets = {name: {"destination": {"host": f"{service}-{name}"}} for name in VERSIONS}
    return [
        *versions(service),
        {
            "apiVersion": "networking.istio.io/v1",
            "kind": "VirtualService",
            "metadata": {"name": service},
            "spec": {
                "hosts": [service],
                "http": [
                    {"match": [{"headers": {"x-user": {"exact": "b"}}}], "route": [targets["v2"]]},
                    {"route": [{**targets["v1"], "weight": 90}, {**targets["v2"], "weight": 10}]},
                ],
            },
        },
    ]


def as_route(service: str, kind: str = "HTTPRoute") -> list[dict[str, Any]]:
    new = rule(f"{service}-v2", header(**{"x-user": "b"}))
    rest = rule({f"{service}-v1": 90, f"{service}-v2": 10})
    return [
        *versions(service),
        route(service, rest, new, kind=kind, parentRefs=to_service(service)),
    ]


CANARIES = {
    "VirtualService": as_virtual_service,
    "HTTPRoute": as_route,
    "GRPCRoute": lambda service: as_route(service, "GRPCRoute"),
}


@pytest.mark.parametrize("kind", CANARIES)
def test_canary_with_istio_and_gateway_api_resources(
    env: MeshSetup, grpc_discovery: XdsServer, caller: ProxylessClient, kind: str
) -> None:
    env.publish(*CANARIES[kind]("web"))
    requests = Counter(each.program for each in http_requests(130, env.address()))
    assert {env.request(**{"x-user": "b"}).program for _ in range(10)} == {"v2"}
    calls = Counter(caller.call(kind.lower(), 130))
    assert set(caller.call(kind.lower(), 10, x_user="b")) == {"v2"}
    assert grpc_discovery.nacks == []
    for found in (requests, calls):
        assert found["v1"] + found["v2"] == 130, found
        assert 1 <= found["v2"] <= 33, "10% is outside this range once in a million runs"


def test_paths_and_ports(env: MeshSetup) -> None:
    env.publish(
        *versions("web"),
        route(
            "a",
            rule("web-v1", path("/v1", "Exact")),
            rule("web-v2", path("/v2")),
            parentRefs=to_service("web", port=8080),
        ),
    )
    assert env.request("/v1").program == "v1"
    assert env.request("/v2/more").program == "v2"
    assert env.request("/v2more").status == 404
    assert env.request("/v2more", port=9090).status == 200


def test_tcp_route_applies_to_http_requests(env: MeshSetup) -> None:
    env.publish(
        *versions("web"), route("a", rule("web-v2"), kind="TCPRoute", parentRefs=to_service("web"))
    )
    assert {env.request().program for _ in range(10)} == {"v2"}


def test_consumer_route_applies_only_to_its_namespace(env: MeshSetup) -> None:
    marked = [{"type": "ResponseHeaderModifier"}]
    own, theirs = (
        [{**marked[0], "responseHeaderModifier": {"set": [{"name": "x-by", "value": by}]}}]
        for by in ("shop", "far")
    )
    guest = document(
        "HTTPRoute",
        "web",
        "far",
        parentRefs=to_service("web"),
        rules=[
            {"backendRefs": [{"name": "web", "namespace": "shop", "port": 8080}], "filters": theirs}
        ],
    )
    env.publish(guest)
    assert env.request(guest=True).headers["x-by"] == "far"
    assert "x-by" not in env.request().headers
    env.publish(route("web", rule("web", filters=own), parentRefs=to_service("web")), guest)
    assert env.request(guest=True).headers["x-by"] == "far"
    assert env.request().headers["x-by"] == "shop"


def test_a_missing_backend_fails_its_share(
    env: MeshSetup, grpc_discovery: XdsServer, caller: ProxylessClient
) -> None:
    env.publish(route("a", rule({"web": 1, "misspelt": 1}), parentRefs=to_service("web")))
    assert {each.status for each in http_requests(40, env.address())} == {200, 500}
    assert set(caller.call("calls", 40)) - set(VERSIONS) == {"UNAVAILABLE"}
    assert caller.call("calls", x_user="b") == ["UNAVAILABLE"]
    assert grpc_discovery.nacks == []
