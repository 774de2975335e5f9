"""Tests of principal matching in authorization rules."""

from __future__ import annotations

import re

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.rbac.v3.rbac_pb2 import Principal
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.envoy.principals import account_like, request_principal
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from tests.unit.extensions.mesh.builders import reading

EXACT, PREFIX, SUFFIX = Match.EXACT, Match.PREFIX, Match.SUFFIX
ISSUER = "https://ci.example"


def fits(matcher: StringMatcher, text: str) -> bool:
    """Matches a string as Envoy does."""
    match matcher.WhichOneof("match_pattern"):
        case "exact":
            return text == matcher.exact
        case "prefix":
            return text.startswith(matcher.prefix)
        case "suffix":
            return text.endswith(matcher.suffix)
    return re.fullmatch(matcher.safe_regex.regex, text) is not None


def means(principal: Principal, token: dict[str, str]) -> bool:
    """Returns whether Envoy would match a principal against a token."""
    match principal.WhichOneof("identifier"):
        case "any":
            return True
        case "and_ids":
            return all(means(each, token) for each in principal.and_ids.ids)
        case "or_ids":
            return any(means(each, token) for each in principal.or_ids.ids)
        case "not_id":
            return not means(principal.not_id, token)
    matcher = principal.sourced_metadata.metadata_matcher
    text = matcher.value.or_match.value_matchers[0].string_match
    return fits(text, token[matcher.path[-1].key])


@pytest.mark.parametrize(
    ("how", "text", "subject", "wanted"),
    [
        (EXACT, f"{ISSUER}/alice", "alice", True),
        (EXACT, f"{ISSUER}/alice", "bob", False),
        (EXACT, f"{ISSUER}/repo:shop/app", "repo:shop/app", True),
        (EXACT, "alice", "alice", False),
        (EXACT, "alice", "bob", False),
        (PREFIX, f"{ISSUER}/", "repo:shop/app", True),
        (PREFIX, f"{ISSUER}/repo:shop/", "repo:shop/app", True),
        (PREFIX, f"{ISSUER}/repo:shop/", "repo:bank/app", False),
        (PREFIX, "https://ci.", "alice", True),
        (SUFFIX, "/alice", "alice", True),
        (SUFFIX, "/alice", "malice", False),
        (SUFFIX, "example/alice", "alice", True),
        (SUFFIX, "other/alice", "alice", False),
    ],
)
def test_request_principal_matching(how: Match, text: str, subject: str, wanted: bool) -> None:
    found = request_principal(StringMatch(how, text))
    assert means(found, {"iss": ISSUER, "sub": subject}) is wanted


def test_subject_without_issuer_is_rejected() -> None:
    (problem,) = reading("ap", "rules: [{from: [{source: {requestPrincipals: [bob]}}]}]").errors
    assert "bob has no issuer; use issuer/bob or */bob" in str(problem)


def test_service_account_with_wildcard_namespace() -> None:
    found = account_like(StringMatch(SUFFIX, "/order"), "shop").authenticated.principal_name
    assert fits(found, "spiffe://cluster.local/ns/bank/sa/order")
    assert not fits(found, "spiffe://cluster.local/ns/bank/sa/reorder")
