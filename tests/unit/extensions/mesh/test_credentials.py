"""Tests of lint warnings from gateway reports, and of credential resolution."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvstore.extensions.mesh.gateway_reports import REPORT_KEY, GatewayReport
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import ServiceView, Workload
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.names import ServiceName
from tests.support.mesh.gateway_api import admission, document


def parsed(*resources: dict[str, Any]) -> list[AnyResource]:
    reading = read("\n---\n".join(map(json.dumps, resources)), "a.yaml", Scope("shop"))
    assert not reading.errors
    return list(reading.resources)


def gateway(namespace: str) -> dict[str, Any]:
    listener = {"name": "a", "port": 443, "protocol": "HTTPS", "hostname": f"{namespace}.test"}
    listeners = [listener | {"tls": {"certificateRefs": [{"name": "web"}]}}]
    return document("Gateway", "edge", namespace, gatewayClassName="any", listeners=listeners)


def inventory(*directories: str) -> dict[str, str]:
    return {REPORT_KEY: GatewayReport(dict.fromkeys(directories, ""), is_complete=True).encode()}


MISSING = "gateway one cannot use the certificate {}/web: not found"


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        (inventory("shop/web", "bank/web"), []),
        (inventory("shop/web", "web"), [MISSING.format("bank")]),
        (inventory("web"), [MISSING.format("bank"), MISSING.format("shop")]),
        ({}, []),  # an older gateway
        (inventory("shop/web"), [MISSING.format("bank")]),
        ({REPORT_KEY: '{"certificates": [1]}'}, []),
    ],
)
def test_lint_reports_missing_credentials(metadata: dict[str, str], expected: list[str]) -> None:
    instance = Workload("one", {"istio": "ingressgateway", "credentials": "true", **metadata}, {})
    services = [ServiceView(ServiceName("default", "gateway"), (instance,))]
    grant = admission("default", "shop", "bank")
    warnings = check(parsed(gateway("shop"), gateway("bank"), grant), services)
    assert [each.text.partition(";")[0] for each in warnings] == expected


@pytest.mark.parametrize(
    ("directory", "is_reported"), [("/keys/shop/a", False), ("/keys/bank/a", True), ("/a", True)]
)
def test_lint_reports_keys_that_sidecars_cannot_use(directory: str, is_reported: bool) -> None:
    tls = {"mode": "MUTUAL", "clientCertificate": f"{directory}/c", "privateKey": f"{directory}/k"}
    rule = document("DestinationRule", "a", host="payment", trafficPolicy={"tls": tls})
    warnings = check(parsed(rule | {"apiVersion": "networking.istio.io/v1"}), [])
    assert any("shop/NAME/ under --credentials" in each.text for each in warnings) is is_reported


@pytest.mark.parametrize(
    ("reference", "is_granted", "directories"),
    [
        ({}, False, ("shop/ca", "ca-cacert", "ca")),
        ({"namespace": "bank"}, False, ("ca-cacert", "ca")),
        ({"namespace": "bank"}, True, ("bank/ca", "ca-cacert", "ca")),
        ({"kind": "Wallet"}, False, None),
    ],
)
def test_a_backend_policy_needs_a_grant_for_the_ca_of_another_namespace(
    reference: dict[str, str], is_granted: bool, directories: tuple[str, ...] | None
) -> None:
    policy = document(
        "BackendTLSPolicy",
        "a",
        targetRefs=[{"group": "", "kind": "Service", "name": "payment"}],
        validation={"hostname": "a.test", "caCertificateRefs": [{"name": "ca", **reference}]},
    )
    grantee = {
        "group": "gateway.networking.k8s.io",
        "kind": "BackendTLSPolicy",
        "namespace": "shop",
    }
    spec = {"from": [grantee], "to": [{"group": "", "kind": "ConfigMap", "name": "ca"}]}
    grants = [document("ReferenceGrant", "a", "bank", **spec)] if is_granted else []
    (by_port,) = Policies(parsed(policy, *grants)).gateway_api.encryption.values()
    tls = by_port[""].spec.tls
    assert tls.ca_credential
    assert (None if tls.is_unresolved else tls.ca_credential.directories("default")) == directories
