"""Collects and orders the routes of a host at a gateway, and finds the paths that could evade them.

`mesh explain` shares this module, so it imports none of Envoy's messages.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import count
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.gateway.ports import BoundServer
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.policy.expressions import is_within, regex_tokens, split_literal
from kvstore.extensions.mesh.policy.path_normalization import (
    DOTS,
    PathScopes,
    ambiguous_paths,
    joined,
)
from kvstore.extensions.mesh.policy.precedence import Routes, bound_to, hosts_of
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch, is_match
from kvstore.extensions.mesh.resources.gateway import GatewayAnnotations
from kvstore.extensions.mesh.resources.model import MeshResource, group_by_key
from kvstore.extensions.mesh.resources.routing import (
    DEFAULT_RETRIES,
    HttpMatch,
    HttpRoute,
    RegexRewrite,
    Rewrite,
    VirtualService,
)
from kvstore.extensions.mesh.schema.formats import REGEX_CHARS_MAX, REGEX_STEPS_MAX

PATTERN_CACHE_SIZE: Final = 8_192
"""Number of path patterns whose analysis is cached."""

_PATTERN_STEPS_MAX: Final = REGEX_STEPS_MAX // 4
"""Program size above which a pattern counts as one that checks every segment. The rest of Envoy's
limit is for the expression around it."""
_DENIALS: Final = range(400, 500)
_NEXT_SEGMENT: Final = r"(?a)^\\?/((?:(?:[\w-]|\\[.-]|\([\w|-]+\))(?![?*{]))*)"
"""Matches a slash at the start of a regular expression, and the words that must follow it."""
_AT_SLASH: Final = r"/\(*\0|\0\)*(\\?/(?![?*{])|\$)|(?<!\\)\.\*\)*\0\)*$"
"""Matches a regular expression without alternatives in which NUL marks a place next to a slash, or
at the end of the path."""

type PatternIndex = dict[str, list[StringMatch]]
"""Path patterns by each prefix of their `letters`, and by all of them followed by `$`."""


class RouteChecks(NamedTuple):
    """The checks of a route. Each is false if the route does not have it."""

    requires_key: bool
    rate_limit_owner: object
    body_bytes_max: int
    claims: Sequence[object]
    rejects: bool


class RouteEntry(NamedTuple):
    """A route together with its resource."""

    resource: MeshResource[VirtualService]
    route: HttpRoute

    @property
    def annotations(self) -> GatewayAnnotations:
        """The annotations that apply to this route."""
        return self.route.annotations or self.resource.spec.annotations

    @property
    def authors(self) -> tuple[str, ...]:
        """The namespaces whose resources define this route."""
        return self.route.authors or (self.resource.name.namespace,)

    @property
    def paths(self) -> list[StringMatch]:
        """The patterns that this route compares paths with."""
        return [pattern for each in self.route.match for pattern in each.paths]

    @property
    def matches(self) -> Sequence[HttpMatch]:
        """The alternative matches; at least one."""
        return self.route.match or (HttpMatch(),)

    @property
    def rewrite(self) -> Rewrite:
        """The route's rewrite, which may be empty."""
        return self.route.rewrite or Rewrite()

    @property
    def rewrites_path(self) -> bool:
        """Whether the backend gets another path."""
        return bool(self.rewrite.uri or self.rewrite.uri_regex_rewrite)

    def with_match(self, match: HttpMatch) -> RouteEntry:
        """Returns this route with a single match."""
        return RouteEntry(self.resource, replace(self.route, match=(match,)))

    def requires_key(self, is_gateway_open: bool) -> bool:
        """Returns whether this route requires an API key."""
        is_open = self.route.name in self.annotations.open_routes or self.annotations.is_open
        return not (is_gateway_open if is_open is None else is_open)

    def checks(self, is_gateway_open: bool) -> RouteChecks:
        """Returns what this route checks."""
        annotations, response = self.annotations, self.route.direct_response
        is_limited = annotations.limit or annotations.limit_by_address
        claims = ((each.claims, each.without_claims) for each in self.route.match)
        return RouteChecks(
            self.requires_key(is_gateway_open),
            (annotations.owner or self.resource.key) if is_limited else None,
            annotations.body_bytes_max,
            [each for each in claims if any(each)],
            bool(response and response.status in _DENIALS),
        )


def is_split(entries: Sequence[RouteEntry], is_gateway_open: bool) -> bool:
    """Returns whether the routes of a host match on paths and differ in their checks. A rejection
    counts only if it applies to certain paths."""
    checks = [
        each.checks(is_gateway_open)
        if each.paths
        else each.checks(is_gateway_open)._replace(rejects=False)
        for each in entries
    ]
    return any(each.paths for each in entries) and any(each != checks[0] for each in checks)


def merged_routes(
    context: TranslationContext, servers: Iterable[BoundServer]
) -> dict[str, list[RouteEntry]]:
    """Merges the routes of these servers by host name."""
    found: dict[str, dict[bytes, list[RouteEntry]]] = {}
    for each in servers:
        for resource, routes in services_of(context, each):
            for host in hosts_of(each.server, resource) if routes.http else ():
                # A resource may be bound to several Gateways that share a port.
                known = found.setdefault(host, {}).setdefault(resource.key, [])
                new = (RouteEntry(resource, route) for route in routes.http)
                known += [entry for entry in new if entry not in known]
    return {host: merged(by_key.values()) for host, by_key in found.items()}


def merged(by_resource: Iterable[list[RouteEntry]]) -> list[RouteEntry]:
    """Merges the routes that several resources have for one host."""
    resources = sorted(by_resource, key=lambda entries: entries[0].resource.age)
    routes = [[entry.route for entry in entries] for entries in resources]
    return [RouteEntry(resources[at][0].resource, route) for at, route in longest_first(routes)]


def services_of(
    context: TranslationContext, bound: BoundServer
) -> Iterator[tuple[MeshResource[VirtualService], Routes]]:
    """Yields the VirtualServices bound to a server, with their routes for it."""
    for found in bound_to(context.push.policies, bound.gateway, bound.server, context.caller):
        context.depend_on(found[0])
        yield found


# ---- ambiguous paths ----------------------------------------------------------------------------


def ambiguous_for_host(entries: Sequence[RouteEntry], is_gateway_open: bool) -> list[str]:
    """Returns regular expressions for the paths that could reach a backend through a route that is
    not meant for them. Any route can hide a path, by answering it or by sending it elsewhere."""
    effects = [
        (
            it.annotations,
            replace(it.route, name="", match=(), timeout_ms=0, retries=DEFAULT_RETRIES),
        )
        for it in entries
    ]
    is_uniform = (
        all(each == effects[0] for each in effects)
        and any(map(is_catch_all, (it for each in entries for it in each.matches)))
        and not is_split(entries, is_gateway_open)
    )
    patterns = [pattern for each in entries for pattern in each.paths]
    rewrites = any(each.rewrites_path for each in entries)
    return ambiguous_paths(patterns) if rewrites or (patterns and not is_uniform) else []


def paths_for_host(
    entries: Sequence[RouteEntry], scopes: PathScopes, domains: Sequence[str]
) -> PatternIndex:
    """Returns the path patterns that a rewrite could evade: those of a host's routes, and of the
    rules that may apply to it."""
    if not any(each.rewrites_path for each in entries):
        return {}
    patterns = [it for each in entries for it in each.paths] + [
        pattern
        for scope, patterns in scopes.items()
        if all(
            not hosts or any(_may_match(it, domain) for it in hosts for domain in domains)
            for hosts in (scope.operations[0].hosts, *(it.values for it in scope.conditions))
        )
        for pattern in patterns
    ]
    return group_by_key(
        (start, pattern)
        for pattern in dict.fromkeys(patterns)
        for start in _prefixes(f"{letters(pattern)}$")
    )


@lru_cache(maxsize=PATTERN_CACHE_SIZE)
def letters(pattern: StringMatch) -> str:
    """Returns the letters and digits that all matches start with, in lowercase.

    Cached, because each rewrite of a host looks at the same patterns.
    """
    return re.sub(r"\W", "", split_literal(pattern.regex)[0]).lower()


def _may_match(host: StringMatch, domain: str) -> bool:
    """Returns whether a pattern may match the `Host` header of a domain, with any port."""
    name = (
        host if host.how is Match.REGEX else host._replace(text=re.sub(r":.*|^\d+$", "", host.text))
    )
    return bool(re.search("[*:]", domain)) or is_match(f"(?i){name.regex}", domain)


def ambiguous_for_prefix(rewrite: Rewrite, match: HttpMatch, patterns: PatternIndex) -> list[str]:
    """Returns regular expressions for the paths that a prefix rewrite splits within a segment, if
    that evades one of the patterns.

    Replacing `/static` with `/public/` turns `/static../a` into `/public/../a`. It also gives
    `/staticadmin` the meaning of `/static/admin`, without the checks of that path.
    """
    how, start = uri = match.uri or _ANY
    if how is not Match.PREFIX or start.endswith("/") or not rewrite.uri.endswith(("/", "/.")):
        return []
    rests = {it for before, it in _checked_splits(patterns, uri) if is_match(before, start)}
    end = re.escape(start[-REGEX_CHARS_MAX:])
    prefix = f".*{end}" if len(start) > REGEX_CHARS_MAX else end
    return [f"(?i){prefix}({each}).*" for each in joined(DOTS, rests)]


def rewrite_probes(
    rewrite: Rewrite, match: HttpMatch, patterns: PatternIndex
) -> Iterator[tuple[RegexRewrite, list[str]]]:
    """Yields substitutions for the path of a route with a regex rewrite, each with regular
    expressions for the results that must be denied.

    The first is the rewrite itself. The others insert a space where the rewrite starts or ends a
    segment, so that `/v1admin` becomes `/v1 admin` if the rewrite replaces `/v[0-9]+` with `/`.
    """
    regex = rewrite.uri_regex_rewrite
    if regex and (regex.match != "/.*" or r"\0" in regex.rewrite):
        yield regex, [rf"(?i)(.*([/\\]|%2f|%5c))?{DOTS}.*"]
        edges = [*_at_segment_edges(regex)]
        splits = _checked_splits(patterns, match.uri or _ANY) if edges else ()
        denied = sorted({f"{before} ({after}).*" for before, after in splits})
        for edge in edges if denied else ():
            # If Envoy cannot find the place, any path of the route could evade a pattern.
            is_usable = is_within(edge, REGEX_STEPS_MAX)
            yield (RegexRewrite(edge, r"\1 \2"), denied) if is_usable else (regex, [".*"])


def _checked_splits(patterns: PatternIndex, uri: StringMatch) -> Iterator[tuple[str, str]]:
    """Yields the `_splits` of the other patterns that the paths of a route may match."""
    own = letters(uri)
    for start in (own, *(f"{it}$" for it in _prefixes(own) if it != own)):
        for pattern in patterns.get(start, ()):
            if pattern != uri:
                yield from _splits(pattern)


@lru_cache(maxsize=PATTERN_CACHE_SIZE)
def _splits(pattern: StringMatch) -> list[tuple[str, str]]:
    """Returns the places in a path where a new slash may matter to a pattern, as regular
    expressions for the text before each place and for the start of the text after it.

    Cached, because each rewrite of a host looks at the same patterns.
    """
    found = []
    tokens = [it for it in regex_tokens(pattern.regex) if it != "$"]
    slashes = (at for at, it in enumerate(tokens) if it in ("/", r"\/") and at > 1)
    for at in (len(tokens) - 1, *slashes):
        before = f"(?i){_halves(tokens, at)[0]}"
        if not is_within(before, _PATTERN_STEPS_MAX):
            return [(".*[^/]", "[^/?]")]
        if re.search(r"((?<!\\)\w|[-~]|\\\.)\)*$", before):  # it ends with plain text
            found.append((before, "[^/?]"))
        # A rewrite may also drop text in front of the next segment.
        found += (
            (rf"{before}(\b|[^/]+)", f"{word}|[;%]") if word else (rf"{before}\b", "[^/?]")
            for word in re.findall(_NEXT_SEGMENT, "".join(tokens[at:]))
        )
    return found


def _at_segment_edges(regex: RegexRewrite) -> Iterator[str]:
    """Yields the expression as two groups, once for each edge of a group that the substitution puts
    next to a slash or at the end. A final slash separates the whole match from what follows it.
    Edges that can only be next to a slash of the original path are omitted."""
    tokens = regex_tokens(regex.match)
    groups = [at for at, it in enumerate(tokens) if it == "("]
    text = regex.rewrite.replace("\\\\", "/")
    edges = {groups[int(it)] + 1 for it in "".join(re.findall(r"/((?:\\\d)+)", text))[1::2]}
    for group in re.findall(r"\\(\d)(?=(?:\\\d)*(?:/|$))", re.sub(r"/(\\\d)*$", r"\g<0>\\0", text)):
        start = groups[int(group)]
        edges.add(next(at for at in count(start) if not _depth(tokens[start : at + 1])))
    for at in sorted(edges):
        marked = "".join([*tokens[:at], "\0", *tokens[at:]]).replace("(/|$)", "/")
        if re.search(r"\||\)[?*{]|\(\?\w*U", marked) or not re.search(_AT_SLASH, marked):
            yield "({})({})".format(*_halves(tokens, at))


def _depth(tokens: list[str]) -> int:
    return sum(it[0] == "(" and it[-1] != ")" for it in tokens) - tokens.count(")")


def _halves(tokens: list[str], at: int) -> tuple[str, str]:
    """Cuts an expression into two that are valid and capture nothing."""
    plain, depth = ["(?:" if it == "(" else it for it in tokens], _depth(tokens[:at])
    flags = [it for it in plain[:at] if it[0] + it[-1] == "()"]
    return "".join(plain[:at]) + ")" * depth, "".join([*flags, "(?:" * depth, *plain[at:]])


# ---- route order --------------------------------------------------------------------------------
# Orders the routes of several VirtualServices for one host.
#
# As in Istio, each resource keeps its own order. Istio leaves the order between resources
# undefined; here the longer path wins, then the older resource. One team's `/pay` therefore does
# not capture another team's `/pay/cards`.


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


def in_order(entries: Iterable[RouteEntry]) -> list[RouteEntry]:
    """Returns one entry per match, in evaluation order. The first catch-all is placed last and any
    others are dropped, as are routes that follow one in the same resource."""
    found: list[RouteEntry] = []
    catch_alls: list[RouteEntry] = []
    for entry in entries:
        if catch_alls and catch_alls[-1].resource.key == entry.resource.key:
            continue
        for match in entry.matches:
            (catch_alls if is_catch_all(match) else found).append(entry.with_match(match))
    return found + catch_alls[:1]


def longest_first(resources: Sequence[Sequence[HttpRoute]]) -> list[tuple[int, HttpRoute]]:
    """Returns the routes of all resources in evaluation order, each with its resource's index.
    `resources` must be sorted oldest first."""
    if len(resources) == 1:
        return [(0, route) for route in resources[0]]
    found = [
        (-rank, number, at, single.route)
        for number, routes in enumerate(resources)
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
