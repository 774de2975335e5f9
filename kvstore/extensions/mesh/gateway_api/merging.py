"""Merges the rules of several routes into one list, most specific match first.

A VirtualService evaluates its routes in order, whereas the Gateway API prefers the most specific
match across all resources. The matches of all rules are therefore sorted, and adjacent matches of
the same rule are regrouped.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.values import GROUP, Backend, Grantee, Route, Rule
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.resources.common_types import (
    ONE_MILLION,
    SCHEME_PORTS,
    Match,
    StringMatch,
)
from kvstore.extensions.mesh.resources.model import Kind, MeshResource
from kvstore.extensions.mesh.resources.routing import (
    Abort,
    Destination,
    DirectResponse,
    Fault,
    HttpMatch,
    HttpRoute,
    Mirror,
    Redirect,
    Target,
)

_INVALID_BACKEND: Final = b"this route has no valid backend\n"
_INTERNAL_ERROR: Final = 500
_UNAVAILABLE: Final = 503
"""Envoy and gRPC convert this HTTP status to UNAVAILABLE, which a GRPCRoute has to return."""
_HAS_PORT: Final = StringMatch(Match.REGEX, ".*:[0-9]+")


@dataclass(frozen=True, slots=True)
class BackendValidator:
    """A validator for the backend references of one route."""

    resource: MeshResource[Route]
    grants: Grants | None = None
    """None if no grant is needed, as for mesh routes."""

    def problem(self, backend: Backend) -> str:
        """Returns why a backend is invalid, or an empty string."""
        if backend.problem:
            return backend.problem
        grantee = Grantee(GROUP, self.resource.kind, self.resource.name.namespace)
        if self.grants and not self.grants.allow(grantee, backend.to):
            return f"no ReferenceGrant in {backend.to.namespace} permits the use of {backend.to}"
        return ""


class Attached(NamedTuple):
    """A route attached to one of its parents."""

    validator: BackendValidator
    port: int = 0
    """The service port to which it applies, or 0 for all."""
    host_rank: int = 0
    """Lower for a more specific hostname, which takes precedence."""
    scheme: str = "http"
    """The scheme that clients use."""
    listener_port: int = 0
    """The gateway's listener port, or 0 in the mesh."""


class _MatchEntry(NamedTuple):
    order: tuple[object, ...]
    at: int
    """The index of the rule."""
    match: HttpMatch


def http_routes(attached: Iterable[Attached]) -> tuple[HttpRoute, ...]:
    """Merges the rules of HTTPRoutes or GRPCRoutes."""
    entries: list[_MatchEntry] = []
    rules: list[tuple[Attached, Rule]] = []
    for each in attached:
        resource = each.validator.resource
        for at, rule in enumerate(resource.spec.rules):
            rules.append((each, rule))
            for match_at, ranked in enumerate(rule.matches):
                # The specification orders resources by age, then by name.
                order = (each.host_rank, ranked.rank, resource.age[0], resource.name, at, match_at)
                match = replace(ranked.match, port=each.port) if each.port else ranked.match
                entries.append(_MatchEntry(order, len(rules) - 1, match))
    entries.sort(key=lambda entry: entry.order)
    found: list[HttpRoute] = []
    for at, same in groupby(entries, key=lambda entry: entry.at):
        matches = tuple(entry.match for entry in same)
        attached_there, rule = rules[at]
        found += _build_routes(attached_there, rule, matches)
        if found[-1].is_catch_all:
            break  # later routes are unreachable
    return tuple(found)


def _build_routes(
    attached: Attached, rule: Rule, matches: tuple[HttpMatch, ...]
) -> Sequence[HttpRoute]:
    validator, annotations = attached.validator, attached.validator.resource.spec.annotations
    mirrors = tuple(
        Mirror(each.backend.target.destination, each.per_million)
        for each in rule.mirrors
        if each.per_million and not validator.problem(each.backend)
    )
    if annotations.limit or annotations.limit_by_address:
        annotations = replace(annotations, owner=validator.resource.key.decode())
    authors = (validator.resource.name.namespace,)
    route = replace(
        rule.http, match=matches, mirrors=mirrors, annotations=annotations, authors=authors
    )
    if route.redirect:
        return _redirects(route, route.redirect, attached)
    status = _UNAVAILABLE if validator.resource.kind is Kind.GRPC_ROUTE else _INTERNAL_ERROR
    targets = tuple(each.target for each in rule.backends)
    valid = tuple(each.target for each in rule.backends if not validator.problem(each))
    return (restricted_to(replace(route, route=targets, invalid_backend_status=status), valid),)


def restricted_to(route: HttpRoute, valid: tuple[Target, ...]) -> HttpRoute:
    """Removes all targets but the valid ones from a route. Requests that would have gone to the
    others fail with the route's `invalid_backend_status`, in addition to those that already do."""
    status = route.invalid_backend_status
    total, remaining = (sum(each.weight for each in it) for it in (route.route, valid))
    if not remaining:
        response = DirectResponse(status, _INVALID_BACKEND)
        return replace(
            route, route=(), direct_response=response, rewrite=None, mirrors=(), fault=None
        )
    failing = route.fault.abort.per_million if route.fault and route.fault.abort else 0
    failing += round((ONE_MILLION - failing) * (total - remaining) / total)
    fault = Fault(abort=Abort(status, per_million=failing)) if failing else None
    return replace(route, route=valid, fault=fault)


CLOSED: Final = Destination(Host("nobody.invalid"), "nobody")
"""A nonexistent subset, so that connections to it are closed."""


def connections_to(validator: BackendValidator, rule: Rule) -> tuple[Target, ...]:
    """Returns the targets of a TCP, TLS or UDP rule. Connections in the share of an invalid backend
    are closed."""
    if not any(each.target.weight for each in rule.backends):
        return (Target(CLOSED),)
    return tuple(
        replace(each.target, destination=CLOSED) if validator.problem(each) else each.target
        for each in rule.backends
    )


def _redirects(route: HttpRoute, redirect: Redirect, attached: Attached) -> Sequence[HttpRoute]:
    """Returns the routes for a redirect, whose port depends on the listener.

    If the request's authority has a port, it is replaced so that the client is not sent to the same
    port with another scheme. Otherwise the scheme's default port is omitted.
    """
    default_port = SCHEME_PORTS[redirect.scheme or attached.scheme]
    port = redirect.port or (default_port if redirect.scheme else attached.listener_port)
    if port != default_port:
        return (replace(route, redirect=replace(redirect, port=port)),)
    without_port = replace(route, redirect=replace(redirect, port=0))
    if redirect.authority or not (redirect.scheme or redirect.port):
        return (without_port,)
    named = tuple(replace(match, authority=_HAS_PORT) for match in route.match)
    replaced = replace(redirect, port=default_port, replaces_port=True)
    return (replace(route, match=named, redirect=replaced), without_port)


def no_route(port: int = 0) -> HttpRoute:
    """Returns a 404 route that keeps requests from falling through to a less specific route."""
    match = (HttpMatch(port=port),) if port else ()
    return HttpRoute("no-route", match, direct_response=DirectResponse(404, b"no route\n"))
