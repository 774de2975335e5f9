"""Builds test resources from a kind and a YAML fragment."""

from __future__ import annotations

from kvstore.extensions.mesh.manifests.parser import ParseResult, read
from kvstore.extensions.mesh.names import DOMAIN, Scope
from kvstore.extensions.mesh.resources.model import AnyResource

GROUPS = {
    "PeerAuthentication": "security.istio.io/v1",
    "AuthorizationPolicy": "security.istio.io/v1",
    "RequestAuthentication": "security.istio.io/v1",
    "Service": "v1",
    "IstioOperator": "install.istio.io/v1alpha1",
}
SHORT = {
    "vs": "VirtualService",
    "dr": "DestinationRule",
    "se": "ServiceEntry",
    "we": "WorkloadEntry",
    "pa": "PeerAuthentication",
    "ap": "AuthorizationPolicy",
    "ra": "RequestAuthentication",
    "gw": "Gateway",
    "svc": "Service",
    "iop": "IstioOperator",
}


def reading(
    kind: str, spec: str, name: str = "a", namespace: str = "shop", domain: str = DOMAIN
) -> ParseResult:
    """Parses one resource. `kind` may be a short name, and `spec` contains the lines below
    `spec:`."""
    kind = SHORT[kind]
    version = GROUPS.get(kind, "networking.istio.io/v1")
    lines = "\n".join(f"  {line}" for line in spec.strip("\n").split("\n"))
    head = f"apiVersion: {version}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec:\n"
    return read(head + lines + "\n", "f.yaml", Scope(namespace, domain))


def document(
    kind: str,
    spec: str,
    name: str = "a",
    namespace: str = "shop",
    created: int = 0,
    domain: str = DOMAIN,
) -> AnyResource:
    """Returns a valid resource."""
    from dataclasses import replace

    found = reading(kind, spec, name, namespace, domain)
    assert not found.errors, "\n".join(map(str, found.errors))
    return replace(found.resources[0], created=created)


def grant(namespace: str, kind: str, grantee: str, service: str = "") -> AnyResource:
    """Returns a ReferenceGrant for Istio resources: to a service, or else to the namespace."""
    to = f"kind: Service, name: {service}" if service else "kind: Namespace"
    text = f"""
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {{name: {grantee}-{kind}}}
spec:
  from: [{{group: networking.istio.io, kind: {SHORT[kind]}, namespace: {grantee}}}]
  to: [{{group: "", {to}}}]
"""
    (found,) = read(text, "grant.yaml", Scope(namespace)).resources
    return found


def route(fields: str) -> str:
    """Returns a VirtualService spec with one route to payment that has these additional fields."""
    target = "route: [{destination: {host: payment}}]"
    return f"hosts: [payment]\nhttp: [{{{target}, {fields}}}]"
