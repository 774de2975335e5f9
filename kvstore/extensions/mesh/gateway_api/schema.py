"""The schemas of all Gateway API kinds, and their names in manifests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvstore.extensions.mesh.gateway_api.gateway_fields import KUBERNETES_GATEWAY, LISTENER_SET
from kvstore.extensions.mesh.gateway_api.grant_fields import (
    BACKEND_TLS_POLICY,
    GATEWAY_CLASS,
    REFERENCE_GRANT,
)
from kvstore.extensions.mesh.gateway_api.route_fields import (
    GRPC_ROUTE,
    HTTP_ROUTE,
    TCP_ROUTE,
    TLS_ROUTE,
    UDP_ROUTE,
)
from kvstore.extensions.mesh.gateway_api.values import GROUP
from kvstore.extensions.mesh.resources.model import Kind
from kvstore.extensions.mesh.schema.fields import Message

SCHEMA: Final[Mapping[Kind, Message]] = {
    Kind.KUBERNETES_GATEWAY: KUBERNETES_GATEWAY,
    Kind.HTTP_ROUTE: HTTP_ROUTE,
    Kind.GRPC_ROUTE: GRPC_ROUTE,
    Kind.TLS_ROUTE: TLS_ROUTE,
    Kind.TCP_ROUTE: TCP_ROUTE,
    Kind.UDP_ROUTE: UDP_ROUTE,
    Kind.LISTENER_SET: LISTENER_SET,
    Kind.GATEWAY_CLASS: GATEWAY_CLASS,
    Kind.REFERENCE_GRANT: REFERENCE_GRANT,
    Kind.BACKEND_TLS_POLICY: BACKEND_TLS_POLICY,
}
VERSIONS: Final = ("v1", "v1beta1", "v1alpha3", "v1alpha2")
"""Accepted versions. All are parsed alike and stored as v1."""
KINDS: Final[Mapping[str, str]] = {
    "XListenerSet": "no longer experimental; use ListenerSet (gateway.networking.k8s.io/v1)",
    "XBackendTrafficPolicy": "use a DestinationRule's trafficPolicy",
    "XMesh": "configure the mesh with member flags",
}
"""Unsupported Gateway API kinds, each with an alternative."""


def parse_kind(written: str, group: str) -> Kind | None:
    """Returns the kind for a manifest's `kind` and API group, or None if it is unknown."""
    if written == "Gateway" and group == GROUP:
        return Kind.KUBERNETES_GATEWAY
    own = (each for each in Kind if each is not Kind.KUBERNETES_GATEWAY)
    return next((each for each in own if each == written), None)


def title_of(kind: Kind) -> str:
    """Returns the value of the `kind` field for a kind."""
    return "Gateway" if kind is Kind.KUBERNETES_GATEWAY else str(kind)
