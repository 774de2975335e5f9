"""Keeps a request from taking a route if a backend could read it as one for a more protected route.

`readings` defines what backends may make of a request. A route that requires an API key also takes
the spellings on which all backends agree. Where they disagree, a guard denies the request.

`mesh explain`, `mesh lint` and `mesh apply` share this module, so it imports none of Envoy's
messages.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, in_order, letters
from kvstore.extensions.mesh.policy import readings
from kvstore.extensions.mesh.policy.expressions import split_literal
from kvstore.extensions.mesh.resources.common_types import ONE_MILLION, Match, StringMatch, is_match
from kvstore.extensions.mesh.resources.routing import HttpMatch

_FIRST_ERROR: Final = 400
_ANY_PATH: Final = StringMatch(Match.PREFIX, "/")


class Step(NamedTuple):
    """One match in the evaluation order of a host."""

    entry: RouteEntry
    """A route with a single match."""
    also: Sequence[HttpMatch] = ()
    """Further conditions on headers."""
    is_guard: bool = False
    """Whether it denies the request as ambiguous, instead of taking the route."""


class _Protection(NamedTuple):
    """What a route demands of a request before a backend gets it."""

    forwards: bool
    rejects: bool
    requires_key: bool
    rate_limit_owner: object
    body_bytes_max: int

    def exceeds(self, other: _Protection) -> bool:
        """Returns whether a request avoids one of these demands by taking the other route."""
        is_limited_otherwise = self.rate_limit_owner not in (None, other.rate_limit_owner)
        return other.forwards and (
            self.rejects
            or (not other.requires_key and (self.requires_key or is_limited_otherwise))
            or (self.body_bytes_max > 0 and not 0 < other.body_bytes_max <= self.body_bytes_max)
        )


class _Route(NamedTuple):
    entry: RouteEntry
    match: HttpMatch
    protection: _Protection

    @property
    def uri(self) -> StringMatch:
        return self.match.uri or _ANY_PATH


def steps_of(entries: Sequence[RouteEntry], is_gateway_open: bool) -> Iterator[Step]:
    """Yields the routes of a host as `in_order` does, each after the guards that it needs."""
    routes = _routes(entries, is_gateway_open)
    guards: dict[int, list[Step]] = defaultdict(list)
    guarded: set[int] = set()
    doubted: set[int] = set()
    for first, second in _rivals(routes):
        earlier, later = routes[first], routes[second]
        is_evadable = earlier.protection.exceeds(later.protection)
        if is_evadable and first not in guarded and not _names_another_path(later, earlier):
            guarded.add(first)
            guards[second] += _possible_matches(earlier)
        if later.protection.exceeds(earlier.protection):
            guards[first] += _trailing_slash(earlier, later)
            if first not in doubted:
                doubted.add(first)
                guards[first] += _uncertain_matches(earlier)
    for at, route in enumerate(routes):
        yield from guards[at]
        yield from _equivalents(route) if route.protection.requires_key else [Step(route.entry)]


def undecidable(
    entries: Sequence[RouteEntry], is_gateway_open: bool
) -> Iterator[tuple[RouteEntry, RouteEntry, str]]:
    """Yields each route with a condition whose readings are not known, together with a later route
    that is protected differently, and the name of that condition."""
    routes = _routes(entries, is_gateway_open)
    for first, second in _rivals(routes):
        match = routes[first].match
        names = [
            f"parameter {name}"
            for name, pattern in match.query_params.items()
            if not readings.is_decidable_parameter(pattern)
        ]
        targets = (match.headers.get(":path"), match.without_headers.get(":path"))
        names += [":path" for it in targets if it and not readings.is_decidable(it)]
        if names:
            yield routes[first].entry, routes[second].entry, names[0]


def _routes(entries: Sequence[RouteEntry], is_gateway_open: bool) -> list[_Route]:
    return [_Route(it, it.matches[0], _protection(it, is_gateway_open)) for it in in_order(entries)]


def _protection(entry: RouteEntry, is_gateway_open: bool) -> _Protection:
    route, checks = entry.route, entry.checks(is_gateway_open)
    abort = route.fault.abort if route.fault else None
    rejects = bool(
        (route.direct_response and route.direct_response.status >= _FIRST_ERROR)
        or (abort and abort.per_million == ONE_MILLION)
    )
    forwards = bool(route.route) and not rejects
    return _Protection(
        forwards, rejects, checks.requires_key, checks.rate_limit_owner, checks.body_bytes_max
    )


def _rivals(routes: Sequence[_Route]) -> Iterator[tuple[int, int]]:
    """Yields the positions of the pairs of routes that differ in protection and may share a path,
    in order."""
    kinds = {each.protection for each in routes}
    if not any(one.exceeds(other) for one in kinds for other in kinds):
        return
    starts = [letters(each.uri) for each in routes]
    for first, start in enumerate(starts):
        one = routes[first].protection
        for second in range(first + 1, len(routes)):
            if start.startswith(starts[second]) or starts[second].startswith(start):
                other = routes[second].protection
                if one.exceeds(other) or other.exceeds(one):
                    yield first, second


def _names_another_path(route: _Route, protected: _Route) -> bool:
    """Returns whether a route is for exactly one path, which the protected route does not match.
    That declares the path to be another resource."""
    case = "(?i)" if protected.match.ignore_uri_case else ""
    is_exact = route.uri.how is Match.EXACT and not route.match.ignore_uri_case
    return is_exact and not is_match(case + protected.uri.regex, route.uri.text)


def _headers(match: HttpMatch) -> list[tuple[str, StringMatch]]:
    """Returns the conditions that headers must match, including pseudo-headers."""
    pseudo = {":authority": match.authority, ":method": match.method, ":scheme": match.scheme}
    return [*match.headers.items(), *((name, it) for name, it in pseudo.items() if it)]


def _has(name: str, pattern: StringMatch) -> HttpMatch:
    return HttpMatch(headers={name: pattern})


def _lacks(name: str, pattern: StringMatch) -> HttpMatch:
    return HttpMatch(without_headers={name: pattern})


def _equivalents(route: _Route) -> Iterator[Step]:
    """Yields a route for any spelling of its host, and again for escapes in its parameters."""
    match = route.match
    hosts = {
        name: readings.possible(name, pattern)
        for name, pattern in match.headers.items()
        if name in readings.HOST_HEADERS
    }
    authority = match.authority and readings.possible(":authority", match.authority)
    match = replace(match, authority=authority, headers={**match.headers, **hosts})
    yield Step(route.entry.with_match(match))
    expressions = {name: it for name, it in match.query_params.items() if it.how is Match.REGEX}
    also: list[HttpMatch] = []
    for name, pattern in match.query_params.items():
        if name not in expressions:
            also.append(_has(":path", readings.decoded_parameter(name, pattern)))
            also.append(_lacks(":path", readings.repeated_parameter(name)))
    if also:
        yield Step(route.entry.with_match(replace(match, query_params=expressions)), also)


def _possible_matches(route: _Route) -> Iterator[Step]:
    """Yields guards for the requests that match a route in at least one reading."""
    match = route.match
    uri = None if route.uri == _ANY_PATH else readings.possible(readings.PATH, route.uri)
    entry = route.entry.with_match(
        HttpMatch(uri=uri, claims=match.claims, without_claims=match.without_claims)
    )
    also = [_has(name, readings.possible(name, it)) for name, it in _headers(match)]
    also += (
        _has(":path", readings.possible_parameter(name, it))
        for name, it in match.query_params.items()
    )
    excluded = match.without_headers.items()
    yield Step(entry, [*also, *(_lacks(name, it) for name, it in excluded)], is_guard=True)
    for name, pattern in excluded:
        if (certain := readings.certain(name, pattern)) != pattern:
            yield Step(entry, [*also, _has(name, pattern), _lacks(name, certain)], is_guard=True)


def _uncertain_matches(route: _Route) -> Iterator[Step]:
    """Yields guards for the requests that match a route, but not in every reading."""
    match = route.match
    doubts = [
        _lacks(name, certain)
        for name, pattern in _headers(match)
        if (certain := readings.certain(name, pattern)) != pattern
    ]
    doubts += (
        _has(name, possible)
        for name, pattern in match.without_headers.items()
        if (possible := readings.possible(name, pattern)) != pattern
    )
    doubts += (
        _has(":path", each)
        for name, pattern in match.query_params.items()
        for each in readings.uncertain_parameter(name, pattern)
    )
    return (Step(route.entry, [each], is_guard=True) for each in doubts)


def _trailing_slash(route: _Route, protected: _Route) -> Iterator[Step]:
    """Yields a guard for `/users/` if a route for the paths below it precedes a protected route for
    `/users`."""
    path = f"{split_literal(protected.uri.regex)[0]}/"
    is_below = path != "/" and split_literal(route.uri.regex)[0].lower() == path.lower()
    if is_below and route.uri.how is not Match.EXACT:
        target = readings.possible(":path", StringMatch(Match.EXACT, path))
        yield Step(route.entry, [_has(":path", target)], is_guard=True)
