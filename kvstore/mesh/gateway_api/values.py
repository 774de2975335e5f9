"""The documents of the Gateway API as values. They follow the rules in `kvstore.mesh.model`.

A rule of a route is a route of a VirtualService already, but for its destinations: whether they may
get anything depends on what the route is attached to.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

from kvstore.mesh.gateway import NO_NOTES, EdgeNotes, ServerTls, ServerTlsMode
from kvstore.mesh.names import Host
from kvstore.mesh.routing import HttpMatch, HttpRoute, Target
from kvstore.mesh.shapes import EVERY_MILLIONTH, Labels, Protocol
from kvstore.mesh.traffic import ClientTls

__all__ = (
    "GROUP",
    "NAMESPACE_LABEL",
    "NOBODY",
    "SAME",
    "Backend",
    "BackendTlsPolicy",
    "ClientValidation",
    "Expression",
    "From",
    "GatewayClass",
    "Grantee",
    "KubernetesGateway",
    "Listener",
    "ListenerSet",
    "Listeners",
    "MirrorTo",
    "Namespace",
    "Namespaces",
    "Parent",
    "RankedMatch",
    "ReferenceGrant",
    "Referent",
    "Route",
    "Rule",
)

GROUP: Final = "gateway.networking.k8s.io"
"""The group of all these documents."""
NAMESPACE_LABEL: Final = "kubernetes.io/metadata.name"
"""Kubernetes gives this label to each namespace, with its name. No resource can override it."""


class Referent(NamedTuple):
    """An object that a document refers to."""

    group: str
    """Empty for Kubernetes' own kinds."""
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
    """The object to which a route wants to be attached."""

    to: Referent
    section: str = ""
    """The name of a listener, or of a service's port. Empty means all."""
    port: int = 0
    """0 means all."""
    host: Host | None = None
    """The host that callers inside name, if it is a Service."""


class Backend(NamedTuple):
    """A destination of a rule."""

    to: Referent
    target: Target
    problem: str = ""
    """Why it can never get anything: this mesh has no such kind."""


class MirrorTo(NamedTuple):
    """A destination that gets copies of requests."""

    backend: Backend
    per_million: int = EVERY_MILLIONTH


class RankedMatch(NamedTuple):
    """A condition for requests, and how specific it is."""

    match: HttpMatch
    rank: tuple[int, ...] = ()
    """The match with the smallest rank comes first, whichever rule or route has it."""


_UNSAID: Final = HttpRoute()


@dataclass(frozen=True, slots=True)
class Rule:
    """Says what happens to requests that fit."""

    http: HttpRoute = _UNSAID
    """Everything but `match`, `route` and `mirrors`. Rules for connections leave it empty."""
    matches: tuple[RankedMatch, ...] = ()
    """One of these has to fit."""
    backends: tuple[Backend, ...] = ()
    mirrors: tuple[MirrorTo, ...] = ()
    has_extension: bool = False
    """Whether it has an ExtensionRef filter. An invalid backend then replaces its own."""


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTPRoute, a GRPCRoute, a TLSRoute or a TCPRoute."""

    parents: tuple[Parent, ...] = ()
    hostnames: tuple[str, ...] = ()
    """`shop.example.com` or `*.example.com`. Without any, those of the listener count."""
    rules: tuple[Rule, ...] = ()
    notes: EdgeNotes = NO_NOTES


class From(StrEnum):
    """The namespaces whose documents may be attached."""

    ALL = "All"
    SAME = "Same"
    SELECTOR = "Selector"
    NONE = "None"


@dataclass(frozen=True, slots=True)
class Namespace:
    """A Namespace resource."""

    labels: Labels = field(default_factory=dict)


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
    """Says from which namespaces documents may be attached."""

    how: From = From.SAME
    expressions: tuple[Expression, ...] = ()
    """For `SELECTOR`, all of these have to fit."""

    def have(self, namespace: str, own: str, labels: Labels | None = None) -> bool:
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
NOBODY: Final = Namespaces(From.NONE)


@dataclass(frozen=True, slots=True)
class Listener:
    """A port of a gateway, for a host."""

    name: str
    port: int
    protocol: Protocol
    hostname: str = ""
    """Empty means every host."""
    tls: ServerTls | None = None
    """How connections are decrypted. `credential_names` are in `certificates`, too."""
    certificates: tuple[Referent, ...] = ()
    """The secrets, which may need a ReferenceGrant."""
    namespaces: Namespaces = SAME
    kinds: tuple[str, ...] = ()
    """The kinds of routes that may be attached."""
    invalid_kinds: tuple[str, ...] = ()
    """The kinds in `allowedRoutes` that its protocol cannot carry."""
    unsupported_protocol: str = ""
    """The protocol as written, if gateways do not support it. `protocol` is meaningless then."""

    def references(self) -> Iterator[tuple[Referent, bool]]:
        """Yields each of `certificates`, and whether it is the CA bundle for clients."""
        own = len(self.tls.credential_names) if self.tls else 0
        return ((each, at >= own) for at, each in enumerate(self.certificates))


Listeners: TypeAlias = tuple[Listener, ...]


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


_NO_VALIDATION: Final = ClientValidation()


@dataclass(frozen=True, slots=True)
class KubernetesGateway:
    """A Gateway of the Gateway API. Istio's is `kvstore.mesh.gateway.Gateway`."""

    listeners: Listeners
    class_name: str = ""
    selector: Labels = field(default_factory=dict)
    """Labels of the gateways that serve it. Without any, all gateways do."""
    allowed_listeners: Namespaces = NOBODY
    """Whose ListenerSets may add listeners."""
    client_certificate: Referent | None = None
    """The certificate that its gateways present to backends. The kind has not been checked."""
    addresses: tuple[tuple[str, str], ...] = ()
    """The type and value of each requested address. An empty value means any."""
    parameters: Referent | None = None
    """`infrastructure.parametersRef`, which is reported as invalid."""
    validation: ClientValidation = _NO_VALIDATION
    validation_by_port: Mapping[int, ClientValidation] = field(default_factory=dict)
    """`tls.frontend`. It is already part of `listeners`, and also applies to ListenerSets."""


@dataclass(frozen=True, slots=True)
class ListenerSet:
    """Adds listeners to a Gateway."""

    parent: Referent
    listeners: Listeners


class GatewayClass(NamedTuple):
    """Names a controller. Here, every gateway serves every class."""

    controller: str
    parameters: Referent | None = None
    """`parametersRef`, which is reported as invalid."""


class Grantee(NamedTuple):
    """Documents that may refer to others."""

    group: str
    kind: str
    namespace: str


class ReferenceGrant(NamedTuple):
    """Allows documents of other namespaces to refer to objects of its own namespace."""

    grantees: tuple[Grantee, ...]
    to: tuple[tuple[str, str, str], ...]
    """Group, kind and name. An empty name means all."""


@dataclass(frozen=True, slots=True)
class BackendTlsPolicy:
    """Says how gateways encrypt to services."""

    targets: tuple[Parent, ...]
    """Services. A `section` is the name of a single port."""
    tls: ClientTls
    authorities: tuple[Referent, ...] = ()
    """The `caCertificateRefs`. Their kinds have not been checked."""
