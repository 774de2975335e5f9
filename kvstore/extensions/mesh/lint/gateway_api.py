"""Warnings about Gateway API resources that are unattached, have invalid references, or are
overridden."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.extensions.mesh.gateway_api.conditions import PROGRAMMED, ResourceCondition
from kvstore.extensions.mesh.gateway_api.descriptions import failure_of
from kvstore.extensions.mesh.gateway_api.values import KubernetesGateway, ListenerSet, Route
from kvstore.extensions.mesh.lint.gateway import (
    check_open_routes,
    running_gateways,
    serving,
    why_no_credentials,
)
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list, unknown_host
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.policy.gateway_selection import why_unserved
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    bound_to,
    hosts_of,
    virtual_service_of,
)
from kvstore.extensions.mesh.resources.access import AuthorizationPolicy, RequestAuthentication
from kvstore.extensions.mesh.resources.common_types import GATEWAY_NAME, Protocol
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource, by_age, of_kind
from kvstore.extensions.mesh.resources.routing import Destination, VirtualService


def check_gateway_api(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about Gateway API resources."""
    by_key = {each.key: each for each in policies.resources}
    for condition in policies.gateway_api.conditions:
        # The cause of a failed `Programmed` condition has its own condition.
        if not condition.is_good and condition.type != PROGRAMMED:
            yield _of_condition(by_key[condition.key], condition)
    for each in policies.gateway_api.inside:
        yield from _check_hidden(each, policies)
    yield from _check_shared(policies)
    yield from _check_targets(policies)
    for route in of_kind(policies.resources, Route):
        yield from _check_parents(route, directory)
        yield from _check_backends(route, directory)
        rules = (rule.http for rule in route.spec.rules)
        yield from check_open_routes(route, route.spec.annotations.open_routes, rules, "rule")
    yield from _check_listeners(policies, directory)


def _of_condition(resource: AnyResource, condition: ResourceCondition) -> LintWarning:
    """Converts a failed condition to a warning that includes the specification's reason."""
    text = f"{condition.text} ({condition.reason})"
    # The resource's status shows the same text, except for conflicts.
    redacted = "another resource takes precedence" if condition.reason == "Conflicted" else text
    if condition.field:
        return LintWarning(resource, condition.field, text, redacted=redacted)
    if isinstance(resource.spec, KubernetesGateway | ListenerSet):
        for at, listener in enumerate(resource.spec.listeners):
            if condition.about == f"listener {listener.name}":
                return LintWarning(resource, f"spec.listeners[{at}]", text, redacted=redacted)
    return LintWarning(resource, "", text, redacted=redacted)


def _check_hidden(
    generated: MeshResource[VirtualService], policies: Policies
) -> Iterator[LintWarning]:
    """Warns about mesh routes that are hidden by another resource for the same service."""
    for host in generated.spec.hosts:
        (namespace,) = generated.spec.export_to
        if namespace == "*" and host.service:
            namespace = host.service.namespace
        for hidden in virtual_service_of(policies, host, Caller(namespace, {})).hidden:
            if hidden.resource is generated and hidden.why.startswith("is hidden"):
                for part in generated.parts:
                    text = f"ignored for {host}: it {hidden.why}; keep only one of the two"
                    yield LintWarning(part, "spec.parentRefs", text)


def _check_shared(policies: Policies) -> Iterator[LintWarning]:
    """Warns about gateway hosts that have both Istio and Gateway API routes."""
    others: dict[tuple[int, str], AnyResource] = {}
    for gateway in policies.gateways if policies.gateway_api.at_gateways else ():
        for server in () if gateway.parts else gateway.spec.servers:
            proxy = Caller(gateway.name.namespace, gateway.spec.selector)
            for service, _ in bound_to(policies, gateway, server, proxy):
                for host in hosts_of(server, service):
                    others.setdefault((server.port, host), service)
    ports = {each.name: each.spec.servers[0].port for each in policies.gateway_api.gateways}
    for generated in policies.gateway_api.at_gateways:
        port, host = ports[generated.spec.gateways[0]], generated.spec.hosts[0].name
        if other := others.get((port, host)):
            first, _ = by_age((other, generated))
            text = f"{other} also has routes for {host} on port {port}; the longer path takes"
            yield LintWarning(
                generated.parts[0], "", f"{text} precedence, and {first} wins for equal paths"
            )


def _check_targets(policies: Policies) -> Iterator[LintWarning]:
    """Warns about security policies that target a nonexistent Gateway."""
    security_policies: list[MeshResource[AuthorizationPolicy | RequestAuthentication]] = [
        *policies.authorization_policies,
        *policies.request_authentications,
    ]
    for each in security_policies:
        name = each.spec.selector.get(GATEWAY_NAME)
        if name and ResourceName(each.name.namespace, name) not in policies.target_gateways:
            text = (
                f"the policy protects nothing: Gateway {name} does not exist in "
                f"{each.name.namespace}"
            )
            yield LintWarning(each, "spec.selector", text)


def _check_parents(route: MeshResource[Route], directory: HostDirectory) -> Iterator[LintWarning]:
    for at, parent in enumerate(route.spec.parents):
        if parent.host is None:
            continue
        known = directory.lookup(parent.host, route.name.namespace)
        numbers = [each.number for each in known.ports] if known else []
        if known is None:
            text = f"{unknown_host(parent.host, directory)}; the route gets no traffic"
        elif parent.port and numbers and parent.port not in numbers:
            text = (
                f"{parent.host} has no port {parent.port}, so the route is ignored; "
                f"available ports: {format_list(numbers)}"
            )
        else:
            continue
        yield LintWarning(route, f"spec.parentRefs[{at}]", text)


def _check_backends(route: MeshResource[Route], directory: HostDirectory) -> Iterator[LintWarning]:
    for at, rule in enumerate(route.spec.rules):
        for backend_at, backend in enumerate(rule.backends):
            if not backend.problem:
                field = f"spec.rules[{at}].backendRefs[{backend_at}]"
                destination = backend.target.destination
                # The status code for a service depends on its history, which lint does not have.
                failure = failure_of(
                    route.kind, "500 or 503" if destination.host.service else "503"
                )
                for text in _missing(route, destination, directory, failure):
                    yield LintWarning(route, field, text)
        for mirror in rule.mirrors:
            if not mirror.backend.problem:
                for text in _missing(
                    route, mirror.backend.target.destination, directory, "requests are not mirrored"
                ):
                    yield LintWarning(route, f"spec.rules[{at}].filters", text)


def _missing(
    route: AnyResource, destination: Destination, directory: HostDirectory, failure: str
) -> Iterator[str]:
    host, port = destination.host, destination.port
    known = directory.lookup(host, route.name.namespace)
    if known is None:
        yield f"{unknown_host(host, directory)}; {failure}"
        return
    numbers = [each.number for each in known.ports]
    # If the host has a single port, any number refers to it.
    if port and len(numbers) > 1 and port not in numbers:
        yield f"{host} has no port {port}; available ports: {format_list(numbers)}"


def _check_listeners(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Warns about listeners that no gateway serves and certificates that gateways cannot find."""
    running = running_gateways(directory)
    rules = [
        each
        for it in running
        for each in authorization_policies_of(policies, it.namespace, it.labels)
    ]
    for gateway in (each for each in policies.gateways if each.parts):
        owner = gateway.parts[-1]
        if text := why_unserved(gateway, running):
            yield LintWarning(owner, "", text, redacted=text)
        for server in gateway.spec.servers:
            if text := why_no_credentials(server, serving(gateway, running)):
                yield LintWarning(owner, "spec.listeners", text)
            if server.protocol is Protocol.UDP and rules:
                text = (
                    f"UDP port {server.port} is disabled because datagrams cannot be checked "
                    f"against {rules[0]}"
                )
                yield LintWarning(owner, "spec.listeners", text)
