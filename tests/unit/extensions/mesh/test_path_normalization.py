"""Tests which paths are ambiguous, and that `mesh explain` reports them."""

from __future__ import annotations

from itertools import product

import pytest
import re2

from kvstore.extensions.mesh.access import AuthorizationPolicy
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.explain.request import Request, normalized_path
from kvstore.extensions.mesh.explain.rules import Attributes
from kvstore.extensions.mesh.explain.verdicts import Enforcer, Outcome, decide
from kvstore.extensions.mesh.model import of_kind
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.extensions.mesh.path_normalization import (
    PATH_PREFIXES_CHARS_MAX,
    UNNORMALIZED,
    PathNormalization,
    ambiguous_paths,
)
from kvstore.extensions.mesh.precedence import JwtRules
from kvstore.extensions.mesh.settings import MeshSettings
from tests.unit.extensions.mesh.builders import document

PARTS = ("a", "b", "/", "%2F", "..", "%61")


@pytest.mark.parametrize("parts_max", [4, pytest.param(5, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("how", [Match.EXACT, Match.PREFIX, Match.PATH])
@pytest.mark.parametrize("text", ["/a", "/a/", "/a/b"])
def test_normalizing_an_unambiguous_path_does_not_change_the_match(
    parts_max: int, how: Match, text: str
) -> None:
    def matches(path: str) -> bool:
        below = {Match.PREFIX: text, Match.PATH: f"{text}/"}.get(how)
        return path == text or bool(below and path.startswith(below))

    ambiguous = re2.compile(ambiguous_paths([StringMatch(how, text)]))
    parts = (each for size in range(parts_max + 1) for each in product(PARTS, repeat=size))
    paths = ("/" + "".join(each) for each in parts)
    forwarded = [each for each in paths if not ambiguous.fullmatch(each)]
    assert not ambiguous.fullmatch("/a/b/a%2Fb")
    for path in forwarded:
        assert len({matches(normalized_path(path, mode)) for mode in PathNormalization}) == 1, path


def test_many_prefixes_do_not_exceed_envoys_limit() -> None:
    def patterns(count: int, length: int) -> list[StringMatch]:
        return [StringMatch(Match.PATH, f"/{at:θ>{length - 1}}") for at in range(count)]

    for count in (1, PATH_PREFIXES_CHARS_MAX // 5):
        length = PATH_PREFIXES_CHARS_MAX // count
        largest = ambiguous_paths(patterns(count, length))
        assert largest != UNNORMALIZED and re2.compile(largest).programsize < 32_768
        assert ambiguous_paths(patterns(count + 1, length)) == UNNORMALIZED


@pytest.mark.parametrize(
    ("mode", "path", "reason"),
    [
        ("DEFAULT", "/files%2Fa", "DENY rule"),
        ("DEFAULT", "/other/a%2Fb", ""),
        ("DEFAULT", "/other/..;x/a", ""),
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
