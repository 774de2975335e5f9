"""Attaches routes to listeners and Services according to the specification.

**At gateways.** A route attaches to a listener if its `parentRefs` name the listener, the listener
allows its kind and namespace, and their hostnames intersect. A request is handled only by the
listener with the most specific hostname. Within it, routes are ordered by hostname specificity,
then match specificity, then age.

**In the mesh.** A route whose parent is a Service in its own namespace applies to all callers. If
the Service is in another namespace, the route applies only to callers in the route's namespace, and
takes precedence there.

The output is VirtualServices and Gateways. If a VirtualService names the same host, the older
resource wins.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.backend_tls import Encryption, encryption_of
from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED, ResourceCondition
from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.listeners import BoundListener, ListenerIndex
from kvstore.extensions.mesh.gateway_api.merging import (
    Attached,
    BackendValidator,
    connections_to,
    http_routes,
    no_route,
)
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    GatewayClass,
    Grantee,
    KubernetesGateway,
    Parent,
    Route,
    Rule,
)
from kvstore.extensions.mesh.names import Host, ResourceName, covers
from kvstore.extensions.mesh.resources.common_types import ALL_NAMESPACES, Protocol
from kvstore.extensions.mesh.resources.gateway import Gateway, GatewayAnnotations, ServerTlsMode
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    by_age,
    group_by_key,
    of_kind,
)
from kvstore.extensions.mesh.resources.registry_entries import KubernetesService
from kvstore.extensions.mesh.resources.routing import (
    HttpMatch,
    HttpRoute,
    StreamMatch,
    StreamRoute,
    VirtualService,
)

_OF_REQUESTS: Final = (Kind.GRPC_ROUTE, Kind.HTTP_ROUTE)


class Translated(NamedTuple):
    """Gateway API resources translated into the Istio model."""

    inside: tuple[MeshResource[VirtualService], ...] = ()
    """Routes for mesh clients."""
    at_gateways: tuple[MeshResource[VirtualService], ...] = ()
    gateways: tuple[MeshResource[Gateway], ...] = ()
    encryption: Encryption = MappingProxyType({})
    conditions: tuple[ResourceCondition, ...] = ()
    listeners: tuple[BoundListener, ...] = ()
    """All listeners, served or not."""
    attached: Mapping[ResourceName, Sequence[MeshResource[Route]]] = MappingProxyType({})
    """The accepted routes, by the name of the listener."""


def translated(resources: Iterable[AnyResource]) -> Translated:
    """Translates the Gateway API resources among `resources`, which must be sorted oldest first."""
    resources = list(resources)
    if not any(each.kind in _KINDS for each in resources):
        return Translated()
    return _Translator(resources).translated()


_KINDS: Final = frozenset(
    (
        *(Kind.HTTP_ROUTE, Kind.GRPC_ROUTE, Kind.TLS_ROUTE, Kind.TCP_ROUTE),
        *(Kind.UDP_ROUTE, Kind.GATEWAY_CLASS),
        *(Kind.KUBERNETES_GATEWAY, Kind.LISTENER_SET, Kind.BACKEND_TLS_POLICY),
    )
)


class _AtListener(NamedTuple):
    """A route attached to a listener, with the intersection of their hostnames."""

    resource: MeshResource[Route]
    hosts: tuple[str, ...]


class _Translator:
    """The state of one translation."""

    def __init__(self, resources: list[AnyResource]) -> None:
        self._resources = resources
        self._grants = Grants(resources)
        self._listeners = ListenerIndex(resources, self._grants)
        self._services = {each.name: each for each in of_kind(resources, KubernetesService)}
        self._conditions: list[ResourceCondition] = []
        self._at: dict[tuple[ResourceName, Kind], list[_AtListener]] = defaultdict(list)
        """Routes by listener name and route kind."""
        self._inside: dict[tuple[Host, str], list[tuple[MeshResource[Route], int]]]
        self._inside = defaultdict(list)
        """Routes and their ports, by service and caller namespace. An empty namespace means all."""
        self._parent_fields: dict[tuple[bytes, Host, int], str] = {}
        """The `parentRefs` entry that attaches a route to a service's port."""

    def translated(self) -> Translated:
        """Runs the translation."""
        for route in of_kind(self._resources, Route):
            for at, parent in enumerate(route.spec.parents):
                field = f"spec.parentRefs[{at}]"
                if parent.host:
                    self._attach_to_service(route, parent, parent.host, field)
                elif parent.to.group == GROUP:
                    self._attach_to_listeners(route, parent, field)
        inside = tuple(self._for_callers())
        encryption, conditions = encryption_of(self._resources, self._grants)
        invalid = invalid_settings(self._resources, self._grants)
        attached = group_by_key(
            (name, each.resource) for (name, _), routes in self._at.items() for each in routes
        )
        served = [each for each in self._listeners.all if each.is_served]
        return Translated(
            inside,
            tuple(generated for each in served for generated in self._served(each)),
            tuple(each.as_gateway() for each in served),
            encryption,
            (*self._listeners.conditions, *self._conditions, *invalid, *conditions),
            tuple(self._listeners.all),
            attached,
        )

    def _record_accepted(
        self, route: AnyResource, parent: Parent, field: str, reason: str, text: str = ""
    ) -> None:
        """Records a route's `Accepted` condition for a parent."""
        about = str(parent.to) + (f", {parent.section}" if parent.section else "")
        is_accepted = reason == "Accepted"
        self._conditions.append(
            ResourceCondition(route.key, about, ACCEPTED, is_accepted, reason, text, field)
        )

    def _record_resolved_refs(self, validator: BackendValidator, parent: Parent) -> None:
        """Records a route's `ResolvedRefs` condition for a parent."""
        about = str(parent.to) + (f", {parent.section}" if parent.section else "")
        found = [
            (f"spec.rules[{at}].{_field_of(rule, backend_at)}", backend, problem)
            for at, rule in enumerate(validator.resource.spec.rules)
            for backend_at, backend in enumerate(rule.backends)
            if (problem := validator.problem(backend))
        ]
        key = validator.resource.key
        for field, backend, problem in found:
            reason = "InvalidKind" if backend.problem else "RefNotPermitted"
            is_http = validator.resource.kind is Kind.HTTP_ROUTE
            outcome = "requests gets a 500" if is_http else "traffic is rejected"
            text = f"{problem}, so its share of the {outcome}"
            self._conditions.append(
                ResourceCondition(key, about, RESOLVED, False, reason, text, field)
            )
        if not found:
            self._conditions.append(ResourceCondition(key, about, RESOLVED, True, "ResolvedRefs"))

    # ---- at gateways ---------------------------------------------------------------------------

    def _attach_to_listeners(self, route: MeshResource[Route], parent: Parent, field: str) -> None:
        name = ResourceName(parent.to.namespace, parent.to.name)
        candidates = [
            each
            for each in self._listeners.of(parent.to.kind, name)
            if parent.section in ("", each.listener.name) and parent.port in (0, each.listener.port)
        ]
        if not candidates:
            which = " with this name or port" if parent.section or parent.port else ""
            text = f"{parent.to} does not exist or has no listener{which}"
            self._record_accepted(route, parent, field, "NoMatchingParent", text)
            return
        allowed = [
            each
            for each in candidates
            if route.kind in each.listener.kinds
            and self._listeners.admits(each.listener.namespaces, route, each.owner)
        ]
        if not allowed:
            text = (
                f"allowedRoutes does not allow {route.kind} from namespace {route.name.namespace}"
            )
            self._record_accepted(route, parent, field, "NotAllowedByListeners", text)
            return
        overlapping = [(each, hosts) for each in allowed if (hosts := _common(each, route))]
        if not overlapping:
            text = "no listener matches the route's hostnames"
            self._record_accepted(route, parent, field, "NoMatchingListenerHostname", text)
            return
        free = [
            (each, hosts)
            for each, hosts in overlapping
            if not self._conflicting_route(each, route, hosts)
        ]
        if not free:
            each, hosts = overlapping[0]
            text = (
                f"the older {self._conflicting_route(each, route, hosts)} has the same hostnames "
                "on this listener"
            )
            self._record_accepted(route, parent, field, "Conflicted", text)
            return
        for bound, hosts in free:
            attached_routes = self._at[bound.name, route.kind]
            if not attached_routes or attached_routes[-1].resource is not route:
                attached_routes.append(_AtListener(route, hosts))
        self._record_accepted(route, parent, field, "Accepted")
        self._record_resolved_refs(BackendValidator(route, self._grants), parent)

    def _conflicting_route(
        self, bound: BoundListener, route: MeshResource[Route], hosts: tuple[str, ...]
    ) -> str:
        """Returns the name of an older route that conflicts with this one, or an empty string. An
        HTTPRoute and a GRPCRoute cannot share a hostname on a listener."""
        for kind in _OF_REQUESTS if route.kind in _OF_REQUESTS else ():
            for each in self._at[bound.name, kind] if kind is not route.kind else ():
                if any(_overlap(one, other) for one in hosts for other in each.hosts):
                    return str(each.resource)
        return ""

    def _served(self, bound: BoundListener) -> Iterator[MeshResource[VirtualService]]:
        """Yields the VirtualServices of a listener, by hostname."""
        listener = bound.listener
        routes = [each for kind in listener.kinds for each in self._at[bound.name, Kind(kind)]]
        if listener.protocol.is_http or listener.protocol is Protocol.HTTPS:
            yield from self._for_requests(bound, routes)
            return
        for route, hosts in routes:
            targets = connections_to(BackendValidator(route, self._grants), route.spec.rules[0])
            passes = listener.tls and listener.tls.mode is ServerTlsMode.PASSTHROUGH
            named = StreamRoute((StreamMatch(hosts),) if passes else (), targets)
            tls, tcp = ((named,), ()) if passes else ((), (named,))
            names = tuple(map(Host, hosts))
            yield _generated_resource(
                [route], VirtualService(names, (bound.name,), tls=tls, tcp=tcp)
            )

    def _for_requests(
        self, bound: BoundListener, routes: list[_AtListener]
    ) -> Iterator[MeshResource[VirtualService]]:
        listener = bound.listener
        scheme = "https" if listener.protocol.is_encrypted else "http"
        others = [each.hostname or "*" for each in self._listeners.siblings(bound)]
        own = listener.hostname or "*"
        by_host = group_by_key((host, each.resource) for each in routes for host in each.hosts)
        for host in dict.fromkeys((*by_host, own)):
            if any(covers(other, host) and covers(own, other) and other != own for other in others):
                continue  # another listener has a more specific hostname
            attached: dict[bytes, Attached] = {}
            for rank, name in enumerate(_covering_names(host)):
                for resource in by_host.get(name, ()):
                    validator = BackendValidator(resource, self._grants)
                    found = Attached(validator, 0, rank, scheme, listener.port)
                    attached.setdefault(resource.key, found)
            resources: list[AnyResource] = [each.validator.resource for each in attached.values()]
            routes_here = http_routes(attached.values())
            if not attached and any(covers(other, host) for other in others):
                # Otherwise the less specific listener would get these requests.
                resources, routes_here = [bound.gateway], (no_route(),)
            if resources:
                yield _generated_resource(
                    resources, VirtualService((Host(host),), (bound.name,), routes_here)
                )

    # ---- in the mesh ---------------------------------------------------------------------------

    def _attach_to_service(
        self, route: MeshResource[Route], parent: Parent, host: Host, field: str
    ) -> None:
        if route.kind is Kind.UDP_ROUTE:
            text = "sidecars do not proxy UDP; applications send datagrams directly to the service"
            self._record_accepted(route, parent, field, "UnsupportedValue", text)
            return
        port = parent.port
        if parent.section:
            named = self._services.get(ResourceName(parent.to.namespace, parent.to.name))
            ports = named.spec.ports if named else ()
            port = next((each.number for each in ports if each.name == parent.section), 0)
            if not port or parent.port not in (0, port):
                text = (
                    f"no Service resource defines a port named {parent.section}; set port instead"
                )
                self._record_accepted(route, parent, field, "NoMatchingParent", text)
                return
        self._parent_fields[route.key, host, port] = field
        is_own = parent.to.namespace == route.name.namespace
        self._inside[host, "" if is_own else route.name.namespace].append((route, port))
        self._record_accepted(route, parent, field, "Accepted")
        self._record_resolved_refs(BackendValidator(route), parent)

    def _record_grpc_conflicts(
        self, host: Host, found: list[tuple[MeshResource[Route], int]]
    ) -> None:
        """Records a conflict for each HTTPRoute that shares a port with a GRPCRoute."""
        calls = {port: route for route, port in found if route.kind is Kind.GRPC_ROUTE}
        for route, port in found if calls else ():
            other = calls.get(0) or calls.get(port)
            if other and route.kind is Kind.HTTP_ROUTE:
                text = f"{other} takes precedence on the same port"
                field = self._parent_fields[route.key, host, port]
                self._conditions.append(
                    ResourceCondition(route.key, "", ACCEPTED, False, "Conflicted", text, field)
                )

    def _for_callers(self) -> Iterator[MeshResource[VirtualService]]:
        """Yields the VirtualService of each service, for all callers or for one namespace."""
        for (host, namespace), found in self._inside.items():
            self._record_grpc_conflicts(host, found)
            routes = VirtualService(
                (host,),
                http=_inside_http(found),
                tcp=tuple(_inside_tcp(found)),
                export_to=(namespace,) if namespace else ALL_NAMESPACES,
            )
            yield _generated_resource((route for route, _ in found), routes)


def _inside_http(found: list[tuple[MeshResource[Route], int]]) -> tuple[HttpRoute, ...]:
    """Merges the HTTP and gRPC routes of a service. A GRPCRoute overrides all HTTPRoutes on its
    port. If there is neither kind, the TCP and TLS routes also apply to requests."""
    by_kind = {
        kind: [
            Attached(BackendValidator(route), port) for route, port in found if route.kind is kind
        ]
        for kind in _OF_REQUESTS
    }
    calls, requests = by_kind[Kind.GRPC_ROUTE], by_kind[Kind.HTTP_ROUTE]
    taken = {each.port for each in calls}
    if not calls and not requests:
        return tuple(
            HttpRoute(match=(HttpMatch(port=port),) if port else (), route=each.route)
            for (_, port), each in zip(found, _inside_tcp(found), strict=True)
        )
    if not requests or 0 in taken:
        return http_routes(calls)
    ends = tuple(map(no_route, sorted(taken)))
    return (*http_routes(calls), *ends, *http_routes(requests))


def _inside_tcp(found: list[tuple[MeshResource[Route], int]]) -> Iterator[StreamRoute]:
    for route, port in found:
        if route.kind not in _OF_REQUESTS:
            targets = connections_to(BackendValidator(route), route.spec.rules[0])
            yield StreamRoute((StreamMatch(port=port),) if port else (), targets)


# ---- helpers ------------------------------------------------------------------------------------


def _field_of(rule: Rule, backend_at: int) -> str:
    return "filters" if rule.has_extension else f"backendRefs[{backend_at}]"


def _common(bound: BoundListener, route: MeshResource[Route]) -> tuple[str, ...]:
    """Returns the intersection of a listener's and a route's hostnames, keeping the more specific
    of two overlapping names."""
    own = bound.listener.hostname or "*"
    names = route.spec.hostnames or ("*",)
    if bound.listener.protocol in (Protocol.TCP, Protocol.UDP):
        return ("*",)
    overlapping = [name if covers(own, name) else own for name in names if _overlap(own, name)]
    return tuple(dict.fromkeys(overlapping))


def _overlap(one: str, other: str) -> bool:
    return covers(one, other) or covers(other, one)


def _covering_names(host: str) -> Iterator[str]:
    """Yields all patterns that match a host, most specific first."""
    yield host
    for at, letter in enumerate(host):
        if letter == "." and f"*{host[at:]}" != host:
            yield f"*{host[at:]}"
    if host != "*":
        yield "*"


def _merged_annotations(found: Sequence[GatewayAnnotations]) -> GatewayAnnotations:
    """Combines the annotations of several routes: the first API key override, all open routes, and
    maintenance only if all have it. Each route also keeps its own annotations."""
    return GatewayAnnotations(
        next((each.is_open for each in found if each.is_open is not None), None),
        tuple(name for each in found for name in each.open_routes),
        maintenance=found[0].maintenance if found and all(it.maintenance for it in found) else "",
    )


def _generated_resource(
    resources: Iterable[AnyResource], service: VirtualService
) -> MeshResource[VirtualService]:
    """Wraps a generated VirtualService in a resource named after its oldest source."""
    parts = by_age({each.key: each for each in resources}.values())
    first = parts[0]
    annotations = _merged_annotations(
        [each.spec.annotations for each in parts if isinstance(each.spec, Route)]
    )
    return MeshResource(
        first.kind,
        first.name,
        replace(service, annotations=annotations),
        first.written,
        first.created,
        parts=tuple(parts),
    )


# ---- validation ---------------------------------------------------------------------------------
# Finds settings that pass the schema, but that status and `lint` report as invalid.


_PARAMETERS: Final = "parametersRef is not supported: remove it, and use flags of `gateway run`"


def invalid_settings(
    resources: Sequence[AnyResource], grants: Grants
) -> Iterator[ResourceCondition]:
    """Yields a failed condition for each invalid setting outside listeners and routes."""
    for each in of_kind(resources, GatewayClass):
        if each.spec.parameters:
            yield _failed(each, ACCEPTED, "InvalidParameters", _PARAMETERS, "parametersRef")
    for gateway in of_kind(resources, KubernetesGateway):
        yield from _of_gateway(gateway, grants)
    for policy in of_kind(resources, BackendTlsPolicy):
        for bundle in policy.spec.authorities:
            if error := bundle.kind_error("ConfigMap", "Secret"):
                field = "validation.caCertificateRefs"
                yield _failed(policy, RESOLVED, "InvalidKind", error, field)


def _of_gateway(
    gateway: MeshResource[KubernetesGateway], grants: Grants
) -> Iterator[ResourceCondition]:
    if gateway.spec.parameters:
        field = "infrastructure.parametersRef"
        yield _failed(gateway, ACCEPTED, "InvalidParameters", _PARAMETERS, field)
    for at, (kind, _) in enumerate(gateway.spec.addresses):
        if kind not in ("IPAddress", "Hostname"):
            text = f"unsupported address type {kind:.60}: use IPAddress or Hostname"
            yield _failed(gateway, ACCEPTED, "UnsupportedAddress", text, f"addresses[{at}]")
    if secret := gateway.spec.client_certificate:
        field = "tls.backend.clientCertificateRef"
        if not grants.allow(Grantee(GROUP, "Gateway", gateway.name.namespace), secret):
            text = f"no ReferenceGrant in {secret.namespace} permits the use of {secret}"
            yield _failed(gateway, RESOLVED, "RefNotPermitted", text, field)
        elif error := secret.kind_error("Secret"):
            yield _failed(gateway, RESOLVED, "InvalidClientCertificateRef", error, field)


def _failed(
    resource: AnyResource, type_: str, reason: str, text: str, field: str
) -> ResourceCondition:
    return ResourceCondition(resource.key, "", type_, False, reason, text, f"spec.{field}")
