"""The workloads that generated policies apply to, and the resources that never change."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.support.policies.model import Listener, Resource

__all__ = (
    "DETECTING",
    "GATEWAY_API_HOSTS",
    "GATEWAY_IDENTITY",
    "ISTIO_HOST",
    "PROVIDERS",
    "UNREACHABLE",
    "Layout",
    "host_of",
    "name_of",
    "resource",
)

ISTIO_HOST = "shop.example.com"
GATEWAY_API_HOSTS = {"public": "api.example.com", "partner": "partner.example.com"}
"""Two Gateways of the Gateway API share one port."""
DETECTING = "ledger"
"""The HTTP port of this service declares no protocol, so its sidecar detects it."""
GATEWAY_IDENTITY = "cluster.local/ns/edge/sa/gateway"
PROVIDERS = {"a-http": "Http", "b-grpc": "Grpc", "c-http": "Http", "d-grpc": "Grpc"}
UNREACHABLE = "e-down"
"""A provider without instances."""

_NAMESPACES = {"payment": "shop", "ledger": "bank"}
_API_GROUPS = {
    "IstioOperator": "install.istio.io/v1alpha1",
    "VirtualService": "networking.istio.io/v1",
    "DestinationRule": "networking.istio.io/v1",
    "Gateway": "networking.istio.io/v1",
}


def resource(kind: str, namespace: str, name: str, spec: Any, api: str = "") -> Resource:
    return {
        "apiVersion": api or _API_GROUPS.get(kind, "security.istio.io/v1"),
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": spec,
    }


def name_of(manifest: Resource) -> tuple[str, str, str]:
    return manifest["kind"], manifest["metadata"]["name"], manifest["metadata"]["namespace"]


def host_of(service: str) -> str:
    return f"{service}.{_NAMESPACES.get(service, 'edge')}.svc.cluster.local"


@dataclass(frozen=True)
class Layout:
    """Two services with sidecars and a gateway. `catalog` is a backend without a sidecar.

    A seed generates the same policies in every run, apart from these port numbers.
    """

    http: int
    tcp: int
    """The ports of the applications behind both sidecars."""
    gateway_http: int
    gateway_tcp: int
    gateway_api: int

    @property
    def listeners(self) -> dict[str, Listener]:
        payment = Listener("shop", "payment", {"app": "payment", "version": "v1"}, self.http)
        ledger = Listener("bank", "ledger", {"app": "ledger", "version": "v1"}, self.http)
        labels = {"app": "gateway", "istio": "ingressgateway"}
        gateway = Listener("edge", "gateway", labels, self.gateway_http, is_gateway=True)
        return {
            "payment": payment,
            "payment-tcp": payment._replace(port=self.tcp, is_http=False),
            "ledger": ledger,
            "ledger-tcp": ledger._replace(port=self.tcp, is_http=False),
            "gateway": gateway,
            "gateway-tcp": gateway._replace(port=self.gateway_tcp, is_http=False),
            **{it: gateway._replace(port=self.gateway_api, gateway=it) for it in GATEWAY_API_HOSTS},
        }

    def fixed_resources(self) -> list[Resource]:
        servers = [
            {"port": {"number": port, "name": name.lower(), "protocol": name}, "hosts": ["*"]}
            for name, port in (("HTTP", self.gateway_http), ("TCP", self.gateway_tcp))
        ]
        selector = {"istio": "ingressgateway"}
        to_tcp = {"destination": {"host": host_of("catalog"), "port": {"number": self.tcp}}}
        tcp = {"hosts": ["tcp.example.com"], "gateways": ["web"], "tcp": [{"route": [to_tcp]}]}
        # A pooled connection would keep the sidecar's listener settings of an earlier seed.
        unpooled = {"connectionPool": {"http": {"maxRequestsPerConnection": 1}}}
        found = [
            resource("Gateway", "edge", "web", {"selector": selector, "servers": servers}),
            resource("VirtualService", "edge", "tcp", tcp),
        ]
        for name in _NAMESPACES:
            rule = {"host": host_of(name), "trafficPolicy": unpooled}
            found.append(resource("DestinationRule", "edge", name, rule))
        api = "gateway.networking.k8s.io/v1"
        for name, host in GATEWAY_API_HOSTS.items():
            listener = {"name": "a", "port": self.gateway_api, "protocol": "HTTP", "hostname": host}
            gateway = {"gatewayClassName": "istio", "listeners": [listener]}
            rules = [{"backendRefs": [{"name": "catalog", "port": self.http}]}]
            route = {"parentRefs": [{"name": name}], "rules": rules}
            found.append(resource("Gateway", "edge", name, gateway, api))
            found.append(resource("HTTPRoute", "edge", name, route, api))
        return found
