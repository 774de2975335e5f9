"""Tests of the names that a proxy verifies, and the keys that it presents, to a TLS server."""

from __future__ import annotations

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import UpstreamTlsContext

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import SHOP, sidecar
from tests.unit.extensions.mesh.builders import document

HOST = "api.example.com"
GATEWAY = client_of_node(
    "shop/gateway/1", {"kvstore": {**gateway_metadata("0.0.0.0:8080"), "secrets": "agent"}}
)


def cluster(
    tls: str, client: XdsClient, protocol: str = "http", namespace: str = "shop"
) -> Cluster:
    ports = f"ports: [{{number: 80, name: {protocol}, protocol: {protocol.upper()}}}]"
    resources = (
        document("se", f"hosts: [{HOST}]\nresolution: DNS\n{ports}"),
        document("dr", f"host: {HOST}\ntrafficPolicy: {{tls: {{{tls}}}}}", namespace=namespace),
    )
    translation = Translation(Policies(resources), SHOP)
    kind, name = ResourceType.CLUSTER, f"outbound|80||{HOST}"
    found = translation.build(kind, name, translation.sharing(kind, name, client)).resource
    assert found is not None
    return Cluster.FromString(found.body)


@pytest.mark.parametrize("client", [sidecar(), GATEWAY], ids=["sidecar", "gateway"])
@pytest.mark.parametrize("authority", ["", ", caCertificates: /ca.pem"])
@pytest.mark.parametrize(
    ("protocol", "tls", "names"),
    [
        ("http", "sni: a.test", ["a.test"]),
        ("grpc", "sni: a.test", ["a.test"]),
        ("http", "sni: a.test, subjectAltNames: [b.test]", ["b.test"]),
        ("tcp", "sni: a.test", ["a.test", HOST]),
        ("tcp", "sni: a.test, subjectAltNames: [b.test]", ["b.test"]),
    ],
)
def test_the_name_of_the_server_is_verified_with_sni(
    client: XdsClient, authority: str, protocol: str, tls: str, names: list[str]
) -> None:
    socket = cluster(f"mode: SIMPLE, {tls}{authority}", client, protocol).transport_socket
    common = UpstreamTlsContext.FromString(socket.typed_config.value).common_tls_context
    checks = common.combined_validation_context.default_validation_context
    if common.HasField("validation_context"):
        checks = common.validation_context
    assert [each.matcher.exact for each in checks.match_typed_subject_alt_names] == names


@pytest.mark.parametrize(
    ("namespace", "root", "key", "is_used"),
    [
        ("shop", "/keys", "/keys/shop/api/tls.key", True),
        ("shop", "/keys", "/keys/bank/api/tls.key", False),
        ("shop", "/keys", "/keys/shop/../tls.key", False),
        ("shop", "/keys", "/keys/shop/api/../../bank/api/tls.key", False),
        ("shop", "/keys", "/etc/agent.key", False),
        ("shop", "", "/keys/shop/api/tls.key", False),
        ("istio-system", "", "/etc/partner.key", True),
    ],
)
def test_a_sidecar_presents_only_the_keys_of_the_rules_namespace(
    namespace: str, root: str, key: str, is_used: bool
) -> None:
    tls = f"mode: MUTUAL, clientCertificate: /keys/shop/api/tls.crt, privateKey: {key}"
    found = cluster(tls, sidecar(key_directory=root), namespace=namespace)
    assert (key.encode() in found.SerializeToString()) is is_used
    assert found.HasField("cluster_type") is is_used, "it must not connect in plaintext"
