"""Assembles the explanation of all configuration that applies to requests to a service."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.backends import Backend, backend_of
from kvstore.extensions.mesh.envoy.egress import blocking_policy
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.push_context import PushContext, TranslationContext, is_in_mesh
from kvstore.extensions.mesh.explain.access import ConnectionAnalysis
from kvstore.extensions.mesh.explain.credentials import gateways_of, unusable_credentials
from kvstore.extensions.mesh.explain.descriptions import describe_traffic_policy
from kvstore.extensions.mesh.explain.endpoint_slices import slice_findings
from kvstore.extensions.mesh.explain.enforcers import RequestCheck
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.explain.protocol import protocol
from kvstore.extensions.mesh.explain.request import Request
from kvstore.extensions.mesh.explain.routes import RouteSummary, missing, summarize_routes
from kvstore.extensions.mesh.explain.tokens import tokens
from kvstore.extensions.mesh.explain.verdicts import Verdict, finding_of
from kvstore.extensions.mesh.gateway import Server
from kvstore.extensions.mesh.gateway_selection import why_unserved
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.merging import traffic_policy_of
from kvstore.extensions.mesh.model import AnyDocument, Document
from kvstore.extensions.mesh.names import Host, covers
from kvstore.extensions.mesh.policies import Caller, Hidden
from kvstore.extensions.mesh.precedence import (
    Routes,
    bound_to,
    destination_rule_of,
    hosts_of,
    service_entry_of,
    virtual_service_of,
)
from kvstore.extensions.mesh.routing import VirtualService
from kvstore.extensions.mesh.traffic import DestinationRule
from kvstore.extensions.mesh.workloads import labels_of
from kvstore.model.names import ServiceName, ValidationError

__all__ = ("Explanation", "at_gateways", "explain")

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
    documents: tuple[AnyDocument, ...]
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
    caller_service = _service(push, caller, namespace) if caller else None
    context = TranslationContext(push, _client(push, caller_service, namespace))
    backend = _backend(context, host, port)
    routing = virtual_service_of(push.policies, host, context.caller)
    rule_choice = destination_rule_of(push.policies, host, context.caller)
    entry_choice = service_entry_of(push.policies, host, context.caller)
    route_summaries = summarize_routes(context, backend, context.routes(host, backend.port.number))
    policy = traffic_policy_of(
        rule_choice.document.spec if rule_choice.document else None, "", backend.port.number
    )
    analysis = ConnectionAnalysis(context, backend, policy.tls, caller_service)
    verdicts: tuple[Verdict, ...] = ()
    if request:
        verdicts = RequestCheck(context, backend, analysis, request).verdicts(port, sidecars)
    findings = (
        _routing(routing.document, route_summaries),
        *protocol(context, backend),
        *_egress(context, host),
        *slice_findings(context, backend),
        *missing(route_summaries, is_http=backend.port.protocol.is_http),
        *_traffic_policy(context, rule_choice.document, backend.port.number),
        *analysis.encryption(),
        *analysis.access(),
        *analysis.unenforced(sidecars),
        *tokens(context, backend, sidecars),
        *at_gateways(context, host, routing.document),
        *(finding_of(each, names_instances=len(verdicts) > 1) for each in verdicts),
    )
    documents = context.result(None).documents
    hidden = (*routing.hidden, *rule_choice.hidden, *entry_choice.hidden)
    return Explanation(
        str(host),
        host.service,
        backend.port.number,
        caller_service,
        namespace,
        findings,
        tuple(route_summaries),
        documents,
        hidden,
        bool(backend.instances or backend.entry or documents or hidden),
        verdicts,
    )


def _egress(context: TranslationContext, host: Host) -> Iterator[ExplainFinding]:
    if document := blocking_policy(context, host):
        text = (
            f"{document} blocks this host for workloads started with --transparent; add a "
            "ServiceEntry"
        )
        yield ExplainFinding("outside", False, text)


def _service(push: PushContext, text: str, namespace: str) -> ServiceName:
    service = push.host(text, namespace).service
    if service is None:
        raise ValidationError(f"caller {text!r:.100} is not a service name")
    return service


def _client(push: PushContext, caller_service: ServiceName | None, namespace: str) -> XdsClient:
    """Returns an xDS client that represents the caller. It has the labels common to all instances
    of the service, and an identity if all of them have one. An unnamed caller has an identity."""
    if caller_service is None:
        return XdsClient(namespace, identity="any")
    service = push.services.get(caller_service)
    instances = [] if service is None else list(service.instances())
    common = (
        set(labels_of(instances[0]).items()) if instances else {("app", caller_service.service)}
    )
    for each in instances:
        common &= set(labels_of(each).items())
    identity = "its own" if all(map(is_in_mesh, instances)) else ""
    return XdsClient(
        caller_service.namespace,
        caller_service.service,
        labels=tuple(sorted(common)),
        identity=identity,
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


def _routing(document: AnyDocument | None, route_summaries: list[RouteSummary]) -> ExplainFinding:
    if document is None:
        return ExplainFinding(
            "routes", True, "no VirtualService applies: requests go to all instances"
        )
    if route_summaries[-1].calls:
        return ExplainFinding("routes", True, f"{document}; requests that match no route get a 404")
    return ExplainFinding("routes", True, str(document))


def _traffic_policy(
    context: TranslationContext, document: Document[DestinationRule] | None, port: int
) -> Iterator[ExplainFinding]:
    """Describes the host's traffic policy and the subsets that override it."""
    if document is None:
        return
    context.depend_on(document)
    host_policy = ", ".join(describe_traffic_policy(traffic_policy_of(document.spec, "", port)))
    yield ExplainFinding("rule", True, f"{document}{f': {host_policy}' if host_policy else ''}")
    for subset in document.spec.subsets:
        own = ", ".join(
            describe_traffic_policy(traffic_policy_of(document.spec, subset.name, port))
        )
        if own != host_policy:
            yield ExplainFinding("rule", True, f"subset {subset.name}: {own}")


def at_gateways(
    context: TranslationContext, host: Host, routing: Document[VirtualService] | None
) -> Iterator[ExplainFinding]:
    """Describes the gateways that serve the host or route to it. `routing` is the VirtualService
    that applies inside the mesh."""
    if routing and (message := routing.spec.notes.maintenance):
        yield ExplainFinding(
            "gateways", False, f"respond with 503 for maintenance: {message} ({routing})"
        )
    lines: dict[ExplainFinding, None] = {}
    listeners = []
    running = [each.labels for each in gateways_of(context.push)]
    is_described = bool(host.service or context.entry(host))
    for gateway in context.push.policies.gateways:
        proxy = Caller(gateway.name.namespace, gateway.spec.selector)
        problem = why_unserved(gateway, running) if running else ""
        for server in gateway.spec.servers:
            for document, routes in bound_to(context.push.policies, gateway, server, proxy):
                for text in _gateway_lines(
                    host, server, document, routes, is_described=is_described
                ):
                    context.depend_on(document)
                    line = (
                        f"do not serve {gateway}: {problem}"
                        if problem
                        else f"{text} ({document}, {gateway})"
                    )
                    lines[ExplainFinding("gateways", not problem, line)] = None
                    listeners.append((gateway, server))
    yield from lines
    yield from unusable_credentials(context.push, host, listeners)


def _gateway_lines(
    host: Host,
    server: Server,
    document: Document[VirtualService],
    routes: Routes,
    *,
    is_described: bool,
) -> Iterator[str]:
    """Describes a gateway's routes that involve the host.

    `is_described` means a service or the host of a ServiceEntry. Clients do not request those names
    from a gateway, so a route for every host (`*`) matters only if it leads there.
    """
    names = hosts_of(server, document)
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
