"""Assembles the explanation of all configuration that applies to requests to a service."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

from kvstore.extensions.mesh.credential_references import backend_references, listener_references
from kvstore.extensions.mesh.envoy.backends import Backend, backend_of, slice_port
from kvstore.extensions.mesh.envoy.detection import (
    Detection,
    detection_at,
    detection_of,
    fallback_policies,
    inbound_obstacle,
    outbound_obstacle,
    port_name,
    service_port,
)
from kvstore.extensions.mesh.envoy.egress import blocking_policy
from kvstore.extensions.mesh.envoy.gateway.certificate_users import certificate_users
from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry
from kvstore.extensions.mesh.envoy.gateway.transport import REMEDY, without_sidecars
from kvstore.extensions.mesh.envoy.gateway.untrusted import is_untrusted, without_local_plaintext
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient
from kvstore.extensions.mesh.envoy.push_context import (
    PushContext,
    TranslationContext,
    is_in_mesh,
)
from kvstore.extensions.mesh.explain.access import ConnectionAnalysis, admission_of
from kvstore.extensions.mesh.explain.descriptions import describe_traffic_policy
from kvstore.extensions.mesh.explain.enforcers import RequestCheck
from kvstore.extensions.mesh.explain.findings import ExplainFinding, by_instance
from kvstore.extensions.mesh.explain.request import Request
from kvstore.extensions.mesh.explain.routes import RouteSummary, missing, summarize_routes
from kvstore.extensions.mesh.explain.rules import Attributes
from kvstore.extensions.mesh.explain.verdicts import Verdict, finding_of
from kvstore.extensions.mesh.gateway_reports import RunningGateway, running_gateways
from kvstore.extensions.mesh.issuers import parse_key_status
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.names import Host, covers
from kvstore.extensions.mesh.policy.gateway_selection import serves_listeners, why_unserved
from kvstore.extensions.mesh.policy.merging import traffic_policy_of
from kvstore.extensions.mesh.policy.policies import Caller, Hidden, Policies
from kvstore.extensions.mesh.policy.precedence import (
    Routes,
    bound_to,
    destination_rule_of,
    hosts_of,
    request_authentications_of,
    selected,
    service_entry_of,
    virtual_service_of,
)
from kvstore.extensions.mesh.policy.workloads import labels_of, service_view
from kvstore.extensions.mesh.protocols import declares_protocol
from kvstore.extensions.mesh.resources.common_types import (
    APP_PORTS_KEY,
    GATEWAY_SERVICE,
    TLS_MODE,
    protocol_of,
)
from kvstore.extensions.mesh.resources.endpoint_slices import targets_of
from kvstore.extensions.mesh.resources.gateway import Gateway, Server
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource
from kvstore.extensions.mesh.resources.routing import Destination, VirtualService
from kvstore.extensions.mesh.resources.traffic import DestinationRule
from kvstore.model.fields import ServiceName
from kvstore.model.instances import ISSUERS, Instance, results_of
from kvstore.model.names import ValidationError

_PORT: Final = re.compile(r"(.+):([0-9]{1,5})")


class Explanation(NamedTuple):
    """The effective configuration for requests to a service."""

    host: str
    """The host's short name."""
    service: ServiceName | None
    """None means a host that is not in the registry."""
    port: int
    """0 means that each instance has its own port."""
    caller: ServiceName | None
    """None means any workload in the namespace."""
    namespace: str
    findings: tuple[ExplainFinding, ...]
    route_summaries: tuple[RouteSummary, ...]
    resources: tuple[AnyResource, ...]
    """The resources that apply."""
    hidden: tuple[Hidden, ...]
    """Resources for the same host that do not apply."""
    is_known: bool
    """Whether the host has any backend or resource."""
    verdicts: tuple[Verdict, ...] = ()
    """The decisions about a concrete request, if one was given."""


def explain(
    push: PushContext,
    called: str,
    namespace: str,
    caller: str = "",
    sidecars: Container[str] = (),
    request: Request | None = None,
) -> Explanation:
    """Explains the configuration that applies to requests to `called`, a service or host with an
    optional port.

    Without a `caller`, the explanation is for any workload in the namespace. `sidecars` are the
    instances that have a sidecar, such as `shop/payment/payment-1`. With a `request`, it also
    includes the verdicts of the security policies. Raises `ValidationError`.
    """
    name, port = (found[1], int(found[2])) if (found := _PORT.fullmatch(called)) else (called, 0)
    host = push.host(name, namespace)
    if host.is_pattern:
        raise ValidationError(f"{called!r:.100} is not a single host")
    caller_service = push.host(caller, namespace).service if caller else None
    if caller and caller_service is None:
        raise ValidationError(f"caller {caller!r:.100} is not a service name")
    context = TranslationContext(push, _client(push, caller_service, namespace))
    backend = _backend(context, host, port)
    routing = virtual_service_of(push.policies, host, context.caller)
    rule_choice = destination_rule_of(push.policies, host, context.caller)
    entry_choice = service_entry_of(push.policies, host, context.caller)
    route_summaries = summarize_routes(context, backend, context.routes(host, backend.port.number))
    policy = traffic_policy_of(
        rule_choice.resource.spec if rule_choice.resource else None, "", backend.port.number
    )
    analysis = ConnectionAnalysis(context, backend, policy.tls, caller_service)
    verdicts: tuple[Verdict, ...] = ()
    if request:
        verdicts = RequestCheck(context, backend, analysis, request).verdicts(port, sidecars)
    findings = (
        _routing(routing.resource, route_summaries),
        *protocol(context, backend),
        *_egress(context, host),
        *slice_findings(context, backend),
        *missing(route_summaries, is_http=backend.port.protocol.is_http),
        *_traffic_policy(context, rule_choice.resource, backend.port.number),
        *analysis.encryption(),
        *analysis.access(),
        *analysis.unenforced(sidecars),
        *tokens(context, backend, sidecars),
        *at_gateways(context, host, routing.resource),
        *_uncertified_gateways(push, backend),
        *_distrusting_gateways(push, backend),
        *_withheld_certificates(push, host),
        *(finding_of(each, names_instances=len(verdicts) > 1) for each in verdicts),
    )
    resources = context.result(None).sources
    hidden = (*routing.hidden, *rule_choice.hidden, *entry_choice.hidden)
    return Explanation(
        str(host),
        host.service,
        backend.port.number,
        caller_service,
        namespace,
        findings,
        tuple(route_summaries),
        resources,
        hidden,
        bool(backend.instances or backend.entry or resources or hidden),
        verdicts,
    )


def _egress(context: TranslationContext, host: Host) -> Iterator[ExplainFinding]:
    if resource := blocking_policy(context, host):
        text = (
            f"{resource} blocks this host for workloads started with --transparent; add a "
            "ServiceEntry"
        )
        yield ExplainFinding("outside", False, text)


def _client(push: PushContext, caller_service: ServiceName | None, namespace: str) -> XdsClient:
    """Returns an xDS client that represents the caller. It has the labels common to all instances
    of the service, and an identity if all of them have one. An unnamed caller has an identity."""
    if caller_service is None:
        return XdsClient(namespace, identity="any")
    service = push.services.get(caller_service)
    instances = [] if service is None else list(service.instances())
    label_sets = [set(labels_of(each).items()) for each in instances]
    common = set.intersection(*label_sets) if instances else {("app", caller_service.service)}
    identity = "its own" if all(map(is_in_mesh, instances)) else ""
    is_gateway = caller_service.service == GATEWAY_SERVICE and "istio" in dict(common)
    return XdsClient(
        caller_service.namespace,
        caller_service.service,
        labels=tuple(sorted(common)),
        identity=identity,
        dialect=Dialect.GATEWAY if is_gateway else Dialect.ENVOY,
    )


def _backend(context: TranslationContext, host: Host, port: int) -> Backend:
    """Returns a host's backend. The port defaults to the first one that a resource declares, or to
    the instances' main port."""
    found = backend_of(context, host, port)
    if port:
        return found
    named = context.push.policies.kubernetes_by_host.get(host.name)
    ports = named.spec.ports if named else found.entry.ports if found.entry else ()
    return backend_of(context, host, ports[0].number) if ports else found


# ---- findings -----------------------------------------------------------------------------------


def _routing(resource: AnyResource | None, route_summaries: list[RouteSummary]) -> ExplainFinding:
    if resource is None:
        return ExplainFinding(
            "routes", True, "no VirtualService applies: requests go to all instances"
        )
    if route_summaries[-1].calls:
        return ExplainFinding("routes", True, f"{resource}; requests that match no route get a 404")
    return ExplainFinding("routes", True, str(resource))


def _traffic_policy(
    context: TranslationContext, resource: MeshResource[DestinationRule] | None, port: int
) -> Iterator[ExplainFinding]:
    """Describes the host's traffic policy and the subsets that override it."""
    if resource is None:
        return
    context.depend_on(resource)
    host_policy = ", ".join(describe_traffic_policy(traffic_policy_of(resource.spec, "", port)))
    yield ExplainFinding("rule", True, f"{resource}{f': {host_policy}' if host_policy else ''}")
    for subset in resource.spec.subsets:
        own = ", ".join(
            describe_traffic_policy(traffic_policy_of(resource.spec, subset.name, port))
        )
        if own != host_policy:
            yield ExplainFinding("rule", True, f"subset {subset.name}: {own}")


def at_gateways(
    context: TranslationContext, host: Host, routing: MeshResource[VirtualService] | None
) -> Iterator[ExplainFinding]:
    """Describes the gateways that serve the host or route to it. `routing` is the VirtualService
    that applies inside the mesh."""
    if routing and (message := routing.spec.annotations.maintenance):
        yield ExplainFinding(
            "gateways", False, f"respond with 503 for maintenance: {message} ({routing})"
        )
    lines: dict[ExplainFinding, None] = {}
    listeners = []
    running = gateways_of(context.push)
    is_described = bool(host.service or context.entry(host))
    for gateway in context.push.policies.gateways:
        serving = (
            Caller(each.namespace, each.labels)
            for each in running
            if serves_listeners(each, gateway)
        )
        proxy = next(serving, Caller(gateway.name.namespace, gateway.spec.selector))
        problem = why_unserved(gateway, running) if running else ""
        for server in gateway.spec.servers:
            for resource, routes in bound_to(context.push.policies, gateway, server, proxy):
                for text in _gateway_lines(
                    host, server, resource, routes, is_described=is_described
                ):
                    context.depend_on(resource)
                    line = (
                        f"do not serve {gateway}: {problem}"
                        if problem
                        else f"{text} ({resource}, {gateway})"
                    )
                    lines[ExplainFinding("gateways", not problem, line)] = None
                    listeners.append((gateway, server))
    yield from lines
    yield from unusable_credentials(context.push, host, listeners)


def _gateway_lines(
    host: Host,
    server: Server,
    resource: MeshResource[VirtualService],
    routes: Routes,
    *,
    is_described: bool,
) -> Iterator[str]:
    """Describes a gateway's routes that involve the host.

    `is_described` means a service or the host of a ServiceEntry. Clients do not request those names
    from a gateway, so a route for every host (`*`) matters only if it leads there.
    """
    names = hosts_of(server, resource)
    served = any(covers(name, host.name) for name in names if name != "*" or not is_described)
    candidates = [(route.route, True) for route in routes.http]
    candidates += [(route.route, True) for route in routes.tls]
    candidates += [
        (route.route, False) for route in routes.tcp
    ]  # TCP connections carry no host name
    for targets, names_hosts in candidates:
        destinations = [str(target.destination.host) for target in targets]
        if served and destinations and names_hosts:
            yield f"route requests for it to {format_list(dict.fromkeys(destinations))}"
        elif is_described and str(host) in destinations:
            yield f"expose it as {format_list(names)}"


def _uncertified_gateways(push: PushContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Reports the gateways that leave out some of the backend's endpoints."""
    affected = [
        each.id
        for each in gateways_of(push)
        if TLS_MODE not in each.labels.items()
        and _size(without_sidecars(_gateway_context(push, each), backend, "")) < _size(backend)
    ]
    if affected:
        text = f"without a certificate, {format_list(affected)} cannot call its sidecars; {REMEDY}"
        yield ExplainFinding("gateways", False, text)


def _distrusting_gateways(push: PushContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Reports the gateways that leave out the backend's endpoints that may be local."""
    affected = []
    for gateway in gateways_of(push):
        context = _gateway_context(push, gateway)
        if is_untrusted(context, backend):
            reachable = without_local_plaintext(context, backend)
            if _size(reachable) < _size(backend):
                affected.append(gateway.id)
    if affected:
        text = (
            "cannot call instances that have a host name or a local address without mutual TLS; "
            "register their IP address on the network, give them a sidecar, or start the gateway "
            "with --trust-namespace"
        )
        named = f"{format_list(affected)} {text} {backend.namespace}"
        yield ExplainFinding("gateways", False, named, redacted=f"a gateway {text}")


def _withheld_certificates(push: PushContext, host: Host) -> Iterator[ExplainFinding]:
    """Reports the namespaces whose routes at a gateway may not use the host's client
    certificate."""
    denied: set[str] = set()
    for running in gateways_of(push):
        context = _gateway_context(push, running)
        for authors, destination in _gateway_destinations(context):
            if destination.host == host and (users := certificate_users(context, destination)):
                denied.update(set(authors) - users)
    if denied:
        text = (
            f"routes in {format_list(sorted(denied))} fail at gateways, because the client "
            "certificate belongs to another namespace; to share it, list theirs and the gateway's "
            "in the DestinationRule's exportTo"
        )
        yield ExplainFinding("certificates", False, text)


def _gateway_destinations(
    context: TranslationContext,
) -> Iterator[tuple[tuple[str, ...], Destination]]:
    """Yields the destinations of a gateway's routes and mirrors, with the routes' namespaces."""
    policies, caller = context.push.policies, context.caller
    for gateway in selected(policies, caller):
        for server in gateway.spec.servers:
            for resource, routes in bound_to(policies, gateway, server, caller):
                for route in routes.http:
                    authors = RouteEntry(resource, route).authors
                    yield from ((authors, each) for each in route.destinations)
                for stream in (*routes.tls, *routes.tcp):
                    authors = (resource.name.namespace,)
                    yield from ((authors, each.destination) for each in stream.route)


def _size(backend: Backend) -> int:
    return len(backend.instances) + len(backend.endpoints)


def _gateway_context(push: PushContext, gateway: RunningGateway) -> TranslationContext:
    labels = tuple(gateway.labels.items())
    identity = "its own" if TLS_MODE in labels else ""
    client = XdsClient(
        gateway.namespace,
        GATEWAY_SERVICE,
        labels=labels,
        dialect=Dialect.GATEWAY,
        identity=identity,
    )
    return TranslationContext(push, client)


# ---- credentials --------------------------------------------------------------------------------
# Reports credentials that gateways need for a host but cannot use.


def gateways_of(push: PushContext) -> tuple[RunningGateway, ...]:
    """Returns the registered gateways."""
    return running_gateways(
        service_view(name, service.instances(), {})
        for name, service in push.services.items()
        if name.service == GATEWAY_SERVICE
    )


def unusable_credentials(
    push: PushContext, host: Host, listeners: Iterable[tuple[MeshResource[Gateway], Server]]
) -> Iterator[ExplainFinding]:
    """Yields a finding for each unusable credential. `listeners` are those with a route to the
    host."""
    running = gateways_of(push)
    policies = push.policies
    references = [it for it in backend_references(policies, running) if covers(it.host, host.name)]
    for gateway, server in listeners:
        references += listener_references(policies, gateway, server, running)
    errors = (f"{error} ({each.resource})" for each in references if (error := each.error))
    return (ExplainFinding("certificates", False, text) for text in dict.fromkeys(errors))


# ---- endpoint slices ----------------------------------------------------------------------------
# Describes what EndpointSlices contribute to a Service's port.


def slice_findings(context: TranslationContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Yields one finding for each slice of the Service."""
    service = context.push.policies.kubernetes_by_host.get(backend.host.name)
    if service is None:
        return
    for resource in context.endpoint_slices(service):
        port = slice_port(service.spec, [resource.spec], backend.port.number)
        targets = list(targets_of([resource.spec], port)) if port else []
        if not targets:
            text = f"{resource} has no endpoints for port {backend.port.number}"
            yield ExplainFinding("endpoints", not resource.spec.endpoints, text)
            continue
        unready = [
            f"{each.address} ({'terminating' if each.is_draining else 'not ready'})"
            for each, _, _ in targets
            if not each.is_ready
        ]
        ready = f"{len(targets) - len(unready)} of {len(targets)} ready"
        text = f"{resource}: {ready} on port {targets[0].port.number}"
        yield ExplainFinding(
            "endpoints", True, f"{text}; {format_list(unready)}" if unready else text
        )


# ---- tokens -------------------------------------------------------------------------------------
# Explains which JWT issuers the instances accept, and whose keys are missing.


def tokens(
    context: TranslationContext, backend: Backend, sidecars: Container[str]
) -> Iterator[ExplainFinding]:
    """Describes the RequestAuthentications that apply and any missing keys. `sidecars` are the
    instances that have a sidecar."""
    resources = {}
    discovered: dict[str, list[Instance]] = {}
    """The instances whose agents discover each issuer's keys."""
    for instance in backend.instances:
        for each in request_authentications_of(
            context.push.policies, instance.namespace, labels_of(instance)
        ):
            resources[each.key] = each
            for rule in each.spec.jwt_rules:
                if rule.is_discovered and (is_in_mesh(instance) or str(instance.name) in sidecars):
                    discovered.setdefault(rule.issuer, []).append(instance)
    for resource in resources.values():
        context.depend_on(resource)
        issuers = ", ".join(rule.issuer or rule.jwks_uri for rule in resource.spec.jwt_rules)
        yield ExplainFinding("tokens", True, f"{resource} verifies tokens from {issuers}")
    for issuer, instances in discovered.items():
        problems = ((each.id, _problem(issuer, each)) for each in instances)
        yield from by_instance(
            "tokens", ((id_, not problem, _describe(issuer, problem)) for id_, problem in problems)
        )


def _describe(issuer: str, problem: str) -> str:
    if not problem:
        return f"the keys of {issuer} are loaded"
    return f"tokens from {issuer} get a 401 because its keys are not loaded: {problem}"


def _problem(issuer: str, instance: Instance) -> str:
    """Returns why an instance lacks the issuer's keys, or an empty string."""
    for result in results_of(instance.check):
        if result.name == ISSUERS:
            by_issuer = parse_key_status(result.output)
            if issuer in by_issuer:
                return by_issuer[issuer]
    return "the agent has not fetched them yet; proxyless gRPC servers never do"


# ---- protocol -----------------------------------------------------------------------------------
# Explains which protocol sidecars assume for a port, and why.


_TOPIC: Final = "protocol"


def protocol(context: TranslationContext, backend: Backend) -> Iterator[ExplainFinding]:
    """Yields the decision of the caller's sidecar, then whatever restricts it to HTTP."""
    if not (backend.instances or backend.endpoints or service_port(context, backend)):
        return
    detection = detection_of(context, backend)
    app_protocol = backend.port.protocol
    if detection is None:
        yield ExplainFinding(_TOPIC, True, f"{app_protocol}: {_declaration(context, backend)}")
        if app_protocol.is_http:
            return
    # HTTP-only handling is a failure where the application probably does not speak HTTP.
    passes = detection is not None and detection.expected is None
    if detection:
        reason = _reason(detection, port_name(context, backend), backend.port.number)
        if obstacle := outbound_obstacle(context, backend, detection):
            yield ExplainFinding(_TOPIC, passes, _http_only(reason, obstacle))
            return
    obstacles, is_everywhere = _inbound_obstacles(context, backend)
    if detection and not is_everywhere:
        server_first = ", even if the client sends nothing" if detection.is_server_first else ""
        yield ExplainFinding(
            _TOPIC, True, f"HTTP if detected, otherwise TCP{server_first}: {reason}"
        )
    for obstacle, ids in obstacles.items():
        if not (detection and is_everywhere):
            reason = f"the port name of {format_list(ids)} declares no protocol"
        yield ExplainFinding(_TOPIC, passes, _http_only(reason, obstacle))


def _declaration(context: TranslationContext, backend: Backend) -> str:
    described = service_port(context, backend)
    kind = "ServiceEntry" if backend.entry else "Service"
    if described and described.is_explicit:
        return f"the {kind} declares it"
    name = port_name(context, backend)
    if declares_protocol(name) and protocol_of(name) is backend.port.protocol:
        return f"the port is named {name}"
    return f"the {kind} does not list this port"


def _reason(detection: Detection, name: str, number: int) -> str:
    if detection.expected is None:
        return "the port declares no protocol"
    source = f"the port name {name}" if detection.is_named else f"port {number}"
    return f"{source} suggests {detection.expected.title}"


def _http_only(reason: str, obstacle: str) -> str:
    return f"HTTP only, unless the port is named tcp: {reason}, and {obstacle}"


def _inbound_obstacles(
    context: TranslationContext, backend: Backend
) -> tuple[dict[str, list[str]], bool]:
    """Returns the IDs of the instances whose sidecars have no TCP fallback, by the reason, and
    whether these are all instances."""
    found: dict[str, list[str]] = {}
    for each in backend.instances:
        at, port = backend.port.at(each), backend.port.application_port(each)
        name = next((name for name, number in each.ports.items() if number == at), None)
        has_sidecar = is_in_mesh(each) or APP_PORTS_KEY in each.metadata
        if name is None or not has_sidecar or detection_at(name, port) is None:
            continue
        if obstacle := _inbound_obstacle(context.push.policies, each, name, port):
            found.setdefault(obstacle, []).append(each.id)
    restricted = sum(map(len, found.values()))
    return found, 0 < restricted == len(backend.instances) + len(backend.endpoints)


def _inbound_obstacle(policies: Policies, instance: Instance, name: str, port: int) -> str:
    workload = policies, instance.namespace, labels_of(instance)
    if obstacle := inbound_obstacle(*workload, name, (port,)):
        return obstacle
    connection = Attributes(frozenset((port,)), is_http=False)
    if admission_of(fallback_policies(*workload, port), connection).passes is False:
        return "authorization policies allow no TCP connection"
    return ""
