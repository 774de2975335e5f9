"""Tests that a gateway without a certificate does not call sidecars in plaintext."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Instance
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import IN_MESH, services, sidecar
from tests.unit.extensions.mesh.builders import document

PAYMENT = "outbound|80||payment.shop.svc.cluster.local"
PLAIN, SIDECAR = "10.0.0.1", "10.0.0.2"
GATEWAY = client_of_node("shop/gateway/1", {"kvstore": gateway_metadata("0.0.0.0:8080")})
SERVICES = services(
    Instance("shop", "payment", "plain", PLAIN, {"http": 80}),
    Instance("shop", "payment", "meshed", SIDECAR, {"http": 80}, metadata=IN_MESH),
    Instance("shop", "gateway", "edge-1", "10.0.0.3", {"http": 8080}, metadata=GATEWAY_LABELS),
)
PERMISSIVE = document("pa", "mtls: {mode: PERMISSIVE}")


def addresses(client: XdsClient, *resources: AnyResource) -> set[str]:
    """Returns the endpoints as the cache builds them, for all clients that share them."""
    translation = Translation(Policies(resources), SERVICES)
    shared = translation.sharing(ResourceType.ENDPOINTS, PAYMENT, client)
    found = translation.build(ResourceType.ENDPOINTS, PAYMENT, shared).resource
    assert found is not None
    groups = ClusterLoadAssignment.FromString(found.body).endpoints
    return {
        each.endpoint.address.socket_address.address
        for group in groups
        for each in group.lb_endpoints
    }


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ([], {PLAIN}),
        ([document("pa", "mtls: {mode: STRICT}")], {PLAIN}),
        ([replace(PERMISSIVE, name=PERMISSIVE.name._replace(namespace="blog"))], {PLAIN}),
        ([PERMISSIVE], {PLAIN, SIDECAR}),
        ([document("pa", "mtls: {mode: DISABLE}")], {PLAIN, SIDECAR}),
        (
            [document("dr", "host: payment\ntrafficPolicy: {tls: {mode: DISABLE}}")],
            {PLAIN, SIDECAR},
        ),
    ],
    ids=["default", "strict", "other-namespace", "permissive", "disabled", "rule"],
)
def test_plaintext_to_a_sidecar_needs_a_policy(
    resources: list[AnyResource], expected: set[str]
) -> None:
    assert addresses(GATEWAY, *resources) == expected


def test_other_clients_get_all_endpoints() -> None:
    for client in (replace(GATEWAY, identity="/identity"), replace(sidecar(), identity="")):
        assert addresses(client) == {PLAIN, SIDECAR}


@pytest.mark.parametrize(("caller", "topic"), [("", "gateways"), ("gateway", "encryption")])
def test_explain_names_the_remedy(caller: str, topic: str) -> None:
    def failures(*resources: AnyResource) -> list[str]:
        found = explain(PushContext(Policies(resources), SERVICES), "payment", "shop", caller)
        return [it.text for it in found.findings if it.topic == topic and not it.passes]

    (text,) = failures()
    assert "certificate" in text
    assert "PERMISSIVE" in text
    assert failures(PERMISSIVE) == []
