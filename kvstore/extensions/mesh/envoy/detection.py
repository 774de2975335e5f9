"""Decides how sidecars treat a port that declares no protocol.

Envoy's HTTP inspector reads the first bytes of each connection. HTTP gets routes and policies;
anything else takes the *fallback*, which is normally a TCP proxy.

The client controls those bytes, and applications accept requests that the inspector does not
recognize. So the fallback never grants more than HTTP would. Where a TCP proxy cannot ensure that,
the fallback is HTTP as well, and Envoy rejects whatever it cannot parse. That includes every port
that may serve an HTTP application, because a TCP proxy would pass on forged headers.

`mesh explain` uses this module, so it must not import Envoy's messages; `inspector` has those.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvstore.extensions.mesh.envoy.backends import Backend, backend_of
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import (
    request_authentications_of,
)
from kvstore.extensions.mesh.protocols import (
    WellKnown,
    declares_protocol,
    well_known_name,
    well_known_port,
)
from kvstore.extensions.mesh.resources.access import Action, AuthorizationPolicy, AuthorizationRule
from kvstore.extensions.mesh.resources.common_types import (
    Labels,
    Protocol,
    ServicePort,
    matches_labels,
)
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.registry_entries import Resolution
from kvstore.extensions.mesh.resources.routing import Target, weighted_targets
from kvstore.extensions.mesh.resources.traffic import ClientTlsMode


class Detection(NamedTuple):
    """Protocol detection on one port."""

    expected: WellKnown | None = None
    """The protocol that the port's name or number suggests."""
    is_named: bool = False
    """Whether it is the name that suggests it."""

    @property
    def is_server_first(self) -> bool:
        """Whether a client that sends nothing is probably waiting for a greeting."""
        return self.expected is not None and self.expected.is_server_first


def detection_at(name: str, number: int) -> Detection | None:
    """Returns the detection for a port, or None if its name declares a protocol."""
    if declares_protocol(name):
        return None
    named = well_known_name(name)
    return Detection(named or well_known_port(number), is_named=named is not None)


def detection_of(context: TranslationContext, backend: Backend) -> Detection | None:
    """Returns the detection at a caller's sidecar, or None if the protocol is declared."""
    described = service_port(context, backend)
    if described.is_explicit if described else backend.port.is_declared:
        return None
    return detection_at(port_name(context, backend), backend.port.number)


def service_port(context: TranslationContext, backend: Backend) -> ServicePort | None:
    """Returns the backend's port as a Service or ServiceEntry describes it, if one does."""
    service = context.push.policies.kubernetes_by_host.get(backend.host.name)
    ports = service.spec.ports if service else backend.entry.ports if backend.entry else ()
    return next((each for each in ports if each.number == backend.port.number), None)


def port_name(context: TranslationContext, backend: Backend) -> str:
    """Returns the port name that selects the protocol at a caller's sidecar."""
    if described := service_port(context, backend):
        return described.name
    return backend.port.name or next((name for it in backend.instances for name in it.ports), "")


# ---- the caller's sidecar ------------------------------------------------------------------------


def outbound_obstacle(context: TranslationContext, backend: Backend, detection: Detection) -> str:
    """Returns why the caller's sidecar has no TCP fallback; empty if it has one."""
    routes = context.routes(backend.host, backend.port.number)
    if routes.http and not routes.tcp and not detection.is_named:
        return "TCP would bypass the HTTP routes"
    targets = routes.tcp_targets(backend.host)
    for each, subset in target_backends(context, targets, backend.port.number):
        if each.lookup is Resolution.DYNAMIC_DNS:
            return f"only an HTTP request names a host within {each.host}"
        if each.port.protocol.is_http and originates_tls(context, each, subset):
            return f"the certificate of {each.host} is verified against the host of an HTTP request"
    return ""


def target_backends(
    context: TranslationContext, targets: Sequence[Target], port: int
) -> list[tuple[Backend, str]]:
    """Returns the backend and subset of each target that receives connections."""
    destinations = (target.destination for target, _ in weighted_targets(tuple(targets)))
    return [(backend_of(context, it.host, it.port or port), it.subset) for it in destinations]


def originates_tls(context: TranslationContext, backend: Backend, subset: str) -> bool:
    """Whether a DestinationRule has the caller use TLS other than the mesh's own."""
    tls = context.policy(backend.host, subset, backend.port.number).tls
    return tls is not None and tls.mode in (ClientTlsMode.SIMPLE, ClientTlsMode.MUTUAL)


# ---- the server's sidecar ------------------------------------------------------------------------


def fallback_policies(
    policies: Policies, namespace: str, labels: Labels, port: int
) -> list[MeshResource[AuthorizationPolicy]]:
    """Returns a workload's authorization policies as they apply to its TCP fallback.

    The remote address counts as an HTTP-only field here. For a request it comes from
    X-Forwarded-For, but for a connection it would be the address of a load balancer in front.
    """
    result = []
    for each in workload_policies_of(policies, namespace, labels, port):
        rules = map(_without_remote_address, each.spec.rules)
        is_allow = each.spec.action is Action.ALLOW
        applicable = tuple(rule for rule in rules if not is_allow or rule in each.spec.rules)
        result.append(replace(each, spec=replace(each.spec, rules=applicable)))
    return result


def _without_remote_address(rule: AuthorizationRule) -> AuthorizationRule:
    sources = (replace(it, remote_ip_blocks=(), not_remote_ip_blocks=()) for it in rule.sources)
    conditions = (each for each in rule.conditions if each.key != "remote.ip")
    return replace(rule, sources=tuple(sources), conditions=tuple(conditions))


def inbound_obstacle(
    policies: Policies, namespace: str, labels: Labels, name: str, ports: Collection[int]
) -> str:
    """Returns why a workload's port has no TCP fallback, whatever its authorization policies allow;
    empty if it may have one. `ports` are the numbers by which the port is known."""
    for each in request_authentications_of(policies, namespace, labels):
        if each.spec.jwt_rules:
            return f"TCP would bypass the token validation of {each}"
    if well_known_name(name) or any(map(well_known_port, ports)):
        return ""
    declared = (
        port.target or port.number
        for each in policies.kubernetes_services
        if each.name.namespace == namespace
        and matches_labels(each.spec.selector or {"app": each.name.name}, labels)
        for port in each.spec.ports
        if not port.protocol.is_http and port.protocol is not Protocol.UDP
    )
    if any(each == name or each in ports for each in declared):
        return ""
    return "TCP would let clients forge the headers that the sidecar sets"
