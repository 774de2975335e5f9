"""Builders for Gateway API resources, and a gateway that serves them."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from kvstore.model.instances import Instance
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.gateways import Gateway
from tests.support.mesh.grpc_apps import Shop
from tests.support.mesh.web_backends import BackendResponse, EchoBackend, http_requests
from tests.support.ports import free_ports

__all__ = (
    "GatewayFixture",
    "admission",
    "document",
    "gateway",
    "header",
    "listener",
    "manifest",
    "outcome",
    "path",
    "query",
    "route",
    "rule",
)

NAMES = ("one", "two", "three", "away")


def document(kind: str, name: str, /, namespace: str = "shop", **spec: Any) -> dict[str, Any]:
    return {
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }


def admission(namespace: str, *teams: str) -> dict[str, Any]:
    """Builds the ReferenceGrant with which a namespace's gateways serve other namespaces' Gateways
    and routes."""
    kinds = (
        ("gateway.networking.k8s.io", "Gateway"),
        ("networking.istio.io", "Gateway"),
        ("networking.istio.io", "VirtualService"),
    )
    grantees = [
        {"group": group, "kind": kind, "namespace": team} for team in teams for group, kind in kinds
    ]
    spec = {"from": grantees, "to": [{"group": "", "kind": "Namespace"}]}
    return document("ReferenceGrant", "teams", namespace, **spec)


def listener(name: str = "http", hostname: str = "", port: int = 80, **more: Any) -> dict[str, Any]:
    fields = {"name": name, "port": port, "protocol": "HTTP", **more}
    return fields | ({"hostname": hostname} if hostname else {})


def gateway(*listeners: dict[str, Any], name: str = "edge", **more: Any) -> dict[str, Any]:
    fields = list(listeners or (listener(),))
    return document("Gateway", name, gatewayClassName="any", listeners=fields, **more)


def route(name: str, *rules: Any, kind: str = "HTTPRoute", **more: Any) -> dict[str, Any]:
    fields = {"parentRefs": [{"name": "edge"}], "rules": list(rules), **more}
    return document(kind, name, **fields)


def rule(to: Any, *matches: dict[str, Any], **more: Any) -> dict[str, Any]:
    """Builds a route rule. `to` is a service name or a mapping of service names to weights."""
    weights = {to: 1} if isinstance(to, str) else to
    refs = [{"name": name, "port": 8080, "weight": each} for name, each in weights.items()]
    return ({"matches": list(matches)} if matches else {}) | {"backendRefs": refs, **more}


def path(value: str, how: str = "PathPrefix", **more: Any) -> dict[str, Any]:
    return {"path": {"type": how, "value": value}, **more}


def header(**values: str) -> dict[str, Any]:
    return {"headers": [{"name": name, "value": value} for name, value in values.items()]}


def query(**values: str) -> dict[str, Any]:
    return {"queryParams": [{"name": name, "value": value} for name, value in values.items()]}


def manifest(documents: Iterable[dict[str, Any]]) -> str:
    return "\n---\n".join(map(json.dumps, documents))


class GatewayFixture:
    """A gateway in front of four applications. `away` is in another namespace."""

    def __init__(self, directory: Path) -> None:
        self.applications = {name: EchoBackend(name) for name in NAMES}
        self.shops = {name: Shop(name) for name in ("calls", "more")}
        self.authority = CertificateAuthority(directory / "authority")
        issued = self.authority.issue(hosts=["a.example.com"])
        self.secure = EchoBackend("secure", issued)
        (self.https_port,) = free_ports(1)
        """The port that terminates TLS, which resources refer to as 443."""
        files = {"certificate": str(issued.cert), "key": str(issued.key)}
        ports = {name: each.server_port for name, each in self.applications.items()}
        ports |= {name: each.port for name, each in self.shops.items()}
        ports["secure"] = self.secure.server_port
        listen = [{"at": f"127.0.0.1:{self.https_port}", **files}]
        away = Instance("far", "away", "1", "127.0.0.1", {"main": ports.pop("away")})
        self.gateway = Gateway(directory, {**ports, "away": [away]}, open=True, listen=listen)

    def publish(self, *documents: dict[str, Any]) -> None:
        self.gateway.discovery.publish(self.gateway.translation(manifest(documents)))
        assert self.gateway.discovery.nacks == []

    def request(self, line: str) -> BackendResponse:
        """Sends `POST shop.example.com/pay?x=1 color=blue`: method, host and path, headers."""
        method, url, *headers = line.split()
        host, slash, path = url.partition("/")
        named = dict(each.split("=", 1) for each in headers)
        return self.gateway.request(host, slash + path, method, **named)

    def outcomes(self, url: str, count: int) -> Counter[str | int]:
        """Requests a path `count` times, and counts each `outcome`."""
        at, headers = ("127.0.0.1", self.gateway.port), {"host": "any.example.com"}
        return Counter(map(outcome, http_requests(count, at, url, headers)))

    def reset(self) -> None:
        for each in self.applications.values():
            each.reset()

    def stop(self) -> None:
        self.gateway.stop()
        for each in (*self.applications.values(), *self.shops.values(), self.secure):
            each.stop()


def outcome(response: BackendResponse) -> str | int:
    """Returns the name of the application that responded, or the status if it is not 200."""
    return response.program if response.status == 200 else response.status
