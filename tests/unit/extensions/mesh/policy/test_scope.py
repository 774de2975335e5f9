"""Tests that a security policy cannot weaken an older policy or that of another Gateway."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.explain.rules import Attributes, evaluate, matches
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    jwt_rules_of,
    mutual_tls_of,
)
from kvstore.extensions.mesh.resources.access import Action, MutualTls
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from kvstore.extensions.mesh.resources.model import AnyResource
from tests.unit.extensions.mesh.builders import document


@pytest.mark.parametrize(
    ("inherited", "newer", "effective"),
    [
        ("STRICT", "PERMISSIVE", "STRICT"),
        ("STRICT", "DISABLE", "STRICT"),
        ("PERMISSIVE", "STRICT", "STRICT"),
    ],
)
def test_a_newer_peer_authentication_of_the_same_scope_can_only_set_strict(
    inherited: str, newer: str, effective: str
) -> None:
    selector = "selector: {matchLabels: {app: payment}}\n"
    policies = Policies(
        [
            document("pa", f"mtls: {{mode: {inherited}}}", "namespace", created=1),
            document("pa", selector + "portLevelMtls: {9090: {mode: DISABLE}}", "old", created=2),
            document("pa", selector + f"mtls: {{mode: {newer}}}", "new", created=3),
        ]
    )
    assert mutual_tls_of(policies, "shop", {"app": "payment"}, 8080) is MutualTls(effective)
    assert mutual_tls_of(policies, "shop", {"app": "payment"}, 9090) is MutualTls.DISABLE


def gateway(name: str, hostname: str, port: int = 80) -> AnyResource:
    named = f", hostname: '{hostname}'" if hostname else ""
    text = f"""
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}}}
spec: {{gatewayClassName: any, listeners: [{{name: a, port: {port}, protocol: HTTP{named}}}]}}
"""
    (found,) = read(text, "gateway.yaml", Scope("shop")).resources
    return found


def targeting(kind: str, name: str, spec: str) -> AnyResource:
    target = f"{{group: gateway.networking.k8s.io, kind: Gateway, name: {name}}}"
    return document(kind, f"targetRefs: [{target}]\n{spec}", name)


@pytest.mark.parametrize(
    ("port", "host", "issuers"),
    [
        (80, "api.example.com", ["api"]),
        (80, "API.example.com:80", ["api"]),
        (80, "www.example.com", ["wide"]),
        (80, "bare.example.com", []),
        (80, "example.org", []),
        (81, "api.example.com", ["other-port"]),
        (82, "api.example.com", []),
    ],
)
def test_issuers_apply_only_to_the_targeted_gateway(
    port: int, host: str, issuers: list[str]
) -> None:
    names = ("wide", "api", "other-port")
    policies = Policies(
        [
            gateway("wide", "*.example.com"),
            gateway("api", "api.example.com"),
            gateway("bare", "bare.example.com"),
            gateway("other-port", "", 81),
            *(
                targeting("ra", it, f"jwtRules: [{{issuer: {it}, jwksUri: 'http://a'}}]")
                for it in names
            ),
        ]
    )
    rules = jwt_rules_of(policies, "shop", GATEWAY_LABELS, (port,))
    own = next((own for pattern, own in rules.by_host if matches(pattern, host)), [])
    assert [each.issuer for each in (*rules.common, *own)] == issuers


@pytest.mark.parametrize("wider", ["*.example.com", ""])
def test_an_allow_does_not_open_the_more_exact_host_of_another_gateway(wider: str) -> None:
    policies = Policies(
        [
            gateway("wide", wider),
            gateway("api", "api.example.com"),
            targeting("ap", "wide", "rules: [{}]"),
            targeting("ap", "api", "rules: [{to: [{operation: {paths: [/public]}}]}]"),
        ]
    )

    def is_allowed(host: str, path: str) -> bool:
        seen = Attributes(frozenset((80,)), path=path, headers={":authority": host})
        found = authorization_policies_of(policies, "shop", GATEWAY_LABELS)
        assert {each.spec.action for each in found} == {Action.ALLOW}
        return any(evaluate(each, rule, seen) for each in found for rule in each.spec.rules)

    assert not authorization_policies_of(policies, "edge", GATEWAY_LABELS)
    assert is_allowed("www.example.com", "/admin")
    assert is_allowed("api.example.com", "/public")
    assert not is_allowed("api.example.com", "/admin")
