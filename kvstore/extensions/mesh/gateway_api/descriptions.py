"""Short human-readable descriptions of Gateway API resources."""

from __future__ import annotations

from kvstore.extensions.mesh.gateway_api.values import (
    BackendTlsPolicy,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
    ReferenceGrant,
    Route,
)
from kvstore.extensions.mesh.resources.model import Kind

AnySpec = KubernetesGateway | Route | ListenerSet | GatewayClass | ReferenceGrant | BackendTlsPolicy


def failure_of(kind: Kind, status: str) -> str:
    """Describes how traffic fails on a route of this kind. Only HTTP and gRPC have a status."""
    if kind is Kind.UDP_ROUTE:
        return "datagrams are dropped"
    if kind in (Kind.TCP_ROUTE, Kind.TLS_ROUTE):
        return "connections are closed"
    return f"requests get a {status}"


def subject_of(spec: AnySpec) -> str:
    """Returns the hosts, services or gateways to which a resource applies."""
    match spec:
        case KubernetesGateway() | ListenerSet():
            found = [each.hostname or "*" for each in spec.listeners]
        case Route():
            parents = [f"{each.to.name}.{each.to.namespace}" for each in spec.parents]
            found = [*spec.hostnames, *parents]
        case GatewayClass():
            found = [spec.controller]
        case ReferenceGrant():
            found = [f"{each.kind} in {each.namespace}" for each in spec.grantees]
        case BackendTlsPolicy():
            found = [f"{each.to.name}.{each.to.namespace}" for each in spec.targets]
    return ", ".join(dict.fromkeys(found))
