"""Makes the routes that require an API key match equivalent spellings of a host or a query.

Envoy compares raw text, but a host name ignores case and may have a port, and any character of a
query parameter may be percent-encoded. Such a request would otherwise reach a later, open route.

`mesh explain` and `mesh lint` share this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import unquote_plus

from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, in_order
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_match
from kvstore.extensions.mesh.resources.routing import HttpMatch
from kvstore.extensions.mesh.schema.formats import REGEX_CHARS_MAX

_HOST_HEADERS: Final = (":authority", "host")
# Unlike a dot, `\C` also matches bytes that are not valid UTF-8.
_PARAMETER_START: Final = r"[^?]*\?(\C*&)?"


def with_spellings(
    entries: Sequence[RouteEntry], is_gateway_open: bool
) -> Iterator[tuple[RouteEntry, list[StringMatch]]]:
    """Yields the routes of a host as `in_order` does, each with further conditions on `:path`.

    Envoy looks up a parameter by its raw name, so other spellings of names need a second route.
    """
    for entry in in_order(entries):
        if not entry.requires_key(is_gateway_open):
            yield entry, []
            continue
        (match,) = entry.matches
        headers = {it: _host(each) for it, each in match.headers.items() if it in _HOST_HEADERS}
        match = replace(
            match,
            authority=match.authority and _host(match.authority),
            headers={**match.headers, **headers},
        )
        literals = _literal_parameters(match.query_params)
        others = {name: it for name, it in match.query_params.items() if name not in literals}
        values = {name: _value(it) for name, it in literals.items()}
        yield entry.with_match(replace(match, query_params=others | values)), []
        if values:
            yield entry.with_match(replace(match, query_params=others)), [*_by_other_name(values)]


def has_uncovered_spellings(match: HttpMatch) -> bool:
    """Returns whether a backend may read a request differently despite `with_spellings`."""
    hosts = (match.authority, *map(match.headers.get, _HOST_HEADERS))
    headers = (it for it in match.headers.items() if it[0] not in _HOST_HEADERS)
    return (
        any(it and it.how is Match.REGEX for it in hosts)
        or any(it.how is not Match.PRESENT for it in match.query_params.values())
        or any(
            it.how is not Match.PRESENT and name not in (":method", ":scheme")
            for name, it in (*headers, *match.without_headers.items())
        )
    )


def _host(pattern: StringMatch) -> StringMatch:
    """Extends a condition on the host to any case, and to any port unless it names one."""
    if pattern.how not in (Match.EXACT, Match.PREFIX) or len(pattern.text) > REGEX_CHARS_MAX:
        return pattern
    rest = r"(:\C*)?" if pattern.how is Match.EXACT else r"\C*"
    return StringMatch(Match.REGEX, f"(?i){re.escape(pattern.text)}{rest}")


def _literal_parameters(parameters: Mapping[str, StringMatch]) -> dict[str, StringMatch]:
    """Returns the conditions that are not regular expressions, or none if their spellings could
    exceed Envoy's limit for an expression."""
    found = {name: it for name, it in parameters.items() if it.how is not Match.REGEX}
    chars = sum(len(name) + len(it.text) for name, it in found.items())
    return found if chars <= REGEX_CHARS_MAX else {}


def _value(pattern: StringMatch) -> StringMatch:
    """Extends a condition on a parameter's value to any escapes."""
    rest = "" if pattern.how is Match.EXACT else r"\C*"
    return StringMatch(Match.REGEX, f"({re.escape(pattern.text)}|{_escapable(pattern.text)}){rest}")


def _by_other_name(values: Mapping[str, StringMatch]) -> Iterator[StringMatch]:
    """Yields conditions for a `:path` that has these parameters, one of them under another spelling
    of its name."""
    for name, value in values.items():
        after = f"(={value.text})?" if is_match(value.text, "") else f"={value.text}"
        yield StringMatch(Match.REGEX, rf"{_PARAMETER_START}{_escapable(name)}{after}(&\C*)?")
    # Without an escaped name, only the first value of a repeated parameter applies, as usual.
    if all(name == unquote_plus(name) for name in values):
        starts = ("".join(f"{re.escape(it)}?" for it in name[:-1]) for name in values)
        yield StringMatch(Match.REGEX, rf"{_PARAMETER_START}({'|'.join(starts)})[%+]\C*")


def _escapable(text: str) -> str:
    """Returns an expression for part of a query in which any character may be escaped."""
    unescaped = {" ": r"\+", "+": "%2B", "&": "%26"}
    return "".join(
        f"(?:{unescaped.get(it) or re.escape(it)}|(?i:%{it.encode().hex('%')}))"
        for it in unquote_plus(text)
    )
