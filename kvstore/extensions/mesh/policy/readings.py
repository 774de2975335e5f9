"""Describes how common backends may read a request, compared with a proxy's literal match.

One rule covers API keys, other checks of routes, and authorization policies: a condition that
restricts a request applies if any reading matches (`possible`), and a condition that admits a
request applies only if every reading matches (`certain`). The readings are:

- a path in any letter case, with or without a trailing slash, as in Express and ASP.NET;
- a host in any letter case, without its port and its final dot;
- any one value of a repeated header, which Envoy joins with commas;
- any one value of a repeated parameter, decoded, with its name in any case or followed by `[`;
- HEAD as GET.

Escapes, dot segments and parameters in a path are the subject of `path_normalization`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final
from urllib.parse import unquote_plus

from kvstore.extensions.mesh.policy.expressions import is_within, regex_tokens, split_literal
from kvstore.extensions.mesh.resources.access import Action, AuthorizationRule
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_match
from kvstore.extensions.mesh.schema.formats import REGEX_CHARS_MAX, REGEX_STEPS_MAX

READINGS_CACHE_SIZE: Final = 8_192
"""Number of expressions whose size check is cached."""

PATH: Final = ":uri"
"""Stands for the path without its query, where a function takes the name of a header."""
HOST_HEADERS: Final = (":authority", "host")
ANY_BYTES: Final = r"\C*"
"""Unlike `.*`, this also matches bytes that are not valid UTF-8."""

_READ_WHOLE: Final = re.compile(
    r"accept(-.*)?|cache-control|connection|(x-)?forwarded(-for)?|te|via|user-agent"
)
"""The headers that are lists by definition, and one that Envoy forwards in a single line."""
_ONE_VALUE: Final = "[^,]*"
"""Any comma may be the one with which Envoy joins values, even if a space follows it:
over HTTP/2, a value may start with a space."""
_QUERY: Final = rf"\?{ANY_BYTES}"
_BEFORE_PARAMETER: Final = rf"[^?]*\?(?:{ANY_BYTES}&)?"
_AFTER_PARAMETER: Final = f"(?:&{ANY_BYTES})?"
_UNRESERVED_ESCAPE: Final = "(?i:%(?:2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e))"
_ONLY_UNRESERVED: Final = re.compile(
    r"(?a)(?:[\w~|)^$*+?-]|\\[dw.-]|\((?:\?i?[:)])?|\{[\d,]+\}|\[(?:a-z|A-Z|\d-\d|[\w.~])+-?\])*"
)
"""Matches expressions for texts that no client needs to escape."""


# ---- paths, hosts and headers -------------------------------------------------------------------


def possible(name: str, pattern: StringMatch) -> StringMatch:
    """Returns a pattern for the values of a header that match in at least one reading."""
    if pattern.how is Match.PRESENT or name == ":scheme":
        return pattern
    if name == ":method":
        reads_head = is_match(pattern.regex, "GET")
        return _expression(f"HEAD|{_enclosed(pattern)}") if reads_head else pattern
    if name in HOST_HEADERS:
        return _expression(_enclosed(pattern, after=rf"\.?(?::{ANY_BYTES})?", any_case=True))
    if name == PATH:
        return _expression(_any_path(pattern, after="/?"))
    if name == ":path":
        found = _any_path(pattern, after=f"/?(?:{_QUERY})?")
        return _expression(found if is_decidable(pattern) else f"{found}|{_with_query(pattern)}")
    return _expression(_enclosed(pattern, rf"(?:{ANY_BYTES},\s*)?", rf"(?:\s*,{ANY_BYTES})?"))


def certain(name: str, pattern: StringMatch) -> StringMatch:
    """Returns a pattern for those matching values of a header that match in every reading. For a
    regular expression, the result also matches values that the expression does not.

    A path counts as its pattern spells it. Otherwise, no path could be opened on its own.
    """
    if name == ":path":
        return pattern if is_decidable(pattern) else StringMatch(Match.REGEX, "[^?]*")
    is_host = name in HOST_HEADERS
    has_one_reading = not is_host and (name.startswith(":") or _READ_WHOLE.fullmatch(name))
    if has_one_reading or pattern.how in (Match.EXACT, Match.PRESENT):
        return pattern
    before = after = whole = _ONE_VALUE
    if is_host:
        # Backends end the name at the first colon, whatever follows it.
        before = r"(?:\[[^]]*\]?|[^:]*)"
        after = "[0-9]*" if re.search(r"^[^[]*:|\]:", pattern.text) else f"{before}(?::[0-9]*)?"
        after = r"[^]]*\](?::[0-9]*)?" if re.fullmatch(r"\[[^]]*", pattern.text) else after
        whole = f"{before}(?::[0-9]*)?"
    text = re.escape(pattern.text)
    found = {Match.PREFIX: text + after, Match.SUFFIX: before + text}.get(pattern.how, whole)
    return StringMatch(Match.REGEX, found) if _fits(found) else pattern._replace(how=Match.EXACT)


def is_decidable(target: StringMatch) -> bool:
    """Returns whether the readings of a condition on `:path` are known, which needs a condition
    that cannot match a part of the query."""
    return target.how is not Match.REGEX and "?" not in target.text


def _with_query(pattern: StringMatch) -> str:
    """Returns an expression for any query after the path of a condition on `:path`."""
    start = split_literal(pattern.regex)[0].partition("?")[0].rstrip("/")
    return f"(?i:{re.escape(start)})[^?]*{_QUERY}"


def _any_path(pattern: StringMatch, after: str) -> str:
    # Any slash of the pattern may be the trailing one that the request leaves out.
    return _enclosed(pattern, after=after, any_case=True, slash=f"(?:/|{after}$)")


def _enclosed(
    pattern: StringMatch,
    before: str = "",
    after: str = "",
    any_case: bool = False,
    slash: str = "/",
) -> str:
    """Returns an expression for the matches of a pattern between two others."""
    replaced = {"(": "(?:", "/": slash, r"\/": slash, "[/]": slash}
    replaced |= dict.fromkeys(("^", r"\A"), f"(?:^{before})")
    replaced |= dict.fromkeys(("$", r"\z"), f"(?:{after}$)")
    tokens = regex_tokens(_shortened(pattern).regex)
    body = "".join(
        r"\C" if (token, following) == (".", "*") else replaced.get(token, token)
        for token, following in zip(tokens, [*tokens[1:], ""], strict=True)
    )
    if any_case:
        # Ignoring case makes a negated class match less.
        excludes = pattern.how is Match.REGEX and re.search(r"\[\^|\\P", body)
        body = f"(?:(?i){body})" if not excludes else f"(?:{body}|(?i){body})"
    return before + body + after


def _shortened(pattern: StringMatch) -> StringMatch:
    """Cuts a long text, so that the expressions made from it fit Envoy's limit."""
    if pattern.how is Match.REGEX or len(pattern.text) <= REGEX_CHARS_MAX:
        return pattern
    if pattern.how is Match.SUFFIX:
        return pattern._replace(text=pattern.text[-REGEX_CHARS_MAX:])
    return StringMatch(Match.PREFIX, pattern.text[:REGEX_CHARS_MAX].partition("{*")[0])


def _expression(regex: str) -> StringMatch:
    """Returns a pattern that Envoy accepts, and that matches at least what an expression does."""
    if not _fits(regex):
        tokens = regex_tokens(regex)
        regex = "".join("*" if re.fullmatch(r"\{\d.*", it) else it for it in tokens)
    return StringMatch(Match.REGEX, regex if _fits(regex) else ANY_BYTES)


@lru_cache(maxsize=READINGS_CACHE_SIZE)
def _fits(regex: str) -> bool:
    return is_within(regex, REGEX_STEPS_MAX)


# ---- parameters ---------------------------------------------------------------------------------
# Envoy compares only the first parameter of a name, and decodes nothing. These patterns are
# therefore for the whole `:path`.


def decoded_parameter(name: str, pattern: StringMatch) -> StringMatch:
    """Returns a pattern for the queries with a parameter that matches once it is decoded."""
    return _expression(f"{_BEFORE_PARAMETER}{_escapable(name)}{_value(pattern)}")


def possible_parameter(name: str, pattern: StringMatch) -> StringMatch:
    """Returns a pattern for the queries with a parameter that matches in at least one reading."""
    return _expression(f"{_BEFORE_PARAMETER}{_any_name(name)}{_value(pattern)}")


def repeated_parameter(name: str) -> StringMatch:
    """Returns a pattern for the queries that have a parameter more than once."""
    one = f"{_any_name(name)}(?:={ANY_BYTES})?"
    return _expression(f"{_BEFORE_PARAMETER}{one}&(?:{ANY_BYTES}&)?{one}{_AFTER_PARAMETER}")


def uncertain_parameter(name: str, pattern: StringMatch) -> Iterator[StringMatch]:
    """Yields patterns for the queries in which a matching parameter has other readings."""
    if pattern.how is not Match.PRESENT:
        yield repeated_parameter(name)
    if not is_decidable_parameter(pattern):
        yield _expression(f"{_BEFORE_PARAMETER}{_any_name(name)}={_escaped_value(pattern)}")


def is_decidable_parameter(pattern: StringMatch) -> bool:
    """Returns whether it is known which escaped values match a condition on a parameter."""
    return pattern.how is not Match.REGEX or bool(_ONLY_UNRESERVED.fullmatch(pattern.text))


def _any_name(name: str) -> str:
    return rf"(?i:{_escapable(name, any_case=True)}(?:(?:\[|%5B)[^=&]*)?)"


def _value(pattern: StringMatch) -> str:
    """Returns an expression for what follows the name of a matching parameter."""
    how, text = _shortened(pattern)
    if how is Match.REGEX:
        tokens = (it for it in regex_tokens(text) if it not in ("^", r"\A"))
        literal = _enclosed(StringMatch(how, "".join(tokens)), after=_AFTER_PARAMETER)
        found = f"(?:{literal}|{_escaped_value(pattern)})"
    else:
        rest = _AFTER_PARAMETER if how is Match.EXACT else ANY_BYTES
        found = f"(?:{re.escape(text)}|{_escapable(text)}){rest}"
    return f"(?:={found}|{_AFTER_PARAMETER})" if is_match(pattern.regex, "") else f"={found}"


def _escaped_value(pattern: StringMatch) -> str:
    """Returns an expression for the values with an escape that may matter to an expression."""
    escape = _UNRESERVED_ESCAPE if is_decidable_parameter(pattern) else "[%+]"
    return f"[^&]*{escape}{ANY_BYTES}"


def _escapable(text: str, any_case: bool = False) -> str:
    """Returns an expression for part of a query in which any character may be escaped."""
    unescaped = {" ": r"\+", "+": "%2B", "&": "%26"}
    found = []
    for character in unquote_plus(text):
        cases = {character, character.swapcase()} if any_case else {character}
        escapes = "|".join(f"%{it.encode().hex('%')}" for it in sorted(cases))
        found.append(f"(?:{unescaped.get(character) or re.escape(character)}|(?i:{escapes}))")
    return "".join(found)


# ---- authorization rules ------------------------------------------------------------------------


def strict_rule(
    rule: AuthorizationRule, action: Action, *, is_portable: bool = False
) -> AuthorizationRule:
    """Returns a rule that gives a request the strictest result of all its readings. `is_portable`
    avoids the syntax that gRPC for Go and Java lack."""
    if action is Action.AUDIT:
        return rule

    def strict(
        name: str, patterns: Sequence[StringMatch], *, is_negated: bool = False, flags: str = ""
    ) -> tuple[StringMatch, ...]:
        if (action is Action.ALLOW) != is_negated:
            found = [it if it.how is Match.REGEX else certain(name, it) for it in patterns]
        else:
            found = [*dict.fromkeys((*patterns, *(possible(name, each) for each in patterns)))]
        any_bytes = ".*" if is_portable else ANY_BYTES
        return tuple(
            it._replace(text=flags + it.text.replace(ANY_BYTES, any_bytes))
            if it.how is Match.REGEX
            else it
            for it in found
        )

    operations = (
        replace(
            each,
            hosts=strict(":authority", each.hosts, flags="(?i)"),
            not_hosts=strict(":authority", each.not_hosts, is_negated=True, flags="(?i)"),
            methods=strict(":method", each.methods),
            not_methods=strict(":method", each.not_methods, is_negated=True),
            paths=strict(PATH, each.paths),
            not_paths=strict(PATH, each.not_paths, is_negated=True),
        )
        for each in rule.operations
    )
    conditions = (
        each._replace(
            values=strict(each.names[0], each.values),
            not_values=strict(each.names[0], each.not_values, is_negated=True),
        )
        if each.key == "request.headers"
        else each
        for each in rule.conditions
    )
    # What `certain` returns for a regular expression must hold in addition to it.
    single_readings = (
        each._replace(values=tuple(certain(each.names[0], it) for it in each.values), not_values=())
        for each in rule.conditions
        if action is Action.ALLOW
        and each.key == "request.headers"
        and any(it.how is Match.REGEX for it in each.values)
    )
    return replace(rule, operations=tuple(operations), conditions=(*conditions, *single_readings))
