"""Tests that a gateway process dedicated to one Gateway gets no configuration of the others."""

from __future__ import annotations

import pytest
import yaml

from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.gateway_selection import DEDICATED_LABEL, why_unserved
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import authorization_policies_of, selected
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from tests.support.mesh.gateway_api import document, gateway, listener

ISTIO = """
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: public}
spec:
  servers: [{port: {number: 81, name: http, protocol: HTTP}, hosts: ["*"]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: everyone}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: public}]
  rules: [{}]
---
"""


@pytest.fixture(scope="module")
def policies() -> Policies:
    resources = [
        gateway(name="public", allowedListeners={"namespaces": {"from": "Same"}}),
        document(
            "ListenerSet", "more", parentRef={"name": "public"}, listeners=[listener(port=82)]
        ),
        gateway(name="internal"),
    ]
    reading = read(ISTIO + yaml.dump_all(resources), "f.yaml", Scope("shop"))
    assert not reading.errors
    return Policies(reading.resources)


def dedicated(name: str) -> dict[str, str]:
    return {**GATEWAY_LABELS, DEDICATED_LABEL: name}


@pytest.mark.parametrize(
    ("labels", "served"),
    [
        (GATEWAY_LABELS, {"public", "public/http", "public/shop/more/http", "internal/http"}),
        (dedicated("shop/public"), {"public/http", "public/shop/more/http"}),
        (dedicated("shop/internal"), {"internal/http"}),
        (dedicated("other/internal"), set()),
    ],
)
def test_listeners_of_a_process(
    policies: Policies, labels: dict[str, str], served: set[str]
) -> None:
    assert {each.name.name for each in selected(policies, Caller("shop", labels))} == served


def test_a_policy_of_another_gateway_on_the_same_port_allows_nothing(policies: Policies) -> None:
    assert authorization_policies_of(policies, "shop", dedicated("shop/public"))
    assert not authorization_policies_of(policies, "shop", dedicated("shop/internal"))


def test_lint_reports_a_gateway_that_no_process_serves(policies: Policies) -> None:
    running = [Caller("shop", dedicated("shop/public"))]
    reasons = {each.name.name: why_unserved(each, running) for each in policies.gateways}
    assert reasons["public/http"] == ""
    assert "serve only other Gateways (--gateway)" in reasons["internal/http"]
