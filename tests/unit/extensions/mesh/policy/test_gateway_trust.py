"""Tests which backends a gateway calls for the namespace `shop`, which it may not trust."""

from __future__ import annotations

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster

from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain import explain
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Host, Scope
from kvstore.extensions.mesh.policy.gateway_trust import may_be_local, trust_labels
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import is_forbidden_host
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS, TLS_MODE
from kvstore.extensions.mesh.resources.model import Kind
from kvstore.model.instances import Instance
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import services
from tests.unit.extensions.mesh.builders import document

WEB = "web.shop.svc.cluster.local"
PORTS = "ports: [{number: 80, name: http}]"


def built(kind, instances=(), resources=(), *, host=WEB, **gateway):
    """Returns the cluster or the endpoints of a host."""
    return result(kind, f"outbound|80||{host}", instances, resources, **gateway).resource.body


def result(kind, name, instances, resources, *, own="edge", others=(), identity="/id"):
    """Builds a resource of a gateway in the namespace `own` that also trusts `others`."""
    translation = Translation(Policies(resources), services(*instances))
    fields = {"metadata": trust_labels(own, others), "identity": identity}
    node = {"kvstore": gateway_metadata("0.0.0.0:80") | fields}
    client = translation.sharing(kind, name, client_of_node(f"{own}/gateway/1", node))
    return translation.build(kind, name, client)


def instance(address, **metadata):
    return Instance("shop", "web", address, address, {"http": 80}, metadata=metadata)


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "::1%lo"),
        *("169.254.169.254", "fe80::1", "fd00:ec2::254", "127.1", "localhost", "example.com"),
    ],
)
def test_hosts_that_may_be_local(host):
    assert may_be_local(host)


@pytest.mark.parametrize("host", ["10.0.0.1", "192.0.2.1", "2001:db8::1", "::ffff:10.0.0.1"])
def test_hosts_on_the_network(host):
    assert not may_be_local(host)


@pytest.mark.parametrize(
    ("gateway", "is_called"),
    [
        ({}, False),
        ({"others": ["pay"]}, False),
        ({"others": ["shop"]}, True),
        ({"own": "shop"}, True),
    ],
)
def test_local_instances_need_trust(gateway, is_called):
    instances = [instance("127.0.0.1"), instance("10.0.0.1")]
    endpoints = built(ResourceType.ENDPOINTS, instances, **gateway)
    assert b"10.0.0.1" in endpoints
    assert (b"127.0.0.1" in endpoints) is is_called


@pytest.mark.parametrize(
    ("kind", "spec"),
    [
        ("we", "address: 127.0.0.1\nlabels: {app: web}"),
        ("se", f"hosts: [{WEB}]\n{PORTS}\nresolution: STATIC\nendpoints: [{{address: 127.0.0.1}}]"),
    ],
)
def test_configured_endpoints_need_trust(kind, spec):
    resources = [document(kind, spec)]
    assert b"127.0.0.1" not in built(ResourceType.ENDPOINTS, (), resources)
    assert b"127.0.0.1" in built(ResourceType.ENDPOINTS, (), resources, others=["shop"])


def test_a_request_cannot_choose_the_host_name():
    host = "*.shop.svc.cluster.local"
    resources = [document("se", f"hosts: ['{host}']\n{PORTS}\nresolution: DYNAMIC_DNS")]
    for others, is_dynamic in (((), False), (("shop",), True)):
        cluster = built(ResourceType.CLUSTER, (), resources, host=host, others=others)
        assert (b"dynamic_forward_proxy" in cluster) is is_dynamic


@pytest.mark.parametrize("mode", ["DISABLE", "SIMPLE", "ISTIO_MUTUAL"])
def test_local_sidecars_get_mutual_tls_under_every_rule(mode):
    rule = document("dr", f"host: {WEB}\ntrafficPolicy: {{tls: {{mode: {mode}}}}}")
    instances = [instance("127.0.0.1", **dict([TLS_MODE]))]
    cluster = Cluster.FromString(built(ResourceType.CLUSTER, instances, [rule]))
    first = cluster.transport_socket_matches[0]
    assert dict(first.match) == {"local": "true"}
    assert b"spiffe://cluster.local/ns/shop/sa/web" in first.transport_socket.SerializeToString()
    assert b"\x05local" in built(ResourceType.ENDPOINTS, instances, [rule])
    assert b"127.0.0.1" not in built(ResourceType.ENDPOINTS, instances, [rule], identity="")


@pytest.mark.parametrize(
    ("author", "host", "declared_in", "is_forbidden"),
    [
        ("shop", "api.example.com", "", True),
        ("shop", "api.example.com", "shop", True),
        ("shop", "api.example.com", "edge", False),
        ("shop", "api.example.com", "istio-system", False),
        ("shop", "127.0.0.1", "", True),
        ("shop", "192.0.2.1", "", False),
        ("edge", "api.example.com", "", False),
        ("istio-system", "api.example.com", "", False),
    ],
)
def test_routes_to_external_hosts(author, host, declared_in, is_forbidden):
    spec = f"hosts: [{host}]\n{PORTS}\nresolution: DNS"
    policies = Policies([document("se", spec, namespace=declared_in)] if declared_in else [])
    gateway = Caller("edge", trust_labels("edge", ()))
    kind = Kind.VIRTUAL_SERVICE
    assert is_forbidden_host(policies, kind, [author], Host(host), 80, gateway) is is_forbidden


@pytest.mark.parametrize(
    ("host", "port", "is_forbidden"),
    [
        ("api.example.com", 443, False),
        ("api.example.com", 2379, True),
        ("*.example.com", 80, True),
    ],
)
def test_a_route_stays_within_what_an_entry_declares(host, port, is_forbidden):
    ports = "ports: [{number: 80, name: http}, {number: 443, name: tls}]"
    spec = f"hosts: ['*.example.com']\n{ports}\nresolution: DYNAMIC_DNS"
    policies = Policies([document("se", spec, namespace="edge")])
    gateway, kind = Caller("edge", trust_labels("edge", ())), Kind.HTTP_ROUTE
    assert is_forbidden_host(policies, kind, ["shop"], Host(host), port, gateway) is is_forbidden


@pytest.mark.parametrize("field", ["route: [{destination: %s}]", "mirror: %s"])
@pytest.mark.parametrize("host", ["127.0.0.1", "local.example.com", "admin.edge"])
def test_mesh_routes_under_a_built_in_name_need_trust(field, host):
    fields = field % f"{{host: {host}, port: {{number: 2379}}}}"
    if field.startswith("mirror"):
        fields += ", route: [{destination: {host: web}}]"
    resources = [document("vs", f"hosts: [web]\nhttp: [{{{fields}}}]")]
    for others, is_called in (((), False), (("shop",), True)):
        instances = [instance("10.0.0.1")]
        table = result(ResourceType.ROUTES, "edge|80", instances, resources, others=others)
        assert (f"|2379||{host}".encode() in table.resource.body) is is_called


UDP_ROUTE = """
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: udp, namespace: edge}
spec:
  gatewayClassName: istio
  listeners: [{name: udp, port: 5353, protocol: UDP, allowedRoutes: {namespaces: {from: All}}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: udp, namespace: shop}
spec:
  parentRefs: [{name: udp, namespace: edge}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
"""


@pytest.mark.parametrize("address", ["127.0.0.1", "localhost"])
def test_datagrams_reach_no_local_instance_even_with_an_identity(address):
    resources = read(UDP_ROUTE, "udp.yaml", Scope("shop")).resources
    instances = [instance(each, **dict([TLS_MODE])) for each in (address, "10.0.0.1")]
    for others, is_called in (((), False), (("shop",), True)):
        found = result(ResourceType.LISTENER, "edge|udp|5353", instances, resources, others=others)
        while found.refers_to:  # to the cluster, and from there to its endpoints
            ((kind, name),) = found.refers_to
            found = result(kind, name, instances, resources, others=others)
        assert b"10.0.0.1" in found.resource.body
        assert (address.encode() in found.resource.body) is is_called


@pytest.mark.parametrize(("others", "is_listed"), [((), False), (("shop",), True)])
def test_explain_lists_a_route_to_an_external_host_only_if_it_works(others, is_listed):
    server = "{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*/www.example.com']}"
    route = "http: [{route: [{destination: {host: api.example.com}}]}]"
    resources = [
        document("gw", f"servers: [{server}]", "web", "edge"),
        document("vs", f"hosts: [www.example.com]\ngateways: [edge/web]\n{route}"),
    ]
    labels = {**GATEWAY_LABELS, **trust_labels("edge", others)}
    gateway = Instance("edge", "gateway", "1", "10.0.0.9", {"http": 80}, metadata=labels)
    push = PushContext(Policies(resources), services(gateway))
    findings = explain(push, "www.example.com", "shop").findings
    assert any("to api.example.com" in each.text for each in findings) is is_listed
