"""Tests of identity checks during the TLS handshake."""

from __future__ import annotations

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.extensions.string_matcher.lua.v3.lua_pb2 import Lua

from kvstore.extensions.mesh.envoy.access import rules_of
from kvstore.extensions.mesh.envoy.handshake_authorization import (
    allowed_identities,
    allows_unauthenticated,
)
from kvstore.extensions.mesh.envoy.node_metadata import Address, Inbound
from tests.unit.extensions.mesh.builders import document

PORT = Inbound(3306, Address("10.0.0.1", 13306), Address("127.0.0.1", 3306))
SOURCE = "rules: [{{from: [{{source: {{{}}}}}]}}]"


def handshake_condition(*specs: str) -> tuple[str, bool]:
    """Returns the identity condition without its trust domain check, and whether unauthenticated
    callers are allowed."""
    documents = [document("ap", each, f"a{at}") for at, each in enumerate(specs)]
    rules = rules_of(documents, PORT, sees_requests=False)
    found = allowed_identities(rules, "cluster.local")
    if found.prefix:
        assert found.prefix == "spiffe://cluster.local/"
        return "", allows_unauthenticated(rules)
    source = Lua.FromString(found.custom.typed_config.value).source_code.inline_string
    start = 'function envoy_match(name) return ((name:sub(1, 23) == "spiffe\\058\\047\\047'
    assert source.startswith(start)
    return source.partition(" and ")[2].removesuffix(") end"), allows_unauthenticated(rules)


@pytest.mark.parametrize(
    ("specs", "expected"),
    [
        ([], ("", True)),
        (["action: AUDIT\nrules: [{}]"], ("", True)),
        ([SOURCE.format('ipBlocks: ["10.0.0.0/8"]')], ("", True)),
        (["action: DENY\n" + SOURCE.format('ipBlocks: ["10.0.0.0/8"]')], ("", True)),
        (["action: DENY\n" + SOURCE.format('notIpBlocks: ["10.0.0.0/8"]')], ("", True)),
        (['rules: [{to: [{operation: {ports: ["3306"]}}]}]'], ("", True)),
        (['action: DENY\nrules: [{to: [{operation: {notPorts: ["3306"]}}]}]'], ("", True)),
    ],
)
def test_rules_that_need_no_identity(specs: list[str], expected: tuple[str, bool]) -> None:
    assert handshake_condition(*specs) == expected


def test_identity_rules() -> None:
    order = r'(name == "spiffe\058\047\047a\047ns\047b\047sa\047order")'
    condition, others = handshake_condition(SOURCE.format("principals: [a/ns/b/sa/order]"))
    assert (condition, others) == (order, False)
    condition, others = handshake_condition(
        "action: DENY\n" + SOURCE.format("principals: [a/ns/b/sa/order]")
    )
    assert (condition, others) == (f"(not {order})", True)
    # The address condition is unknown during the handshake, so it cannot reject the caller.
    both = SOURCE.format('principals: [a/ns/b/sa/order], ipBlocks: ["10.0.0.0/8"]')
    assert handshake_condition(both) == (order, False)
    assert handshake_condition("action: DENY\n" + both) == ("", True)


def test_patterns_are_escaped_for_lua() -> None:
    condition, _ = handshake_condition(SOURCE.format("serviceAccounts: [a-b/c]"))
    assert r"a\037\045b\047sa\047c\036" in condition  # a%-b/sa/c$
    condition, _ = handshake_condition(SOURCE.format("principals: ['\"] end --']"))
    assert r'\034\093\032end\032\045\045"' in condition


def test_allow_without_rules_rejects_every_handshake() -> None:
    rules = rules_of([document("ap", "{}")], PORT, sees_requests=False)
    source = Lua.FromString(allowed_identities(rules, "x").custom.typed_config.value).source_code
    assert source.inline_string == "function envoy_match(name) return false end"
    assert not allows_unauthenticated(rules)
