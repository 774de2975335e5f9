"""Tests that a shared gateway presents a namespace's client certificate only for its routes."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from google.protobuf.json_format import MessageToJson

from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Instance
from tests.support.mesh import gateway_api
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import services
from tests.unit.extensions.mesh.builders import document, grant

NODE = gateway_metadata("0.0.0.0:8080", publish=[])
GATEWAY = replace(client_of_node("edge/gateway/1", {"kvstore": NODE}), secrets="credentials")
SERVICES = services(
    Instance("shop", "vault", "1", "10.0.0.1", {"http": 8080}),
    Instance("edge", "gateway", "1", "10.0.0.2", {"http": 8080}, metadata=GATEWAY_LABELS),
)
TLS = "tls: {mode: MUTUAL, credentialName: client}"
RULE = document("dr", f"host: vault\ntrafficPolicy: {{{TLS}}}")
TO = "route: [{destination: {host: vault.shop}}]"
ROUTES = {
    "http": ("protocol: HTTP}", f"http: [{{{TO}}}]"),
    "mirror": (
        "protocol: HTTP}",
        "http: [{route: [{destination: {host: other}}], mirror: {host: vault.shop}}]",
    ),
    "weighted": (
        "protocol: HTTP}",
        (
            "http: [{route: [{destination: {host: other}, weight: 1}, "
            "{destination: {host: vault.shop}, weight: 1}]}]"
        ),
    ),
    "tcp": ("protocol: TCP}", f"tcp: [{{{TO}}}]"),
    "tls": (
        "protocol: TLS}, tls: {mode: PASSTHROUGH}",
        f"tls: [{{match: [{{sniHosts: [a.b.c]}}], {TO}}}]",
    ),
}


def routed(namespace: str, server: str, routes: str) -> list[AnyResource]:
    servers = f"servers: [{{hosts: ['*/*'], port: {{number: 9000, name: a, {server}}}]"
    routing = f"hosts: [a.b.c]\ngateways: [edge/web]\n{routes}"
    return [
        document("gw", servers, "web", "edge"),
        document("vs", routing, namespace=namespace),
        *(grant("shop", "vs", each, "vault") for each in ("blog", "wiki")),
    ]


def presents_certificate(*resources: AnyResource) -> list[bool]:
    """Returns whether the certificate is in each cluster of `vault` that port 9000 sends to."""
    translation = Translation(Policies(resources), SERVICES)

    def built(kind: ResourceType, name: str) -> bytes:
        found = translation.build(kind, name, translation.sharing(kind, name, GATEWAY)).resource
        assert found is not None
        return found.body

    listener = Listener.FromString(built(ResourceType.LISTENER, "edge|9000"))
    table = RouteConfiguration.FromString(built(ResourceType.ROUTES, "edge|9000"))
    text = MessageToJson(listener) + MessageToJson(table)
    names = dict.fromkeys(re.findall(r'"((?:outbound|grpc)\|[^"]*vault[^"]*)"', text))
    clusters = [Cluster.FromString(built(ResourceType.CLUSTER, name)) for name in names]
    for each in clusters:
        # A cluster without the certificate must not fall back to anything else.
        assert (b"client-certificate" in each.SerializeToString()) is (each.type == Cluster.EDS)
    return [each.type == Cluster.EDS for each in clusters]


@pytest.mark.parametrize("kind", ROUTES)
@pytest.mark.parametrize("namespace", ["shop", "edge", "istio-system", "blog"])
def test_only_the_owner_and_the_operators_use_a_certificate(namespace: str, kind: str) -> None:
    found = presents_certificate(RULE, *routed(namespace, *ROUTES[kind]))
    assert set(found) == {namespace != "blog"}


def test_a_rule_shares_its_certificate_with_the_namespaces_that_it_names() -> None:
    rule = document("dr", f"host: vault\nexportTo: [edge, blog]\ntrafficPolicy: {{{TLS}}}")
    assert set(presents_certificate(rule, *routed("blog", *ROUTES["http"]))) == {True}
    assert set(presents_certificate(rule, *routed("wiki", *ROUTES["http"]))) == {False}


@pytest.mark.parametrize("namespace", ["shop", "blog"])
def test_an_operators_certificate_is_for_the_namespace_of_the_service(namespace: str) -> None:
    rule = document("dr", f"host: vault.shop\ntrafficPolicy: {{{TLS}}}", namespace="edge")
    found = presents_certificate(rule, *routed(namespace, *ROUTES["http"]))
    assert set(found) == {namespace == "shop"}


@pytest.mark.parametrize(
    ("root", "delegate", "expected"),
    [("edge", "shop", True), ("edge", "blog", False), ("blog", "shop", False)],
)
def test_both_namespaces_of_a_delegated_route_need_the_right(
    root: str, delegate: str, expected: bool
) -> None:
    inner = document("vs", f"http: [{{{TO}}}]", "inner", delegate)
    routes = f"http: [{{delegate: {{name: inner, namespace: {delegate}}}}}]"
    found = presents_certificate(RULE, inner, *routed(root, "protocol: HTTP}", routes))
    assert set(found) == {expected}


def test_merged_http_routes_keep_their_own_namespaces() -> None:
    anyone = {"namespaces": {"from": "All"}}
    listeners = [{"name": "a", "port": 9000, "protocol": "HTTP", "allowedRoutes": anyone}]
    grantee = {"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "blog"}
    grant = {"from": [grantee], "to": [{"group": "", "kind": "Service"}]}
    documents = [
        gateway_api.document("Gateway", "web", "edge", gatewayClassName="a", listeners=listeners),
        gateway_api.document("ReferenceGrant", "blog", "shop", **grant),
    ]
    for namespace, prefix in (("shop", "/longer"), ("blog", "/blog")):
        rule = {
            "matches": [{"path": {"type": "Exact", "value": prefix}}],
            "backendRefs": [{"name": "vault", "namespace": "shop", "port": 8080}],
        }
        parents = [{"name": "web", "namespace": "edge"}]
        documents.append(
            gateway_api.document("HTTPRoute", "a", namespace, parentRefs=parents, rules=[rule])
        )
    found = read("\n---\n".join(map(json.dumps, documents)), "f", Scope("shop"))
    assert not found.errors
    resources = [replace(each, created=at) for at, each in enumerate(found.resources)]
    assert presents_certificate(RULE, *resources) == [True, True, False, False]


@pytest.mark.parametrize("namespace", ["shop", "blog"])
def test_explain_names_the_remedy(namespace: str) -> None:
    push = PushContext(Policies([RULE, *routed(namespace, *ROUTES["http"])]), SERVICES)
    texts = [each.text for each in explain(push, "vault", "shop").findings]
    assert any("routes in blog" in it and "exportTo" in it for it in texts) is (namespace == "blog")
