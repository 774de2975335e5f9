"""Assembles the explanation of all configuration that applies to requests to a service."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from kvstore.mesh.envoy.askers import Asker
from kvstore.mesh.envoy.backends import Backend, backend_of
from kvstore.mesh.envoy.outside import closing
from kvstore.mesh.envoy.world import Inquiry, World, is_in_mesh
from kvstore.mesh.explain.access import Connecting
from kvstore.mesh.explain.credentials import unusable_credentials
from kvstore.mesh.explain.endpoint_slices import slice_findings
from kvstore.mesh.explain.enforcers import RequestCheck
from kvstore.mesh.explain.findings import Finding
from kvstore.mesh.explain.protocol import protocol
from kvstore.mesh.explain.request import Request
from kvstore.mesh.explain.tokens import tokens
from kvstore.mesh.explain.verdicts import Verdict, finding_of
from kvstore.mesh.explain.ways import Way, missing, ways_of
from kvstore.mesh.explain.wording import treatment_words
from kvstore.mesh.gateway import Server
from kvstore.mesh.lint.advice import listed
from kvstore.mesh.merging import traffic_policy_of
from kvstore.mesh.model import AnyDocument, Document
from kvstore.mesh.names import Host, covers
from kvstore.mesh.policies import Caller, Hidden
from kvstore.mesh.precedence import (
    Routes,
    bound_to,
    destination_rule_of,
    hosts_of,
    service_entry_of,
    virtual_service_of,
)
from kvstore.mesh.routing import VirtualService
from kvstore.mesh.traffic import DestinationRule
from kvstore.mesh.workloads import labels_of
from kvstore.model.names import Invalid, ServiceName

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
    findings: tuple[Finding, ...]
    ways: tuple[Way, ...]
    documents: tuple[AnyDocument, ...]
    """The resources that apply."""
    hidden: tuple[Hidden, ...]
    """Resources for the same host that do not apply."""
    is_known: bool
    """Whether the host has any backend or resource."""
    verdicts: tuple[Verdict, ...] = ()
    """The decisions about a concrete request, if one was given."""


def explain(
    world: World,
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
    includes the verdicts of the security policies. Raises `Invalid`.
    """
    name, port = (found[1], int(found[2])) if (found := _PORT.fullmatch(called)) else (called, 0)
    host = world.host(name, namespace)
    if host.is_pattern:
        raise Invalid(f"{called!r:.100} is not a single host")
    who = _service(world, caller, namespace) if caller else None
    inquiry = Inquiry(world, _asker(world, who, namespace))
    there = _backend(inquiry, host, port)
    routing = virtual_service_of(world.policies, host, inquiry.caller)
    treating = destination_rule_of(world.policies, host, inquiry.caller)
    naming = service_entry_of(world.policies, host, inquiry.caller)
    ways = ways_of(inquiry, there, inquiry.routes(host, there.port.number))
    policy = traffic_policy_of(
        treating.document.spec if treating.document else None, "", there.port.number
    )
    connecting = Connecting(inquiry, there, policy.tls, who)
    verdicts: tuple[Verdict, ...] = ()
    if request:
        verdicts = RequestCheck(inquiry, there, connecting, request).verdicts(port, sidecars)
    findings = (
        _routing(routing.document, ways),
        *protocol(inquiry, there),
        *_outside(inquiry, host),
        *slice_findings(inquiry, there),
        *missing(ways, is_http=there.port.spoken.is_http),
        *_treating(inquiry, treating.document, there.port.number),
        *connecting.encryption(),
        *connecting.access(),
        *connecting.guards(sidecars),
        *tokens(inquiry, there, sidecars),
        *at_gateways(inquiry, host, routing.document),
        *(finding_of(each, names_instances=len(verdicts) > 1) for each in verdicts),
    )
    documents = inquiry.answer(None).documents
    hidden = (*routing.hidden, *treating.hidden, *naming.hidden)
    return Explanation(
        str(host),
        host.service,
        there.port.number,
        who,
        namespace,
        findings,
        tuple(ways),
        documents,
        hidden,
        bool(there.instances or there.entry or documents or hidden),
        verdicts,
    )


def _outside(inquiry: Inquiry, host: Host) -> Iterator[Finding]:
    if document := closing(inquiry, host):
        text = (
            f"{document} blocks this host for workloads started with --transparent; add a "
            "ServiceEntry"
        )
        yield Finding("outside", False, text)


def _service(world: World, text: str, namespace: str) -> ServiceName:
    service = world.host(text, namespace).service
    if service is None:
        raise Invalid(f"caller {text!r:.100} is not a service name")
    return service


def _asker(world: World, who: ServiceName | None, namespace: str) -> Asker:
    """Returns an xDS client that represents the caller. It has the labels common to all instances
    of the service, and an identity if all of them have one. An unnamed caller has an identity."""
    if who is None:
        return Asker(namespace, identity="any")
    service = world.services.get(who)
    instances = [] if service is None else list(service.instances())
    alike = set(labels_of(instances[0]).items()) if instances else {("app", who.service)}
    for each in instances:
        alike &= set(labels_of(each).items())
    identity = "its own" if all(map(is_in_mesh, instances)) else ""
    return Asker(who.namespace, who.service, labels=tuple(sorted(alike)), identity=identity)


def _backend(inquiry: Inquiry, host: Host, port: int) -> Backend:
    """Returns a host's backend. The port defaults to the first one that a resource declares, or to
    the instances' main port."""
    found = backend_of(inquiry, host, port)
    if port:
        return found
    named = inquiry.world.policies.kubernetes_by_host.get(host.name)
    ports = named.spec.ports if named else found.entry.ports if found.entry else ()
    return backend_of(inquiry, host, ports[0].number) if ports else found


# ---- findings -----------------------------------------------------------------------------------


def _routing(document: AnyDocument | None, ways: list[Way]) -> Finding:
    if document is None:
        return Finding("routes", True, "no VirtualService applies: requests go to all instances")
    if ways[-1].calls:
        return Finding("routes", True, f"{document}; requests that match no route get a 404")
    return Finding("routes", True, str(document))


def _treating(
    inquiry: Inquiry, document: Document[DestinationRule] | None, port: int
) -> Iterator[Finding]:
    """Describes the host's traffic policy and the subsets that override it."""
    if document is None:
        return
    inquiry.note(document)
    whole = ", ".join(treatment_words(traffic_policy_of(document.spec, "", port)))
    yield Finding("rule", True, f"{document}{f': {whole}' if whole else ''}")
    for subset in document.spec.subsets:
        own = ", ".join(treatment_words(traffic_policy_of(document.spec, subset.name, port)))
        if own != whole:
            yield Finding("rule", True, f"subset {subset.name}: {own}")


def at_gateways(
    inquiry: Inquiry, host: Host, routing: Document[VirtualService] | None
) -> Iterator[Finding]:
    """Describes the gateways that serve the host or route to it. `routing` is the VirtualService
    that applies inside the mesh."""
    if routing and (sentence := routing.spec.notes.maintenance):
        yield Finding(
            "gateways", False, f"respond with 503 for maintenance: {sentence} ({routing})"
        )
    told: dict[str, None] = {}
    listeners = []
    is_described = bool(host.service or inquiry.entry(host))
    for gateway in inquiry.world.policies.gateways:
        proxy = Caller(gateway.name.namespace, gateway.spec.selector)
        for server in gateway.spec.servers:
            for document, routes in bound_to(inquiry.world.policies, gateway, server, proxy):
                for text in _texts(host, server, document, routes, is_described=is_described):
                    inquiry.note(document)
                    told[f"{text} ({document}, {gateway})"] = None
                    listeners.append((gateway, server))
    yield from (Finding("gateways", True, text) for text in told)
    yield from unusable_credentials(inquiry.world, host, listeners)


def _texts(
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
    ways = [(route.route, True) for route in routes.http]
    ways += [(route.route, True) for route in routes.tls]
    ways += [(route.route, False) for route in routes.tcp]  # TCP connections carry no host name
    for targets, names_hosts in ways:
        goals = [str(target.destination.host) for target in targets]
        if served and goals and names_hosts:
            yield f"route requests for it to {listed(dict.fromkeys(goals))}"
        elif is_described and str(host) in goals:
            yield f"expose it as {listed(names)}"
