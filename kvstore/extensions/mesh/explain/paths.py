"""Finds out whether a gateway's routes deny a request because it is ambiguous."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.extensions.mesh.envoy.gateway.ambiguity import steps_of
from kvstore.extensions.mesh.envoy.gateway.host_routes import (
    PatternIndex,
    RouteEntry,
    ambiguous_for_host,
    ambiguous_for_prefix,
    rewrite_probes,
)
from kvstore.extensions.mesh.explain.rules import Attributes, claim_values
from kvstore.extensions.mesh.resources.common_types import StringMatch, is_match
from kvstore.extensions.mesh.resources.routing import HttpMatch


def is_ambiguous_for_routes(
    entries: Sequence[RouteEntry],
    is_gateway_open: bool,
    patterns: PatternIndex,
    seen: Attributes,
) -> bool:
    """Whether the routes of a host deny a request's normalized path. `patterns` are from
    `paths_for_host`."""
    import re2  # imported lazily: only a request's explanation needs it

    path = seen.path or ""
    if any(is_match(each, path) for each in ambiguous_for_host(entries, is_gateway_open)):
        return True
    steps = steps_of(entries, is_gateway_open)
    step = next(
        (it for it in steps if all(_selects(each, seen) for each in (*it.entry.matches, *it.also))),
        None,
    )
    if step is None or step.is_guard:
        return step is not None
    entry = step.entry
    (match,) = entry.matches
    for regex, denied in rewrite_probes(entry.rewrite, match, patterns):
        template = re2.sub(r"(\\\\)|\\(\d)", lambda it: it[1] or rf"\g<{it[2]}>", regex.rewrite)
        if any(is_match(each, re2.sub(regex.match, template, path)) for each in denied):
            return True
    return any(is_match(it, path) for it in ambiguous_for_prefix(entry.rewrite, match, patterns))


def _selects(match: HttpMatch, seen: Attributes) -> bool:
    """Whether a request matches a route. The scheme is not known, and always matches."""
    headers = seen.headers or {}
    parameters = headers[":path"].partition("?")[2].split("&")
    # Envoy takes the first value, and does not decode it.
    query = dict(each.partition("=")[::2] for each in reversed(parameters))
    case = "(?i)" if match.ignore_uri_case else ""
    conditions: Sequence[tuple[StringMatch | None, Sequence[str | None], bool]] = (
        (match.method, [headers[":method"]], True),
        (match.authority, [headers[":authority"]], True),
        *((it, [headers.get(name)], True) for name, it in match.headers.items()),
        *((it, [headers.get(name)], False) for name, it in match.without_headers.items()),
        *((it, [query.get(name)], True) for name, it in match.query_params.items()),
        *((it, claim_values(seen.claims or {}, at), True) for at, it in match.claims.items()),
        *(
            (it, claim_values(seen.claims or {}, at), False)
            for at, it in match.without_claims.items()
        ),
    )
    return (not match.uri or is_match(case + match.uri.regex, seen.path or "")) and all(
        any(it is not None and is_match(pattern.regex, it) for it in values) is expected
        for pattern, values, expected in conditions
        if pattern
    )
