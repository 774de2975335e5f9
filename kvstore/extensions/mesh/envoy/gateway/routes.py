"""Builds the routes of a host at a gateway.

In addition to what sidecar routes do, they check API keys, body sizes and JWT claims, and handle
maintenance mode. All VirtualServices for a host apply together. The module ends with the gateway's
direct responses.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.config.core.v3.substitution_format_string_pb2 import SubstitutionFormatString
from envoy.config.route.v3.route_components_pb2 import (
    DirectResponseAction,
    HeaderMatcher,
    RedirectAction,
    Route,
    RouteMatch,
)

from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.envoy.gateway.client_certificates import ClientCertificates
from kvstore.extensions.mesh.envoy.gateway.filters import NO_ROUTE, RETRY_HEADER, limit_body
from kvstore.extensions.mesh.envoy.gateway.key_in_url import take_from_url
from kvstore.extensions.mesh.envoy.gateway.keys import KEY_HEADER, require_key, require_no_key
from kvstore.extensions.mesh.envoy.gateway.local_rate_limit import add_rate_limits
from kvstore.extensions.mesh.envoy.gateway.paths import normalize_route
from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer
from kvstore.extensions.mesh.envoy.matching import header_match
from kvstore.extensions.mesh.envoy.messages import struct
from kvstore.extensions.mesh.envoy.names import KEY_FILTER, by_grpc
from kvstore.extensions.mesh.envoy.principals import claim
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.routes import RouteBuilder
from kvstore.extensions.mesh.gateway import GatewayAnnotations
from kvstore.extensions.mesh.model import MeshResource
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.path_normalization import (
    UNNORMALIZED,
    PathNormalization,
    ambiguous_paths,
)
from kvstore.extensions.mesh.precedence import Routes, bound_to, hosts_of, virtual_service_of
from kvstore.extensions.mesh.routing import DEFAULT_RETRIES, HttpMatch, HttpRoute, VirtualService

MAINTENANCE_S: Final = 60
"""The `Retry-After` value for a service under maintenance."""

AMBIGUOUS_PATH: Final = "ambiguous_path"
"""The name of the route that takes a host's requests before their paths are normalized."""
_UNKNOWN_LENGTH: Final = (
    HeaderMatcher(name="content-length", present_match=True, invert_match=True),
    HeaderMatcher(name="upgrade", present_match=True, invert_match=True),
    HeaderMatcher(
        name="content-type",
        string_match=header_match("", StringMatch(Match.PREFIX, "application/grpc")).string_match,
        invert_match=True,
        treat_missing_header_as_empty=True,
    ),
)
"""Matches non-streaming requests whose body length is unknown."""
_DENIALS: Final = range(400, 500)


class GatewayRoutes:
    """A builder for the routes on one port that records the clusters they use."""

    def __init__(self, context: TranslationContext, port: int) -> None:
        settings = context.client.gateway
        assert settings is not None
        self._is_open = settings.is_open
        self._context = context
        self._builder = RouteBuilder(context, port)
        self._certificates = ClientCertificates(context.push.policies)
        self._closed: dict[Host, str] = {}

    @property
    def clusters(self) -> Iterable[str]:
        """The clusters that receive requests or mirrored requests."""
        found = (*self._builder.clusters, *self._builder.mirrors, *self._certificates.clusters)
        return (*found, *map(by_grpc, found))

    def of(self, entries: Sequence[RouteEntry]) -> list[Route]:
        """Builds routes in evaluation order. The first catch-all route is placed last and any
        others are dropped, as are routes that follow one in the same resource."""
        found = list(self._path_guard(entries))
        rest: list[Route] = []
        ended, parameter = b"", ""
        for resource, route in entries:
            if resource.key == ended:
                continue
            matches = route.match or (HttpMatch(),)
            for match, built in zip(matches, self._builder.routes(route), strict=True):
                _match_claims(built, match)
                self._certificates.add_to_route(resource, built)
                finished = [*self._finished(RouteEntry(resource, route), built)]
                annotations = RouteEntry(resource, route).annotations
                if annotations.key_parameter or annotations.key_header:
                    parameter = annotations.key_parameter or parameter
                    for each in finished:
                        take_from_url(each, annotations.key_parameter, annotations.key_header)
                if not is_catch_all(match):
                    found += finished
                    continue
                ended = resource.key
                if not rest:
                    rest += finished
        if parameter and not rest:
            # Without a route, the key would stay in the URL and appear in traces.
            rest.append(no_route())
            take_from_url(rest[0], parameter)
        return found + rest

    def _path_guard(self, entries: Sequence[RouteEntry]) -> Iterator[Route]:
        """Builds a host's first route, for the paths that could avoid the checks of another route.

        Even if all routes have the same checks, a path must not escape from one that needs no key,
        as `/public/..%2Fadmin` would.
        """
        patterns = [pattern for each in entries for pattern in each.paths]
        mode = self._context.push.policies.settings.path_normalization
        if patterns and is_split(entries, self._is_open):
            found = _ambiguous(UNNORMALIZED if mode.decodes else ambiguous_paths(patterns))
            if mode is PathNormalization.DEFAULT:
                normalize_route(found)
            yield found
        elif any(it.confines_paths and not it.requires_key(self._is_open) for it in entries):
            yield _ambiguous(ambiguous_paths(()))

    def _finished(self, entry: RouteEntry, built: Route) -> Iterator[Route]:
        annotations = entry.annotations
        if message := annotations.maintenance or self._maintenance_message(entry.route):
            yield under_maintenance(built.match, message)
            return
        requires_key = entry.requires_key(self._is_open)
        if requires_key:
            key_config = require_key(_service(entry.route), built.name or "default")
            built.typed_per_filter_config[KEY_FILTER].CopyFrom(key_config)
            built.request_headers_to_remove.append(KEY_HEADER)
        elif not self._is_open:
            require_no_key(built)
        if built.HasField("route"):
            if not requires_key:
                add_rate_limits(built, entry.resource, annotations)
            if entry.route.retries != DEFAULT_RETRIES:
                built.request_headers_to_remove.append(RETRY_HEADER)
            yield _for_grpc(built)
            if annotations.body_bytes_max:
                yield from _limits(built, annotations.body_bytes_max)
        yield built

    def _maintenance_message(self, route: HttpRoute) -> str:
        """Returns the maintenance message if all of a route's destinations are under
        maintenance."""
        found = [self._maintenance(each.destination.host) for each in route.route]
        return found[0] if found and all(found) else ""

    def _maintenance(self, host: Host) -> str:
        if host not in self._closed:
            policies, caller = self._context.push.policies, self._context.caller
            resource = virtual_service_of(policies, host, caller).resource
            self._closed[host] = resource.spec.annotations.maintenance if resource else ""
        return self._closed[host]


def _limits(built: Route, max_bytes: int) -> Iterator[Route]:
    """Builds the routes that precede a route with a body size limit."""
    yield too_large(built.match, max_bytes)
    counted = Route()
    counted.CopyFrom(built)
    counted.match.headers.extend(_UNKNOWN_LENGTH)
    limit_body(counted, max_bytes)
    yield counted


def _for_grpc(built: Route) -> Route:
    """Returns a copy of a route for gRPC, which needs HTTP/2 end to end."""
    found = Route()
    found.CopyFrom(built)
    found.match.grpc.SetInParent()
    action = found.route
    if action.cluster:
        action.cluster = by_grpc(action.cluster)
    for target in action.weighted_clusters.clusters:
        target.name = by_grpc(target.name)
    for mirror in action.request_mirror_policies:
        mirror.cluster = by_grpc(mirror.cluster)
    return found


def _service(route: HttpRoute) -> str:
    """Returns the service for which an API key must be valid: that of the first target."""
    service = route.route[0].destination.host.service if route.route else None
    return str(service) if service else ""


def _match_claims(built: Route, match: HttpMatch) -> None:
    for claims, is_absent in ((match.claims, False), (match.without_claims, True)):
        for path, expected in claims.items():
            matcher = claim(path, expected).sourced_metadata.metadata_matcher
            matcher.invert = is_absent
            built.match.dynamic_metadata.append(matcher)


class RouteEntry(NamedTuple):
    """A route together with its resource."""

    resource: MeshResource[VirtualService]
    route: HttpRoute

    @property
    def annotations(self) -> GatewayAnnotations:
        """The annotations that apply to this route."""
        return self.route.annotations or self.resource.spec.annotations

    @property
    def paths(self) -> list[StringMatch]:
        """The patterns that this route compares paths with."""
        return [pattern for each in self.route.match for pattern in each.paths]

    @property
    def confines_paths(self) -> bool:
        """Whether this route may expose only some paths of its backend, by a match or a rewrite."""
        rewrite = self.route.rewrite
        return bool(
            self.route.route
            and (self.paths or (rewrite and (rewrite.uri or rewrite.uri_regex_rewrite)))
        )

    def requires_key(self, is_gateway_open: bool) -> bool:
        """Returns whether this route requires an API key."""
        is_open = self.route.name in self.annotations.open_routes or self.annotations.is_open
        return not (is_gateway_open if is_open is None else is_open)


def is_split(entries: Iterable[RouteEntry], is_gateway_open: bool) -> bool:
    """Returns whether the routes of a host differ in their checks: API keys, rate limits, body
    limits, token claims, or the rejection of certain paths."""
    checks = [
        (
            each.requires_key(is_gateway_open),
            (each.annotations.limit or each.annotations.limit_by_address)
            and (each.annotations.owner or each.resource.key),
            each.annotations.body_bytes_max,
            [
                (it.claims, it.without_claims)
                for it in each.route.match
                if it.claims or it.without_claims
            ],
            bool(
                each.paths
                and (response := each.route.direct_response)
                and response.status in _DENIALS
            ),
        )
        for each in entries
    ]
    return any(each != checks[0] for each in checks)


def merged_routes(
    context: TranslationContext, servers: Iterable[BoundServer]
) -> dict[str, list[RouteEntry]]:
    """Merges the routes of these servers by host name."""
    found: dict[str, dict[bytes, list[RouteEntry]]] = {}
    for each in servers:
        for resource, routes in services_of(context, each):
            for host in hosts_of(each.server, resource) if routes.http else ():
                # A resource may be bound to several Gateways that share a port.
                known = found.setdefault(host, {}).setdefault(resource.key, [])
                new = (RouteEntry(resource, route) for route in routes.http)
                known += [entry for entry in new if entry not in known]
    return {
        host: _ordered(sorted(by_key.values(), key=lambda entries: entries[0].resource.age))
        for host, by_key in found.items()
    }


def _ordered(resources: list[list[RouteEntry]]) -> list[RouteEntry]:
    routes = [[entry.route for entry in entries] for entries in resources]
    return [RouteEntry(resources[at][0].resource, route) for at, route in longest_first(routes)]


def services_of(
    context: TranslationContext, bound: BoundServer
) -> Iterator[tuple[MeshResource[VirtualService], Routes]]:
    """Yields the VirtualServices bound to a server, with their routes for it."""
    for found in bound_to(context.push.policies, bound.gateway, bound.server, context.caller):
        context.depend_on(found[0])
        yield found


_ANYTHING: Final = RouteMatch(prefix="/")
_HAS_PORT: Final = header_match(":authority", StringMatch(Match.REGEX, ".*:[0-9]+"))


def unknown_host(suffix: str) -> Route:
    """Builds the 404 route for hosts that are not configured."""
    return _error_route(
        404,
        "unknown_host",
        "this gateway has no route for host %REQ(:AUTHORITY)%",
        f"address a service as NAME.{suffix} (`kvstore service list` shows the names), or create a "
        "VirtualService for the host",
    )


def no_route() -> Route:
    """Builds the 404 route for requests that match no other route of their host."""
    return _error_route(404, *NO_ROUTE)


def no_route_for_head() -> Route:
    """Like `no_route`, for HEAD requests. The response has no body and announces none, because some
    clients, such as the Gateway API's conformance suite, parse everything that is typed as JSON."""
    found = no_route()
    found.direct_response.ClearField("body_format")
    found.match.headers.add(name=":method").string_match.exact = "HEAD"
    return found


def misdirected() -> Route:
    """Builds the 421 route for hosts that need another certificate. Browsers then retry on a new
    connection."""
    return _error_route(
        421,
        "misdirected",
        "%REQ(:AUTHORITY)% is not served on this connection",
        "open a new TLS connection with this host as the server name (SNI)",
    )


def under_maintenance(match: RouteMatch, message: str) -> Route:
    """Builds the 503 route for a service under maintenance."""
    remedy = f"try again in {MAINTENANCE_S} seconds"
    found = _error_route(503, "maintenance", _escaped(message), remedy, match)
    found.response_headers_to_add.append(
        HeaderValueOption(header=HeaderValue(key="retry-after", value=str(MAINTENANCE_S)))
    )
    return found


def too_large(match: RouteMatch, max_bytes: int) -> Route:
    """Builds the 413 route for requests whose `Content-Length` exceeds the limit."""
    built = RouteMatch()
    built.CopyFrom(match)
    size = built.headers.add(name="content-length")
    size.range_match.start, size.range_match.end = max_bytes + 1, 2**63 - 1
    text = f"the request has %REQ(CONTENT-LENGTH)% bytes; {max_bytes} are allowed"
    return _error_route(413, "too_large", text, "send a smaller request body", built)


def _ambiguous(paths: str) -> Route:
    """Builds the 403 route for the paths that match a regular expression."""
    return _error_route(
        403,
        AMBIGUOUS_PATH,
        "the path could select another route once it is normalized",
        "remove dot segments, and repeated or escaped slashes",
        RouteMatch(safe_regex={"regex": paths}),
    )


def to_https(port: int, *, is_default_port: bool) -> list[Route]:
    """Builds the routes that redirect to HTTPS. With `is_default_port`, the new URL has a port only
    if the request had one."""
    with_port = Route(name="https", match=RouteMatch(prefix="/", headers=[_HAS_PORT]))
    with_port.redirect.CopyFrom(RedirectAction(https_redirect=True, port_redirect=port))
    without = Route(name="https", match=_ANYTHING)
    without.redirect.CopyFrom(
        RedirectAction(https_redirect=True, port_redirect=0 if is_default_port else port)
    )
    for each in (with_port, without):
        require_no_key(each)
    return [with_port, without]


def _error_route(
    status: int, error: str, message: str, remedy: str, match: RouteMatch = _ANYTHING
) -> Route:
    """Builds a route with a JSON error response that requires no API key."""
    body = {"error": error, "message": message, "do": remedy}
    body_format = SubstitutionFormatString(
        json_format=struct(body), content_type="application/json"
    )
    found = Route(
        name=error,
        match=match,
        direct_response=DirectResponseAction(status=status, body_format=body_format),
    )
    require_no_key(found)
    return found


def _escaped(text: str) -> str:
    """Escapes percent signs, which Envoy treats as command operators."""
    return text.replace("%", "%%")


# ---- route order --------------------------------------------------------------------------------
# Orders the routes of several VirtualServices for one host.
#
# As in Istio, each resource keeps its own order. Istio leaves the order between resources
# undefined; here the longer path wins, then the older resource. One team's `/pay` therefore does
# not capture another team's `/pay/cards`.


_ANY: Final = StringMatch(Match.PREFIX, "/")


class _SingleMatch(NamedTuple):
    """A route with a single match."""

    route: HttpRoute
    text: str
    """The path or prefix, or empty if it is unknown."""
    is_exact: bool
    ignores_case: bool
    takes_path: bool
    """Whether it has no condition other than the path."""


def is_catch_all(match: HttpMatch) -> bool:
    """Returns whether a match accepts every request. Its port and gateway have already been
    checked."""
    return replace(match, port=0, gateways=(), source_labels={}, source_namespace="").is_catch_all


def longest_first(resources: Sequence[Sequence[HttpRoute]]) -> list[tuple[int, HttpRoute]]:
    """Returns the routes of all resources in evaluation order, each with its resource's index.
    `resources` must be sorted oldest first."""
    if len(resources) == 1:
        return [(0, route) for route in resources[0]]
    found = [
        (-rank, number, at, single.route)
        for number, routes in enumerate(resources)
        for at, (rank, single) in enumerate(
            _ranked(single for route in routes for single in _split_matches(route))
        )
    ]
    found.sort(key=lambda each: each[:3])
    return [(number, route) for _, number, _, route in found]


def _split_matches(route: HttpRoute) -> Iterator[_SingleMatch]:
    for match in route.match or (HttpMatch(),):
        uri = match.uri or _ANY
        is_known = uri.how in (Match.EXACT, Match.PREFIX, Match.PATH)
        others = replace(match, uri=None, ignore_uri_case=False)
        yield _SingleMatch(
            replace(route, match=(match,)),
            uri.text if is_known and uri != _ANY else "",
            uri.how is Match.EXACT,
            match.ignore_uri_case,
            is_catch_all(match)
            or (uri.how in (Match.EXACT, Match.PREFIX) and is_catch_all(others)),
        )


def _ranked(singles: Iterable[_SingleMatch]) -> list[tuple[int, _SingleMatch]]:
    """Ranks the routes of one resource by path length. A rank is raised where necessary so that a
    route stays ahead of later overlapping routes of the same resource."""
    prefixes: dict[str, int] = defaultdict(int)
    """The highest rank of the prefix routes for each path."""
    exact: dict[str, int] = defaultdict(int)
    """The highest rank of the exact routes for each path."""
    below: dict[str, int] = defaultdict(int)
    """The highest rank of all routes whose path starts with each string."""
    found: list[tuple[int, _SingleMatch]] = []
    for single in reversed(_reachable(singles)):
        path = single.text.lower()
        overlapping = exact if single.is_exact else below
        length = 2 * len(path) + single.is_exact
        rank = max(length, overlapping[path], *(prefixes[each] for each in _prefixes(path)))
        for each in _prefixes(path):
            below[each] = max(below[each], rank)
        ranks = exact if single.is_exact else prefixes
        ranks[path] = max(ranks[path], rank)
        found.append((rank, single))
    return found[::-1]


def _reachable(singles: Iterable[_SingleMatch]) -> list[_SingleMatch]:
    """Drops routes that are unreachable because an earlier route captures all their requests."""
    found: list[_SingleMatch] = []
    taken: set[tuple[str, bool]] = set()
    """Captured paths, and whether each is a prefix."""
    for single in singles:
        is_taken = any((each, True) in taken for each in _prefixes(single.text))
        is_taken = is_taken or (single.is_exact and (single.text, False) in taken)
        if is_taken and not single.ignores_case:
            continue
        found.append(single)
        if single.takes_path:
            taken.add((single.text, not single.is_exact))
    return found


def _prefixes(path: str) -> Iterator[str]:
    return (path[:end] for end in range(len(path) + 1))
