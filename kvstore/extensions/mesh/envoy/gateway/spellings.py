"""Finds the spellings of a host, a query or a header that could evade the checks of a route.

Envoy compares raw text. Applications ignore the case and the port of a host, decode the query, and
take any one value of a repeated parameter or header. A request is denied if that reading could
select a route with checks, and Envoy would select one with other checks.

`mesh explain` shares this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple
from urllib.parse import unquote_plus

from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, enclosed, in_order
from kvstore.extensions.mesh.policy.path_normalization import LITERAL_CHARS_MAX
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_match
from kvstore.extensions.mesh.resources.routing import HttpMatch

_HOST_HEADERS: Final = (":authority", "host")
# Unlike a dot, `\C` also matches bytes that are not valid UTF-8.
_PARAMETER_START: Final = r"\C*\?(\C*[&;])?"
_PARAMETER_END: Final = r"([&;]\C*)?"


class Guard(NamedTuple):
    """The requests to deny: those that satisfy a match and further conditions on headers."""

    match: HttpMatch
    headers: Sequence[tuple[str, StringMatch]]


def with_guards(
    entries: Sequence[RouteEntry], is_gateway_open: bool
) -> Iterator[tuple[list[Guard], RouteEntry]]:
    """Yields the routes of a host as `in_order` does, each with the guards that precede it."""
    ordered = in_order(entries)
    checks = [each.checks(is_gateway_open) for each in ordered]
    start = 0  # of the latest consecutive routes with equal checks
    for at, entry in enumerate(ordered):
        guards: list[Guard] = []
        if checks[at] != checks[start]:
            if any(checks[start]):
                guards += (it for each in ordered[start:at] for it in _near_misses(*each.matches))
            start = at
        doubtful = list(_doubtful_matches(*entry.matches))
        if doubtful and any(any(later) and later != checks[at] for later in checks[at + 1 :]):
            guards += doubtful
        yield guards, entry


def _near_misses(match: HttpMatch) -> Iterator[Guard]:
    """Yields a guard for all spellings of the requests that a match selects. It must follow the
    route, which takes the plain spelling."""
    loose = {name: it for name, it in match.headers.items() if _has_spellings(name, it)}
    headers = [_header(*each) for each in loose.items()]
    if match.authority:
        headers.append(_header(":authority", match.authority))
    headers += (_parameter(*each) for each in match.query_params.items())
    if headers:
        others = {name: it for name, it in match.headers.items() if name not in loose}
        yield Guard(replace(match, authority=None, headers=others, query_params={}), headers)


def _doubtful_matches(match: HttpMatch) -> Iterator[Guard]:
    """Yields guards for the requests that a match selects only as Envoy reads them."""
    for name, pattern in match.without_headers.items():
        if _has_spellings(name, pattern):
            yield Guard(match, [_header(name, pattern)])
    for name, pattern in match.query_params.items():
        if pattern.how is not Match.PRESENT:
            once = rf"(?i:{_escapable(name)})(=\C*)?"
            twice = rf"{_PARAMETER_START}{once}[&;](\C*[&;])?{once}{_PARAMETER_END}"
            yield Guard(match, [(":path", StringMatch(Match.REGEX, twice))])


def _has_spellings(header: str, pattern: StringMatch) -> bool:
    return pattern.how is not Match.PRESENT and (header == ":authority" or header[0] != ":")


def _header(name: str, pattern: StringMatch) -> tuple[str, StringMatch]:
    """Matches a host in any case and with any port, or another header among repeated ones, which
    Envoy joins with commas."""
    if name not in _HOST_HEADERS:
        return name, enclosed(r"(\C*,\s*)?", pattern.regex, r"(\s*,\C*)?")
    if pattern.how is not Match.REGEX:
        pattern = pattern._replace(text=re.sub(r":\d*$", "", pattern.text))
    return name, enclosed("(?i)", pattern.regex, r"(:\C*)?")


def _parameter(name: str, pattern: StringMatch) -> tuple[str, StringMatch]:
    """Matches a `:path` that has a parameter at any position, with any escapes."""
    if pattern.how is Match.REGEX:
        # Any escape could stand for what the expression needs.
        value = rf"({pattern.regex})|[^&]*[%+]\C*"
    else:
        value = _escapable(pattern.text) + ("" if pattern.how is Match.EXACT else r"\C*")
    start = f"{_PARAMETER_START}(?i:{_escapable(name)})"
    if is_match(value, ""):
        return ":path", enclosed(f"{start}(=", value, f")?{_PARAMETER_END}")
    return ":path", enclosed(f"{start}=", value, _PARAMETER_END)


def _escapable(text: str) -> str:
    """Returns an expression for part of a query in which any character may be escaped."""
    plain = unquote_plus(text)
    found = "".join(
        r"(\+|%20|%2[Bb])"
        if each in " +"
        else f"({re.escape(each)}|(?i:%{each.encode().hex('%')}))"
        for each in plain[:LITERAL_CHARS_MAX]
    )
    return found + (r"\C*" if len(plain) > LITERAL_CHARS_MAX else "")
