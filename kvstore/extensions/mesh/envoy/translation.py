"""Builds individual xDS resources by name.

It also determines which clients can share a resource. Most configuration treats all callers alike,
so a resource is built once for all clients that differ only in attributes that no policy uses.
"""

from __future__ import annotations

from collections.abc import Container, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from kvstore.extensions.mesh.envoy import clusters, listeners, routes, transparent_listener
from kvstore.extensions.mesh.envoy.backends import Backend, backend_of, for_gateway, foreign_backend
from kvstore.extensions.mesh.envoy.egress import blocking_policy
from kvstore.extensions.mesh.envoy.endpoints import assignment_of, subset_of
from kvstore.extensions.mesh.envoy.gateway.client_certificates import split_cluster_name
from kvstore.extensions.mesh.envoy.gateway.listeners import gateway_listener
from kvstore.extensions.mesh.envoy.gateway.ports import GatewayPort, gateway_ports_of
from kvstore.extensions.mesh.envoy.gateway.route_configs import closed_table, gateway_table
from kvstore.extensions.mesh.envoy.gateway.transport import is_uncertified_gateway
from kvstore.extensions.mesh.envoy.gateway.untrusted import is_untrusted, without_local_plaintext
from kvstore.extensions.mesh.envoy.messages import Message, finished
from kvstore.extensions.mesh.envoy.names import (
    CALL,
    EDGE,
    GRPC,
    INBOUND,
    INTERNAL_CLUSTERS,
    ORIGINAL,
    OUTBOUND,
    PASSTHROUGH,
    PROXY,
    REDIRECTED,
    UDP,
    ClusterName,
    ListenerName,
    by_udp,
    inbound_name,
    listener_name,
    split_authority,
)
from kvstore.extensions.mesh.envoy.node_metadata import Address, Dialect, Inbound, XdsClient
from kvstore.extensions.mesh.envoy.push_context import (
    PushContext,
    RegisteredService,
    TranslationContext,
)
from kvstore.extensions.mesh.envoy.resources import BuildResult, Reference, ResourceType, resource
from kvstore.extensions.mesh.envoy.routes import RouteBuilder
from kvstore.extensions.mesh.envoy.tokens import KEYS, KeyServer
from kvstore.extensions.mesh.names import DOMAIN, Host
from kvstore.extensions.mesh.policy.gateway_trust import TRUSTED_KEY
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import entry_at
from kvstore.extensions.mesh.proxyless.dns_clusters import InstanceClusterName
from kvstore.extensions.mesh.proxyless.resources import (
    grpc_cluster,
    server_listener,
    target_listener,
)
from kvstore.extensions.mesh.proxyless.resources import routes_of as grpc_routes
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.extensions.mesh.resources.registry_entries import Resolution
from kvstore.extensions.mesh.resources.traffic import TrafficPolicy
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.names import ValidationError
from kvstore.store.statemachine.jobs import run

_IRRELEVANT: Final = {
    "calls": (),
    "proxy": None,
    "inbound": (),
    "tracing": None,
    "gateway": None,
    "access_log": "",
    "credentials": "",
    "reads_reports": False,
    "redirected": None,
}
"""The client attributes that most resources do not depend on."""


class Translation:
    """A resource builder for one version of the configuration.

    A new one is created when any configuration resource changes. `services` may be a live view: a
    result's `basis` lists the services that it depends on, so that it can be rebuilt when they
    change. Until then, the same request yields the same result.
    """

    def __init__(
        self,
        policies: Policies,
        services: Mapping[ServiceName, RegisteredService],
        domain: str = DOMAIN,
        vacant: Container[ServiceName] = (),
    ) -> None:
        self._push = PushContext(policies, services, domain, vacant)
        self._traits = traits_of(policies)
        self._calls: tuple[XdsClient | None, Mapping[tuple[Host, int], tuple[Address, ...]]]
        self._calls = None, {}
        """The last client's listener addresses by upstream host and port."""
        self._shared: tuple[XdsClient | None, dict[tuple[ResourceType, bool], XdsClient]] = None, {}
        """The results of `sharing` for the last client."""
        self._gateway_ports: tuple[XdsClient | None, Mapping[str, GatewayPort]] = None, {}
        """The ports of the last gateway."""

    def own(self, client: XdsClient) -> tuple[Reference, ...]:
        """Returns the listeners for a proxy's wildcard subscription. With their dependencies they
        are all that it needs; it requests other resources by name on demand."""
        names = [
            listener_name(self._push.host(each.host, client.namespace), each.port)
            for each in client.calls
        ]
        names += [inbound_name(each.port) for each in client.inbound]
        if client.proxy:
            names.append(PROXY)
        if client.redirected:
            names.append(REDIRECTED)
            names += transparent_listener.addressed(self._push.policies, client.namespace)
        names += self._gateway_ports_of(client)
        return tuple(Reference(ResourceType.LISTENER, name) for name in names)

    def build(self, kind: ResourceType, name: str, client: XdsClient) -> BuildResult:
        """Builds one resource. The result is empty for an unknown name."""
        return run(self.steps(kind, name, client))

    def steps(
        self, kind: ResourceType, name: str, client: XdsClient
    ) -> Generator[None, None, BuildResult]:
        """Like `build`, but yields periodically so that the event loop can run other work."""
        context = TranslationContext(self._push, client)
        try:
            match kind:
                case ResourceType.CLUSTER:
                    return self._cluster(name, context)
                case ResourceType.ENDPOINTS:
                    return self._endpoints(name, context)
                case ResourceType.LISTENER:
                    return self._listener(name, context)
                case ResourceType.ROUTES if name.startswith(EDGE):
                    return (yield from self._gateway_routes(name, context))
                case ResourceType.ROUTES:
                    return self._routes(name, context)
        except ValidationError:
            return context.result(None)  # a ServiceEntry may make the name valid

    def sharing(self, kind: ResourceType, name: str, client: XdsClient) -> XdsClient:
        """Returns the client reduced to the attributes that a resource depends on. Clients that are
        then equal share the result.

        The last client is cached, because its resources are built in a row.
        """
        if kind is ResourceType.ROUTES and name.startswith(EDGE):
            return replace(
                client,
                id="",
                region="",
                zone="",
                identity="",
                authorities="",
                tracing=None,
                access_log="",
                credentials="",
                reads_reports=False,
            )
        if kind is ResourceType.ROUTES and (inbound := _inbound(name, client)):
            # All instances of a service have the same rules, regardless of their addresses.
            reduced = self._without(kind, client, is_full=False)
            reduced = replace(reduced, service=client.service, labels=client.labels)
            return replace(reduced, inbound=(inbound._replace(listen=inbound.to),))
        is_target = client.dialect is Dialect.GRPC and not name.startswith(INBOUND)
        if _inbound(name.removesuffix("||"), client) or (
            kind is ResourceType.LISTENER and not is_target
        ):
            return client
        host = split_cluster_name(name)[0].rpartition("|")[2]
        is_full = "|" in name and not self._is_configured(host)
        if self._shared[0] is not client:
            self._shared = client, {}
        cached = self._shared[1]
        if (kind, is_full) not in cached:
            reduced = self._without(kind, client, is_full=is_full)
            if kind is ResourceType.CLUSTER and self._push.policies.gateway_api.encryption:
                reduced = replace(reduced, credentials=client.credentials)
            cached[kind, is_full] = reduced
        return cached[kind, is_full]

    def _without(self, kind: ResourceType, client: XdsClient, *, is_full: bool) -> XdsClient:
        """Returns the client without irrelevant attributes. `is_full` means that the resource name
        resolves identically in every namespace."""
        # Copy only once: thousands of clients reconnect together when a member fails.
        reduced: dict[str, Any] = dict(_IRRELEVANT)
        trust = tuple(each for each in client.labels if each[0] == TRUSTED_KEY)
        if not self._traits.labels:
            reduced["labels"] = trust
        if not self._traits.names:
            reduced |= {"service": "", "id": ""}
        if is_full and not trust:
            reduced["namespace"] = DEFAULT_NAMESPACE
        if kind is not ResourceType.CLUSTER:
            reduced["key_directory"] = None
        if kind in (ResourceType.ROUTES, ResourceType.LISTENER):
            reduced |= {"region": "", "zone": "", "identity": "", "authorities": ""}
        elif kind is ResourceType.ENDPOINTS:
            # Only the endpoints of gRPC clients and gateways depend on whether they have an
            # identity. A gateway that has one gets those of a sidecar.
            is_distinct = client.dialect is Dialect.GRPC or is_uncertified_gateway(client)
            dialect = client.dialect if is_distinct else Dialect.ENVOY
            identity = "any" if dialect is Dialect.GRPC and client.identity else ""
            reduced |= {"identity": identity, "authorities": "", "dialect": dialect}
        return replace(client, **reduced)

    def _is_configured(self, host: str) -> bool:
        """Returns whether any resource names a host, even if only for some namespaces, or may give
        it a socket file, which only some namespaces use."""
        policies = self._push.policies
        if policies.has_socket_files:
            return True
        about = (policies.routes_by_host, policies.rules_by_host, policies.entries_by_host)
        return host in policies.entries_by_address or any(each.of(host) for each in about)

    def _is_mesh_service(self, host: Host, context: TranslationContext) -> bool:
        """Returns whether a host without instances is certainly a mesh service. Its requests must
        then not go to another host with that name, least of all in plaintext."""
        policies, namespace = self._push.policies, context.client.namespace
        about = (policies.routes_by_host, policies.rules_by_host, policies.entries_by_host)
        if host.service is None or any(
            policies.ownership.origin_of(resource, host, namespace) is not None
            for each in about
            for _, resource in each.of(host.name)
        ):
            return True
        return context.mutual_tls(host.service.namespace) is MutualTls.STRICT

    # ---- clusters and endpoints ----------------------------------------------------------------

    def _backend(self, name: str, context: TranslationContext) -> tuple[ClusterName, Backend]:
        """Resolves a full cluster name or an authority to its backend. The resulting port is the
        one that policies refer to."""
        if "|" in name:
            is_udp = name.startswith(UDP)
            parsed = ClusterName.of(name.replace(UDP, f"{OUTBOUND}|", 1) if is_udp else name)
            found = backend_of(context, context.host(parsed.host), parsed.port)
            if is_udp and is_untrusted(context, found):
                found = without_local_plaintext(context, found, is_udp=True)
            return parsed._replace(port=found.port.number), found
        host, port = context.authority(name)
        found = backend_of(context, host, port)
        if not (found.instances or found.endpoints or found.entry):
            context.routes_of.add(host.name)
            if not self._is_mesh_service(host, context):
                # Not a mesh service, so it may be a host on the local network.
                found = foreign_backend(Host(split_authority(name)[0]), port)
        return ClusterName(found.host.name, found.port.number), found

    def _cluster(self, name: str, context: TranslationContext) -> BuildResult:
        if built := _static_cluster(name, context.client):
            return BuildResult(finished(ResourceType.CLUSTER, name, built))
        if name in INTERNAL_CLUSTERS:
            return BuildResult(None)
        base_name, certificate = split_cluster_name(InstanceClusterName.of(name).cluster)
        cluster_name, found = self._backend(base_name.replace(GRPC, f"{OUTBOUND}|", 1), context)
        if context.client.dialect is Dialect.GATEWAY or name.startswith(GRPC):
            found = for_gateway(found, calls=name.startswith(GRPC))
        labels = subset_of(cluster_name, found, context)
        if labels is None:
            return context.result(None)
        looked_up = None
        if found.lookup in (Resolution.DNS, Resolution.DNS_ROUND_ROBIN):
            body = assignment_of(name, cluster_name, labels, found, context)
            looked_up = ClusterLoadAssignment.FromString(body)
        if context.client.dialect is Dialect.GRPC:
            built = grpc_cluster(context, name, cluster_name, found, looked_up)
        else:
            built = clusters.outbound_cluster(
                context, name, cluster_name, found, looked_up, certificate
            )
        refers_to = []
        if built.type == built.EDS:
            endpoints = str(cluster_name)
            if name.startswith(UDP):
                built.eds_cluster_config.service_name = endpoints = by_udp(endpoints)
            refers_to.append(Reference(ResourceType.ENDPOINTS, endpoints))
        return context.result(finished(ResourceType.CLUSTER, name, built), refers_to)

    def _endpoints(self, name: str, context: TranslationContext) -> BuildResult:
        cluster_name, found = self._backend(name, context)
        labels = subset_of(cluster_name, found, context)
        if labels is None or found.lookup is not Resolution.STATIC:
            return context.result(None)
        body = assignment_of(name, cluster_name, labels, found, context)
        return context.result(resource(ResourceType.ENDPOINTS, name, body))

    # ---- listeners and routes ------------------------------------------------------------------

    def _listener(self, name: str, context: TranslationContext) -> BuildResult:
        client = context.client
        about = None
        refers_to: Iterable[Reference]
        if client.dialect is Dialect.GRPC:
            return self._target(name, context)
        if name == PROXY and client.proxy:
            paths = context.push.policies.settings.path_normalization
            built = listeners.proxy_listener(client.proxy, client, paths)
            refers_to = (*_clusters([PASSTHROUGH]), Reference(ResourceType.ROUTES, PROXY))
        elif name == REDIRECTED and client.redirected:
            built = transparent_listener.redirected_listener(context, client.redirected)
            refers_to = _clusters([ORIGINAL])
        elif inbound := _inbound(name, client):
            built, refers_to = listeners.inbound_listener(context, inbound)
        elif gateway_port := self._gateway_ports_of(client).get(name):
            built, refers_to = gateway_listener(context, gateway_port)
            if built is None:
                return context.result(None)
        else:
            parsed = ListenerName.of(name)
            host, at = self._called(parsed, context)
            if not at or (client.redirected and blocking_policy(context, host)):
                return context.result(None)
            about = host.service
            built, refers_to = listeners.outbound_listener(context, name, at, host, parsed.port)
            if client.redirected:
                built = transparent_listener.unbound(built)
        return context.result(finished(ResourceType.LISTENER, name, built), refers_to, about)

    def _target(self, name: str, context: TranslationContext) -> BuildResult:
        """Builds a proxyless gRPC client or server listener."""
        if name.startswith(INBOUND):
            server = server_listener(name, context)
            return context.result(finished(ResourceType.LISTENER, name, server))
        host, port = context.authority(name)
        builder = RouteBuilder(context, port)
        built = target_listener(name, grpc_routes(builder, host))
        listener = finished(ResourceType.LISTENER, name, built)
        return context.result(listener, _clusters(builder.clusters), host.service)

    def _called(
        self, parsed: ListenerName, context: TranslationContext
    ) -> tuple[Host, tuple[Address, ...]]:
        """Returns a host and the addresses on which the application reaches it, which are empty if
        it is not an upstream.

        The last client's upstreams are cached, because its resources are built in a row.
        """
        client = context.client
        if self._calls[0] is not client:
            # A proxy requests all its listeners in sequence.
            by_key = {
                (self._push.host(each.host, client.namespace), each.port): each.listen
                for each in client.calls
            }
            self._calls = client, by_key
        host = context.host(parsed.host)
        if client.redirected and entry_at(self._push.policies, parsed.host, client.namespace):
            return host, (Address(parsed.host, parsed.port),)
        return host, self._calls[1].get((host, parsed.port), ())

    def _routes(self, name: str, context: TranslationContext) -> BuildResult:
        if name == PROXY:
            built, mirrors = routes.proxy_table(name, context)
            return context.result(finished(ResourceType.ROUTES, name, built), _clusters(mirrors))
        if inbound := _inbound(name, context.client):
            built, needed = listeners.inbound_table(context, inbound)
            return context.result(finished(ResourceType.ROUTES, name, built), _clusters(needed))
        parsed = ListenerName.of(name)
        host = context.host(parsed.host)
        builder = RouteBuilder(context, parsed.port)
        built = routes.host_table(name, host, parsed.port, builder)
        leads_to = _clusters([*builder.clusters, *builder.mirrors])
        return context.result(finished(ResourceType.ROUTES, name, built), leads_to, host.service)

    # ---- gateways ------------------------------------------------------------------------------

    def _gateway_ports_of(self, client: XdsClient) -> Mapping[str, GatewayPort]:
        """Returns a gateway's ports by listener name. A sidecar has none.

        The last client's ports are cached, because each of its listeners needs them.
        """
        if self._gateway_ports[0] is not client:
            self._gateway_ports = client, gateway_ports_of(self._push.policies, client)
        return self._gateway_ports[1]

    def _gateway_routes(
        self, name: str, context: TranslationContext
    ) -> Generator[None, None, BuildResult]:
        ports = self._gateway_ports_of(context.client).values()
        gateway_port = next((each for each in ports if name in each.tables), None)
        if gateway_port is None:
            # Clients may still be connected to a server that has been removed.
            closed = finished(ResourceType.ROUTES, name, closed_table(name))
            return context.result(closed if context.client.gateway else None)
        body, leads_to = yield from gateway_table(context, gateway_port, name)
        yield
        built = resource(ResourceType.ROUTES, name, body)
        yield
        return context.result(built, leads_to)


def _inbound(name: str, client: XdsClient) -> Inbound | None:
    return next((each for each in client.inbound if inbound_name(each.port) == name), None)


def _static_cluster(name: str, client: XdsClient) -> Message | None:
    """Builds a cluster that depends on no resource or instance. Returns None for other names."""
    if name == PASSTHROUGH:
        return clusters.passthrough_cluster()
    if name == ORIGINAL:
        return transparent_listener.original_cluster()
    if name.startswith(CALL):
        return transparent_listener.call_cluster(name)
    if inbound := _inbound(name.removesuffix("||"), client):
        built = clusters.inbound_cluster(name, inbound)
        return transparent_listener.inward(built, client.redirected) if client.redirected else built
    if name.startswith(f"{KEYS}|"):
        return clusters.key_cluster(name, KeyServer.of(name), client)
    return None


def _clusters(names: Iterable[str]) -> Iterable[Reference]:
    return (Reference(ResourceType.CLUSTER, name) for name in names)


class CallerTraits(NamedTuple):
    """The caller attributes that the configuration depends on."""

    labels: bool
    """Whether any resource uses the caller's labels."""
    names: bool
    """Whether any resource uses the caller's name, as consistent hashing by source does."""


def traits_of(policies: Policies) -> CallerTraits:
    """Returns the caller attributes that any resource uses."""
    return CallerTraits(_uses_labels(policies), any(map(_uses_names, _policies(policies))))


def _uses_labels(policies: Policies) -> bool:
    balancers = (each.load_balancer for each in _policies(policies))
    localities = (each.locality_lb_setting for each in balancers if each)
    return (
        any(
            match.source_labels
            for each in policies.virtual_services
            for match in each.spec.matches()
        )
        or any(each.spec.workload_selector for each in policies.destination_rules)
        or any(each.failover_priority for each in localities if each)
    )


def _policies(policies: Policies) -> Iterator[TrafficPolicy]:
    for each in policies.destination_rules:
        yield from each.spec.traffic_policies()


def _uses_names(policy: TrafficPolicy) -> bool:
    hashed = policy.load_balancer and policy.load_balancer.consistent_hash
    return bool(hashed and hashed.use_source_ip)
