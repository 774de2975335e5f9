"""Builds a gateway's route configurations, with configured hosts and built-in service host names.

A built-in name such as `payment.lb.kvstore.local` routes to the service `payment` without any
resource, if the gateway publishes it. There may be thousands of services, so a configuration is
built incrementally: each virtual host is serialized once and cached, and the bytes are
concatenated.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from functools import lru_cache
from heapq import merge
from typing import Final, NamedTuple

from envoy.config.route.v3.route_components_pb2 import (
    HeaderMatcher,
    Route,
    RouteAction,
    RouteMatch,
    VirtualHost,
)
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.backends import backend_of
from kvstore.extensions.mesh.envoy.gateway.filters import RETRY_HEADER
from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, merged_routes
from kvstore.extensions.mesh.envoy.gateway.keys import KEY_HEADER, require_key
from kvstore.extensions.mesh.envoy.gateway.local_rate_limit import add_token_buckets
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer, GatewayPort
from kvstore.extensions.mesh.envoy.gateway.published import publication_filter
from kvstore.extensions.mesh.envoy.gateway.routes import (
    AMBIGUOUS_PATH,
    GatewayRoutes,
    misdirected,
    to_https,
    unknown_host,
)
from kvstore.extensions.mesh.envoy.gateway.security import policies_of, secure_table
from kvstore.extensions.mesh.envoy.matching import header_match
from kvstore.extensions.mesh.envoy.messages import duration, embedded
from kvstore.extensions.mesh.envoy.names import DEFAULT_PORT, KEY_FILTER, ClusterName, by_grpc
from kvstore.extensions.mesh.envoy.node_metadata import GatewaySettings
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.resources import Reference, ResourceType
from kvstore.extensions.mesh.envoy.route_options import retry_policy
from kvstore.extensions.mesh.envoy.routes import table, translate_web_calls
from kvstore.extensions.mesh.names import Host, covers, host_of_service
from kvstore.extensions.mesh.policy.precedence import (
    at_built_in_name,
    routes_for,
    virtual_service_of,
)
from kvstore.extensions.mesh.resources.common_types import (
    Match,
    Protocol,
    StringMatch,
    application_ports,
    protocol_of,
)
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    Retries,
)
from kvstore.model.fields import ServiceName

GATEWAY_HOST_CACHE_SIZE: Final = 65_536
"""Number of serialized gateway virtual hosts to cache, at about 500 bytes each."""
SERVICES_IN_A_STEP: Final = 10
"""Number of built-in virtual hosts to build before yielding."""
SORTED_IN_A_STEP: Final = 500
"""Number of service names to sort before yielding."""

_HTTPS: Final = 443


def gateway_table(
    context: TranslationContext, gateway_port: GatewayPort, name: str
) -> Generator[None, None, tuple[bytes, list[Reference]]]:
    """Builds a route configuration incrementally. Returns its bytes and the clusters that it
    uses."""
    found = _Table(context, gateway_port)
    yield from found.add_resources(gateway_port.tables[name])
    found.add_misdirected(name)
    if name == gateway_port.name and gateway_port.own:
        yield from found.add_services()
    found.add_unknown()
    config = table(name, found.hosts)
    config.ignore_port_in_host_matching = True
    add_token_buckets(config, context.push.policies.virtual_services)
    called = [
        Reference(ResourceType.CLUSTER, it) for it in secure_table(config, context, gateway_port)
    ]
    body: bytes = config.SerializeToString(deterministic=True)
    return b"".join((body, *found.serialized_hosts)), [*found.clusters, *called]


def closed_table(name: str) -> RouteConfiguration:
    """Builds a route configuration that responds with 421, so that clients reconnect."""
    return table(name, [VirtualHost(name="closed", domains=["*"], routes=[misdirected()])])


class _Table:
    """A route configuration under construction. It skips duplicate domains, which Envoy rejects."""

    def __init__(self, context: TranslationContext, gateway_port: GatewayPort) -> None:
        settings = context.client.gateway
        assert settings is not None
        self._settings: GatewaySettings = settings
        self._context = context
        self._port = gateway_port
        self._policy_paths = policies_of(context, gateway_port).enforced_paths
        self._taken: set[str] = set()
        self.hosts: list[VirtualHost] = []
        self.serialized_hosts: list[bytes] = []
        """The already serialized virtual hosts."""
        self.clusters: dict[Reference, None] = {}

    def _add(self, name: str, domains: Iterable[str], routes: Iterable[Route]) -> None:
        free = [domain for domain in domains if domain not in self._taken]
        if free:
            self._taken.update(free)
            formatted = [f"[{domain}]" if ":" in domain else domain for domain in free]
            self.hosts.append(VirtualHost(name=name, domains=formatted, routes=routes))

    # ---- configured hosts ----------------------------------------------------------------------

    def add_resources(self, servers: Iterable[BoundServer]) -> Iterator[None]:
        """Adds the hosts of Gateway resources, yielding after each."""
        routed = []
        for each in servers:
            if each.server.tls and each.server.tls.https_redirect and not each.decrypts:
                yield from self._redirect(each)
            else:
                routed.append(each)
        port = routed[0].server.port if routed else DEFAULT_PORT
        routes = GatewayRoutes(self._context, port, self._policy_paths)
        web = {
            host.name
            for it in routed
            if it.server.protocol is Protocol.GRPC_WEB
            for host in it.server.hosts
        }
        for domain, entries in merged_routes(self._context, routed).items():
            found = yield from routes.of(entries, [domain])
            if any(covers(each, domain) for each in web):
                found = [*_with_web_calls(found)]
            self._add(domain, [domain], found)
            yield
        self._lead_to(routes)

    def _redirect(self, bound: BoundServer) -> Iterator[None]:
        """Adds the HTTPS redirect. Requests that a trusted proxy received over HTTPS are routed
        normally."""
        port, is_default_port = _secure_port(bound, self._settings)
        redirects = to_https(port, is_default_port=is_default_port)
        if self._context.trusted_hops:
            for each in redirects:
                each.match.headers.append(_IS_PLAINTEXT)
            routes = GatewayRoutes(self._context, bound.server.port, self._policy_paths)
            for domain, entries in merged_routes(self._context, [bound]).items():
                found = yield from routes.of(entries, [domain])
                self._add(domain, [domain], [*redirects, *found])
            self._lead_to(routes)
        for host in bound.server.hosts:
            self._add(host.name, [host.name], redirects)

    def _lead_to(self, routes: GatewayRoutes) -> None:
        for cluster in routes.clusters:
            self.clusters[Reference(ResourceType.CLUSTER, cluster)] = None

    def add_misdirected(self, name: str) -> None:
        """Adds 421 responses for hosts that belong to other filter chains, even built-in ones. A
        client on this connection has not presented the certificate that they may require."""
        tables = self._port.tables
        hosts = {
            table: {host.name for each in servers for host in each.server.hosts}
            for table, servers in tables.items()
        }
        elsewhere = set().union(*hosts.values()) - hosts[name]
        self._add("misdirected", sorted(elsewhere), [misdirected()])

    def add_unknown(self) -> None:
        """Adds the response for unknown hosts."""
        self._add("unknown", ["*"], [unknown_host(self._settings.suffix)])

    # ---- built-in host names -------------------------------------------------------------------

    def add_services(self) -> Iterator[None]:
        """Adds the built-in host names of the published services, yielding periodically."""
        context, suffix = self._context, self._settings.suffix
        domain = context.push.domain
        retries = context.push.policies.settings.default_http_retry_policy
        requires_key = not self._settings.is_open
        naming = Naming(context.client.namespace, suffix, domain, requires_key, retries)
        taken = frozenset(name for name in self._taken if covers(f"*.{suffix}", name))
        routed, patterns = self._routed_services()
        defined = self._defined_services()
        is_published = publication_filter(context)
        names = yield from _sorted([*context.all_names(), *defined])
        before = None
        for count, service in enumerate(names):
            if count % SERVICES_IN_A_STEP == 0:
                yield
            if service == before or not is_published(service):
                continue
            before = service
            port = defined[service] if service in defined else self._default_port(service)
            if not port:
                continue
            host = host_of_service(service, domain) if patterns or service in routed else None
            is_routed = service in routed or (
                host and any(covers(it, host.name) for it in patterns)
            )
            if host and is_routed and (entries := self._mesh_routes(host, port)):
                routes = GatewayRoutes(context, port, self._policy_paths)
                domains = fixed_names(service, naming.namespace, suffix)
                found = yield from routes.of(entries, domains)
                self._add(str(service), domains, found)
                self._lead_to(routes)
                continue
            serialized_hosts = default_host(
                service, port, naming, taken, self._takes_web_calls(service)
            )
            if serialized_hosts.domains:
                self.serialized_hosts.append(serialized_hosts.body)
                self.clusters.update(dict.fromkeys(serialized_hosts.clusters))

    def _routed_services(self) -> tuple[set[ServiceName], list[str]]:
        """Returns the services and the wildcard hosts that VirtualServices name."""
        policies = self._context.push.policies
        hosts = {host.name: host for it in policies.virtual_services for host in it.spec.hosts}
        found = {host.service for host in hosts.values() if host.service}
        return found, [name for name in hosts if name.startswith("*")]

    def _defined_services(self) -> dict[ServiceName, int]:
        """Returns the HTTP port of each Kubernetes Service, or 0 if it has none."""
        found = {}
        client = self._context.client
        for each in self._context.push.policies.kubernetes_services:
            port = next((port for port in each.spec.ports if port.protocol.is_http), None)
            service = each.spec.host.service
            if service and (client.may_read is None or client.may_read(service)):
                found[service] = port.number if port else 0
        # Routing to the gateway itself would create a loop.
        found[ServiceName(client.namespace, client.service)] = 0
        return found

    def _default_port(self, service: ServiceName) -> int:
        """Returns the port that selects a registered service's main port, or 0 if this gateway must
        not expose the service."""
        may_read = self._context.client.may_read
        if may_read is not None and not may_read(service):
            return 0
        instance = self._context.any_instance(service)
        if instance is None or not instance.ports:
            return DEFAULT_PORT
        if not protocol_of(next(iter(instance.ports))).is_http:
            return 0  # another protocol might interpret an HTTP request as a command
        main, *others = application_ports(instance.ports, instance.metadata).values()
        return main if DEFAULT_PORT in others else DEFAULT_PORT

    def _takes_web_calls(self, service: ServiceName) -> bool:
        instance = self._context.any_instance(service)
        main = next(iter(instance.ports), "") if instance else ""
        return protocol_of(main) is Protocol.GRPC_WEB

    def _mesh_routes(self, host: Host, port: int) -> list[RouteEntry]:
        """Returns the mesh routes of a service."""
        context = self._context
        resource = context.chosen(virtual_service_of(context.push.policies, host, context.caller))
        if resource is None:
            return []
        called = backend_of(context, host, port).port.number
        routes = routes_for(resource.spec, context.caller, called)
        routes = at_built_in_name(context.push.policies, resource, routes, context.caller, port)
        return [RouteEntry(resource, it) for it in routes.http_or_default(host, context.retries)]


def _sorted(names: list[ServiceName]) -> Generator[None, None, Iterator[ServiceName]]:
    """Sorts like `sorted`, yielding between batches."""
    parts = []
    for start in range(0, len(names), SORTED_IN_A_STEP):
        parts.append(sorted(names[start : start + SORTED_IN_A_STEP]))
        yield
    return iter(merge(*parts))


def _with_web_calls(routes: Iterable[Route]) -> Iterator[Route]:
    """Adds a gRPC-Web route for each gRPC route."""
    calls = None
    for route in routes:
        if route.match.HasField("grpc"):
            calls = route
        elif route.name == AMBIGUOUS_PATH:
            translate_web_calls(route)  # only a request's first route can enable the filter
        elif calls and route.HasField("route"):
            found = Route()
            found.CopyFrom(calls)
            found.match.ClearField("grpc")
            found.match.headers.append(_IS_WEB_CALL)
            translate_web_calls(found)
            calls = None
            yield found
        yield route


_IS_PLAINTEXT: Final = HeaderMatcher(
    name="x-forwarded-proto", string_match=StringMatcher(exact="https"), invert_match=True
)
_IS_WEB_CALL: Final = header_match(
    "content-type", StringMatch(Match.PREFIX, "application/grpc-web")
)


def _secure_port(bound: BoundServer, settings: GatewaySettings) -> tuple[int, bool]:
    """Returns the actual HTTPS port of the same Gateway, and whether it is configured as 443."""
    servers = bound.gateway.spec.servers
    number = next((each.port for each in servers if each.protocol.is_encrypted), _HTTPS)
    own = [each.at.port for each in settings.listen if each.is_secure]
    is_taken = number in own or not own
    return number if number != _HTTPS or is_taken else own[0], number == _HTTPS


_OPEN_HOST: Final = VirtualHost(
    routes=[
        Route(name="default", match=match, route=RouteAction(timeout=duration(0)))
        for match in (
            RouteMatch(prefix="/", grpc=RouteMatch.GrpcRouteMatchOptions()),
            RouteMatch(prefix="/"),
        )
    ],
    retry_policy=retry_policy(DEFAULT_RETRIES, is_hashed=False),
)
"""The template for all services. Copying it is faster than building a new message."""
_KEYED_HOST: Final = VirtualHost(
    request_headers_to_remove=[KEY_HEADER],
    typed_per_filter_config={KEY_FILTER: require_key("", "")},
)
_KEYED_HOST.MergeFrom(_OPEN_HOST)


class Naming(NamedTuple):
    """The inputs that determine a gateway's built-in virtual hosts."""

    namespace: str
    """The gateway's namespace, whose services also get short names."""
    suffix: str
    domain: str
    """The mesh domain."""
    requires_key: bool
    retries: Retries | None = None
    """None means the default policy."""


class DefaultHost(NamedTuple):
    """The virtual host of a service without a VirtualService."""

    domains: tuple[str, ...]
    body: bytes
    """The virtual host, serialized as a field of a route configuration."""
    clusters: tuple[Reference, Reference]
    """The clusters that it uses."""


def fixed_names(service: ServiceName, namespace: str, suffix: str) -> tuple[str, ...]:
    """Returns a service's built-in host names at a gateway in this namespace."""
    longer = f"{service.service}.{service.namespace}.{suffix}"
    return (f"{service.service}.{suffix}", longer) if service.namespace == namespace else (longer,)


@lru_cache(maxsize=GATEWAY_HOST_CACHE_SIZE)
def default_host(
    service: ServiceName,
    port: int,
    naming: Naming,
    taken: frozenset[str] = frozenset(),
    takes_web_calls: bool = False,
) -> DefaultHost:
    """Builds a service's default virtual host, omitting the names in `taken`.

    Cached, because a change to one service rebuilds the whole route configuration.
    """
    names = fixed_names(service, naming.namespace, naming.suffix)
    domains = tuple(name for name in names if name not in taken)
    cluster = str(ClusterName(host_of_service(service, naming.domain).name, port))
    host = VirtualHost()
    host.CopyFrom(_KEYED_HOST if naming.requires_key else _OPEN_HOST)
    host.name = str(service)
    host.domains.extend(domains)
    if naming.retries:
        host.ClearField("retry_policy")
        if config := retry_policy(naming.retries, is_hashed=False):
            host.retry_policy.CopyFrom(config)
        host.request_headers_to_remove.append(RETRY_HEADER)
    calls, requests = host.routes
    calls.route.cluster, requests.route.cluster = by_grpc(cluster), cluster
    if naming.requires_key:
        config = require_key(str(service), "default")
        host.typed_per_filter_config[KEY_FILTER].value = config.value
    if takes_web_calls:
        routes = list(_with_web_calls(host.routes))
        del host.routes[:]
        host.routes.extend(routes)
    body: bytes = host.SerializeToString(deterministic=True)
    return DefaultHost(
        domains,
        embedded(RouteConfiguration.VIRTUAL_HOSTS_FIELD_NUMBER, body),
        (
            Reference(ResourceType.CLUSTER, cluster),
            Reference(ResourceType.CLUSTER, by_grpc(cluster)),
        ),
    )
