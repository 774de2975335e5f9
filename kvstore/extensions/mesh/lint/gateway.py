"""Warnings about Gateways, and about gateway hosts with routes from several resources."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from kvstore.extensions.mesh.credential_references import MODES_WITHOUT_CREDENTIALS
from kvstore.extensions.mesh.envoy.gateway.ambiguity import undecidable
from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, merged
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer
from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, format_list
from kvstore.extensions.mesh.names import MESH, ROOT_NAMESPACE
from kvstore.extensions.mesh.policy.gateway_selection import (
    DEDICATED_LABEL,
    is_service_port,
    serves_listeners,
    why_unserved,
)
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import hosts_of
from kvstore.extensions.mesh.resources.access import Action
from kvstore.extensions.mesh.resources.common_types import (
    CREDENTIALS_LABEL,
    GATEWAY_LABELS,
    GATEWAY_SERVICE,
    Match,
    Protocol,
    is_visible,
    matches_labels,
)
from kvstore.extensions.mesh.resources.gateway import NO_ANNOTATIONS, Gateway, Server, ServerTlsMode
from kvstore.extensions.mesh.resources.model import (
    AnyResource,
    MeshResource,
    Spec,
    group_by_key,
    qualified_name,
)
from kvstore.extensions.mesh.resources.routing import HttpMatch, HttpRoute, VirtualService


def check_gateways(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about gateways."""
    running = running_gateways(directory)
    for gateway in _user_written(policies.gateways):
        if text := why_unserved(gateway, running):
            field = "spec.selector" if gateway.spec.selector else ""
            yield LintWarning(gateway, field, text, redacted=text)
        for at, server in enumerate(gateway.spec.servers):
            if text := why_no_credentials(server, serving(gateway, running)):
                yield LintWarning(gateway, f"spec.servers[{at}].tls", text)
            for host_at, text in _unserved(gateway, server, policies):
                yield LintWarning(gateway, f"spec.servers[{at}].hosts[{host_at}]", text)
    yield from _check_ports(policies, running)
    yield from _check_denials(policies, running)
    yield from check_decidable(policies)
    for service in _user_written(policies.virtual_services):
        yield from _check_annotations(service)
        yield from _check_served(service, policies)
        yield from _check_prefixes(service, policies)


def running_gateways(directory: HostDirectory) -> list[Caller]:
    """Returns the namespaces and labels of all gateways."""
    return [
        Caller(name.namespace, {**GATEWAY_LABELS, **workload.labels})
        for name, service in directory.services.items()
        if name.service == GATEWAY_SERVICE
        for workload in service.workloads
    ]


def _user_written[SpecT: Spec](
    resources: Iterable[MeshResource[SpecT]],
) -> Iterator[MeshResource[SpecT]]:
    """Yields the user-written resources. Those generated from the Gateway API are checked in
    `gateway_api`."""
    return (each for each in resources if not each.parts)


def serving(gateway: MeshResource[Gateway], running: Sequence[Caller]) -> list[Caller]:
    """Returns the running gateways that serve a Gateway."""
    return [each for each in running if serves_listeners(each, gateway)]


def why_no_credentials(server: Server, running: Sequence[Caller]) -> str:
    """Returns a warning if a selected gateway cannot resolve a credential name, or an empty
    string."""
    tls = server.tls
    names = (*tls.credential_names, tls.ca_cert_credential_name) if tls else ()
    if tls is None or not any(names) or tls.mode in MODES_WITHOUT_CREDENTIALS:
        return ""
    if all(CREDENTIALS_LABEL in each.labels.items() for each in running):
        return ""
    hint = "start the gateways with --credentials, the directory that holds the named certificates"
    if tls.mode is not ServerTlsMode.SIMPLE and not tls.ca_certificates:
        return f"all clients are rejected because the client CA is not available; {hint}"
    return f"clients get the gateway's default certificate instead of the named one; {hint}"


def _unserved(
    gateway: MeshResource[Gateway], server: Server, policies: Policies
) -> Iterator[tuple[int, str]]:
    """Yields the hosts that have no routes of the type that the port needs."""
    if server.tls and server.tls.https_redirect:
        return
    kind, effect = _route_type(BoundServer(gateway, server))
    services = [
        each
        for each in policies.virtual_services
        if gateway.name in each.spec.all_gateways() and getattr(each.spec, kind)
    ]
    for at, host in enumerate(server.hosts):
        alone = Server(server.port, server.protocol, server.port_name, (host,))
        if not any(hosts_of(alone, each) for each in services):
            yield (
                at,
                f"no VirtualService on this Gateway has {kind} routes for {host.name}, so {effect}",
            )


def _route_type(bound: BoundServer) -> tuple[str, str]:
    """Returns the route type that applies to a server, and the effect of having no such route."""
    if bound.server.protocol.is_encrypted and not bound.decrypts:
        return "tls", "connections are closed"
    if bound.is_http:
        return "http", "requests get a 404"
    return "tcp", "connections are closed"


def _check_ports(policies: Policies, running: Sequence[Caller]) -> Iterator[LintWarning]:
    """Warns about port conflicts between Gateways that may share a proxy. The older Gateway
    wins."""
    seen: list[tuple[MeshResource[Gateway], Server]] = []
    for gateway in policies.gateways:
        for at, server in enumerate(gateway.spec.servers):
            for other, first in seen:
                if other is gateway or not _may_share_proxy(other, gateway, running):
                    continue
                if (first.port, first.bind) == (server.port, server.bind) and (
                    text := _conflict(first, server)
                ):
                    message = f"{text} in the older {qualified_name(other, gateway)}"
                    field = "" if gateway.parts else f"spec.servers[{at}]"
                    owner = gateway.parts[0] if gateway.parts else gateway
                    yield LintWarning(owner, field, f"{message}, so this one is ignored")
                    break
        seen += [(gateway, server) for server in gateway.spec.servers]


def _may_share_proxy(
    one: MeshResource[Gateway], other: MeshResource[Gateway], running: Sequence[Caller]
) -> bool:
    """Returns whether one proxy can serve both Gateways."""
    if running and all(DEDICATED_LABEL in each.labels for each in running):
        return any(serves_listeners(it, one) and serves_listeners(it, other) for it in running)
    namespaces = {*one.spec.namespaces} & {*other.spec.namespaces}
    if not namespaces and not any(
        "*" in each.spec.namespaces or is_service_port(each) for each in (one, other)
    ):
        return False
    selector = other.spec.selector
    return all(selector.get(name, value) == value for name, value in one.spec.selector.items())


def _conflict(first: Server, second: Server) -> str:
    """Describes the conflict between two servers on one port, or returns an empty string."""
    if (first.protocol is Protocol.UDP) is not (second.protocol is Protocol.UDP):
        return ""
    if first.protocol.is_encrypted and second.protocol.is_encrypted:
        taken = {host.name for host in first.hosts} & {host.name for host in second.hosts}
        return f"port {first.port} already serves {min(taken)}" if taken else ""
    if first.protocol.is_encrypted or second.protocol.is_encrypted:
        return ""
    if first.protocol.is_http and second.protocol.is_http:
        return ""
    return f"port {first.port} already uses {first.protocol}"


def _check_denials(policies: Policies, running: Sequence[Caller]) -> Iterator[LintWarning]:
    """Warns about DENY rules with HTTP conditions, which close every connection on a TCP port."""
    ports = {
        str(server.port)
        for gateway in policies.gateways
        for server in gateway.spec.servers
        if server.protocol is Protocol.TCP
    }
    for each in policies.authorization_policies if ports else ():
        if each.spec.action is not Action.DENY or not any(
            each.name.namespace in (namespace, ROOT_NAMESPACE)
            for namespace, labels, _ in running
            if matches_labels(each.spec.selector, labels)
        ):
            continue
        for at, rule in enumerate(each.spec.rules):
            if any(it.is_http and not it.ports for it in rule.operations):
                text = "the rule closes all connections to TCP ports of gateways"
                hint = "where its HTTP conditions are ignored; set operation.ports"
                yield LintWarning(each, f"spec.rules[{at}]", f"{text} ({min(ports)}), {hint}")


def check_decidable(policies: Policies) -> Iterator[LintWarning]:
    """Yields errors for the routes of a host that differ in protection, if it cannot be decided
    which of them a backend takes a request for. Gateways may run with or without `--open`."""
    gateways = {each.name: each for each in policies.gateways}
    by_host = group_by_key(
        ((gateway, host.name), [RouteEntry(service, route) for route in service.spec.http])
        for service in policies.virtual_services
        for gateway, host in product(service.spec.all_gateways(), service.spec.hosts)
        if gateway != MESH
        and service.spec.http
        and not _is_excluded(service, gateways.get(gateway))
    )
    for ((_, name), resources), is_gateway_open in product(by_host.items(), (False, True)):
        for first, second, condition in undecidable(merged(resources), is_gateway_open):
            owners = [(it.resource.parts or (it.resource,))[0] for it in (first, second)]
            text = (
                f"the condition on {condition:.80} in {owners[0]} separates routes of {name} that "
                "are protected differently, but backends also accept it with escapes; match the "
                "path with uri, and parameters by exact value or prefix"
            )
            yield from (LintWarning(each, "", text, is_error=True) for each in owners)


def _is_excluded(
    service: MeshResource[VirtualService], gateway: MeshResource[Gateway] | None
) -> bool:
    """Returns whether a Gateway exists, and none of its servers admits a VirtualService."""
    return gateway is not None and not any(hosts_of(it, service) for it in gateway.spec.servers)


def _check_annotations(service: MeshResource[VirtualService]) -> Iterator[LintWarning]:
    """Warns about annotations that have no effect or that name a nonexistent route."""
    if not service.spec.hosts and service.spec.annotations != NO_ANNOTATIONS:
        text = "annotations are ignored on a VirtualService without hosts; set them on the one that"
        yield LintWarning(service, "metadata.annotations", f"{text} delegates to it")
        return
    annotations = service.spec.annotations
    yield from check_open_routes(service, annotations.open_routes, service.spec.http, "route")
    if (annotations.limit or annotations.limit_by_address) and not (
        annotations.is_open or annotations.open_routes
    ):
        text = (
            "the rate limit applies only to routes that need no API key; mark those with "
            "kvstore/open"
        )
        yield LintWarning(service, "metadata.annotations", text)


def check_open_routes(
    resource: AnyResource, open_routes: Iterable[str], routes: Iterable[HttpRoute], noun: str
) -> Iterator[LintWarning]:
    """Warns about unknown names in `kvstore/open`. `noun` is the resource's word for a route."""
    names = [route.name for route in routes if route.name]
    for name in open_routes:
        if name not in names:
            text = f"kvstore/open: unknown {noun} {name:.60}; named {noun}s: {format_list(names)}"
            yield LintWarning(resource, "metadata.annotations", text)


def _check_served(
    service: MeshResource[VirtualService], policies: Policies
) -> Iterator[LintWarning]:
    gateways = {each.name: each for each in policies.gateways}
    for name in service.spec.gateways:
        if name == MESH or name not in gateways:
            continue
        servers = gateways[name].spec.servers
        for at, host in enumerate(service.spec.hosts):
            alone = MeshResource(
                service.kind, service.name, VirtualService((host,)), service.written
            )
            if any(hosts_of(each, alone) for each in servers):
                continue
            namespace = service.name.namespace
            text = redacted = (
                f"Gateway {name} does not serve {host} for the namespace {namespace}; its owner "
                f"can add {namespace}/{host} to its hosts"
            )
            hosts = [own for each in servers for own in each.hosts]
            if all(is_visible(each.namespaces, namespace) for each in hosts):
                served = [*dict.fromkeys(each.name for each in hosts)]
                text = (
                    f"Gateway {name} does not serve {host}; its hosts are {', '.join(served[:8])}"
                )
            yield LintWarning(service, f"spec.hosts[{at}]", text, redacted=redacted)


def _check_prefixes(
    service: MeshResource[VirtualService], policies: Policies
) -> Iterator[LintWarning]:
    """Warns about unreachable routes. A gateway merges the VirtualServices of a host, and the
    oldest wins for equal paths."""
    older: dict[str, str] = {}
    gateways = set(service.spec.gateways) - {MESH}
    if not gateways:
        return
    hosts = {host.name for host in service.spec.hosts}
    by_name = {each.name: each for each in policies.gateways}
    for other in policies.virtual_services:
        if other.name == service.name:
            break
        shared = gateways & set(other.spec.gateways)
        is_rival = not all(_is_excluded(other, by_name.get(each)) for each in shared)
        if is_rival and hosts & {host.name for host in other.spec.hosts}:
            for route in other.spec.http:
                for match in route.match:
                    if prefix := _sole_prefix(match):
                        older.setdefault(prefix, str(other.name))
    for at, route in enumerate(service.spec.http):
        for match in route.match:
            text = match.uri.text if match.uri and match.uri.how is Match.PREFIX else ""
            if name := older.get(text, ""):
                message = f"{text} is hidden by the same path in the older {name}; merge the two"
                yield LintWarning(service, f"spec.http[{at}].match", message)


def _sole_prefix(match: HttpMatch) -> str:
    """Returns the path prefix of a match that has no other condition, or an empty string."""
    if match.uri is None or match.uri.how is not Match.PREFIX:
        return ""
    has_only_prefix = match == HttpMatch(match.name, match.uri, stat_prefix=match.stat_prefix)
    return match.uri.text if has_only_prefix and match.uri.text != "/" else ""
