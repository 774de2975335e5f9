"""`mesh explain` with a concrete request. tests/compat/mesh/test_generated_policies.py checks the
verdicts against Envoy; these tests cover the options and the cases that it does not generate."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.explain import explain
from kvstore.extensions.mesh.explain.request import Request
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError
from tests.support.in_process.member_thread import MemberThread, member_thread
from tests.support.mesh.samples import services
from tests.unit.extensions.mesh.builders import document

POLICIES = """
apiVersion: install.istio.io/v1alpha1
kind: IstioOperator
spec:
  meshConfig:
    extensionProviders:
    - {name: opa, envoyExtAuthzGrpc: {service: opa.default.svc.cluster.local, port: 8080}}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: login}
spec: {jwtRules: [{issuer: login, jwksUri: "https://login.example.com/keys"}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: ask}
spec: {action: CUSTOM, provider: {name: opa}, rules: [{to: [{operation: {methods: [DELETE]}}]}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: allow}
spec:
  rules:
  - from: [{source: {serviceAccounts: [order]}}]
    to: [{operation: {paths: [/orders*]}}]
  - when: [{key: "request.auth.claims[groups]", values: [admin]}]
  - from: [{source: {ipBlocks: [10.0.0.0/8]}}]
    to: [{operation: {paths: [/metrics], hosts: [payment]}}]
  - when: [{key: "request.headers[x-env]", values: ["a,b"]}]
"""


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("member")) as found:
        for each in ("payment-1", "order-1", "opa-1", "mixed-1"):
            found.register(each, identity=True)
        found.register("mixed-2")
        assert found.type("mesh apply -f -", POLICIES).exit_code == 0
        yield found


def verdicts(member: MemberThread, arguments: str) -> list[dict[str, Any]]:
    result = member.type(f"mesh explain {arguments} -w json")
    assert result.exit_code == 0, result.output
    return list(json.loads(result.stdout)["verdicts"])


@pytest.mark.parametrize(
    ("arguments", "outcome", "status", "providers"),
    [
        ("payment --caller order --path /orders/1", "allowed", 0, []),
        ("payment --caller order --path /orders/../admin", "not_allowed", 403, []),
        ("payment --caller order --path /orders --plaintext", "not_allowed", 403, []),
        ("payment --path /orders --principal cluster.local/ns/default/sa/order", "allowed", 0, []),
        ("payment --path /orders --principal other.org/ns/default/sa/order", "closed", 0, []),
        ("payment --path /orders", "unknown", 0, []),
        ("payment --caller order --path /orders -X DELETE", "allowed", 0, ["opa"]),
        ("opa --caller order --path /orders -X DELETE", "allowed", 0, []),
        ("""payment --claim iss=login --claim 'groups=["dev", "admin"]'""", "allowed", 0, []),
        ("payment --claim iss=login --claim groups=dev", "not_allowed", 403, []),
        ("payment --claim iss=other --claim groups=admin", "invalid_token", 401, []),
        ("payment --claim iss=login --claim groups=admin --claim exp=1", "invalid_token", 401, []),
        ("payment -H 'Authorization: Bearer a.b.c'", "invalid_token", 401, []),
        ("payment -H 'X-Env: a' -H 'x-env: b'", "allowed", 0, []),
        ("payment --path /metrics", "unknown", 0, []),
        ("payment --path /metrics --source-ip 10.1.2.3", "allowed", 0, []),
        ("payment --path /metrics --source-ip 10.1.2.3 --host other", "not_allowed", 403, []),
        ("payment --path /metrics --source-ip 10.1.2.3 -H 'Host: other'", "not_allowed", 403, []),
    ],
)
def test_options_describe_the_request(
    member: MemberThread, arguments: str, outcome: str, status: int, providers: list[str]
) -> None:
    (found,) = verdicts(member, arguments)
    assert (found["outcome"], found["status"], found["providers"]) == (outcome, status, providers)


def test_the_verdict_is_a_line_of_the_explanation(member: MemberThread) -> None:
    assert verdicts(member, "payment") == []
    output = member.type("mesh explain payment --path /metrics -X DELETE").stdout
    assert "undecided unless rejected by opa: " in output
    assert "depends on source.ip" in output
    output = member.type("mesh explain mixed --caller order --path /admin").stdout
    assert (
        "mixed-1: rejected (403): it matches no rule of AuthorizationPolicy default/allow" in output
    )
    assert "mixed-2: allowed: the instance has no sidecar, so no policy is enforced" in output


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--path admin", "must start with a slash"),
        ("--source-ip 10.0.0.0/8", "invalid source IP"),
        ("--principal order", "invalid principal"),
        ("--principal a/ns/b/sa/c --plaintext", "mutually exclusive"),
        ("-H x-user", "write 'NAME: VALUE'"),
        ("--claim sub", "write NAME=VALUE"),
        ("--claim sub=alice", "add --claim iss=ISSUER"),
        ("--claim iss=a --claim iss=b", "given twice"),
        ("--claim iss=a --claim groups=[a", "invalid JSON"),
    ],
)
def test_invalid_options(member: MemberThread, arguments: str, error: str) -> None:
    result = member.type(f"mesh explain payment {arguments}")
    assert result.exit_code != 0
    assert error in result.output


def test_a_request_has_a_size_limit() -> None:
    with pytest.raises(ValidationError, match="request is too large"):
        Request(headers={"x-large": "x" * 70_000})


@pytest.mark.parametrize(
    ("port", "sni", "principal", "outcome"),
    [
        (443, "mutual.example.com", "", "closed"),
        (443, "mutual.example.com", "a/ns/b/sa/c", "allowed"),
        (8443, "mutual.example.com", "a/ns/b/sa/other", "not_allowed"),
        (443, "simple.example.com", "a/ns/b/sa/c", "not_allowed"),
        (444, "simple.example.com", "", "closed"),
    ],
)
def test_a_gateway_reads_client_certificates_only_with_mutual_tls(
    port: int, sni: str, principal: str, outcome: str
) -> None:
    servers = "".join(
        f"\n- port: {{number: 443, name: {mode.lower()}, protocol: HTTPS}}"
        f"\n  hosts: [{mode.lower()}.example.com]\n  tls: {{mode: {mode}, credentialName: a}}"
        for mode in ("SIMPLE", "MUTUAL")
    )
    policies = Policies(
        [
            document("gw", f"selector: {{istio: ingressgateway}}\nservers:{servers}"),
            document("ap", "rules: [{from: [{source: {principals: [a/ns/b/sa/c]}}]}]"),
        ]
    )
    labels = {"istio": "ingressgateway"}
    gateway = Instance("shop", "gateway", "1", "10.0.0.1", {"https": 8443}, metadata=labels)
    request = Request(host=sni, sni=sni, principal=principal)
    found = explain(
        PushContext(policies, services(gateway)), f"gateway:{port}", "shop", request=request
    )
    assert [each.outcome for each in found.verdicts] == [outcome]
