"""Tests which paths are ambiguous, and that `mesh explain` reports them."""

from __future__ import annotations

import re
from itertools import product, starmap
from urllib.parse import unquote

import pytest
import re2

from kvstore.extensions.mesh.envoy.gateway.host_routes import (
    RouteEntry,
    paths_for_host,
    rewrite_probes,
)
from kvstore.extensions.mesh.explain.request import Request, normalized_path
from kvstore.extensions.mesh.explain.rules import Attributes
from kvstore.extensions.mesh.explain.verdicts import Enforcer, Outcome, decide
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.extensions.mesh.policy.path_normalization import (
    LITERAL_CHARS_MAX,
    PathNormalization,
    ambiguous_paths,
)
from kvstore.extensions.mesh.policy.precedence import JwtRules
from kvstore.extensions.mesh.resources.access import AuthorizationPolicy
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.model import of_kind
from kvstore.extensions.mesh.resources.routing import HttpMatch, HttpRoute, RegexRewrite, Rewrite
from kvstore.extensions.mesh.resources.settings import MeshSettings
from tests.unit.extensions.mesh.builders import document

PARTS = ("a", "b", "/", "%2F", "..", "%61", ";", "%3A")
PATTERNS = (
    *product((Match.EXACT, Match.PREFIX, Match.PATH), ("/a", "/a/", "/a/b", "/a:")),
    *product([Match.SUFFIX], ("a", "/a", "a/b", ":")),
    *product([Match.TEMPLATE], ("/{*}", "/a/{*}", "/{*}/b", "/{*}/{**}", "/{**}/a", "/{**}/a/b")),
    *product([Match.REGEX], ("/a?b", "/a|/b/a", "/(a|b)/.*", "/[ab]+(/.*)?", "/[^/]+:", "/a[^/]+")),
)


def readings(path: str) -> set[str]:
    """Returns what applications may make of a path."""
    sent = (path, re.sub(";[^/]*", "", path))
    normalized = {normalized_path(each, mode) for each in sent for mode in PathNormalization}
    return normalized | set(map(unquote, normalized))


def is_ambiguous(path: str, *patterns: StringMatch) -> bool:
    return any(re2.fullmatch(each, path) for each in ambiguous_paths(patterns))


@pytest.mark.parametrize("parts_max", [3, pytest.param(5, marks=pytest.mark.nightly)])
def test_every_reading_of_an_unambiguous_path_matches_alike(parts_max: int) -> None:
    parts = (each for size in range(parts_max + 1) for each in product(PARTS, repeat=size))
    paths = {path: readings(path) for path in ("/" + "".join(each) for each in parts)}
    for pattern in starmap(StringMatch, PATTERNS):
        (ambiguous,) = map(re2.compile, ambiguous_paths([pattern]))
        for path, read in paths.items():
            if len({not re.fullmatch(pattern.regex, each) for each in read}) > 1:
                assert ambiguous.fullmatch(path), (pattern, path)


@pytest.mark.parametrize(
    ("how", "text", "harmless", "ambiguous"),
    [
        (Match.PREFIX, "/a/", "/a//b%2Fc;d", "/a;x/b"),
        (Match.PREFIX, "/a/b", "/a;x/c", "/;x/a/b"),
        (Match.EXACT, "/a", "/a/b;x", "/a;x"),
        (Match.EXACT, "/a", "/a/b;x", "/a/;x"),
        (Match.PREFIX, "/a/", "/ab;x", "/a;x"),
        (Match.EXACT, "/%C3%BC", "/%C3%BC", "/%c3%bC"),
        (Match.PATH, "/a", "/a//b;x", "/a%2Fb"),
        (Match.SUFFIX, ".css", "/a;x/b%2Fc.css", "/a;.css"),
        (Match.TEMPLATE, "/a/{*}/b", "/a/1;x/b", "/a/1/b;x"),
        (Match.REGEX, "^/a/.*$", "/a/b%2Fc;x", "//a/b"),
        (Match.REGEX, "/v[0-9]+/.*", "/v1/b%2Fc;x", "/v1;x/b"),
        (Match.REGEX, "/a/(b|c)", "/b//c;x", "/a/b;x"),
        (Match.REGEX, "/a/(/.*)?", "/a/b", "/a//b"),
        (Match.PREFIX, "/am", "/b%25u0061%E2%82%AC%", "/%u0061m"),
        (Match.PREFIX, "/am", "/b%3D", "/a%6="),
        (Match.EXACT, "/b%C3%BCro", "/bro", "/b%FCro"),
        (Match.EXACT, "/b%C2%A7", "/b%C2%A8", "/b%A7"),
        (Match.EXACT, "/büro", "/b%C3%A4ro", "/b%FCro"),
        (Match.EXACT, "/b%C3%BCro", "/b%C3%A4ro", "/büro"),
        (Match.REGEX, r"/[a-z]+/a\|b", "/x/a%20b", "/x/a%7Cb"),
        (Match.REGEX, r"/[a-z]+/(a|b)", "/x/a%7Cb", "/x/a;"),
        (Match.REGEX, r"/[a-z]+/a\x3ab", "/x/a:b", "/x/a%3Ab"),
        (Match.REGEX, r"/[a-z]+/a\[1\]", "/x/a[1]", "/x/a%5B1%5D"),
    ],
)
def test_only_spellings_that_affect_a_pattern_are_ambiguous(
    how: Match, text: str, harmless: str, ambiguous: str
) -> None:
    assert not is_ambiguous(harmless, StringMatch(how, text))
    assert is_ambiguous(ambiguous, StringMatch(how, text))


@pytest.mark.parametrize("unit", ["/", "/k", "/θ", "/𐐀", "θ", "%aB", "/{*}"])
def test_long_patterns_do_not_exceed_envoys_limit(unit: str) -> None:
    sizes = (LITERAL_CHARS_MAX // len(unit), 1_000)
    kinds = (Match.PATH, Match.SUFFIX, Match.TEMPLATE)
    patterns = [StringMatch(how, unit * size) for how in kinds for size in sizes]
    both = unit * sizes[0] + "{**}" + unit * sizes[0]
    for each in ambiguous_paths([*patterns, StringMatch(Match.TEMPLATE, both)]):
        assert re2.compile(each).programsize < 32_768


@pytest.mark.parametrize(
    ("start", "rest", "substitution"),
    [
        ("/api/v[0-9]+/team-{}", "/(.*)", r"/\1"),
        ("/api/v[0-9]+/team-{}", "(/|$)(.*)", r"/\2"),
        ("/team-{}-api", "/?(.*)", r"/\1"),
    ],
)
def test_the_checks_of_a_rewrite_do_not_grow_with_other_routes(
    start: str, rest: str, substitution: str
) -> None:
    entries = []
    for regex in (start.format(at) + rest for at in range(100)):
        rewrite = Rewrite(uri_regex_rewrite=RegexRewrite(f"^{regex}", substitution))
        match = HttpMatch(uri=StringMatch(Match.REGEX, regex))
        entries.append(RouteEntry(None, HttpRoute("", match=(match,), rewrite=rewrite)))
    patterns = paths_for_host(entries, {}, ["shop.test"])
    probes = rewrite_probes(entries[0].rewrite, entries[0].matches[0], patterns)
    assert sum(len(denied) for _, denied in probes) == 1


def test_many_patterns_stay_exact() -> None:
    patterns = [StringMatch(Match.PREFIX, f"/team/{at}/") for at in range(100)]
    assert all(re2.compile(each).programsize < 32_768 for each in ambiguous_paths(patterns))
    assert is_ambiguous("/team/99;x/a", *patterns)
    assert not is_ambiguous("/team/99/a%2Fb;x", *patterns)


@pytest.mark.parametrize(
    ("mode", "path", "reason"),
    [
        ("DEFAULT", "/files%2Fa", "DENY rule"),
        ("DEFAULT", "/other/a%2Fb", ""),
        ("DEFAULT", "/other/..;x/a", ""),
        ("DEFAULT", "/files;x/a", "the path is ambiguous"),
        ("BASE", "/files%2Fa", "the path is ambiguous"),
        ("BASE", "/other/a%2Fb", ""),
        ("MERGE_SLASHES", "//files/a", "DENY rule"),
        ("NONE", "/other/../files/a", "the path is ambiguous"),
    ],
)
def test_explain_applies_the_setting(mode: str, path: str, reason: str) -> None:
    policy = document("ap", "action: DENY\nrules: [{to: [{operation: {paths: ['/files/*']}}]}]")
    enforcer = Enforcer(
        Attributes(frozenset((80,)), True, ""),
        of_kind([policy], AuthorizationPolicy),
        JwtRules([], []),
        MeshSettings(path_normalization=PathNormalization(mode)),
        parse_host("payment", Scope("shop")),
    )
    verdict = decide(enforcer, Request(path=path))
    assert verdict.outcome is (Outcome.DENIED if reason else Outcome.ALLOWED)
    assert verdict.reason.startswith(reason)


@pytest.mark.parametrize(
    ("query", "is_open", "outcome"),
    [
        ("a=1", True, Outcome.DENIED),
        ("a=%31", True, Outcome.ALLOWED),
        ("a=%31", False, Outcome.DENIED),
        ("%61=1", False, Outcome.DENIED),
        ("a=0&a=1", False, Outcome.ALLOWED),
    ],
)
def test_explain_selects_a_route_by_its_spellings(query: str, is_open: bool, outcome) -> None:
    match = "{uri: {prefix: /static}, queryParams: {a: {exact: '1'}}}"
    to = "route: [{destination: {host: a}}]"
    routes = f"[{{match: [{match}], rewrite: {{uri: /public/}}, {to}}}, {{{to}}}]"
    resource = document("vs", f"hosts: [a]\nhttp: {routes}")
    entries = [RouteEntry(resource, each) for each in resource.spec.http]
    enforcer = Enforcer(
        Attributes(frozenset((80,)), True, ""),
        [],
        JwtRules([], []),
        MeshSettings(),
        parse_host("gateway", Scope("shop")),
        is_gateway=True,
        routes=entries,
        is_open=is_open,
    )
    assert decide(enforcer, Request(path=f"/static../x?{query}")).outcome is outcome
