"""Merges the rules of several routes into one list, the most specific match first.

A VirtualService has its routes in the order in which they count. The Gateway API has another rule:
whichever document a match stands in, the more specific one comes first. So the matches of all rules
are sorted here, and put together again where neighbours belong to the same rule.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final, NamedTuple

from kvstore.mesh.gateway_api.grants import Grants
from kvstore.mesh.gateway_api.values import GROUP, Backend, Grantee, Route, Rule
from kvstore.mesh.model import AnyDocument, Document, Kind
from kvstore.mesh.names import DocumentName, Host
from kvstore.mesh.routing import (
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
from kvstore.mesh.shapes import EVERY_MILLIONTH, Match, TextMatch

__all__ = ("Attached", "Usable", "connections_to", "http_routes", "no_route", "restricted_to")

_INVALID_BACKEND: Final = b"this route has no valid backend\n"
_INTERNAL_ERROR: Final = 500
_UNAVAILABLE: Final = 503
"""Envoy and gRPC convert this HTTP status to UNAVAILABLE, which a GRPCRoute has to return."""
_HAS_PORT: Final = TextMatch(Match.REGEX, ".*:[0-9]+")
_SCHEME_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Usable:
    """Decides which destinations of a route may get anything."""

    document: Document[Route]
    grants: Grants | None = None
    """None means that no grant is needed, as for callers inside."""
    grantee: Grantee = field(init=False)

    def __post_init__(self) -> None:
        kind, name = self.document.kind, self.document.name
        object.__setattr__(self, "grantee", Grantee(GROUP, kind, name.namespace))

    def problem(self, backend: Backend) -> str:
        """Says why a destination gets nothing. Empty if it may."""
        if backend.problem:
            return backend.problem
        if self.grants and not self.grants.allow(self.grantee, backend.to):
            return f"no ReferenceGrant of {backend.to.namespace} lets it use {backend.to}"
        return ""


class Attached(NamedTuple):
    """A route at one of its parents."""

    usable: Usable
    port: int = 0
    """The port of the service for which it counts; 0 means all."""
    host_rank: int = 0
    """A route that names the host more exactly has a smaller one, and comes before others."""
    scheme: str = "http"
    """How callers come there."""
    listener_port: int = 0
    """The port where a gateway listens; 0 for callers inside."""


class _Entry(NamedTuple):
    order: tuple[object, ...]
    at: int
    """The number of the rule."""
    match: HttpMatch


def http_routes(attached: Iterable[Attached]) -> tuple[HttpRoute, ...]:
    """Merges the rules of routes for requests."""
    entries: list[_Entry] = []
    rules: list[tuple[Attached, Rule]] = []
    for each in attached:
        document = each.usable.document
        for at, rule in enumerate(document.spec.rules):
            rules.append((each, rule))
            for match_at, ranked in enumerate(rule.matches):
                order = (each.host_rank, ranked.rank, *_age(document), at, match_at)
                match = replace(ranked.match, port=each.port) if each.port else ranked.match
                entries.append(_Entry(order, len(rules) - 1, match))
    entries.sort(key=lambda entry: entry.order)
    found: list[HttpRoute] = []
    for at, same in groupby(entries, key=lambda entry: entry.at):
        matches = tuple(entry.match for entry in same)
        attached_there, rule = rules[at]
        found += _finished(attached_there, rule, matches)
        if found[-1].takes_all:
            break  # nothing behind it counts
    return tuple(found)


def _age(document: AnyDocument) -> tuple[int, DocumentName]:
    """Returns the specification's order for documents: the oldest first, then by their names."""
    return document.age[0], document.name


def _finished(
    attached: Attached, rule: Rule, matches: tuple[HttpMatch, ...]
) -> Sequence[HttpRoute]:
    usable, notes = attached.usable, attached.usable.document.spec.notes
    mirrors = tuple(
        Mirror(each.backend.target.destination, each.per_million)
        for each in rule.mirrors
        if each.per_million and not usable.problem(each.backend)
    )
    if notes.limit or notes.limit_by_address:
        notes = replace(notes, owner=usable.document.key.decode())
    made = replace(rule.http, match=matches, mirrors=mirrors, notes=notes)
    if made.redirect:
        return _redirects(made, made.redirect, attached)
    status = _UNAVAILABLE if usable.document.kind is Kind.GRPC_ROUTE else _INTERNAL_ERROR
    targets = tuple(each.target for each in rule.backends)
    valid = tuple(each.target for each in rule.backends if not usable.problem(each))
    return (restricted_to(replace(made, route=targets, invalid_backend_status=status), valid),)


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
    failing += round((EVERY_MILLIONTH - failing) * (total - remaining) / total)
    fault = Fault(abort=Abort(status, per_million=failing)) if failing else None
    return replace(route, route=valid, fault=fault)


_CLOSED: Final = Destination(Host("nobody.invalid"), "nobody")
"""There is no such subset, so that connections to it are closed."""


def connections_to(usable: Usable, rule: Rule) -> tuple[Target, ...]:
    """Returns the destinations of connections. The share of those that may get none is closed."""
    if not any(each.target.weight for each in rule.backends):
        return (Target(_CLOSED),)
    return tuple(
        replace(each.target, destination=_CLOSED) if usable.problem(each) else each.target
        for each in rule.backends
    )


def _redirects(made: HttpRoute, redirect: Redirect, attached: Attached) -> Sequence[HttpRoute]:
    """Fills in the port, which depends on where the caller comes in.

    A caller that has named a port must not be sent to the same one by another scheme. All others
    get an address without a port, if it is the usual one.
    """
    usual = _SCHEME_PORTS[redirect.scheme or attached.scheme]
    port = redirect.port or (usual if redirect.scheme else attached.listener_port)
    if port != usual:
        return (replace(made, redirect=replace(redirect, port=port)),)
    plain = replace(made, redirect=replace(redirect, port=0))
    if redirect.authority or not (redirect.scheme or redirect.port):
        return (plain,)
    named = tuple(replace(match, authority=_HAS_PORT) for match in made.match)
    replaced = replace(redirect, port=usual, replaces_port=True)
    return (replace(made, match=named, redirect=replaced), plain)


def no_route(port: int = 0) -> HttpRoute:
    """Answers requests that no rule may take, although one of a less specific route would fit."""
    match = (HttpMatch(port=port),) if port else ()
    return HttpRoute("no-route", match, direct_response=DirectResponse(404, b"no route\n"))
