"""Orders the routes of several VirtualServices for one host.

As in Istio, each resource keeps its own order. Istio leaves the order between resources undefined;
here the longer path wins, then the older resource. One team's `/pay` therefore does not capture
another team's `/pay/cards`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.routing import HttpMatch, HttpRoute

__all__ = ("longest_first", "is_catch_all")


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


def longest_first(documents: Sequence[Sequence[HttpRoute]]) -> list[tuple[int, HttpRoute]]:
    """Returns the routes of all resources in evaluation order, each with its resource's index.
    `documents` must be sorted oldest first."""
    if len(documents) == 1:
        return [(0, route) for route in documents[0]]
    found = [
        (-rank, number, at, single.route)
        for number, routes in enumerate(documents)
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
