"""Precedence rules for resources with the same target.

`ownership` limits which resources may apply at all.

**For a caller.** Exactly one VirtualService applies to a host; routes are not merged. An exact host
name wins, then the longest pattern. Among equals, the caller's namespace wins over the service's,
one with a grant and the root namespace, in that order. Then a resource exported specifically to the
caller's namespace wins over one exported to all, and then the oldest wins. Resources without a
route for the caller are skipped.

DestinationRules come from one namespace: the first in the same order that has any. Rules with a
workload selector win, then those with the more specific host. Rules for the same host are merged.

**For a destination.** The most specific PeerAuthentication that sets a mode applies: port, then
selector, namespace and mesh. At the same level the oldest wins; if it sets no mode, a newer one can
only set STRICT. The default accepts both plaintext and mutual TLS. AuthorizationPolicies and
RequestAuthentications are additive. The most specific Sidecar applies to a caller in the same way.

**At a gateway.** Gateway resources select it by label. All VirtualServices for a host that are
bound to such a Gateway apply together.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from http import HTTPStatus
from itertools import chain
from typing import NamedTuple

from kvstore.extensions.mesh.gateway_api.merging import CLOSED, restricted_to
from kvstore.extensions.mesh.gateway_api.targeting import rules_at, tokens_at, tokens_by_host
from kvstore.extensions.mesh.names import (
    ROOT_NAMESPACE,
    Host,
    Scope,
    covers,
    normalized_host,
    parse_host,
)
from kvstore.extensions.mesh.policy.gateway_selection import GatewayProcess, serves_listeners
from kvstore.extensions.mesh.policy.gateway_trust import may_be_local, trusts
from kvstore.extensions.mesh.policy.merging import merge_rules
from kvstore.extensions.mesh.policy.ownership import Origin
from kvstore.extensions.mesh.policy.policies import Caller, Choice, Hidden, Policies, SelectorIndex
from kvstore.extensions.mesh.resources.access import (
    AuthorizationPolicy,
    JwtRule,
    MutualTls,
    PeerAuthentication,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.common_types import (
    Labels,
    StringMatch,
    is_visible,
    matches_labels,
)
from kvstore.extensions.mesh.resources.egress_policy import EgressPolicy, OutboundMode
from kvstore.extensions.mesh.resources.gateway import Gateway, Server
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    Kind,
    MeshResource,
    group_by_key,
    qualified_name,
)
from kvstore.extensions.mesh.resources.registry_entries import Endpoint, ServiceEntry
from kvstore.extensions.mesh.resources.routing import (
    Destination,
    HttpMatch,
    HttpRoute,
    Retries,
    StreamMatch,
    StreamRoute,
    Target,
    VirtualService,
    weighted_targets,
)
from kvstore.extensions.mesh.resources.settings import MeshSettings
from kvstore.extensions.mesh.resources.traffic import DestinationRule
from kvstore.model.fields import ServiceName
from kvstore.model.names import ValidationError


class Routes(NamedTuple):
    """The routes of a VirtualService that apply to one caller."""

    http: tuple[HttpRoute, ...] = ()
    tls: tuple[StreamRoute, ...] = ()
    tcp: tuple[StreamRoute, ...] = ()

    def http_or_default(self, host: Host, retries: Retries) -> tuple[HttpRoute, ...]:
        """Returns the HTTP routes. Without any, all requests go to the host itself."""
        return self.http or (
            HttpRoute("default", route=(Target(Destination(host)),), retries=retries),
        )

    def tcp_targets(self, host: Host) -> tuple[Target, ...]:
        """Returns the targets of TCP connections. Without a route, they go to the host itself."""
        return self.tcp[0].route if self.tcp else (Target(Destination(host)),)


# ---- VirtualServices ----------------------------------------------------------------------------


class _Candidate(NamedTuple):
    """A VirtualService that could apply to a caller."""

    named: str
    """The host or pattern that matched."""
    origin: Origin
    is_public: bool
    resource: MeshResource[VirtualService]


def virtual_service_of(policies: Policies, host: Host, caller: Caller) -> Choice[VirtualService]:
    """Returns the VirtualService that applies to a mesh client."""
    candidates: list[_Candidate] = []
    hidden: list[Hidden] = []
    for named, each in policies.routes_by_host.of(host.name):
        origin = policies.ownership.origin_of(each, host, caller.namespace)
        if not is_visible(each.spec.export_to, caller.namespace):
            hidden.append(Hidden(each, f"is not exported to {caller.namespace}"))
        elif origin is None:
            hidden.append(_out_of_reach(each))
        elif any(routes_for(each.spec, caller)):
            candidates.append(_Candidate(named, origin, "*" in each.spec.export_to, each))
        else:
            hidden.append(Hidden(each, "has no route for this caller"))
    if not candidates:
        return Choice(None, tuple(hidden))
    most_specific = (each for each in candidates if each.named == candidates[0].named)
    best = min(most_specific, key=lambda each: (each.origin, each.is_public))
    for named, origin, is_public, each in candidates:
        if each is best.resource:
            continue
        if named != best.named:
            why = "which has a more specific host"
        elif origin is not best.origin:
            why = f"because routes in {best.resource.name.namespace} take precedence"
        elif is_public != best.is_public:
            why = f"which is exported specifically to {caller.namespace}"
        else:
            why = "which is older"
        hidden.append(Hidden(each, f"is hidden by {qualified_name(best.resource, each)}, {why}"))
    return Choice(best.resource, tuple(hidden))


def _out_of_reach(resource: AnyResource) -> Hidden:
    return Hidden(resource, f"applies only to callers in {resource.name.namespace}")


def applies_to(
    policies: Policies,
    resource: MeshResource[VirtualService | DestinationRule | ServiceEntry],
    host: Host,
    namespace: str,
) -> bool:
    """Returns whether a resource for a host is exported to a namespace and may apply there."""
    return (
        is_visible(resource.spec.export_to, namespace)
        and policies.ownership.origin_of(resource, host, namespace) is not None
    )


def routes_for(service: VirtualService, caller: Caller, port: int = 0) -> Routes:
    """Returns a caller's routes, with only the matches that apply to it. `port` is the destination
    port, or 0 for any.

    Routes after a catch-all route are unreachable and are omitted.
    """
    http: list[HttpRoute] = []
    for route in service.http:
        matches = _matches(route.match, service, caller, port)
        if matches is not None:
            http.append(replace(route, match=matches))
            if http[-1].is_catch_all:
                break
    return Routes(
        tuple(http),
        _streams(service.tls, service, caller, port),
        _streams(service.tcp, service, caller, port),
    )


def _streams(
    routes: Sequence[StreamRoute], service: VirtualService, caller: Caller, port: int
) -> tuple[StreamRoute, ...]:
    found = [(route, _matches(route.match, service, caller, port)) for route in routes]
    return tuple(replace(route, match=match) for route, match in found if match is not None)


def _matches[MatchT: (HttpMatch, StreamMatch)](
    matches: tuple[MatchT, ...], service: VirtualService, caller: Caller, port: int
) -> tuple[MatchT, ...] | None:
    """Returns the matches that apply to a caller, or None if the route does not apply to it."""
    if not matches:
        return () if caller.gateway in service.gateways else None
    return tuple(each for each in matches if _is_for(each, service, caller, port)) or None


def _is_for(
    match: HttpMatch | StreamMatch, service: VirtualService, caller: Caller, port: int
) -> bool:
    if port and match.port not in (0, port):
        return False
    return (
        caller.gateway in (match.gateways or service.gateways)
        and match.source_namespace in ("", caller.namespace)
        and matches_labels(match.source_labels, caller.labels)
    )


# ---- DestinationRules ---------------------------------------------------------------------------


def destination_rule_of(policies: Policies, host: Host, caller: Caller) -> Choice[DestinationRule]:
    """Returns the DestinationRule that applies to a caller. Its spec includes the subsets of merged
    rules."""
    hidden: list[Hidden] = []
    matching: list[tuple[str, MeshResource[DestinationRule]]] = []
    for named, each in policies.rules_by_host.of(host.name):
        if not is_visible(each.spec.export_to, caller.namespace):
            hidden.append(Hidden(each, f"is not exported to {caller.namespace}"))
        elif each.spec.workload_selector and (
            each.name.namespace != caller.namespace
            or not matches_labels(each.spec.workload_selector, caller.labels)
        ):
            hidden.append(Hidden(each, "selects other callers (workloadSelector)"))
        else:
            matching.append((named, each))
    granted = (
        each.name.namespace
        for _, each in matching
        if policies.ownership.origin_of(each, host, caller.namespace) is Origin.GRANT
    )
    namespaces = (caller.namespace, _owner(policies, host, caller), *granted, ROOT_NAMESPACE)
    by_namespace = group_by_key((each.name.namespace, (named, each)) for named, each in matching)
    candidates = next((by_namespace[each] for each in namespaces if each in by_namespace), [])
    if not candidates:
        hidden += (_out_of_reach(each) for _, each in matching)
        return Choice(None, tuple(hidden))
    selected = [pair for pair in candidates if pair[1].spec.workload_selector] or candidates
    named, best = selected[0]
    joined = [each for how, each in selected if how == named]
    for _, each in matching:
        if each not in joined:
            why = _why_hidden(each, best, caller)
            hidden.append(Hidden(each, f"is hidden by {best.name}, {why}"))
        elif each is not best and each.spec.traffic_policy and best.spec.traffic_policy:
            why = (
                f"contributes only its subsets; the trafficPolicy comes from the older {best.name}"
            )
            hidden.append(Hidden(each, why))
    return Choice(replace(best, spec=merge_rules(each.spec for each in joined)), tuple(hidden))


def _why_hidden(each: AnyResource, best: MeshResource[DestinationRule], caller: Caller) -> str:
    if each.name.namespace != best.name.namespace:
        if best.name.namespace == caller.namespace:
            return "which is in the caller's namespace"
        return f"because rules in {best.name.namespace} take precedence"
    if best.spec.workload_selector:
        return "which selects this caller"
    return "which has a more specific host"


# ---- ServiceEntries -----------------------------------------------------------------------------


def service_entry_of(policies: Policies, host: Host, caller: Caller) -> Choice[ServiceEntry]:
    """Returns the ServiceEntry that describes a host."""
    candidates: list[tuple[str, Origin, MeshResource[ServiceEntry]]] = []
    hidden = []
    for named, each in policies.entries_by_host.of(host.name):
        origin = policies.ownership.origin_of(each, host, caller.namespace)
        if not is_visible(each.spec.export_to, caller.namespace):
            hidden.append(Hidden(each, f"is not exported to {caller.namespace}"))
        elif origin is None:
            hidden.append(_out_of_reach(each))
        else:
            candidates.append((named, origin, each))
    if not candidates:
        return Choice(None, tuple(hidden))
    most_specific = (each for each in candidates if each[0] == candidates[0][0])
    _, _, best = min(most_specific, key=lambda each: each[1])
    hidden += (Hidden(it, f"is hidden by {best.name}") for _, _, it in candidates if it is not best)
    return Choice(best, tuple(hidden))


def claims_addresses(policies: Policies, entry: MeshResource[ServiceEntry], namespace: str) -> bool:
    """Returns whether the `addresses` of an entry apply to the callers in a namespace. Owning the
    entry's host is not enough, because an address belongs to no namespace."""
    return is_visible(entry.spec.export_to, namespace) and policies.ownership.acts_for(
        entry.kind, entry.name.namespace, namespace
    )


def entry_at(policies: Policies, address: str, namespace: str) -> MeshResource[ServiceEntry] | None:
    """Returns the ServiceEntry to whose endpoints an address leads for a namespace's callers."""
    entries = policies.entries_by_address.get(address, ())
    return next((each for each in entries if claims_addresses(policies, each, namespace)), None)


def resolve_host(policies: Policies, text: str, namespace: str) -> Host:
    """Resolves a host name as a caller in a namespace would. Raises `ValidationError`.

    `httpbin.org` is parsed as a service unless a ServiceEntry declares it. An IP address may refer
    to the host of a ServiceEntry.
    """
    name = normalized_host(text)
    if entry := entry_at(policies, name, namespace):
        return entry.spec.hosts[0]
    foreign = frozenset(
        host
        for host, each in (policies.entries_by_host.of(name) if name.count(".") == 1 else ())
        if host == name and policies.ownership.acts_for(each.kind, each.name.namespace, namespace)
    )
    return parse_host(text, Scope(namespace, policies.domain, foreign))


def workload_entries_of(
    policies: Policies, namespace: str, labels: Labels
) -> list[MeshResource[Endpoint]]:
    """Returns the WorkloadEntries in a namespace that have all these labels."""
    candidates = policies.workload_entries_by_app.get((namespace, labels.get("app", "")), ())
    return [each for each in candidates if matches_labels(labels, each.spec.labels)]


def _owner(policies: Policies, host: Host, caller: Caller) -> str:
    """Returns the namespace to which a host belongs."""
    if host.service:
        return host.service.namespace
    entry = service_entry_of(policies, host, caller).resource
    return entry.name.namespace if entry else ""


def mutual_tls_of(
    policies: Policies, namespace: str, labels: Labels | None = None, port: int = 0
) -> MutualTls:
    """Returns the mutual TLS mode of a workload port. Never returns UNSET.

    Without labels, returns the namespace's mode, for callers that cannot distinguish its instances.
    """
    resource = peer_authentication_of(policies, namespace, labels, port).resource
    return mode_of(resource.spec, port) if resource else MutualTls.PERMISSIVE


def peer_authentication_of(
    policies: Policies, namespace: str, labels: Labels | None = None, port: int = 0
) -> Choice[PeerAuthentication]:
    """Returns the PeerAuthentication that sets an instance's mutual TLS mode."""
    best: MeshResource[PeerAuthentication] | None = None
    hidden = []
    oldest: dict[int, MeshResource[PeerAuthentication]] = {}
    for level, each in _levels(policies.peer_authentications_by_label, namespace, labels):
        mode, first = mode_of(each.spec, port), oldest.setdefault(level, each)
        if mode is MutualTls.UNSET:
            hidden.append(Hidden(each, "sets no mode and inherits it from a broader policy"))
        elif best is None and first is not each and mode is not MutualTls.STRICT:
            # Istio ignores all but the oldest, so a newer one must not loosen the inherited mode.
            hidden.append(Hidden(each, f"is hidden by {first.name}, which is older"))
        elif best is None:
            best, best_level = each, level
        else:
            why = "which is older" if level == best_level else "which is more specific"
            hidden.append(Hidden(each, f"is hidden by {best.name}, {why}"))
    return Choice(best, tuple(hidden))


def egress_policy_of(
    policies: Policies, caller: Caller
) -> MeshResource[EgressPolicy] | MeshResource[MeshSettings] | None:
    """Returns the resource that sets a workload's outbound traffic policy."""
    levels = _levels(policies.egress_policies_by_label, caller.namespace, caller.labels)
    found = next((each for _, each in levels), None)
    if found and found.spec.outbound_traffic_policy:
        return found
    # As in Istio, a Sidecar that sets no policy inherits only from the mesh settings.
    is_closed = policies.settings.outbound_traffic_policy is OutboundMode.REGISTRY_ONLY
    return policies.settings_resource if is_closed else found


def any_applies[SelectingT: (PeerAuthentication, EgressPolicy)](
    resources: SelectorIndex[SelectingT], namespace: str, labels: Labels
) -> bool:
    """Returns whether any of these resources takes part in the choice for a workload."""
    return any(_levels(resources, namespace, labels))


def _levels[SelectingT: (PeerAuthentication, EgressPolicy)](
    resources: SelectorIndex[SelectingT], namespace: str, labels: Labels | None
) -> Iterator[tuple[int, MeshResource[SelectingT]]]:
    """Yields resources from most to least specific, oldest first within a level."""
    found = resources.of(labels or {})
    own = [each for each in found if each.name.namespace == namespace]
    root = [
        each
        for each in found
        if each.name.namespace == ROOT_NAMESPACE and namespace != ROOT_NAMESPACE
    ]
    return chain(
        ((0, each) for each in own if each.spec.selector),
        ((1, each) for each in own if not each.spec.selector),
        ((2, each) for each in root if not each.spec.selector),
    )


def mode_of(spec: PeerAuthentication, port: int) -> MutualTls:
    """Returns the mode that a policy sets for a port."""
    own = spec.port_level_mtls.get(port, MutualTls.UNSET)
    return spec.mtls if own is MutualTls.UNSET else own


def authorization_policies_of(
    policies: Policies, namespace: str, labels: Labels
) -> list[MeshResource[AuthorizationPolicy]]:
    """Returns all AuthorizationPolicies that apply to an instance."""
    found = [
        each
        for each in policies.authorization_policies_by_label.of(labels)
        if each.name.namespace in (namespace, ROOT_NAMESPACE)
    ]
    process = Caller(namespace, labels)
    return [
        *found,
        *rules_at(policies.target_gateways, policies.authorization_policies, process, found),
    ]


def request_authentications_of(
    policies: Policies, namespace: str, labels: Labels
) -> list[MeshResource[RequestAuthentication]]:
    """Returns all RequestAuthentications that apply to an instance. Their issuers are additive."""
    found = _selecting_authentications(policies, namespace, labels)
    process = Caller(namespace, labels)
    return [*found, *tokens_at(policies.target_gateways, policies.request_authentications, process)]


class JwtRules(NamedTuple):
    """The JWT rules of one listener."""

    common: list[JwtRule]
    by_host: list[tuple[StringMatch, list[JwtRule]]]
    """The first host that matches a request adds its rules to the common ones."""


def jwt_rules_of(
    policies: Policies, namespace: str, labels: Labels, ports: Container[int]
) -> JwtRules:
    """Returns the JWT rules of an instance's listener, which policies know by these numbers."""

    def rules(resources: list[MeshResource[RequestAuthentication]]) -> list[JwtRule]:
        return [rule for each in resources for rule in each.spec.jwt_rules]

    by_host = tokens_by_host(
        policies.target_gateways, policies.request_authentications, Caller(namespace, labels), ports
    )
    return JwtRules(
        rules(_selecting_authentications(policies, namespace, labels)),
        [(host, rules(resources)) for host, resources in by_host],
    )


def _selecting_authentications(
    policies: Policies, namespace: str, labels: Labels
) -> list[MeshResource[RequestAuthentication]]:
    found = policies.request_authentications_by_label.of(labels)
    return [each for each in found if each.name.namespace in (namespace, ROOT_NAMESPACE)]


def selected(policies: Policies, process: GatewayProcess) -> Iterator[MeshResource[Gateway]]:
    """Returns the Gateway resources that a gateway serves, oldest first."""
    return (each for each in policies.gateways if serves_listeners(process, each))


def bound_to(
    policies: Policies, gateway: MeshResource[Gateway], server: Server, caller: Caller
) -> Iterator[tuple[MeshResource[VirtualService], Routes]]:
    """Yields the VirtualServices bound to a server, oldest first, with their routes for it.
    `caller` is the gateway."""
    caller = caller._replace(gateway=gateway.name)
    for each in policies.routes_by_gateway.get(gateway.name, ()):
        if is_visible(each.spec.export_to, caller.namespace) and hosts_of(server, each):
            routes = routes_for(each.spec, caller, server.port)
            if any(routes):
                yield each, _without_forbidden(policies, each, routes, caller, server.port)


def at_built_in_name(
    policies: Policies,
    resource: MeshResource[VirtualService],
    routes: Routes,
    gateway: Caller,
    port: int,
) -> Routes:
    """Returns a service's mesh routes as a gateway serves them under its built-in host name. Those
    of a namespace that it does not trust have the same limits as routes bound to a Gateway."""
    authors = {resource.name.namespace, *(each for route in routes.http for each in route.authors)}
    if all(trusts(gateway.labels, each) for each in authors):
        return routes
    return _without_forbidden(policies, resource, routes, gateway, port)


def forbidden_service(
    policies: Policies, kind: Kind, authors: Sequence[str], host: Host, namespace: str
) -> ServiceName | None:
    """Returns the service to which a route's destination leads at a gateway in `namespace`, if one
    of the route's namespaces may not expose it. Such a route could bypass its API keys."""
    guests = [each for each in authors if not policies.ownership.acts_for(kind, each, namespace)]
    if not guests:
        return None
    try:
        # The gateway resolves the name itself, whatever it means in the route's namespace.
        service = host.service or resolve_host(policies, host.name, namespace).service
    except ValidationError:
        return None  # the name leads nowhere
    if service is None or all(policies.ownership.controls(kind, it, service) for it in guests):
        return None
    return service


def is_forbidden_host(
    policies: Policies, kind: Kind, authors: Sequence[str], host: Host, port: int, gateway: Caller
) -> bool:
    """Returns whether a route's destination is an external host that no ServiceEntry declares to a
    gateway, and that may be local, while the gateway does not trust one of the route's
    namespaces. `port` is 0 if it is unknown."""
    namespace = gateway.namespace
    if host.service or all(
        trusts(gateway.labels, each) or policies.ownership.acts_for(kind, each, namespace)
        for each in authors
    ):
        return False
    try:
        host = resolve_host(policies, host.name, namespace)
    except ValidationError:
        return False  # the name leads nowhere
    if host.service:
        return False
    if host.is_pattern:
        return True  # the request would choose the host name
    entry = service_entry_of(policies, host, gateway).resource
    if entry is None:
        return may_be_local(host.name)
    # If there is only one port, any number refers to it. Otherwise it is used as it is.
    declared = [each.number for each in entry.spec.ports]
    return len(declared) != 1 and port not in (0, *declared)


def _without_forbidden(
    policies: Policies,
    resource: MeshResource[VirtualService],
    routes: Routes,
    gateway: Caller,
    port: int,
) -> Routes:
    """Makes the traffic to forbidden destinations fail, as the Gateway API does. Omitting the
    routes would pass their requests on to later ones. `port` is the default destination port."""

    def is_allowed(destination: Destination, authors: Sequence[str] = ()) -> bool:
        authors = authors or (resource.name.namespace,)
        kind, host = resource.kind, destination.host
        return not (
            forbidden_service(policies, kind, authors, host, gateway.namespace)
            or is_forbidden_host(policies, kind, authors, host, destination.port or port, gateway)
        )

    def http(route: HttpRoute) -> HttpRoute:
        if all(is_allowed(each, route.authors) for each in route.destinations):
            return route
        mirrors = tuple(it for it in route.mirrors if is_allowed(it.destination, route.authors))
        route = replace(route, mirrors=mirrors)
        if all(is_allowed(each.destination, route.authors) for each in route.route):
            return route
        targets = tuple(replace(it, weight=weight) for it, weight in weighted_targets(route.route))
        valid = tuple(each for each in targets if is_allowed(each.destination, route.authors))
        status = route.invalid_backend_status or HTTPStatus.INTERNAL_SERVER_ERROR.value
        return restricted_to(replace(route, route=targets, invalid_backend_status=status), valid)

    def stream(route: StreamRoute) -> StreamRoute:
        targets = (
            each if is_allowed(each.destination) else replace(each, destination=CLOSED)
            for each in route.route
        )
        return replace(route, route=tuple(targets))

    return Routes(
        tuple(map(http, routes.http)),
        tuple(map(stream, routes.tls)),
        tuple(map(stream, routes.tcp)),
    )


def hosts_of(server: Server, resource: MeshResource[VirtualService]) -> list[str]:
    """Returns the intersection of a server's and a VirtualService's hosts, keeping the more
    specific of two overlapping names."""
    overlapping = {
        name if covers(host.name, name) else host.name
        for host in server.hosts
        if is_visible(host.namespaces, resource.name.namespace)
        for own in resource.spec.hosts
        for name in _names(own)
        if covers(host.name, name) or covers(name, host.name)
    }
    return sorted(overlapping)


def _names(host: Host) -> tuple[str, ...]:
    """Returns all names by which a gateway's clients may request a host. In the mesh, `example.com`
    is parsed as a service."""
    if host.service is None:
        return (host.name,)
    short = str(host)
    return (short, f"{short}.svc", host.name)
