"""Models of the Gateway API resources. The conventions of `kvstore.extensions.mesh.resources.model`
apply.

A route rule is already in VirtualService form except for its backends, whose validity depends on
the route's parent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.resources.common_types import ONE_MILLION, Labels, Protocol
from kvstore.extensions.mesh.resources.gateway import (
    NO_ANNOTATIONS,
    GatewayAnnotations,
    ServerTls,
    ServerTlsMode,
)
from kvstore.extensions.mesh.resources.routing import HttpMatch, HttpRoute, Target
from kvstore.extensions.mesh.resources.traffic import ClientTls
from kvstore.extensions.mesh.schema.fields import Field, ListOf, Message
from kvstore.extensions.mesh.schema.scalars import TEXT

GROUP: Final = "gateway.networking.k8s.io"
"""The API group of these resources."""
NAMESPACE_LABEL: Final = "kubernetes.io/metadata.name"
"""Kubernetes gives this label to each namespace, with its name. No resource can override it."""


class Referent(NamedTuple):
    """The target of an object reference."""

    group: str
    """Empty for the Kubernetes core group."""
    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    def kind_error(self, *core_kinds: str) -> str:
        """Returns an error message unless it is one of these kinds of the core group."""
        if not self.group and self.kind in core_kinds:
            return ""
        kind = ".".join(filter(None, (self.kind, self.group)))
        return f'unsupported kind {kind:.120}: use {" or ".join(core_kinds)}, with group ""'


class Parent(NamedTuple):
    """A route's parent reference."""

    to: Referent
    section: str = ""
    """The name of a listener or service port. Empty means all."""
    port: int = 0
    """0 means all."""
    host: Host | None = None
    """The mesh host name, if the parent is a Service."""


class Backend(NamedTuple):
    """A backend of a rule."""

    to: Referent
    target: Target
    problem: str = ""
    """The error message if its kind is unsupported."""


class MirrorTo(NamedTuple):
    """A backend that receives mirrored requests."""

    backend: Backend
    per_million: int = ONE_MILLION


class RankedMatch(NamedTuple):
    """A request match with its specificity."""

    match: HttpMatch
    rank: tuple[int, ...] = ()
    """The lowest rank takes precedence, across all rules and routes."""


_EMPTY_ROUTE: Final = HttpRoute()


@dataclass(frozen=True, slots=True)
class Rule:
    """A route rule."""

    http: HttpRoute = _EMPTY_ROUTE
    """All settings except `match`, `route` and `mirrors`. Empty for TCP, TLS and UDP rules."""
    matches: tuple[RankedMatch, ...] = ()
    """Any of these must match."""
    backends: tuple[Backend, ...] = ()
    mirrors: tuple[MirrorTo, ...] = ()
    has_extension: bool = False
    """Whether it has an ExtensionRef filter. An invalid backend then replaces its own."""


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTPRoute, GRPCRoute, TLSRoute, TCPRoute or UDPRoute."""

    parents: tuple[Parent, ...] = ()
    hostnames: tuple[str, ...] = ()
    """`shop.example.com` or `*.example.com`. Empty uses the listener's hostname."""
    rules: tuple[Rule, ...] = ()
    annotations: GatewayAnnotations = NO_ANNOTATIONS


class From(StrEnum):
    """The namespaces from which resources may attach."""

    ALL = "All"
    SAME = "Same"
    SELECTOR = "Selector"
    NONE = "None"


@dataclass(frozen=True, slots=True)
class Namespace:
    """A Namespace resource."""

    labels: Labels = field(default_factory=dict)


KUBERNETES_NAMESPACE: Final = Message(
    "Namespace",
    "The Kubernetes `Namespace` (`apiVersion: v1`). A Gateway's [namespace "
    "selectors](gateway-api.md#namespace-selectors) match its `metadata.labels`. It does not "
    "create the namespace in the registry (`kvstore service namespace create`), and deleting it "
    "removes only the labels.",
    lambda finalizers=(): Namespace(),
    (Field("finalizers", ListOf(TEXT), "stored; Kubernetes adds it to every Namespace"),),
)


class Expression(NamedTuple):
    """One requirement of a label selector."""

    is_in: bool
    """False negates the requirement, so a namespace without the label matches."""
    values: tuple[str, ...]
    """The label must have one of these values. If there are none, it only has to exist."""
    key: str = NAMESPACE_LABEL

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Whether the labels meet the requirement."""
        found = self.key in labels and (not self.values or labels[self.key] in self.values)
        return found is self.is_in


class Namespaces(NamedTuple):
    """A selection of the namespaces from which resources may attach."""

    how: From = From.SAME
    expressions: tuple[Expression, ...] = ()
    """For `SELECTOR`, the requirements that must all be met."""

    def includes(self, namespace: str, own: str, labels: Labels | None = None) -> bool:
        """Whether a namespace is among them. `own` is the namespace of the listener or Gateway, and
        `labels` are those of the Namespace resource for `namespace`."""
        match self.how:
            case From.ALL:
                return True
            case From.SAME:
                return namespace == own
            case From.SELECTOR:
                labels = {**(labels or {}), NAMESPACE_LABEL: namespace}
                return all(each.matches(labels) for each in self.expressions)
            case From.NONE:
                return False


SAME: Final = Namespaces()
NO_NAMESPACES: Final = Namespaces(From.NONE)


@dataclass(frozen=True, slots=True)
class Listener:
    """A port and hostname of a Gateway."""

    name: str
    port: int
    protocol: Protocol
    hostname: str = ""
    """Empty means every host."""
    tls: ServerTls | None = None
    """The TLS settings. Their `credential_names` are also in `certificates`."""
    certificates: tuple[Referent, ...] = ()
    """The secrets, which may need a ReferenceGrant."""
    namespaces: Namespaces = SAME
    kinds: tuple[str, ...] = ()
    """The route kinds that may attach."""
    invalid_kinds: tuple[str, ...] = ()
    """The kinds in `allowedRoutes` that its protocol cannot carry."""
    unsupported_protocol: str = ""
    """The protocol as written, if gateways do not support it. `protocol` is meaningless then."""

    def references(self) -> Iterator[tuple[Referent, bool]]:
        """Yields each of `certificates`, and whether it is the CA bundle for clients."""
        own = len(self.tls.credential_names) if self.tls else 0
        return ((each, at >= own) for at, each in enumerate(self.certificates))


type Listeners = tuple[Listener, ...]


class ClientValidation(NamedTuple):
    """The certificates that a Gateway requires of clients on HTTPS listeners."""

    authorities: tuple[Referent, ...] = ()
    are_needed: bool = True

    def applied_to(self, listener: Listener) -> Listener:
        """Returns the listener with this validation, if it terminates HTTPS."""
        tls = listener.tls
        if not self.authorities or tls is None or listener.protocol is not Protocol.HTTPS:
            return listener
        (authority,) = self.authorities
        checked = replace(
            tls,
            mode=ServerTlsMode.MUTUAL if self.are_needed else ServerTlsMode.OPTIONAL_MUTUAL,
            ca_cert_credential_name=authority.name,
            ca_namespace=authority.namespace,
            insecure_skip_verify=not self.are_needed,
        )
        return replace(listener, tls=checked, certificates=(*listener.certificates, authority))


NO_VALIDATION: Final = ClientValidation()


@dataclass(frozen=True, slots=True)
class KubernetesGateway:
    """A Gateway of the Gateway API. Istio's is
    `kvstore.extensions.mesh.resources.gateway.Gateway`."""

    listeners: Listeners
    class_name: str = ""
    selector: Labels = field(default_factory=dict)
    """The labels of the gateways that serve it. Empty means all gateways."""
    allowed_listeners: Namespaces = NO_NAMESPACES
    """The namespaces whose ListenerSets may add listeners."""
    client_certificate: Referent | None = None
    """The certificate that its gateways present to backends. The kind has not been checked."""
    addresses: tuple[tuple[str, str], ...] = ()
    """The type and value of each requested address. An empty value means any."""
    parameters: Referent | None = None
    """`infrastructure.parametersRef`, which is reported as invalid."""
    validation: ClientValidation = NO_VALIDATION
    validation_by_port: Mapping[int, ClientValidation] = field(default_factory=dict)
    """`tls.frontend`. It is already part of `listeners`, and also applies to ListenerSets."""


@dataclass(frozen=True, slots=True)
class ListenerSet:
    """Additional listeners for a Gateway."""

    parent: Referent
    listeners: Listeners


class GatewayClass(NamedTuple):
    """A GatewayClass. Every gateway serves every class, regardless of the controller."""

    controller: str
    parameters: Referent | None = None
    """`parametersRef`, which is reported as invalid."""


class Grantee(NamedTuple):
    """The kind and namespace of referring resources."""

    group: str
    kind: str
    namespace: str


class ReferenceGrant(NamedTuple):
    """A grant that allows resources in other namespaces to refer to objects in its namespace."""

    grantees: tuple[Grantee, ...]
    to: tuple[tuple[str, str, str], ...]
    """Group, kind and name. An empty name means all."""


@dataclass(frozen=True, slots=True)
class BackendTlsPolicy:
    """TLS settings for connections from gateways to backends."""

    targets: tuple[Parent, ...]
    """The target Services. A `section` is a port name."""
    tls: ClientTls
    authorities: tuple[Referent, ...] = ()
    """The `caCertificateRefs`. Their kinds have not been checked."""
