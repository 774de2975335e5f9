"""The model of mesh resources, shared by the rest of the package.

A `MeshResource` is a parsed and validated resource. Its `spec` is one of these types:

| kind | spec | applied at | module |
|---|---|---|---|
| VirtualService | `VirtualService` | callers, gateways | `routing` |
| DestinationRule | `DestinationRule` | callers | `traffic` |
| ServiceEntry | `ServiceEntry` | callers | `registry_entries` |
| WorkloadEntry | `Endpoint` | callers | `registry_entries` |
| Service (Kubernetes) | `KubernetesService` | callers | `registry_entries` |
| EndpointSlice (Kubernetes) | `EndpointSlice` | callers | `endpoint_slices` |
| PeerAuthentication | `PeerAuthentication` | destinations | `access` |
| AuthorizationPolicy | `AuthorizationPolicy` | destinations | `access` |
| RequestAuthentication | `RequestAuthentication` | destinations | `access` |
| Gateway | `Gateway` | gateways | `gateway` |
| Sidecar | `EgressPolicy` | callers | `egress_policy` |
| IstioOperator | `MeshSettings` | everywhere | `settings` |

The Gateway API types are in `gateway_api.values`.

All specs use these conventions:

- An attribute declares the manifest field that sets it; see `schema.fields`.
- Attributes have Istio's field names in snake case: `perTryTimeout` is `per_try_timeout_ms`.
- Durations are in milliseconds. Fractions are in parts per million, or in percent where Istio uses
  whole percentages.
- Attribute defaults are Istio's defaults, so no other module needs to know them. 0, "" and () mean
  "none" unless documented otherwise.
- Hosts are fully qualified (`names.Host`), deprecated fields are converted, and invalid resources
  are rejected. Code that translates a spec need not validate it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.values import (
    BackendTlsPolicy,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
    Namespace,
    ReferenceGrant,
    Route,
)
from kvstore.extensions.mesh.names import ResourceName, resource_key
from kvstore.extensions.mesh.resources.access import (
    AuthorizationPolicy,
    PeerAuthentication,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.egress_policy import EgressPolicy
from kvstore.extensions.mesh.resources.endpoint_slices import EndpointSlice
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.registry_entries import (
    Endpoint,
    KubernetesService,
    ServiceEntry,
)
from kvstore.extensions.mesh.resources.routing import VirtualService
from kvstore.extensions.mesh.resources.settings import MeshSettings
from kvstore.extensions.mesh.resources.traffic import DestinationRule


class Kind(StrEnum):
    """The resource kinds, by the value of their `kind` field."""

    VIRTUAL_SERVICE = "VirtualService"
    DESTINATION_RULE = "DestinationRule"
    SERVICE_ENTRY = "ServiceEntry"
    WORKLOAD_ENTRY = "WorkloadEntry"
    PEER_AUTHENTICATION = "PeerAuthentication"
    AUTHORIZATION_POLICY = "AuthorizationPolicy"
    REQUEST_AUTHENTICATION = "RequestAuthentication"
    GATEWAY = "Gateway"
    SERVICE = "Service"
    ENDPOINT_SLICE = "EndpointSlice"
    SIDECAR = "Sidecar"
    ISTIO_OPERATOR = "IstioOperator"
    KUBERNETES_GATEWAY = "KubernetesGateway"
    """The Gateway API's `kind: Gateway`, renamed to distinguish it from Istio's, also in the
    store."""
    HTTP_ROUTE = "HTTPRoute"
    GRPC_ROUTE = "GRPCRoute"
    TLS_ROUTE = "TLSRoute"
    TCP_ROUTE = "TCPRoute"
    UDP_ROUTE = "UDPRoute"
    LISTENER_SET = "ListenerSet"
    GATEWAY_CLASS = "GatewayClass"
    REFERENCE_GRANT = "ReferenceGrant"
    BACKEND_TLS_POLICY = "BackendTLSPolicy"
    NAMESPACE = "Namespace"
    """Cluster-scoped. It is stored in the namespace that it describes."""


LATER_KINDS: Final = frozenset((Kind.NAMESPACE, Kind.ENDPOINT_SLICE))
"""Kinds that existing roles may have no permission for, since roles grant one prefix per kind.
A manifest's resources of these kinds are skipped if the user lacks it."""


type Spec = (
    VirtualService
    | DestinationRule
    | ServiceEntry
    | Endpoint
    | PeerAuthentication
    | AuthorizationPolicy
    | RequestAuthentication
    | Gateway
    | KubernetesService
    | EndpointSlice
    | EgressPolicy
    | MeshSettings
    | KubernetesGateway
    | Route
    | ListenerSet
    | GatewayClass
    | ReferenceGrant
    | BackendTlsPolicy
    | Namespace
)


class Remark(NamedTuple):
    """A warning about one resource."""

    field: str
    """A path such as `spec.http[0].fault`, or empty for the whole resource."""
    text: str


_UNSTORED: Final = 2**63


@dataclass(frozen=True, slots=True)
class MeshResource[SpecT: Spec]:
    """A parsed and validated resource."""

    kind: Kind
    name: ResourceName
    spec: SpecT
    written: Mapping[str, Any]
    """The stored form: JSON types with Istio's field names."""
    created: int = 0
    """The create revision of its key. The older of two conflicting resources wins. 0 means not
    stored yet, which sorts as the newest."""
    guessed: frozenset[str] = frozenset()
    """Two-label hosts that were parsed as `service.namespace`. If a ServiceEntry declares one of
    them, `policies.Policies` parses the resource again."""
    remarks: tuple[Remark, ...] = field(default=(), compare=False)
    """Warnings about valid but probably unintended values."""
    lines: Mapping[str, int] = field(default_factory=dict, compare=False)
    """Line numbers by field path. Empty if the resource was read from the store."""
    parts: tuple[MeshResource[Any], ...] = field(default=(), compare=False)
    """The source resources, if this one was generated."""

    @property
    def key(self) -> bytes:
        """The key under which it is stored."""
        return resource_key(self.kind, self.name)

    @property
    def age(self) -> tuple[int, str, str]:
        """A sort key that puts the oldest resource first."""
        return (self.created or _UNSTORED, self.name.name, self.name.namespace)

    def __str__(self) -> str:
        return ", ".join(map(str, self.parts)) or f"{self.kind} {self.name}"


type AnyResource = MeshResource[Spec]


def qualified_name(resource: AnyResource, other: AnyResource) -> str:
    """Returns a resource's name, including its kind if `other` may be of another kind."""
    return str(resource if resource.parts or other.parts else resource.name)


def by_age[SpecT: Spec](resources: Iterable[MeshResource[SpecT]]) -> list[MeshResource[SpecT]]:
    """Returns the resources sorted oldest first."""
    return sorted(resources, key=lambda resource: resource.age)


def of_kind[SpecT: Spec](
    resources: Iterable[AnyResource], spec: type[SpecT]
) -> list[MeshResource[SpecT]]:
    """Returns the resources whose spec has the given type, such as `VirtualService`."""
    found: list[Any] = [each for each in resources if isinstance(each.spec, spec)]
    return found


def group_by_key[K, V](pairs: Iterable[tuple[K, V]]) -> dict[K, list[V]]:
    """Groups the values of (key, value) pairs, preserving the order of keys and of values."""
    groups: dict[K, list[V]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups
