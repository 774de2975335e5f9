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

from kvstore.mesh.routing import HttpMatch, HttpRoute
from kvstore.mesh.shapes import Match, TextMatch

__all__ = ("longest_first", "takes_all")


_ANY: Final = TextMatch(Match.PREFIX, "/")


class _Way(NamedTuple):
    """A route with a single match."""

    route: HttpRoute
    text: str
    """The path or prefix, or empty if it is unknown."""
    is_exact: bool
    ignores_case: bool
    takes_path: bool
    """Whether it has no condition other than the path."""


def takes_all(match: HttpMatch) -> bool:
    """Returns whether a match accepts every request. Its port and gateway have already been
    checked."""
    return replace(match, port=0, gateways=(), source_labels={}, source_namespace="").takes_all


def longest_first(documents: Sequence[Sequence[HttpRoute]]) -> list[tuple[int, HttpRoute]]:
    """Returns the routes of all resources in evaluation order, each with its resource's index.
    `documents` must be sorted oldest first."""
    if len(documents) == 1:
        return [(0, route) for route in documents[0]]
    found = [
        (-rank, number, at, way.route)
        for number, routes in enumerate(documents)
        for at, (rank, way) in enumerate(_ranked(way for route in routes for way in _ways(route)))
    ]
    found.sort(key=lambda each: each[:3])
    return [(number, route) for _, number, _, route in found]


def _ways(route: HttpRoute) -> Iterator[_Way]:
    for match in route.match or (HttpMatch(),):
        uri = match.uri or _ANY
        is_known = uri.how in (Match.EXACT, Match.PREFIX, Match.PATH)
        others = replace(match, uri=None, ignore_uri_case=False)
        yield _Way(
            replace(route, match=(match,)),
            uri.text if is_known and uri != _ANY else "",
            uri.how is Match.EXACT,
            match.ignore_uri_case,
            takes_all(match) or (uri.how in (Match.EXACT, Match.PREFIX) and takes_all(others)),
        )


def _ranked(ways: Iterable[_Way]) -> list[tuple[int, _Way]]:
    """Ranks the routes of one resource by path length. A rank is raised where necessary so that a
    route stays ahead of later overlapping routes of the same resource."""
    beginnings: dict[str, int] = defaultdict(int)
    """The highest rank of the prefix routes for each path."""
    whole: dict[str, int] = defaultdict(int)
    """The highest rank of the exact routes for each path."""
    below: dict[str, int] = defaultdict(int)
    """The highest rank of all routes whose path starts with each string."""
    found: list[tuple[int, _Way]] = []
    for way in reversed(_live(ways)):
        path = way.text.lower()
        met = whole if way.is_exact else below
        length = 2 * len(path) + way.is_exact
        rank = max(length, met[path], *(beginnings[each] for each in _starts(path)))
        for each in _starts(path):
            below[each] = max(below[each], rank)
        kept = whole if way.is_exact else beginnings
        kept[path] = max(kept[path], rank)
        found.append((rank, way))
    return found[::-1]


def _live(ways: Iterable[_Way]) -> list[_Way]:
    """Drops routes that are unreachable because an earlier route captures all their requests."""
    found: list[_Way] = []
    taken: set[tuple[str, bool]] = set()
    """Captured paths, and whether each is a prefix."""
    for way in ways:
        is_taken = any((each, True) in taken for each in _starts(way.text))
        is_taken = is_taken or (way.is_exact and (way.text, False) in taken)
        if is_taken and not way.ignores_case:
            continue
        found.append(way)
        if way.takes_path:
            taken.add((way.text, not way.is_exact))
    return found


def _starts(path: str) -> Iterator[str]:
    return (path[:end] for end in range(len(path) + 1))
