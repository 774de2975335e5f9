"""Builds Envoy matchers for strings, headers, query parameters and paths."""

from __future__ import annotations

import re
from collections.abc import Iterator

from envoy.config.route.v3.route_components_pb2 import (
    HeaderMatcher,
    QueryParameterMatcher,
    RouteMatch,
)
from envoy.type.matcher.v3.regex_pb2 import RegexMatchAndSubstitute, RegexMatcher
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.messages import boolean
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.routing import HttpMatch


def text_match(found: StringMatch, *, before: str = "", ignore_case: bool = False) -> StringMatcher:
    """Builds a string matcher. `before` is prepended to exact and prefix values."""
    how, text = found
    match how:
        case Match.EXACT:
            return StringMatcher(exact=before + text, ignore_case=ignore_case)
        case Match.PREFIX:
            return StringMatcher(prefix=before + text, ignore_case=ignore_case)
        case Match.SUFFIX:
            return StringMatcher(suffix=text, ignore_case=ignore_case)
        case Match.PRESENT:
            return StringMatcher(safe_regex=RegexMatcher(regex=".+"))
    return StringMatcher(safe_regex=RegexMatcher(regex=found.regex))


def below(path: str) -> str:
    """Returns a regular expression for a path and everything below it."""
    return StringMatch(Match.PATH, path).regex


def without_prefix(path: str) -> RegexMatchAndSubstitute:
    """Builds a rewrite that strips a path prefix: `/api/x` becomes `/x`, and `/api` becomes `/`."""
    pattern = RegexMatcher(regex=f"^{re.escape(path)}/*")
    return RegexMatchAndSubstitute(pattern=pattern, substitution="/")


def header_match(name: str, found: StringMatch) -> HeaderMatcher:
    """Builds a header matcher. A presence match also accepts an empty value."""
    if found.how is Match.PRESENT:
        return HeaderMatcher(name=name, present_match=True)
    return HeaderMatcher(name=name, string_match=text_match(found))


def route_match(found: HttpMatch) -> RouteMatch:
    """Builds a route match. Conditions on the caller have already been evaluated."""
    uri = found.uri or StringMatch(Match.PREFIX, "/")
    ignores_case = found.ignore_uri_case and uri.how is not Match.REGEX
    match = RouteMatch(
        case_sensitive=boolean(False) if ignores_case else None,
        headers=_headers(found),
        query_parameters=[
            QueryParameterMatcher(name=name, present_match=True)
            if value.how is Match.PRESENT
            else QueryParameterMatcher(name=name, string_match=text_match(value))
            for name, value in sorted(found.query_params.items())
        ],
    )
    match uri.how:
        case Match.EXACT:
            match.path = uri.text
        case Match.REGEX:
            match.safe_regex.regex = uri.text
        case Match.PATH:
            match.path_separated_prefix = uri.text
        case _:
            match.prefix = uri.text
    return match


def _headers(found: HttpMatch) -> Iterator[HeaderMatcher]:
    pseudo = {":authority": found.authority, ":method": found.method, ":scheme": found.scheme}
    matchers = [*found.headers.items(), *((name, value) for name, value in pseudo.items() if value)]
    for name, value in sorted(matchers):
        yield header_match(name, value)
    for name, value in sorted(found.without_headers.items()):
        matcher = header_match(name, value)
        matcher.invert_match = True
        # A missing header satisfies a negated value match.
        matcher.treat_missing_header_as_empty = value.how is not Match.PRESENT
        yield matcher
