"""Warnings about VirtualServices, such as nonexistent destinations and unreachable routes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvstore.extensions.mesh.lint.host_index import HostDirectory, KnownHost
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list, unknown_host
from kvstore.extensions.mesh.names import MESH
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import destination_rule_of, virtual_service_of
from kvstore.extensions.mesh.resources.common_types import is_visible
from kvstore.extensions.mesh.resources.model import MeshResource, of_kind
from kvstore.extensions.mesh.resources.routing import (
    Destination,
    HttpRoute,
    VirtualService,
    weighted_targets,
)

_HTTP_FAILURE: Final = "requests get a 503"
_MIRROR_FAILURE: Final = "requests are not mirrored"
_SAFE: Final = ("GET", "HEAD", "OPTIONS")
_UNSAFE_RETRY_CONDITIONS: Final = frozenset(
    ("5xx", "gateway-error", "reset", "retriable-4xx", "internal")
)
"""Retry conditions that can occur after the application has processed the request."""


def check_routes(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about routes."""
    for resource in of_kind(policies.resources, VirtualService):
        for field, destination in _destinations(resource.spec):
            is_http = field.startswith("spec.http")
            failure = _HTTP_FAILURE if is_http else "connections are closed"
            if field.endswith(".mirror"):
                failure = _MIRROR_FAILURE
            for text in _check_destination(resource, destination, failure, policies, directory):
                yield LintWarning(resource, field, text)
        for at, route in enumerate(resource.spec.http):
            for name, text in _check_route(resource, route, policies):
                yield LintWarning(resource, f"spec.http[{at}].{name}", text)
        yield from _check_hosts(resource, policies, directory)
        yield from _check_gateways(resource, policies)


def _destinations(service: VirtualService) -> Iterator[tuple[str, Destination]]:
    by_kind = {
        "http": [route.route for route in service.http],
        "tls": [route.route for route in service.tls],
        "tcp": [route.route for route in service.tcp],
    }
    for kind, routes in by_kind.items():
        for at, targets in enumerate(routes):
            for target_at, target in enumerate(targets):
                yield f"spec.{kind}[{at}].route[{target_at}].destination", target.destination
    for at, http in enumerate(service.http):
        for mirror in http.mirrors:
            yield f"spec.http[{at}].mirror", mirror.destination


def _check_destination(
    resource: MeshResource[VirtualService],
    destination: Destination,
    failure: str,
    policies: Policies,
    directory: HostDirectory,
) -> Iterator[str]:
    host = destination.host
    known = directory.lookup(host, resource.name.namespace)
    if known is None:
        yield f"{unknown_host(host, directory)}; {failure}"
        return
    numbers = [port.number for port in known.ports]
    if destination.port and numbers and destination.port not in numbers:
        yield f"{host} has no port {destination.port}; available ports: {format_list(numbers)}"
    if destination.subset:
        yield from _check_subset(resource, destination, failure, policies)


def _check_subset(
    resource: MeshResource[VirtualService],
    destination: Destination,
    failure: str,
    policies: Policies,
) -> Iterator[str]:
    """Checks that the subset is defined for callers in every relevant namespace.

    Another namespace may have its own rule, which hides the subset. The host's namespace may have
    no rule at all, because rules in other namespaces do not apply there.
    """
    host, subset = destination.host, destination.subset
    known = policies.rules_by_host.of(host.name)
    if not known:
        yield f"{host} has no subset {subset}: no DestinationRule defines it; {failure}"
        return
    namespaces = [resource.name.namespace, *(each.name.namespace for _, each in known)]
    if host.service and is_visible(resource.spec.export_to, host.service.namespace):
        namespaces.append(host.service.namespace)
    for namespace in dict.fromkeys(namespaces):
        if _is_out_of_reach(resource, namespace, policies):
            continue
        rule = destination_rule_of(policies, host, Caller(namespace, {})).resource
        names = [each.name for each in rule.spec.subsets] if rule else []
        if subset in names:
            continue
        if rule is None:
            effects = {_HTTP_FAILURE: "get a 503", _MIRROR_FAILURE: "do not mirror requests"}
            effect = effects.get(failure, "cannot connect")
            text = f"callers in {namespace} {effect} because no DestinationRule applies there"
            yield f"{text}; define subset {subset} in the namespace of {host}"
        elif namespace == resource.name.namespace:
            yield (
                f"{host} has no subset {subset}; DestinationRule {rule.name} defines: "
                f"{format_list(names)}"
            )
        else:
            yield f"callers in {namespace} use {rule.name}, which has no subset {subset}"


def _is_out_of_reach(
    resource: MeshResource[VirtualService], namespace: str, policies: Policies
) -> bool:
    """Returns whether a VirtualService certainly routes no requests from a namespace."""
    spec = resource.spec
    return bool(spec.hosts and spec.gateways == (MESH,)) and not any(
        each.is_pattern or policies.ownership.origin_of(resource, each, namespace) is not None
        for each in spec.hosts
    )


def _check_route(
    resource: MeshResource[VirtualService], route: HttpRoute, policies: Policies
) -> Iterator[tuple[str, str]]:
    retried = (
        _UNSAFE_RETRY_CONDITIONS.intersection(route.retries.retry_on) or route.retries.retry_codes
    )
    if retried and route.retries.attempts and not _is_safe(route):
        text = (
            "POST requests are also retried, although they may already have been processed; match "
            "only idempotent methods, or remove retryOn"
        )
        yield "retries", text
    targets = weighted_targets(route.route)
    caller = Caller(resource.name.namespace, {})
    for target, _ in targets if len(targets) > 1 else ():
        rule = destination_rule_of(policies, target.destination.host, caller).resource
        policy = rule.spec.traffic_policy if rule else None
        if rule and policy and policy.load_balancer and policy.load_balancer.consistent_hash:
            text = (
                f"consistentHash ({rule.name}) applies only after a weighted destination is chosen"
            )
            yield "route", f"{text}, so clients do not stick to one destination"
            return


def _is_safe(route: HttpRoute) -> bool:
    return bool(route.match) and all(
        match.method is not None and match.method.text in _SAFE for match in route.match
    )


def _check_hosts(
    resource: MeshResource[VirtualService], policies: Policies, directory: HostDirectory
) -> Iterator[LintWarning]:
    if MESH not in resource.spec.gateways:
        return
    caller = Caller(resource.name.namespace, {})
    for at, host in enumerate(resource.spec.hosts):
        choice = virtual_service_of(policies, host, caller)
        is_other = choice.resource is not None and bool(choice.resource.parts)
        remedy = "keep only one of the two" if is_other else "merge them into one VirtualService"
        for hidden in choice.hidden:
            if hidden.resource.key == resource.key and hidden.why.startswith("is hidden"):
                text = f"ignored for {host}: it {hidden.why}; {remedy}"
                yield LintWarning(resource, f"spec.hosts[{at}]", text)
        known = directory.lookup(host, resource.name.namespace)
        if known and resource.spec.http and (text := _why_not_http(known)):
            routes = (
                "the http route has" if len(resource.spec.http) == 1 else "the http routes have"
            )
            yield LintWarning(resource, "spec.http", f"{host} {text}, so {routes} no effect")


def _why_not_http(known: KnownHost) -> str:
    """Returns why a host has no HTTP port, or an empty string if it has one."""
    if not known.ports or any(port.protocol.is_http for port in known.ports):
        return ""
    port = known.ports[0]
    if port.protocol.is_encrypted:
        return f"uses TLS on port {port.number}, where only tls routes apply"
    return f"uses {port.protocol} on port {port.number}"


def _check_gateways(
    resource: MeshResource[VirtualService], policies: Policies
) -> Iterator[LintWarning]:
    known = {each.name for each in policies.gateways}
    for at, name in enumerate(resource.spec.gateways):
        if name != MESH and name not in known:
            text = f"Gateway {name} does not exist, so these routes are not served there"
            if any(each.parts and each.parts[0].name == name for each in policies.gateways):
                text = f"{name} is a Gateway API Gateway; attach an HTTPRoute instead"
            yield LintWarning(resource, f"spec.gateways[{at}]", text)
