"""Decides where request paths are normalized, and which paths are denied as ambiguous.

Some applications read `//admin` and `/open/..%2Fadmin` as `/admin`, so a check that depends on the
path must not let them pass as something else. Other applications need `%2F` unchanged. By default,
a proxy therefore decodes and merges slashes only for the hosts that have such a check. MeshConfig's
`pathNormalization` selects one behavior for all hosts instead.

In every mode, a path is denied if it is still ambiguous when it is checked. That also covers
connections that were opened with other settings, and what no mode normalizes: servlet containers
read `/v1;x/admin` as `/v1/admin`, and most servers read `/a%3Ab` as `/a:b`.

The regular expressions here are for RE2. A backtracking engine needs exponential time for some.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from dataclasses import replace
from enum import StrEnum
from typing import Final
from urllib.parse import quote, unquote

from kvstore.extensions.mesh.policy.expressions import LITERAL_CHARS_MAX, split_literal
from kvstore.extensions.mesh.policy.readings import strict_rule
from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Operation,
)
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch

EXPRESSION_CHARS_MAX: Final = 4_000
"""Size up to which the expressions of several patterns are joined."""

_ESCAPED_SLASH: Final = "%2f|%5c"
_SLASH: Final = f"(/|{_ESCAPED_SLASH})"
DOTS: Final = rf"(\.|%2e){{1,2}}([/\\;?]|{_ESCAPED_SLASH}|$)"
"""Matches a dot segment and what ends it."""
_EVASIVE: Final = rf"{_SLASH}{DOTS}|\\|%(2[de]|3[0-9]|[46][1-9a-f]|[57][0-9a]|5f|7e|.?[^0-9a-f])"
"""Dot segments, backslashes, escaped unreserved characters and malformed escapes: Jetty reads both
`%u006d` and `%6=` as `m`. After Envoy's basic normalization, only malformed escapes and dot
segments next to an escaped slash remain."""
UNNORMALIZED: Final = f"(?i).*(//|{_ESCAPED_SLASH}|{_EVASIVE}).*"
"""Matches every path that the strictest normalization changes."""

_PARAMETERS: Final = ";[^/]*"
_SEPARATORS: Final = {
    "/": f"{_PARAMETERS}/|({_PARAMETERS})?({_ESCAPED_SLASH})",
    "": f"(({_PARAMETERS})?{_SLASH})+",
    "?": _PARAMETERS,
}
"""The other spellings of a slash, of the start of a segment, and of the end of a path."""
_FIXED_DEPTH: Final = re.compile(r"(?:[\w/-]|\\\.|\0|(?:\[\w[\w-]*\]|\\[dw])[+*]?)*")
"""Matches a regular expression in which only a slash matches a slash. NUL stands for `[^/]+`."""
_PUNCTUATION: Final = frozenset(" !\"#$&'()*+,:;<=>@`|")
_OTHER_CHARACTERS: Final = re.compile(r"[^ -~]|%|\\[][{}^xQ0-7]")
"""Finds the characters of a regular expression whose escapes `_PUNCTUATION` does not reveal."""

type PathScopes = dict[AuthorizationRule, list[StringMatch]]


class PathNormalization(StrEnum):
    """Istio's normalization types. From `NONE` on, each includes the previous one."""

    DEFAULT = "DEFAULT"
    """`DECODE_AND_MERGE_SLASHES` where a check depends on the path, and otherwise `BASE`."""
    NONE = "NONE"
    BASE = "BASE"
    """Resolves dot segments, and converts backslashes and escaped unreserved characters."""
    MERGE_SLASHES = "MERGE_SLASHES"
    DECODE_AND_MERGE_SLASHES = "DECODE_AND_MERGE_SLASHES"


def ambiguous_paths(patterns: Iterable[StringMatch]) -> list[str]:
    """Returns regular expressions for the paths that may match one of these patterns as they are
    sent but not as an application reads them, or the other way around.

    Other paths can have any spelling: `/files/*` matches `/files/a%2Fb;c` either way, and `/a%2Fb`
    neither way.
    """
    parts = {split_literal(it.regex) for it in patterns}
    # Some applications ignore a trailing slash, and so read `/files;x` as `/files/`.
    parts |= {(start[:-1], "") for start, _ in parts if start[1:].endswith("/")}
    parts |= {(f"{start}/", "") for start, rest in parts if not rest and start[-1:] != "/"}
    found = {_ambiguous_for(*each) for each in parts}
    return [f"(?i){each}" for each in joined(f".*({_EVASIVE}).*", found)]


def joined(first: str, others: Iterable[str]) -> list[str]:
    """Joins alternatives into a few regular expressions, each small enough for Envoy."""
    found = [first]
    for each in sorted(others):
        if len(found[-1]) + len(each) > EXPRESSION_CHARS_MAX:
            found.append(each)
        else:
            found[-1] += f"|{each}"
    return found


def _ambiguous_for(start: str, rest: str) -> str:
    whole = _respelled(f"{start}?")
    match rest:
        case "":
            return whole
        case ".*":
            return f"{_respelled(start)}.*"
        case "(/.*)?" if not start.endswith("/"):
            return f"{whole}|{_respelled(f'{start}/')}.*"
    return f"{whole}.*|{re.escape(start)}{_ambiguous_wildcards(rest)}"


def _ambiguous_wildcards(regex: str) -> str:
    """Like `_ambiguous_for`, from the first wildcard on. It may match more than necessary."""
    suffix, rest = split_literal(regex.removeprefix(".*"))
    if regex.startswith(".*") and not rest:
        name = suffix.removeprefix("/")
        slash, hiding = ("", _PARAMETERS) if name == suffix else (_SLASH, _ESCAPED_SLASH)
        return f".*({slash}{_respelled(f'{name}?')}|({hiding}){re.escape(name)})"
    characters = re.sub(r"(\[[^]]*\]|\\.)|\(\?\w*:|\{[\d,]*\}|[$()*+|]", r"\1", regex)
    escapes = "".join(f"|{quote(it)}" for it in sorted(_PUNCTUATION.intersection(characters)))
    escapes = "|%|[^ -~]" if _OTHER_CHARACTERS.search(regex) else escapes
    body = regex.removesuffix("/.*").removesuffix("(/.*)?").replace("[^/]+", "\0")
    before, parameters = ".*", ";"
    if len(body) <= LITERAL_CHARS_MAX and _FIXED_DEPTH.fullmatch(body):
        before = f"([^/]*/){{0,{body.count('/')}}}[^/]*"
        if not re.search(r"\[|\\[dw]|\0[^/]", body):
            # Parameters after a wildcard leave the segment a match.
            parameters = "|".join(f"{it};" for it in ("/", *re.findall("[^/\0]+", body)))
    return f"{before}(//|{_ESCAPED_SLASH}|{parameters}{escapes}).*"


def _respelled(text: str) -> str:
    """Returns a regular expression for the spellings of a text other than the text itself. A final
    `?` stands for the end of the path."""
    found, exact = r"[^\s\S]", ""
    for token in re.findall(r"(?as)(?<=/)(?=.)|%[0-9A-Fa-f]{2}|[\w.~-]+|.", text):
        same = re.escape(token.removesuffix("?"))
        other = _SEPARATORS.get(token) or _escapes(token)
        found = f"({found}({same}|{other})|{exact}({other}))" if other else found + same
        exact += same
    return found


def _escapes(token: str) -> str:
    """Returns a regular expression for the other spellings of a character or an escape, if any.

    Jetty reads invalid UTF-8 as Latin-1, so `%FC` is a spelling of `%C3%BC`.
    """
    if unquote(token) == token:
        escapes = {quote(token), quote(token, encoding="latin-1", errors="replace")}
        return "|".join(sorted(escapes - {token}))
    cases = {token.upper(), token.lower(), token.title(), token.title().swapcase()}
    byte = int(token[1:], 16)
    raw = re.escape(chr(byte)) if byte < 0x80 else "[^ -~]"
    if byte in (0xC2, 0xC3):
        raw += "?"
    elif 0x80 <= byte < 0xC0:
        raw += f"|(?i:%{byte + 0x40:X})"
    return f"(?-i:{'|'.join([*sorted(cases - {token}), raw])})"


def path_scopes(policies: Iterable[AuthorizationPolicy], ports: Container[int]) -> PathScopes:
    """Returns the path patterns of the rules for a listener with these port numbers.

    Each key is a rule with one operation, reduced to its conditions on the `Host` header. The path
    of a request that matches no key cannot affect any policy.
    """
    found: PathScopes = defaultdict(list)
    for action, rule in ((it.action, rule) for it in policies for rule in it.rules):
        conditions = tuple(
            it._replace(names=(":authority",))
            for it in rule.conditions
            if it.key == "request.headers" and it.names[0] in ("host", ":authority")
        )
        for each in rule.operations:
            is_here = not each.ports or any(port in ports for port in each.ports)
            if is_here and (each.paths or each.not_paths):
                hosts = Operation(hosts=each.hosts, not_hosts=each.not_hosts)
                scope = AuthorizationRule((), (hosts,), conditions)
                if action is not Action.ALLOW:  # the readings of a host only narrow an ALLOW rule
                    scope = strict_rule(scope, action)
                found[scope] += each.paths + each.not_paths
    return found


def enforced_paths(policies: Iterable[AuthorizationPolicy], ports: Container[int]) -> PathScopes:
    """Like `path_scopes`, for the policies that can deny a request."""
    enforced = (it for it in policies if not it.dry_run and it.action is not Action.AUDIT)
    return path_scopes(enforced, ports)


def ambiguous_requests(
    policies: Iterable[AuthorizationPolicy], ports: Container[int]
) -> Iterator[AuthorizationRule]:
    """Yields rules for the requests that a listener must deny because of their paths."""
    for scope, patterns in enforced_paths(policies, ports).items():
        paths = tuple(StringMatch(Match.REGEX, each) for each in ambiguous_paths(patterns))
        yield replace(scope, operations=(replace(scope.operations[0], paths=paths),))
