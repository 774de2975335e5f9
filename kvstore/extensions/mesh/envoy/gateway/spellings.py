"""Finds the spellings of a host, a query or a header that could evade the checks of a route.

Envoy compares raw text, and accepts any one value of a repeated header. Applications ignore the
case and the port of a host, decode the query, and take any one value of a repeated parameter or
header. A request is ambiguous if that reading could select a rival of the route that Envoy selects.

The selected route still serves such a request. If that route is open, the request needs an API key
where the rival is restricted, and is otherwise subject to the rival's limits.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import groupby, product
from typing import Final, NamedTuple
from urllib.parse import unquote, unquote_plus

from envoy.config.route.v3.route_components_pb2 import HeaderMatcher

from kvstore.extensions.mesh.envoy.gateway.host_routes import (
    RouteChecks,
    RouteEntry,
    enclosed,
    in_order,
    is_catch_all,
    regex_tokens,
)
from kvstore.extensions.mesh.envoy.matching import header_match, route_match
from kvstore.extensions.mesh.policy.path_normalization import LITERAL_CHARS_MAX, split_literal
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_match
from kvstore.extensions.mesh.resources.routing import HttpMatch

LIMITING_RIVALS_MAX: Final = 8
"""Number of a route's ambiguities that apply a rival's limits. Each needs a copy of the route."""

_HOST_HEADERS: Final = (":authority", "host")
_PORT: Final = (
    r"(?<!\(\?)\\?:(\d*(\.\*)?|\((\?:)?[\d|]+\)|(\\d|\[0-9\]|\.)([+*]|\{[\d,]+\}))(?=[|)$]|$)"
)
"""Matches the port in a regular expression for a host."""
# Unlike a dot, `\C` also matches bytes that are not valid UTF-8.
_PARAMETER_START: Final = r"\C*\?(\C*[&;])?"
_PARAMETER_END: Final = r"([&;]\C*)?"
_ASCII: Final = "".join(map(chr, range(128)))
_NON_ASCII: Final = r"(?i:%[89a-f]\w(?:%[89ab]\w)*)|[^\x00-\x7f]"


class Ambiguity(NamedTuple):
    """The requests of a route that could be meant for a rival."""

    rival: RouteEntry
    headers: Sequence[HeaderMatcher] = ()
    """The conditions in addition to the route's match and the rival's claims."""
    requires_key: bool = False


def with_ambiguities(
    entries: Sequence[RouteEntry], is_gateway_open: bool
) -> Iterator[tuple[RouteEntry, list[Ambiguity]]]:
    """Yields the routes of a host as `in_order` does, each with its ambiguous requests. Those that
    require a key come first."""
    ordered = in_order(entries)
    checks = [each.checks(is_gateway_open) for each in ordered]
    if all(each == checks[0] for each in checks):
        yield from ((each, []) for each in ordered)
        return
    matches = [each.matches[0] for each in ordered]
    loose = {at: None for at, each in enumerate(matches) if _is_loose(each)}
    starts = [(_start(each.uri), _start(each.authority)) for each in matches]
    as_rival = cache(lambda at: [*_as_rival(ordered[at], checks[at])])

    def ambiguities(at: int) -> Iterator[Ambiguity]:
        doubts, (path, host) = [*_doubts(matches[at])], starts[at]
        for other in range(len(ordered)) if doubts else loose:
            if not (_may_overlap(path, starts[other][0]) and _may_overlap(host, starts[other][1])):
                continue
            rivals = as_rival(other) if checks[other] != checks[at] else []
            if other < at and other in loose:
                yield from rivals
            elif other > at:
                for doubt, each in product(doubts, rivals):
                    yield each._replace(headers=[doubt, *each.headers])
                if other not in loose and _covers(matches[other], matches[at]):
                    return

    for at, entry in enumerate(ordered):
        found = [] if checks[at].requires_key or checks[at].rejects else [*ambiguities(at)]
        limiting = [it for it in found if not it.requires_key]
        yield entry, [it for it in found if it.requires_key] + limiting[:LIMITING_RIVALS_MAX]


def _is_loose(match: HttpMatch) -> bool:
    """Returns whether a match has a condition that other spellings can evade."""
    headers = (*match.headers.items(), *match.without_headers.items())
    return bool(match.authority or match.query_params or any(_has_spellings(*it) for it in headers))


def _may_overlap(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def _start(pattern: StringMatch | None) -> str:
    """Returns the literal start of a path or a host, in lowercase and without a port."""
    return split_literal(pattern.regex)[0].lower().partition(":")[0] if pattern else ""


def _covers(outer: HttpMatch, inner: HttpMatch) -> bool:
    """Returns whether one match is known to accept every request for the paths of another."""
    if not (outer.uri and inner.uri) or inner.ignore_uri_case > outer.ignore_uri_case:
        return is_catch_all(outer)
    start = split_literal(inner.uri.regex)[0]
    is_below = outer.uri.how in (Match.PREFIX, Match.PATH) and is_match(
        outer.uri.regex, start if inner.uri.how in (Match.EXACT, Match.PATH) else f"{start}\0"
    )
    others = replace(outer, uri=None, ignore_uri_case=False)
    if outer.method == inner.method:
        others = replace(others, method=None)
    return (is_below or outer.uri == inner.uri) and is_catch_all(others)


def _as_rival(entry: RouteEntry, checks: RouteChecks) -> Iterator[Ambiguity]:
    """Yields all spellings of the requests that a route selects, if it has checks."""
    (match,) = entry.matches
    requires_key = checks.requires_key or checks.rejects or bool(match.without_claims)
    if not (requires_key or checks.rate_limit_owner or checks.body_bytes_max):
        return
    pseudo = {":authority": match.authority, ":method": match.method, ":scheme": match.scheme}
    headers = [_header(name, it) for name, it in (*match.headers.items(), *pseudo.items()) if it]
    headers += (_parameter(*each) for each in match.query_params.items())
    if uri := match.uri:
        path = uri.regex
        if uri.how is not Match.REGEX:
            path = ("(?i)" if match.ignore_uri_case else "") + path.replace(".*", r"\C*")
        headers.append(header_match(":path", enclosed("", path, r"(\?\C*)?")))
    negations = (
        [*route_match(HttpMatch(without_headers={name: it})).headers, *_other_value(name, it)]
        for name, it in match.without_headers.items()
    )
    for each in product(*negations):
        yield Ambiguity(entry, [*headers, *each], requires_key)


def _doubts(match: HttpMatch) -> Iterator[HeaderMatcher]:
    """Yields conditions for the requests that a match selects only as Envoy reads them."""
    for name, pattern in match.headers.items():
        yield from _other_value(name, pattern)
    yield from (_header(*it) for it in match.without_headers.items() if _has_spellings(*it))
    for name, pattern in match.query_params.items():
        if pattern.how is not Match.PRESENT:
            once = rf"(?i:{_escapable(name)})(=\C*)?"
            twice = rf"{_PARAMETER_START}{once}[&;](\C*[&;])?{once}{_PARAMETER_END}"
            yield header_match(":path", StringMatch(Match.REGEX, twice))


def _has_spellings(header: str, pattern: StringMatch) -> bool:
    return pattern.how is not Match.PRESENT and header not in (":method", ":scheme")


def _other_value(name: str, pattern: StringMatch) -> Iterator[HeaderMatcher]:
    """Matches a repeatable header if one of its values differs from a pattern's literal start.
    Envoy can only negate a match for all values, and RE2 cannot negate an expression."""
    text, rest = split_literal(pattern.regex)
    found = [rf"{re.escape(text[:at])}([^{re.escape(each)}]\C*)?" for at, each in enumerate(text)]
    if not rest:
        found.append(rf"{re.escape(text)}\C+")
    if found and pattern.how is not Match.PRESENT and name[0] != ":" and name != "host":
        yield header_match(name, StringMatch(Match.REGEX, "|".join(found)))


def _header(name: str, pattern: StringMatch) -> HeaderMatcher:
    """Matches a host in any case and with any port, a `:path` with any escapes, or another header
    among the items of a list."""
    if not _has_spellings(name, pattern):
        return header_match(name, pattern)
    if name == ":path":
        return header_match(name, enclosed("", _escapable_regex(pattern.regex, only_raw="?&="), ""))
    if name in _HOST_HEADERS:
        return header_match(name, enclosed("(?i)", re.sub(_PORT, "", pattern.regex), r"(:\C*)?"))
    return header_match(name, enclosed(r"(\C*,\s*)?", pattern.regex, r"(\s*,\C*)?"))


def _parameter(name: str, pattern: StringMatch) -> HeaderMatcher:
    """Matches a `:path` that has a parameter at any position, with any escapes."""
    if pattern.how is Match.REGEX:
        value = _escapable_regex(pattern.regex, only_escaped="&")
    else:
        value = _escapable(pattern.text) + ("" if pattern.how is Match.EXACT else r"\C*")
    start, end = f"{_PARAMETER_START}(?i:{_escapable(name)})=", _PARAMETER_END
    if pattern.how is Match.PRESENT or is_match(pattern.regex, ""):
        start, end = f"{start[:-1]}(=", f")?{end}"
    return header_match(":path", enclosed(start, value, end))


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


def _escapable_regex(regex: str, only_raw: str = "", only_escaped: str = "") -> str:
    """Like `_escapable`, for a regular expression. Escaping a separator changes its meaning, so
    some characters have only one spelling."""
    import re2  # imported lazily: few routes need it

    def escapable(token: str) -> str:
        if re.fullmatch(r"[(|)?*+^$].*|\{.+|\\[ABbz]", token):  # it matches no character
            return "(?:)" if token in (r"\b", r"\B") else token
        atom = re.escape(unquote(token)) if token[0] == "%" else token
        chars = {*re2.findall(f"(?s{case}){atom}", _ASCII)}
        if chars & {" ", "+"}:
            chars |= {" ", "+"}
        raw = re.escape("".join(sorted(filter(str.isprintable, chars - {*only_escaped}))))
        codes = groupby(sorted(f"{ord(it):02x}" for it in chars - {*only_raw}), lambda it: it[0])
        found = [f"(?i:%{high}[{''.join(it[1] for it in group)}])" for high, group in codes]
        found += [f"[{raw}]"] if raw else []
        if not found or re.search(r"^\.|\[:?\^|\\[CDPSWpx0-7]|[^\x00-\x7f]", token):
            found.append(_NON_ASCII)
        return f"(?:{'|'.join(found)})"

    case = "i" if re.search(r"\(\?[msU]*i", regex) else ""
    return "".join(map(escapable, regex_tokens(regex)))
