"""Builds a sidecar's route configurations (RDS).

`RouteBuilder` translates the HTTP routes of a VirtualService into Envoy routes, and the table
functions assemble them.

If a host has its own listener, the listener identifies the host and the `Host` header is ignored.
That header is usually the listener's local address, so it is rewritten to the service name.

With `http_proxy`, only the `Host` header is available. That configuration has routes for the hosts
that resources name. Any other service's cluster is named after the authority and is fetched on
demand. All remaining hosts are resolved through DNS.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption, RuntimeFractionalPercent
from envoy.config.route.v3.route_components_pb2 import (
    Decorator,
    DirectResponseAction,
    FilterConfig,
    HeaderMatcher,
    RedirectAction,
    Route,
    RouteAction,
    RouteMatch,
    VirtualHost,
    WeightedCluster,
)
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from google.protobuf.any_pb2 import Any
from google.protobuf.wrappers_pb2 import UInt64Value

from kvstore.extensions.mesh.envoy.backends import Port, port_of
from kvstore.extensions.mesh.envoy.matching import header_match, route_match, without_prefix
from kvstore.extensions.mesh.envoy.messages import Message, boolean, duration, number, packed
from kvstore.extensions.mesh.envoy.names import (
    DEFAULT_PORT,
    INTERNAL_CLUSTERS,
    PASSTHROUGH,
    ClusterName,
)
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.resources import ANY_HOST
from kvstore.extensions.mesh.envoy.route_options import cors_policy, http_fault, retry_policy, share
from kvstore.extensions.mesh.envoy.traffic_policy import hash_policy
from kvstore.extensions.mesh.limits import BODY_BYTES_MAX
from kvstore.extensions.mesh.names import DOMAIN, Host, covers, host_of_service
from kvstore.extensions.mesh.policy.precedence import applies_to
from kvstore.extensions.mesh.resources.common_types import (
    ONE_MILLION,
    SCHEME_PORTS,
    Match,
    Protocol,
    StringMatch,
    is_visible,
)
from kvstore.extensions.mesh.resources.routing import (
    Destination,
    DirectResponse,
    HeaderChanges,
    Headers,
    HttpMatch,
    HttpRoute,
    Redirect,
    RedirectPort,
    Retries,
    Rewrite,
    Target,
    weighted_targets,
)
from kvstore.extensions.mesh.resources.traffic import ConsistentHash
from kvstore.model.fields import ServiceName

RETRY_BUFFER_BYTES: Final = 16_384
"""Request size up to which an inbound sidecar buffers a request so that it can retry it."""


def table(name: str, hosts: Iterable[VirtualHost]) -> RouteConfiguration:
    """Builds a route configuration."""
    return RouteConfiguration(
        name=name,
        virtual_hosts=hosts,
        validate_clusters=boolean(False),
        max_direct_response_body_size_bytes=number(BODY_BYTES_MAX),
    )


def host_table(name: str, host: Host, port: int, builder: RouteBuilder) -> RouteConfiguration:
    """Builds the route configuration for one host's listener."""
    routes = list(builder.routes_of(host))
    names = _names(host, builder.context)
    for route in routes:
        route.decorator.CopyFrom(span_name(host, port))
        for header in route.match.headers:
            if header.name in _HOST_HEADERS:
                _match_local_address(header, [*names, *(f"{name}:{port}" for name in names)])
        if route.HasField("route") and not route.route.host_rewrite_literal:
            if host.service is None:
                route.route.host_rewrite_literal = host.name
            else:
                route.route.host_rewrite = _named(host, host.service, port)
    return table(name, [VirtualHost(name=f"{host.name}:{port}", domains=["*"], routes=routes)])


_HOST_HEADERS: Final = (":authority", "host")


def _match_local_address(header: HeaderMatcher, names: Iterable[str]) -> None:
    """Extends a matcher on the host name to also match the listener's loopback address."""
    import re2  # imported lazily: few resources match on the host

    matcher = header.string_match
    match matcher.WhichOneof("match_pattern"):
        case "exact":
            pattern = re.escape(matcher.exact)
        case "prefix":
            pattern = f"{re.escape(matcher.prefix)}.*"
        case "safe_regex":
            pattern = f"(?:{matcher.safe_regex.regex})"
        case _:
            return
    if any(re2.fullmatch(pattern, name) for name in names):
        matcher.safe_regex.regex = rf"{pattern}|127\.[0-9.]+(?::[0-9]+)?"


def span_name(host: Host, port: int) -> Decorator:
    """Returns the span name for requests to a service."""
    return Decorator(operation=f"{host.name}:{port}/*", propagate=boolean(False))


def _named(host: Host, service: ServiceName, port: int) -> str:
    """Returns a host rewrite that replaces a sidecar listener's address or DNS name with the
    service name. Any other `Host` is preserved."""
    name = host.name if port == DEFAULT_PORT else f"{host.name}:{port}"
    local_prefixes = (
        "127.",
        f"{service.service}.mesh.",
        f"{service.service}.{service.namespace}.mesh.",
    )
    is_local = " || ".join(f"request.host.startsWith('{each}')" for each in local_prefixes)
    return f"%CEL({is_local} ? '{name}' : request.host)%"


# ---- inbound ------------------------------------------------------------------------------------

_TRANSLATED: Final = packed(FilterConfig(config=Any()))


def translate_web_calls(route: Route) -> None:
    """Enables gRPC-Web translation on a route."""
    route.typed_per_filter_config["envoy.filters.http.grpc_web"].CopyFrom(_TRANSLATED)


_KEEPALIVE_RETRIES: Final = Retries(retry_on=("reset-before-request",))
"""An application may close an idle connection just as a request is sent."""
_CALLER_ADDRESS: Final = HeaderValueOption(
    header=HeaderValue(
        key="x-forwarded-for", value="%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
    ),
    append_action=HeaderValueOption.APPEND_IF_EXISTS_OR_ADD,
)
"""Forwards the caller's address. Otherwise the application would see only its sidecar's."""
_BY_GRPC: Final = RouteMatch(prefix="/", grpc=RouteMatch.GrpcRouteMatchOptions())


def application_table(name: str, cluster: str, context: TranslationContext) -> RouteConfiguration:
    """Builds the inbound route configuration.

    gRPC calls are retried by the caller's sidecar, not here. Otherwise the start of each stream
    would stay buffered for its whole lifetime.
    """
    client = context.client
    own = host_of_service(ServiceName(client.namespace, client.service), context.push.domain)
    retries = retry_policy(_KEEPALIVE_RETRIES, is_hashed=True)
    routes = [
        Route(
            name=kind,
            match=match,
            route=RouteAction(cluster=cluster, timeout=duration(0), retry_policy=policy),
            decorator=span_name(own, int(name.rpartition("|")[2])),
        )
        for kind, match, policy in (
            ("grpc", _BY_GRPC, None),
            ("default", RouteMatch(prefix="/"), retries),
        )
    ]
    host = VirtualHost(
        name=name,
        domains=["*"],
        routes=routes,
        request_headers_to_add=[_CALLER_ADDRESS],
        request_body_buffer_limit=UInt64Value(value=RETRY_BUFFER_BYTES),
    )
    return table(name, [host])


# ---- http_proxy ---------------------------------------------------------------------------------


def proxy_table(name: str, context: TranslationContext) -> tuple[RouteConfiguration, list[str]]:
    """Builds the route configuration for `http_proxy`. Also returns the mirror clusters, which
    cannot be fetched on demand."""
    mirrors: dict[str, None] = {}
    hosts = []
    taken: set[str] = set()
    for host in _configured_hosts(context):
        for port, domains in _domains(host, context):
            free = [domain for domain in domains if domain not in taken]
            if not free:
                continue
            taken.update(free)
            builder = RouteBuilder(context, port)
            routes = [_TUNNEL, *builder.routes_of(host)]
            hosts.append(VirtualHost(name=f"{host.name}:{port}", domains=free, routes=routes))
            mirrors.update(builder.mirrors)
    namespaces = {context.client.namespace, *(each.namespace for each in context.service_names())}
    service = _service_route(namespaces, context.push.domain, context.retries)
    rest = [_TUNNEL, *_reserved_routes(service), service, _PASSTHROUGH_ROUTE]
    hosts.append(VirtualHost(name="others", domains=["*"], routes=rest))
    return table(name, hosts), list(mirrors)


def _configured_hosts(context: TranslationContext) -> list[Host]:
    """Returns the hosts whose configuration needs its own routes."""
    policies, may_read = context.push.policies, context.client.may_read
    context.routes_of.add(ANY_HOST)
    namespace, end = context.client.namespace, f".svc.{context.push.domain}"
    hosts = {
        host.name: host
        for resources in (policies.virtual_services, policies.service_entries)
        for each in resources
        if is_visible(each.spec.export_to, namespace)
        for host in each.spec.hosts
        # A pattern for services is resolved below, for each service.
        if (host.is_pattern and host.name.endswith(end))
        or applies_to(policies, each, host, namespace)
        if not (may_read and host.service) or may_read(host.service)
    }
    patterns = [hosts.pop(name) for name in [*hosts] if name[0] == "*" and name.endswith(end)]
    if patterns:
        # A wildcard would not match the short service names that callers use.
        for service in context.service_names():
            host = host_of_service(service, context.push.domain)
            if any(covers(each.name, host.name) for each in patterns):
                hosts.setdefault(host.name, host)
    return [hosts[name] for name in sorted(hosts)]


def _domains(host: Host, context: TranslationContext) -> Iterator[tuple[int, list[str]]]:
    """Yields the authorities that refer to a host, grouped by port."""
    entry = None if context.instances(host.service) else context.entry(host)
    if entry:
        single = [each for each in entry.spec.addresses if "/" not in each]
        names = [host.name, *(f"[{each}]" if ":" in each else each for each in single)]
        for port in (each.number for each in entry.spec.ports if each.protocol.is_http):
            without_port = names if port == DEFAULT_PORT else []
            yield port, [*without_port, *(f"{name}:{port}" for name in names)]
        return
    routes = context.routes(host, 0).http
    if not routes:
        return
    names = _names(host, context)
    ports = {match.port for route in routes for match in route.match}
    for port in sorted(ports - {0, DEFAULT_PORT}):
        yield port, [f"{name}:{port}" for name in names]
    others = [] if host.is_pattern else [f"{name}:*" for name in names]
    yield DEFAULT_PORT, [*names, *others]


def _names(host: Host, context: TranslationContext) -> list[str]:
    if host.service is None:
        return [host.name]
    namespace, service = host.service
    longer = f"{service}.{namespace}"
    short = [service] if namespace == context.client.namespace else []
    ends = dict.fromkeys((host.name, f"{longer}.svc.{DOMAIN}"))
    return [*short, longer, f"{longer}.svc", *ends]


def _service_route(namespaces: Iterable[str], domain: str, retries: Retries) -> Route:
    """Builds the route to services. It matches every fully qualified service name, even in an
    unknown namespace, because those must never be resolved outside the mesh."""
    spaces = "|".join(map(re.escape, sorted(namespaces)))
    ends = "|".join(rf"\.{re.escape(each)}" for each in dict.fromkeys((domain, DOMAIN)))
    longer = rf"({spaces})|[a-z0-9-]+\.svc({ends})?"
    name = rf"(?i)[a-z0-9-]+(\.({longer}))?(:[0-9]+)?"
    called = header_match(":authority", StringMatch(Match.REGEX, name))
    action = RouteAction(
        cluster_header=":authority",
        timeout=duration(0),
        retry_policy=retry_policy(retries, is_hashed=False),
    )
    match = RouteMatch(prefix="/", headers=[called])
    return Route(name="service", match=match, route=action)


def _reserved_routes(service: Route) -> Iterator[Route]:
    """Builds routes for hosts that have the name of an internal cluster. The `service` route would
    select that cluster, so these must precede it."""
    for name in INTERNAL_CLUSTERS:
        host = header_match(":authority", StringMatch(Match.EXACT, name))
        match = RouteMatch(prefix="/", headers=[host])
        built = Route(name=f"service.{name}", match=match, route=service.route)
        built.route.cluster = f"{name}:{DEFAULT_PORT}"
        yield built


_TUNNEL: Final = Route(
    name="tunnel",
    match=RouteMatch(connect_matcher=RouteMatch.ConnectMatcher()),
    route=RouteAction(
        cluster=PASSTHROUGH,
        timeout=duration(0),
        upgrade_configs=[
            RouteAction.UpgradeConfig(
                upgrade_type="CONNECT", connect_config=RouteAction.UpgradeConfig.ConnectConfig()
            )
        ],
    ),
)
_PASSTHROUGH_ROUTE: Final = Route(
    name="elsewhere",
    match=RouteMatch(prefix="/"),
    route=RouteAction(cluster=PASSTHROUGH, timeout=duration(0)),
)


_REDIRECTS: Final = {
    301: RedirectAction.MOVED_PERMANENTLY,
    302: RedirectAction.FOUND,
    303: RedirectAction.SEE_OTHER,
    307: RedirectAction.TEMPORARY_REDIRECT,
    308: RedirectAction.PERMANENT_REDIRECT,
}


class RouteBuilder:
    """A builder for one caller's routes on a port that records the clusters they use."""

    def __init__(self, context: TranslationContext, port: int) -> None:
        self.context = context
        self._port = port
        self._ports: dict[tuple[Host, int], Port] = {}
        self._retries = context.retries
        self.clusters: dict[str, None] = {}
        """The clusters that receive requests."""
        self.mirrors: dict[str, None] = {}
        """The clusters that receive mirrored requests."""

    def routes_of(self, host: Host) -> Iterator[Route]:
        """Builds all routes of a host. Without a VirtualService, all requests go to its
        instances."""
        found = self.context.routes(host, self._port_of(Destination(host)))
        for route in found.http_or_default(host, self._retries):
            yield from self.routes(route)

    def idle(self, host: Host) -> Iterator[str]:
        """Yields the clusters that the host's routes name but that currently have no weight."""
        for route in self.context.routes(host, self._port_of(Destination(host))).http:
            used = {target.destination for target, _ in weighted_targets(route.route)}
            for target in route.route:
                if target.destination not in used:
                    yield self._cluster(target.destination, self.clusters)

    def routes(self, route: HttpRoute) -> Iterator[Route]:
        """Builds one Envoy route per match."""
        for target, _ in weighted_targets(route.route):
            # Proxies keep the cluster of a missing backend, so it is ready for its first instance.
            self._cluster(target.destination, self.clusters)
        route = self.context.resolved(route)
        for match in route.match or (HttpMatch(),):
            built = Route(
                name=".".join(name for name in (route.name, match.name) if name),
                match=route_match(match),
                stat_prefix=match.stat_prefix,
            )
            if route.redirect:
                built.redirect.CopyFrom(self._redirect(route.redirect, match))
            elif route.direct_response:
                built.direct_response.CopyFrom(_response(route.direct_response))
            else:
                built.route.CopyFrom(self._action(route, match))
                if any(map(self._takes_web_calls, route.route)):
                    translate_web_calls(built)
            if not _headers_differ(route):
                headers = _combined(
                    route.headers, *(it.headers for it, _ in weighted_targets(route.route))
                )
                _change_headers(built, headers)
            if route.fault:
                built.typed_per_filter_config["envoy.filters.http.fault"].CopyFrom(
                    packed(http_fault(route.fault))
                )
            if route.cors_policy:
                built.typed_per_filter_config["envoy.filters.http.cors"].CopyFrom(
                    packed(cors_policy(route.cors_policy))
                )
            yield built

    # ---- route actions -------------------------------------------------------------------------

    def _action(self, route: HttpRoute, match: HttpMatch) -> RouteAction:
        hashes = [found for each in route.route if (found := self._hash(each.destination))]
        action = RouteAction(
            timeout=duration(route.timeout_ms),
            retry_policy=retry_policy(route.retries, is_hashed=bool(hashes)),
            hash_policy=[hash_policy(each, self.context.client) for each in dict.fromkeys(hashes)],
            request_mirror_policies=[
                RouteAction.RequestMirrorPolicy(
                    cluster=self._cluster(mirror.destination, self.mirrors),
                    runtime_fraction=_fraction(mirror.per_million),
                    trace_sampled=boolean(False),
                )
                for mirror in route.mirrors
            ],
        )
        self._targets(action, route)
        _rewrite(action, route, match)
        return action

    def _targets(self, action: RouteAction, route: HttpRoute) -> None:
        targets = weighted_targets(route.route)
        if len(targets) == 1:
            action.cluster = self._cluster(targets[0][0].destination, self.clusters)
            return
        headers_differ = _headers_differ(route)
        for target, weight in targets:
            built = WeightedCluster.ClusterWeight(
                name=self._cluster(target.destination, self.clusters), weight=number(weight)
            )
            if headers_differ:
                _change_headers(built, _combined(route.headers, target.headers))
                built.host_rewrite_literal = target.headers.host
            action.weighted_clusters.clusters.append(built)

    def _cluster(self, destination: Destination, among: dict[str, None]) -> str:
        port = self._port_of(destination)
        name = str(ClusterName(destination.host.name, port, destination.subset))
        among[name] = None
        return name

    def _port_of(self, destination: Destination) -> int:
        return destination.port or self._found(destination).number

    def _found(self, destination: Destination) -> Port:
        """Resolves a destination's port. Cached, because each match of a route needs it."""
        key = destination.host, destination.port or self._port
        if key not in self._ports:
            self._ports[key] = port_of(self.context, *key)
        return self._ports[key]

    def _takes_web_calls(self, target: Target) -> bool:
        return self._found(target.destination).protocol is Protocol.GRPC_WEB

    def _hash(self, destination: Destination) -> ConsistentHash | None:
        host, subset, _ = destination
        balancer = self.context.policy(host, subset, self._port_of(destination)).load_balancer
        return balancer.consistent_hash if balancer else None

    # ---- redirects -----------------------------------------------------------------------------

    def _redirect(self, redirect: Redirect, match: HttpMatch) -> RedirectAction:
        built = RedirectAction(
            scheme_redirect=redirect.scheme or None,
            host_redirect=redirect.authority,
            response_code=_REDIRECTS[redirect.redirect_code],
        )
        if redirect.uri:
            built.path_redirect = redirect.uri
        elif redirect.prefix_rewrite == "/" and match.uri and match.uri.how is Match.PATH:
            built.regex_rewrite.CopyFrom(without_prefix(match.uri.text))
        elif redirect.prefix_rewrite:
            built.prefix_rewrite = redirect.prefix_rewrite
        from_request = redirect.derive_port is RedirectPort.FROM_REQUEST_PORT
        port = self._port if from_request else redirect.port
        if port != SCHEME_PORTS[redirect.scheme or "http"] or redirect.replaces_port:
            built.port_redirect = port
        return built


def _response(response: DirectResponse) -> DirectResponseAction:
    built = DirectResponseAction(status=response.status)
    try:
        if response.body:
            built.body.inline_string = response.body.decode()
    except UnicodeDecodeError:
        built.body.inline_bytes = response.body
    return built


def _fraction(per_million: int) -> RuntimeFractionalPercent | None:
    if per_million == ONE_MILLION:
        return None
    return RuntimeFractionalPercent(default_value=share(per_million))


def _rewrite(action: RouteAction, route: HttpRoute, match: HttpMatch) -> None:
    rewrite = route.rewrite or Rewrite()
    targets = weighted_targets(route.route)
    single = targets[0][0].headers.host if len(targets) == 1 else ""
    host = route.headers.host or single or rewrite.authority
    if host:
        action.host_rewrite_literal = host
    if rewrite.uri_regex_rewrite:
        action.regex_rewrite.pattern.regex = rewrite.uri_regex_rewrite.match
        action.regex_rewrite.substitution = rewrite.uri_regex_rewrite.rewrite
    elif rewrite.uri == "/" and match.uri and match.uri.how is Match.PATH:
        action.regex_rewrite.CopyFrom(without_prefix(match.uri.text))
    elif rewrite.uri:
        all_paths = match.uri is None or (match.uri.how, match.uri.text) == (Match.PREFIX, "/")
        # The leading slash is replaced too, and `/x` must not become `/v2x`.
        missing = "/" if all_paths and not rewrite.uri.endswith("/") else ""
        action.prefix_rewrite = rewrite.uri + missing


# ---- headers ------------------------------------------------------------------------------------


def _headers_differ(route: HttpRoute) -> bool:
    """Returns whether a route's header operations depend on the selected target."""
    return len(weighted_targets(route.route)) > 1 and any(
        each.headers != Headers() for each in route.route
    )


def _combined(first: Headers, *others: Headers) -> Headers:
    """Combines header operations that apply in sequence."""
    for each in others:
        request = _after(first.request, each.request)
        first = Headers(request, _after(first.response, each.response), each.host or first.host)
    return first


def _after(first: HeaderChanges, second: HeaderChanges) -> HeaderChanges:
    """Combines two sets of operations. Envoy removes headers before it sets any, so headers that
    the second removes are dropped from the first."""
    removed = set(second.remove)
    retained = {name: value for name, value in first.set.items() if name not in removed}
    added = {
        name: value for name, value in first.add.items() if name not in removed | {*second.set}
    }
    return HeaderChanges(
        {**retained, **second.set}, {**added, **second.add}, first.remove + second.remove
    )


def _change_headers(message: Message, headers: Headers) -> None:
    """Adds header operations to a route or a weighted cluster."""
    message.request_headers_to_add.extend(_options(headers.request))
    message.request_headers_to_remove.extend(headers.request.remove)
    message.response_headers_to_add.extend(_options(headers.response))
    message.response_headers_to_remove.extend(headers.response.remove)


def _options(changes: HeaderChanges) -> Iterable[HeaderValueOption]:
    for action, values in (
        (HeaderValueOption.OVERWRITE_IF_EXISTS_OR_ADD, changes.set),
        (HeaderValueOption.APPEND_IF_EXISTS_OR_ADD, changes.add),
    ):
        for name, value in sorted(values.items()):
            yield HeaderValueOption(
                header=HeaderValue(key=name, value=value),
                append_action=action,
                keep_empty_value=not value,
            )
