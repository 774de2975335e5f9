"""Builds a gateway's route configurations, with configured hosts and built-in service host names.

A built-in name such as `payment.lb.kvstore.local` routes to the service `payment` without any
resource. There may be thousands of services, so a configuration is built incrementally: each
virtual host is serialized once and cached, and the bytes are concatenated.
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

from kvstore.mesh.envoy.askers import GatewaySettings
from kvstore.mesh.envoy.backends import backend_of
from kvstore.mesh.envoy.gateway.entrances import Entrance, Served
from kvstore.mesh.envoy.gateway.filters import BODY_FILTER, REPEATED
from kvstore.mesh.envoy.gateway.keys import KEY_HEADER, key_wanted
from kvstore.mesh.envoy.gateway.routes import (
    Entry,
    GatewayRoutes,
    joined,
    misdirected,
    to_https,
    unknown_host,
)
from kvstore.mesh.envoy.gateway.security import secure_table
from kvstore.mesh.envoy.gateway.visitors import limits_of_visitors
from kvstore.mesh.envoy.limits import GATEWAY_HOSTS_KEPT, SERVICES_IN_A_STEP, SORTED_IN_A_STEP
from kvstore.mesh.envoy.matching import header_match
from kvstore.mesh.envoy.messages import duration, embedded
from kvstore.mesh.envoy.names import DEFAULT_PORT, KEY_FILTER, ClusterName, by_grpc
from kvstore.mesh.envoy.resources import Reference, ResourceType
from kvstore.mesh.envoy.route_options import retry_policy
from kvstore.mesh.envoy.routes import table, translate_web_calls
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.names import Host, covers, host_of_service
from kvstore.mesh.precedence import routes_for, virtual_service_of
from kvstore.mesh.routing import DEFAULT_RETRIES, Destination, HttpRoute, Retries, Target
from kvstore.mesh.shapes import Match, Protocol, TextMatch, protocol_of, usual_ports
from kvstore.model.names import ServiceName

__all__ = (
    "Naming",
    "PlainHost",
    "closed_table",
    "fixed_names",
    "gateway_table",
    "plain_host",
)

_HTTPS: Final = 443


def gateway_table(
    inquiry: Inquiry, entrance: Entrance, name: str
) -> Generator[None, None, tuple[bytes, list[Reference]]]:
    """Builds a route configuration incrementally. Returns its bytes and the clusters that it
    uses."""
    found = _Table(inquiry, entrance)
    yield from found.add_documents(entrance.tables[name])
    found.add_misdirected(name)
    if name == entrance.name and entrance.own:
        yield from found.add_services()
    found.add_unknown()
    made = table(name, found.hosts)
    made.ignore_port_in_host_matching = True
    limits_of_visitors(made, inquiry.world.policies.virtual_services)
    called = [Reference(ResourceType.CLUSTER, it) for it in secure_table(made, inquiry, entrance)]
    body: bytes = made.SerializeToString(deterministic=True)
    return b"".join((body, *found.plain)), [*found.clusters, *called]


def closed_table(name: str) -> RouteConfiguration:
    """Builds a route configuration that responds with 421, so that clients reconnect."""
    return table(name, [VirtualHost(name="closed", domains=["*"], routes=[misdirected()])])


class _Table:
    """A route configuration under construction. It skips duplicate domains, which Envoy rejects."""

    def __init__(self, inquiry: Inquiry, entrance: Entrance) -> None:
        settings = inquiry.asker.gateway
        assert settings is not None
        self._settings: GatewaySettings = settings
        self._inquiry = inquiry
        self._place = entrance
        self._taken: set[str] = set()
        self.hosts: list[VirtualHost] = []
        self.plain: list[bytes] = []
        """The already serialized virtual hosts."""
        self.clusters: dict[Reference, None] = {}

    def _add(self, name: str, domains: Iterable[str], routes: Iterable[Route]) -> None:
        free = [domain for domain in domains if domain not in self._taken]
        if free:
            self._taken.update(free)
            shown = [f"[{domain}]" if ":" in domain else domain for domain in free]
            self.hosts.append(VirtualHost(name=name, domains=shown, routes=routes))

    # ---- configured hosts ----------------------------------------------------------------------

    def add_documents(self, servers: Iterable[Served]) -> Iterator[None]:
        """Adds the hosts of Gateway resources, yielding after each."""
        told = []
        for each in servers:
            if each.server.tls and each.server.tls.https_redirect and not each.decrypts:
                self._redirect(each)
            else:
                told.append(each)
        port = told[0].server.port if told else DEFAULT_PORT
        routes = GatewayRoutes(self._inquiry, port)
        web = {
            host.name
            for it in told
            if it.server.protocol is Protocol.GRPC_WEB
            for host in it.server.hosts
        }
        for domain, entries in joined(self._inquiry, told).items():
            found = routes.of(entries)
            if any(covers(each, domain) for each in web):
                found = [*_with_web_calls(found)]
            self._add(domain, [domain], found)
            yield
        self._lead_to(routes)

    def _redirect(self, served: Served) -> None:
        """Adds the HTTPS redirect. Requests that a trusted proxy received over HTTPS are routed
        normally."""
        port, is_usual = _secure_port(served, self._settings)
        away = to_https(port, is_usual=is_usual)
        if self._inquiry.trusted_hops:
            for each in away:
                each.match.headers.append(_IS_PLAIN)
            routes = GatewayRoutes(self._inquiry, served.server.port)
            for domain, entries in joined(self._inquiry, [served]).items():
                self._add(domain, [domain], [*away, *routes.of(entries)])
            self._lead_to(routes)
        for host in served.server.hosts:
            self._add(host.name, [host.name], away)

    def _lead_to(self, routes: GatewayRoutes) -> None:
        for cluster in routes.clusters:
            self.clusters[Reference(ResourceType.CLUSTER, cluster)] = None

    def add_misdirected(self, name: str) -> None:
        """Adds 421 responses for hosts that belong to other filter chains, even built-in ones. A
        client on this connection has not presented the certificate that they may require."""
        tables = self._place.tables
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
        """Adds the built-in host names of all services, yielding periodically."""
        inquiry, suffix = self._inquiry, self._settings.suffix
        domain = inquiry.world.domain
        retries = inquiry.world.policies.settings.default_http_retry_policy
        wants_key = not self._settings.is_open
        naming = Naming(inquiry.asker.namespace, suffix, domain, wants_key, retries)
        taken = frozenset(name for name in self._taken if covers(f"*.{suffix}", name))
        told, patterns = self._told_services()
        defined = self._defined_services()
        names = yield from _sorted([*inquiry.all_names(), *defined])
        before = None
        for count, service in enumerate(names):
            if count % SERVICES_IN_A_STEP == 0:
                yield
            if service == before:
                continue
            before = service
            port = defined[service] if service in defined else self._usual_port(service)
            if not port:
                continue
            host = host_of_service(service, domain) if patterns or service in told else None
            is_told = service in told or (host and any(covers(it, host.name) for it in patterns))
            if host and is_told and (entries := self._told(host, port)):
                routes = GatewayRoutes(inquiry, port)
                self._add(
                    str(service),
                    fixed_names(service, naming.namespace, suffix),
                    routes.of(entries),
                )
                self._lead_to(routes)
                continue
            plain = plain_host(service, port, naming, taken, self._takes_web_calls(service))
            if plain.domains:
                self.plain.append(plain.body)
                self.clusters.update(dict.fromkeys(plain.clusters))

    def _told_services(self) -> tuple[set[ServiceName], list[str]]:
        """Returns the services and the wildcard hosts that VirtualServices name."""
        policies = self._inquiry.world.policies
        hosts = {host.name: host for it in policies.virtual_services for host in it.spec.hosts}
        found = {host.service for host in hosts.values() if host.service}
        return found, [name for name in hosts if name.startswith("*")]

    def _defined_services(self) -> dict[ServiceName, int]:
        """Returns the HTTP port of each Kubernetes Service, or 0 if it has none."""
        found = {}
        asker = self._inquiry.asker
        for each in self._inquiry.world.policies.kubernetes_services:
            port = next((port for port in each.spec.ports if port.protocol.is_http), None)
            service = each.spec.host.service
            if service and (asker.may_read is None or asker.may_read(service)):
                found[service] = port.number if port else 0
        # Routing to the gateway itself would create a loop.
        found[ServiceName(asker.namespace, asker.service)] = 0
        return found

    def _usual_port(self, service: ServiceName) -> int:
        """Returns the port that selects a registered service's main port, or 0 if this gateway must
        not expose the service."""
        may_read = self._inquiry.asker.may_read
        if may_read is not None and not may_read(service):
            return 0
        example = self._inquiry.example(service)
        if example is None or not example.ports:
            return DEFAULT_PORT
        if not protocol_of(next(iter(example.ports))).is_http:
            return 0  # another protocol might interpret an HTTP request as a command
        main, *others = usual_ports(example.ports, example.metadata).values()
        return main if DEFAULT_PORT in others else DEFAULT_PORT

    def _takes_web_calls(self, service: ServiceName) -> bool:
        example = self._inquiry.example(service)
        main = next(iter(example.ports), "") if example else ""
        return protocol_of(main) is Protocol.GRPC_WEB

    def _told(self, host: Host, port: int) -> list[Entry]:
        """Returns the mesh routes of a service."""
        inquiry = self._inquiry
        document = virtual_service_of(inquiry.world.policies, host, inquiry.caller).document
        if document is None:
            return []
        inquiry.note(document)
        called = backend_of(inquiry, host, port).port.number
        target = Target(Destination(host))
        usual = HttpRoute("default", route=(target,), retries=inquiry.retries)
        routes = routes_for(document.spec, inquiry.caller, called).http or (usual,)
        return [Entry(document, route) for route in routes]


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
        elif calls and route.HasField("route") and BODY_FILTER not in route.typed_per_filter_config:
            found = Route()
            found.CopyFrom(calls)
            found.match.ClearField("grpc")
            found.match.headers.append(_IS_WEB_CALL)
            translate_web_calls(found)
            yield found
        yield route


_IS_PLAIN: Final = HeaderMatcher(
    name="x-forwarded-proto", string_match=StringMatcher(exact="https"), invert_match=True
)
_IS_WEB_CALL: Final = header_match("content-type", TextMatch(Match.PREFIX, "application/grpc-web"))


def _secure_port(served: Served, settings: GatewaySettings) -> tuple[int, bool]:
    """Returns the actual HTTPS port of the same Gateway, and whether it is configured as 443."""
    servers = served.gateway.spec.servers
    number = next((each.port for each in servers if each.protocol.is_encrypted), _HTTPS)
    own = [each.at.port for each in settings.listen if each.is_secure]
    is_taken = number in own or not own
    return number if number != _HTTPS or is_taken else own[0], number == _HTTPS


_USUAL: Final = VirtualHost(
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
_GUARDED: Final = VirtualHost(
    request_headers_to_remove=[KEY_HEADER],
    typed_per_filter_config={KEY_FILTER: key_wanted("", "")},
)
_GUARDED.MergeFrom(_USUAL)


class Naming(NamedTuple):
    """The inputs that determine a gateway's built-in virtual hosts."""

    namespace: str
    """The gateway's namespace, whose services also get short names."""
    suffix: str
    domain: str
    """The mesh domain."""
    wants_key: bool
    retries: Retries | None = None
    """None means the default policy."""


class PlainHost(NamedTuple):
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


@lru_cache(maxsize=GATEWAY_HOSTS_KEPT)
def plain_host(
    service: ServiceName,
    port: int,
    naming: Naming,
    taken: frozenset[str] = frozenset(),
    takes_web_calls: bool = False,
) -> PlainHost:
    """Builds a service's default virtual host, omitting the names in `taken`."""
    names = fixed_names(service, naming.namespace, naming.suffix)
    domains = tuple(name for name in names if name not in taken)
    cluster = str(ClusterName(host_of_service(service, naming.domain).name, port))
    host = VirtualHost()
    host.CopyFrom(_GUARDED if naming.wants_key else _USUAL)
    host.name = str(service)
    host.domains.extend(domains)
    if naming.retries:
        host.ClearField("retry_policy")
        if wanted := retry_policy(naming.retries, is_hashed=False):
            host.retry_policy.CopyFrom(wanted)
        host.request_headers_to_remove.append(REPEATED)
    calls, requests = host.routes
    calls.route.cluster, requests.route.cluster = by_grpc(cluster), cluster
    if naming.wants_key:
        wanted = key_wanted(str(service), "default")
        host.typed_per_filter_config[KEY_FILTER].value = wanted.value
    if takes_web_calls:
        routes = list(_with_web_calls(host.routes))
        del host.routes[:]
        host.routes.extend(routes)
    body: bytes = host.SerializeToString(deterministic=True)
    return PlainHost(
        domains,
        embedded(RouteConfiguration.VIRTUAL_HOSTS_FIELD_NUMBER, body),
        (
            Reference(ResourceType.CLUSTER, cluster),
            Reference(ResourceType.CLUSTER, by_grpc(cluster)),
        ),
    )
