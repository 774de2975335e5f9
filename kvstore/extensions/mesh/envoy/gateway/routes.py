"""Builds the routes of a host at a gateway.

In addition to what sidecar routes do, they check API keys, body sizes and JWT claims, and handle
maintenance mode. All VirtualServices for a host apply together. The module ends with the gateway's
direct responses.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from typing import Final

from envoy.config.core.v3.base_pb2 import HeaderValue, HeaderValueOption
from envoy.config.route.v3.route_components_pb2 import (
    DirectResponseAction,
    HeaderMatcher,
    RedirectAction,
    Route,
    RouteMatch,
)

from kvstore.extensions.mesh.envoy.gateway.ambiguity import Step, steps_of
from kvstore.extensions.mesh.envoy.gateway.client_certificates import ClientCertificates
from kvstore.extensions.mesh.envoy.gateway.filters import (
    NO_ROUTE,
    RETRY_HEADER,
    body_counter,
    error_body,
    set_last_filters,
)
from kvstore.extensions.mesh.envoy.gateway.host_routes import (
    PatternIndex,
    RouteEntry,
    ambiguous_for_host,
    ambiguous_for_prefix,
    is_catch_all,
    is_split,
    paths_for_host,
    rewrite_probes,
)
from kvstore.extensions.mesh.envoy.gateway.key_in_url import take_from_url
from kvstore.extensions.mesh.envoy.gateway.keys import KEY_HEADER, require_key, require_no_key
from kvstore.extensions.mesh.envoy.gateway.local_rate_limit import add_rate_limits
from kvstore.extensions.mesh.envoy.gateway.paths import normalize_route, rewrite_checks
from kvstore.extensions.mesh.envoy.matching import header_match, route_match
from kvstore.extensions.mesh.envoy.messages import Message
from kvstore.extensions.mesh.envoy.names import KEY_FILTER, by_grpc
from kvstore.extensions.mesh.envoy.principals import claim
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.routes import RouteBuilder
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.path_normalization import (
    UNNORMALIZED,
    PathNormalization,
    PathScopes,
)
from kvstore.extensions.mesh.policy.precedence import virtual_service_of
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    HttpMatch,
    HttpRoute,
    weighted_targets,
)

MAINTENANCE_S: Final = 60
"""The `Retry-After` value for a service under maintenance."""

AMBIGUOUS_PATH: Final = "ambiguous_path"
"""The name of the routes for ambiguous paths. One may take requests before they are normalized."""
_UNKNOWN_LENGTH: Final = (
    HeaderMatcher(name="content-length", present_match=True, invert_match=True),
    HeaderMatcher(name="upgrade", present_match=True, invert_match=True),
)
"""Matches requests whose body length is unknown, except for upgrades. gRPC calls have already taken
an earlier route."""


class GatewayRoutes:
    """A builder for the routes on one port that records the clusters they use."""

    def __init__(self, context: TranslationContext, port: int, policy_paths: PathScopes) -> None:
        """`policy_paths` are the path patterns of the port's enforced authorization policies."""
        self._policy_paths = policy_paths
        settings = context.client.gateway
        assert settings is not None
        self._is_open = settings.is_open
        self._context = context
        self._builder = RouteBuilder(context, port)
        self._certificates = ClientCertificates(context)
        self._closed: dict[Host, str] = {}

    @property
    def clusters(self) -> Iterable[str]:
        """The clusters that receive requests or mirrored requests."""
        found = (*self._builder.clusters, *self._builder.mirrors, *self._certificates.clusters)
        return (*found, *map(by_grpc, found))

    def of(
        self, entries: Sequence[RouteEntry], domains: Sequence[str]
    ) -> Generator[None, None, list[Route]]:
        """Builds routes in evaluation order, yielding after each match."""
        found = list(self._path_guards(entries))
        has_catch_all, parameter = False, ""
        patterns = paths_for_host(entries, self._policy_paths, domains)
        for step in steps_of(entries, self._is_open):
            annotations = step.entry.annotations
            for each in list(self._routes(step, patterns)):  # they are copied from each other
                if annotations.key_parameter or annotations.key_header:
                    take_from_url(each, annotations.key_parameter, annotations.key_header)
                found.append(each)
            parameter = annotations.key_parameter or parameter
            has_catch_all = is_catch_all(step.entry.matches[0]) and not step.also
            yield
        if parameter and not has_catch_all:
            # Without a route, the key would stay in the URL and appear in traces.
            found.append(no_route())
            take_from_url(found[-1], parameter)
        return found

    def _routes(self, step: Step, patterns: PatternIndex) -> Iterator[Route]:
        """Builds the routes for one match."""
        entry, (match,) = step.entry, step.entry.matches
        if step.is_guard:
            built = _ambiguous(route_match(match))
        else:
            (built,) = self._builder.routes(entry.route)
        built.match.headers.extend(it for each in step.also for it in route_match(each).headers)
        _match_claims(built.match, match)
        if step.is_guard:
            yield built
            return
        self._certificates.add_to_route(entry, built)
        for paths in reversed(ambiguous_for_prefix(entry.rewrite, match, patterns)):
            yield _ambiguous(built.match, header_match(":path", StringMatch(Match.REGEX, paths)))
        checks = rewrite_checks(rewrite_probes(entry.rewrite, match, patterns))
        yield from self._finished(entry, built, checks)

    def _path_guards(self, entries: Sequence[RouteEntry]) -> Iterator[Route]:
        """Builds a host's first routes, for the paths that could evade another route."""
        mode = self._context.push.policies.settings.path_normalization
        if mode is PathNormalization.DEFAULT and is_split(entries, self._is_open):
            found = _ambiguous(RouteMatch(safe_regex={"regex": UNNORMALIZED}))
            normalize_route(found)
            yield found
        for paths in ambiguous_for_host(entries, self._is_open):
            yield _ambiguous(RouteMatch(safe_regex={"regex": paths}))

    def _finished(self, entry: RouteEntry, built: Route, checks: list[Message]) -> Iterator[Route]:
        """Adds the checks of a route, and yields it after the variants that precede it."""
        annotations = entry.annotations
        if message := annotations.maintenance or self._maintenance_message(entry.route):
            yield under_maintenance(built.match, message)
            return
        requires_key = entry.requires_key(self._is_open)
        if requires_key:
            self._require_key(built, entry.route)
        elif not self._is_open:
            require_no_key(built)
        if built.HasField("route"):
            if not requires_key:
                add_rate_limits(built, entry.resource, annotations)
            if entry.route.retries != DEFAULT_RETRIES:
                built.request_headers_to_remove.append(RETRY_HEADER)
            if checks:
                set_last_filters(built, checks)
            yield _for_grpc(built)
            if annotations.body_bytes_max:
                yield from _limits(built, annotations.body_bytes_max, checks)
        yield built

    def _require_key(self, built: Route, route: HttpRoute) -> None:
        """Requires an API key for the service that receives the request. Envoy selects a weighted
        cluster together with the route, before the check."""
        name = built.name or "default"
        targets = weighted_targets(self._context.resolved(route).route or route.route)
        services = [str(target.destination.host.service or "") for target, _ in targets]
        clusters = built.route.weighted_clusters.clusters
        for cluster, service in zip(clusters, services, strict=False):
            cluster.typed_per_filter_config[KEY_FILTER].CopyFrom(require_key(service, name))
        # A cluster without a service would inherit that of the route.
        service = services[0] if services and not clusters else ""
        built.typed_per_filter_config[KEY_FILTER].CopyFrom(require_key(service, name))
        built.request_headers_to_remove.append(KEY_HEADER)

    def _maintenance_message(self, route: HttpRoute) -> str:
        """Returns the maintenance message if all of a route's destinations are under
        maintenance."""
        found = [self._maintenance(each.destination.host) for each in route.route]
        return found[0] if found and all(found) else ""

    def _maintenance(self, host: Host) -> str:
        """Returns a host's maintenance message. Without the cache, each route at the gateway would
        scan all of the host's routes."""
        if host not in self._closed:
            policies, caller = self._context.push.policies, self._context.caller
            resource = virtual_service_of(policies, host, caller).resource
            self._closed[host] = resource.spec.annotations.maintenance if resource else ""
        return self._closed[host]


def _limits(built: Route, max_bytes: int, checks: Iterable[Message]) -> Iterator[Route]:
    """Builds the routes that precede a route with a body size limit."""
    yield too_large(built.match, max_bytes)
    counted = Route()
    counted.CopyFrom(built)
    counted.match.headers.extend(_UNKNOWN_LENGTH)
    set_last_filters(counted, [*checks, body_counter(max_bytes)])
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


def _match_claims(built: RouteMatch, match: HttpMatch) -> None:
    for claims, is_absent in ((match.claims, False), (match.without_claims, True)):
        for path, expected in claims.items():
            matcher = claim(path, expected).sourced_metadata.metadata_matcher
            matcher.invert = is_absent
            built.dynamic_metadata.append(matcher)


ANY_REQUEST: Final = RouteMatch(prefix="/")
_HAS_PORT: Final = header_match(":authority", StringMatch(Match.REGEX, ".*:[0-9]+"))


def unknown_host(suffix: str) -> Route:
    """Builds the 404 route for hosts that are not configured."""
    return _error_route(
        404,
        "unknown_host",
        "this gateway has no route for host %REQ(:AUTHORITY)%",
        f"create a VirtualService for the host; for NAME.{suffix}, start the gateway with "
        "`--publish NAME`, or use the service's own host if it has one",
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
    # Envoy treats percent signs as command operators.
    found = _error_route(503, "maintenance", message.replace("%", "%%"), remedy, match)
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


def _ambiguous(match: RouteMatch, *headers: HeaderMatcher) -> Route:
    """Builds a 403 route for ambiguous requests."""
    found = _error_route(
        403,
        AMBIGUOUS_PATH,
        "a backend could read this request as one for another route",
        "spell the path as its route does, without dot segments, path parameters, repeated slashes "
        "or unnecessary escapes, and send each header and parameter once",
        match,
    )
    found.match.headers.extend(headers)
    return found


def to_https(port: int, *, is_default_port: bool) -> list[Route]:
    """Builds the routes that redirect to HTTPS. With `is_default_port`, the new URL has a port only
    if the request had one."""
    with_port = Route(
        name="https",
        match=RouteMatch(prefix="/", headers=[_HAS_PORT]),
        redirect=RedirectAction(https_redirect=True, port_redirect=port),
    )
    without = Route(
        name="https",
        match=ANY_REQUEST,
        redirect=RedirectAction(https_redirect=True, port_redirect=0 if is_default_port else port),
    )
    for each in (with_port, without):
        require_no_key(each)
    return [with_port, without]


def _error_route(
    status: int, error: str, message: str, remedy: str, match: RouteMatch = ANY_REQUEST
) -> Route:
    """Builds a route with a JSON error response that requires no API key."""
    found = Route(
        name=error,
        match=match,
        direct_response=DirectResponseAction(
            status=status, body_format=error_body(error, message, remedy)
        ),
    )
    require_no_key(found)
    return found
