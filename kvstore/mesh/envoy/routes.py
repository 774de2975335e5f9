"""Tells a sidecar where the requests go that its program sends.

`RouteMaker` turns the http routes of a VirtualService into Envoy's routes. The tables put them
together.

If a host has a listener of its own, the listener says which host is meant, and the `Host` of a
request does not matter. As a rule, it is the address of the listener, which means nothing to
others. So the program behind gets the name of the service in its place.

With `http_proxy` only the `Host` is known. That table has routes for the hosts that documents are
about. The cluster of any other service has the name that callers write, and is fetched by the first
request. All other hosts are looked up by name.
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

from kvstore.mesh.envoy.backends import Port, port_of
from kvstore.mesh.envoy.limits import KEPT_BYTES
from kvstore.mesh.envoy.matching import header_match, route_match, without_prefix
from kvstore.mesh.envoy.messages import Message, boolean, duration, number, packed
from kvstore.mesh.envoy.names import DEFAULT_PORT, INTERNAL_CLUSTERS, PASSTHROUGH, ClusterName
from kvstore.mesh.envoy.resources import ANY_HOST
from kvstore.mesh.envoy.route_options import cors_policy, http_fault, retry_policy, share
from kvstore.mesh.envoy.traffic_policy import hash_policy
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.limits import BODY_BYTES_MAX
from kvstore.mesh.names import DOMAIN, Host, covers, host_of_service
from kvstore.mesh.routing import (
    Destination,
    DirectResponse,
    HeaderChanges,
    Headers,
    HttpMatch,
    HttpRoute,
    Redirect,
    RedirectPort,
    Retries,
    Target,
    shares,
)
from kvstore.mesh.shapes import EVERY_MILLIONTH, Match, Protocol, TextMatch, is_visible
from kvstore.mesh.traffic import ConsistentHash
from kvstore.model.names import ServiceName

__all__ = (
    "RouteMaker",
    "host_table",
    "program_table",
    "proxy_table",
    "span_name",
    "table",
    "translate_web_calls",
)


def table(name: str, hosts: Iterable[VirtualHost]) -> RouteConfiguration:
    """Makes a route table."""
    return RouteConfiguration(
        name=name,
        virtual_hosts=hosts,
        validate_clusters=boolean(False),
        max_direct_response_body_size_bytes=number(BODY_BYTES_MAX),
    )


def host_table(name: str, host: Host, port: int, maker: RouteMaker) -> RouteConfiguration:
    """Makes the table for the listener of one host."""
    routes = list(maker.routes_of(host))
    names = _names(host, maker.inquiry)
    for route in routes:
        route.decorator.CopyFrom(span_name(host, port))
        for header in route.match.headers:
            if header.name in _HOST_HEADERS:
                _let_address_fit(header, [*names, *(f"{name}:{port}" for name in names)])
        if route.HasField("route") and not route.route.host_rewrite_literal:
            if host.service is None:
                route.route.host_rewrite_literal = host.name
            else:
                route.route.host_rewrite = _named(host, host.service, port)
    return table(name, [VirtualHost(name=f"{host.name}:{port}", domains=["*"], routes=routes)])


_HOST_HEADERS: Final = (":authority", "host")


def _let_address_fit(header: HeaderMatcher, names: Iterable[str]) -> None:
    """Has a condition for the name of a host also fit the address at which the program calls it."""
    import re2  # imported here, since hardly any document has such a condition

    wanted = header.string_match
    match wanted.WhichOneof("match_pattern"):
        case "exact":
            pattern = re.escape(wanted.exact)
        case "prefix":
            pattern = f"{re.escape(wanted.prefix)}.*"
        case "safe_regex":
            pattern = f"(?:{wanted.safe_regex.regex})"
        case _:
            return
    if any(re2.fullmatch(pattern, name) for name in names):
        wanted.safe_regex.regex = rf"{pattern}|127\.[0-9.]+(?::[0-9]+)?"


def span_name(host: Host, port: int) -> Decorator:
    """Names the spans of requests to a service."""
    return Decorator(operation=f"{host.name}:{port}/*", propagate=boolean(False))


def _named(host: Host, service: ServiceName, port: int) -> str:
    """Replaces the addresses of sidecars' listeners, and their names in DNS, by the name of the
    service. A name that the program has chosen stays."""
    name = host.name if port == DEFAULT_PORT else f"{host.name}:{port}"
    ours = ("127.", f"{service.service}.mesh.", f"{service.service}.{service.namespace}.mesh.")
    is_ours = " || ".join(f"request.host.startsWith('{each}')" for each in ours)
    return f"%CEL({is_ours} ? '{name}' : request.host)%"


# ---- in front of the program --------------------------------------------------------------------

_TRANSLATED: Final = packed(FilterConfig(config=Any()))


def translate_web_calls(route: Route) -> None:
    """Has calls by gRPC-Web, which browsers make, translated into gRPC."""
    route.typed_per_filter_config["envoy.filters.http.grpc_web"].CopyFrom(_TRANSLATED)


_KEPT_ALIVE: Final = Retries(retry_on=("reset-before-request",))
"""A program may close a quiet connection at the very moment when a request is sent."""
_CALLER_ADDRESS: Final = HeaderValueOption(
    header=HeaderValue(
        key="x-forwarded-for", value="%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
    ),
    append_action=HeaderValueOption.APPEND_IF_EXISTS_OR_ADD,
)
"""Tells the program who calls. Otherwise it would see only the address of its sidecar."""
_BY_GRPC: Final = RouteMatch(prefix="/", grpc=RouteMatch.GrpcRouteMatchOptions())


def program_table(name: str, cluster: str, inquiry: Inquiry) -> RouteConfiguration:
    """Makes the table for requests to the program behind a sidecar.

    The sidecar of the caller repeats calls by gRPC, so this one does not. Otherwise it would keep
    the beginning of each stream for as long as that lasts.
    """
    asker = inquiry.asker
    own = host_of_service(ServiceName(asker.namespace, asker.service), inquiry.world.domain)
    retries = retry_policy(_KEPT_ALIVE, is_hashed=True)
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
        request_body_buffer_limit=UInt64Value(value=KEPT_BYTES),
    )
    return table(name, [host])


# ---- for any host -------------------------------------------------------------------------------


def proxy_table(name: str, inquiry: Inquiry) -> tuple[RouteConfiguration, list[str]]:
    """Makes the table for `http_proxy`. Also returns the clusters that only get copies of requests:
    they have to be there before somebody calls them."""
    mirrors: dict[str, None] = {}
    hosts = []
    taken: set[str] = set()
    for host in _told_hosts(inquiry):
        for port, domains in _domains(host, inquiry):
            free = [domain for domain in domains if domain not in taken]
            if not free:
                continue
            taken.update(free)
            maker = RouteMaker(inquiry, port)
            routes = [_TUNNEL, *maker.routes_of(host)]
            hosts.append(VirtualHost(name=f"{host.name}:{port}", domains=free, routes=routes))
            mirrors.update(maker.mirrors)
    namespaces = {inquiry.asker.namespace, *(each.namespace for each in inquiry.service_names())}
    service = _service_route(namespaces, inquiry.world.domain, inquiry.retries)
    rest = [_TUNNEL, *_reserved_routes(service), service, _ELSEWHERE]
    hosts.append(VirtualHost(name="others", domains=["*"], routes=rest))
    return table(name, hosts), list(mirrors)


def _told_hosts(inquiry: Inquiry) -> list[Host]:
    """Returns the hosts for which documents say something that a cluster cannot express."""
    policies, may_read = inquiry.world.policies, inquiry.asker.may_read
    inquiry.routes_of.add(ANY_HOST)
    hosts = {
        host.name: host
        for documents in (policies.virtual_services, policies.service_entries)
        for each in documents
        if is_visible(each.spec.export_to, inquiry.asker.namespace)
        for host in each.spec.hosts
        if not (may_read and host.service) or may_read(host.service)
    }
    end = f".svc.{inquiry.world.domain}"
    patterns = [hosts.pop(name) for name in [*hosts] if name[0] == "*" and name.endswith(end)]
    if patterns:
        # Callers shorten the names of services, and a pattern would not fit the short names.
        for service in inquiry.service_names():
            host = host_of_service(service, inquiry.world.domain)
            if any(covers(each.name, host.name) for each in patterns):
                hosts.setdefault(host.name, host)
    return [hosts[name] for name in sorted(hosts)]


def _domains(host: Host, inquiry: Inquiry) -> Iterator[tuple[int, list[str]]]:
    """Returns what callers write when they mean a host, by the port that they mean."""
    entry = None if inquiry.instances(host.service) else inquiry.entry(host)
    if entry:
        single = [each for each in entry.spec.addresses if "/" not in each]
        names = [host.name, *(f"[{each}]" if ":" in each else each for each in single)]
        for number in (port.number for port in entry.spec.ports if port.protocol.is_http):
            plain = names if number == DEFAULT_PORT else []
            yield number, [*plain, *(f"{name}:{number}" for name in names)]
        return
    routes = inquiry.routes(host, 0).http
    if not routes:
        return
    names = _names(host, inquiry)
    ports = {match.port for route in routes for match in route.match}
    for port in sorted(ports - {0, DEFAULT_PORT}):
        yield port, [f"{name}:{port}" for name in names]
    others = [] if host.is_pattern else [f"{name}:*" for name in names]
    yield DEFAULT_PORT, [*names, *others]


def _names(host: Host, inquiry: Inquiry) -> list[str]:
    if host.service is None:
        return [host.name]
    namespace, service = host.service
    longer = f"{service}.{namespace}"
    near = [service] if namespace == inquiry.asker.namespace else []
    ends = dict.fromkeys((host.name, f"{longer}.svc.{DOMAIN}"))
    return [*near, longer, f"{longer}.svc", *ends]


def _service_route(namespaces: Iterable[str], domain: str, retries: Retries) -> Route:
    """Leads to services. It takes every full name, even if there is no such namespace, because full
    names must never be looked up outside of the mesh."""
    spaces = "|".join(map(re.escape, sorted(namespaces)))
    ends = "|".join(rf"\.{re.escape(each)}" for each in dict.fromkeys((domain, DOMAIN)))
    longer = rf"({spaces})|[a-z0-9-]+\.svc({ends})?"
    name = rf"(?i)[a-z0-9-]+(\.({longer}))?(:[0-9]+)?"
    called = header_match(":authority", TextMatch(Match.REGEX, name))
    action = RouteAction(
        cluster_header=":authority",
        timeout=duration(0),
        retry_policy=retry_policy(retries, is_hashed=False),
    )
    match = RouteMatch(prefix="/", headers=[called])
    return Route(name="service", match=match, route=action)


def _reserved_routes(service: Route) -> Iterator[Route]:
    """Makes routes for hosts that have the name of an internal cluster. The `service` route would
    select that cluster, so these must precede it."""
    for name in INTERNAL_CLUSTERS:
        host = header_match(":authority", TextMatch(Match.EXACT, name))
        match = RouteMatch(prefix="/", headers=[host])
        made = Route(name=f"service.{name}", match=match, route=service.route)
        made.route.cluster = f"{name}:{DEFAULT_PORT}"
        yield made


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
_ELSEWHERE: Final = Route(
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
_SCHEME_PORTS: Final = {"http": 80, "https": 443}


class RouteMaker:
    """Makes the routes of a host for a caller who uses a port, and notes where they lead."""

    def __init__(self, inquiry: Inquiry, port: int) -> None:
        self.inquiry = inquiry
        self._port = port
        self._ports: dict[tuple[Host, int], Port] = {}
        self._retries = inquiry.retries
        self.clusters: dict[str, None] = {}
        """The clusters that get requests."""
        self.mirrors: dict[str, None] = {}
        """The clusters that get copies of requests."""

    def routes_of(self, host: Host) -> Iterator[Route]:
        """Makes all routes of a host. Without any document, all requests go to its instances."""
        found = self.inquiry.routes(host, self._port_of(Destination(host))).http
        usual = HttpRoute("default", route=(Target(Destination(host)),), retries=self._retries)
        for route in found or (usual,):
            yield from self.routes(route)

    def idle(self, host: Host) -> Iterator[str]:
        """Returns the clusters that the host's documents name, but that get no requests at the
        moment."""
        for route in self.inquiry.routes(host, self._port_of(Destination(host))).http:
            used = {target.destination for target, _ in shares(route.route)}
            for target in route.route:
                if target.destination not in used:
                    yield self._cluster(target.destination, self.clusters)

    def routes(self, route: HttpRoute) -> Iterator[Route]:
        """Makes one route for each match."""
        for target, _ in shares(route.route):
            # Proxies keep the cluster of a missing backend, so it is ready for its first instance.
            self._cluster(target.destination, self.clusters)
        route = self.inquiry.resolved(route)
        for match in route.match or (HttpMatch(),):
            made = Route(
                name=".".join(name for name in (route.name, match.name) if name),
                match=route_match(match),
                stat_prefix=match.stat_prefix,
            )
            if route.redirect:
                made.redirect.CopyFrom(self._redirect(route.redirect, match))
            elif route.direct_response:
                made.direct_response.CopyFrom(_response(route.direct_response))
            else:
                made.route.CopyFrom(self._action(route, match))
                if any(map(self._takes_web_calls, route.route)):
                    translate_web_calls(made)
            if not _differ(route):
                headers = _joined(route.headers, *(it.headers for it, _ in shares(route.route)))
                _change_headers(made, headers)
            if route.fault:
                made.typed_per_filter_config["envoy.filters.http.fault"].CopyFrom(
                    packed(http_fault(route.fault))
                )
            if route.cors_policy:
                made.typed_per_filter_config["envoy.filters.http.cors"].CopyFrom(
                    packed(cors_policy(route.cors_policy))
                )
            yield made

    # ---- where requests go ---------------------------------------------------------------------

    def _action(self, route: HttpRoute, match: HttpMatch) -> RouteAction:
        hashes = [found for each in route.route if (found := self._hash(each.destination))]
        action = RouteAction(
            timeout=duration(route.timeout_ms),
            retry_policy=retry_policy(route.retries, is_hashed=bool(hashes)),
            hash_policy=[hash_policy(each, self.inquiry.asker) for each in dict.fromkeys(hashes)],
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
        targets = shares(route.route)
        if len(targets) == 1:
            action.cluster = self._cluster(targets[0][0].destination, self.clusters)
            return
        for target, weight in targets:
            made = WeightedCluster.ClusterWeight(
                name=self._cluster(target.destination, self.clusters), weight=number(weight)
            )
            if _differ(route):
                _change_headers(made, _joined(route.headers, target.headers))
                made.host_rewrite_literal = target.headers.host
            action.weighted_clusters.clusters.append(made)

    def _cluster(self, destination: Destination, among: dict[str, None]) -> str:
        port = self._port_of(destination)
        name = str(ClusterName(destination.host.name, port, destination.subset))
        among[name] = None
        return name

    def _port_of(self, destination: Destination) -> int:
        return destination.port or self._found(destination).number

    def _found(self, destination: Destination) -> Port:
        key = destination.host, destination.port or self._port
        if key not in self._ports:
            self._ports[key] = port_of(self.inquiry, *key)
        return self._ports[key]

    def _takes_web_calls(self, target: Target) -> bool:
        return self._found(target.destination).spoken is Protocol.GRPC_WEB

    def _hash(self, destination: Destination) -> ConsistentHash | None:
        host, subset, _ = destination
        balancer = self.inquiry.policy(host, subset, self._port_of(destination)).load_balancer
        return balancer.consistent_hash if balancer else None

    # ---- elsewhere -----------------------------------------------------------------------------

    def _redirect(self, redirect: Redirect, match: HttpMatch) -> RedirectAction:
        made = RedirectAction(
            host_redirect=redirect.authority, response_code=_REDIRECTS[redirect.redirect_code]
        )
        if redirect.uri:
            made.path_redirect = redirect.uri
        elif redirect.prefix_rewrite == "/" and match.uri and match.uri.how is Match.PATH:
            made.regex_rewrite.CopyFrom(without_prefix(match.uri.text))
        elif redirect.prefix_rewrite:
            made.prefix_rewrite = redirect.prefix_rewrite
        if redirect.scheme:
            made.scheme_redirect = redirect.scheme
        from_request = redirect.derive_port is RedirectPort.FROM_REQUEST_PORT
        port = self._port if from_request else redirect.port
        if port != _SCHEME_PORTS[redirect.scheme or "http"] or redirect.replaces_port:
            made.port_redirect = port
        return made


def _response(response: DirectResponse) -> DirectResponseAction:
    made = DirectResponseAction(status=response.status)
    try:
        if response.body:
            made.body.inline_string = response.body.decode()
    except UnicodeDecodeError:
        made.body.inline_bytes = response.body
    return made


def _fraction(per_million: int) -> RuntimeFractionalPercent | None:
    if per_million == EVERY_MILLIONTH:
        return None
    return RuntimeFractionalPercent(default_value=share(per_million))


def _rewrite(action: RouteAction, route: HttpRoute, match: HttpMatch) -> None:
    rewrite = route.rewrite
    targets = shares(route.route)
    single = targets[0][0].headers.host if len(targets) == 1 else ""
    host = route.headers.host or single or (rewrite.authority if rewrite else "")
    if host:
        action.host_rewrite_literal = host
    if rewrite is None:
        return
    if rewrite.uri_regex_rewrite:
        action.regex_rewrite.pattern.regex = rewrite.uri_regex_rewrite.match
        action.regex_rewrite.substitution = rewrite.uri_regex_rewrite.rewrite
    elif rewrite.uri == "/" and match.uri and match.uri.how is Match.PATH:
        action.regex_rewrite.CopyFrom(without_prefix(match.uri.text))
    elif rewrite.uri:
        all_paths = match.uri is None or (match.uri.how, match.uri.text) == (Match.PREFIX, "/")
        # The slash with which every path begins is replaced, too: `/x` must not become `/v2x`.
        missing = "/" if all_paths and not rewrite.uri.endswith("/") else ""
        action.prefix_rewrite = rewrite.uri + missing


# ---- headers ------------------------------------------------------------------------------------


def _differ(route: HttpRoute) -> bool:
    """Whether the headers of a request depend on which of several targets it goes to."""
    return len(shares(route.route)) > 1 and any(each.headers != Headers() for each in route.route)


def _joined(first: Headers, *others: Headers) -> Headers:
    """Joins changes that are made one after the other."""
    for each in others:
        request = _after(first.request, each.request)
        first = Headers(request, _after(first.response, each.response), each.host or first.host)
    return first


def _after(first: HeaderChanges, second: HeaderChanges) -> HeaderChanges:
    """Joins two changes. Envoy removes headers before it sets any, so a header that the second
    change removes must not be set by the first."""
    gone = set(second.remove)
    kept = {name: value for name, value in first.set.items() if name not in gone}
    added = {name: value for name, value in first.add.items() if name not in gone | {*second.set}}
    return HeaderChanges(
        {**kept, **second.set}, {**added, **second.add}, first.remove + second.remove
    )


def _change_headers(message: Message, headers: Headers) -> None:
    """Changes the headers on a route, or on one of its targets."""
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
