"""The mesh's documents as values. All other parts of the mesh work with these.

A `Document` is one of Istio's documents, read and checked. Its `spec` is one of these:

| kind | spec | it counts at | module |
|---|---|---|---|
| VirtualService | `VirtualService` | callers, gateways | `routing` |
| DestinationRule | `DestinationRule` | callers | `traffic` |
| ServiceEntry | `ServiceEntry` | callers | `entries` |
| WorkloadEntry | `Endpoint` | callers | `entries` |
| Service (Kubernetes) | `KubernetesService` | callers | `entries` |
| EndpointSlice (Kubernetes) | `EndpointSlice` | callers | `endpoint_slices` |
| PeerAuthentication | `PeerAuthentication` | instances that are called | `access` |
| AuthorizationPolicy | `AuthorizationPolicy` | instances that are called | `access` |
| RequestAuthentication | `RequestAuthentication` | instances that are called | `access` |
| Gateway | `Gateway` | gateways | `gateway` |
| Sidecar | `OutsideCalls` | callers | `outside` |
| IstioOperator | `MeshSettings` | everywhere | `settings` |

Those of Kubernetes' Gateway API are in `gateway_api.values`.

All specs follow these rules:

- A field has Istio's name in Python's spelling: `perTryTimeout` is `per_try_timeout_ms`.
- Durations are milliseconds. Shares are millionths or, where Istio has whole ones, percent.
- If Istio assumes something where nothing is written, the field has it as its default, so that no
  other module needs to know it. 0, "" and () mean "none" unless a field says otherwise.
- Hosts have their full names (`names.Host`), old names of fields are replaced, and documents with
  mistakes are refused. So a module that translates a spec need not check it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

from kvstore.mesh.access import AuthorizationPolicy, PeerAuthentication, RequestAuthentication
from kvstore.mesh.endpoint_slices import EndpointSlice
from kvstore.mesh.entries import Endpoint, KubernetesService, ServiceEntry
from kvstore.mesh.gateway import Gateway
from kvstore.mesh.gateway_api.values import (
    BackendTlsPolicy,
    GatewayClass,
    KubernetesGateway,
    ListenerSet,
    Namespace,
    ReferenceGrant,
    Route,
)
from kvstore.mesh.names import DocumentName, document_key
from kvstore.mesh.outside import OutsideCalls
from kvstore.mesh.routing import VirtualService
from kvstore.mesh.settings import MeshSettings
from kvstore.mesh.traffic import DestinationRule

__all__ = (
    "LATER_KINDS",
    "AnyDocument",
    "Document",
    "Kind",
    "Remark",
    "Spec",
    "SpecT",
    "by_age",
    "of_kind",
    "told_apart",
)


class Kind(StrEnum):
    """The kinds of documents, as the field `kind` names them."""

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
    """The Gateway API's `kind: Gateway`. Another name keeps it apart from Istio's, also in the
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
    """It belongs to no namespace, and is stored in the one that it describes."""


LATER_KINDS: Final = frozenset((Kind.NAMESPACE, Kind.ENDPOINT_SLICE))
"""Kinds that existing roles may have no permission for, since roles grant one prefix per kind.
Requests for all kinds omit the unreadable ones of these instead of failing."""


Spec: TypeAlias = (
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
    | OutsideCalls
    | MeshSettings
    | KubernetesGateway
    | Route
    | ListenerSet
    | GatewayClass
    | ReferenceGrant
    | BackendTlsPolicy
    | Namespace
)
SpecT = TypeVar("SpecT", bound=Spec, covariant=True)


class Remark(NamedTuple):
    """A warning about one document."""

    field: str
    """`spec.http[0].fault`; empty if it is about the whole document."""
    text: str


_UNSTORED: Final = 2**63


@dataclass(frozen=True, slots=True)
class Document(Generic[SpecT]):
    """One document."""

    kind: Kind
    name: DocumentName
    spec: SpecT
    written: Mapping[str, Any]
    """The document as it was written and is stored, in the types of JSON and with Istio's names of
    fields."""
    created: int = 0
    """The revision that created its key. If two documents want the same, the older one counts. 0
    means that it is not stored yet, so it is the youngest."""
    guessed: frozenset[str] = frozenset()
    """Hosts with one dot that were taken for `service.namespace`. If a ServiceEntry names one of
    them, that was wrong, and `policies.Policies` corrects it."""
    remarks: tuple[Remark, ...] = field(default=(), compare=False)
    """Warnings about parts that are allowed, but probably not meant."""
    lines: Mapping[str, int] = field(default_factory=dict, compare=False)
    """The line of each field in the file; empty if the document comes from the store."""
    parts: tuple[Document[Any], ...] = field(default=(), compare=False)
    """The documents that people wrote, if this one was made of them."""

    @property
    def key(self) -> bytes:
        """The key under which it is stored."""
        return document_key(self.kind, self.name)

    @property
    def age(self) -> tuple[int, str, str]:
        """Sorts documents by their age, the oldest first."""
        return (self.created or _UNSTORED, self.name.name, self.name.namespace)

    def __str__(self) -> str:
        return ", ".join(map(str, self.parts)) or f"{self.kind} {self.name}"


AnyDocument: TypeAlias = Document[Spec]


def told_apart(document: AnyDocument, other: AnyDocument) -> str:
    """Returns the name of a document, with its kind if the other one may be of another kind."""
    return str(document if document.parts or other.parts else document.name)


def by_age(documents: Iterable[Document[SpecT]]) -> list[Document[SpecT]]:
    """Returns the documents with the oldest first."""
    return sorted(documents, key=lambda document: document.age)


def of_kind(documents: Iterable[AnyDocument], spec: type[SpecT]) -> list[Document[SpecT]]:
    """Returns the documents whose spec has a type, such as `VirtualService`."""
    found: list[Any] = [each for each in documents if isinstance(each.spec, spec)]
    return found
