"""Tests of the endpoints that ServiceEntries and WorkloadEntries add."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.extensions.clusters.dynamic_forward_proxy.v3.cluster_pb2 import ClusterConfig

from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain.explanation import explain
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import service_view
from kvstore.extensions.mesh.resources.model import AnyResource
from tests.support.mesh.samples import IN_MESH, SHOP, instance, proxyless_client, services, sidecar
from tests.unit.extensions.mesh.builders import document, reading

DETAILS = "details.bookinfo.com"
"""The host of the examples on Istio's page about WorkloadEntries."""
ENTRY = f"""\
hosts: [{DETAILS}]
location: MESH_INTERNAL
ports: [{{number: 80, name: http, protocol: HTTP, targetPort: 8080}}]
resolution: STATIC
workloadSelector: {{labels: {{app: details}}}}
"""
VM_1 = "{serviceAccount: details, address: 2.2.2.2, labels: {app: details, instance-id: vm1}}"
VM_2 = "{serviceAccount: details, address: 3.3.3.3, labels: {app: details, instance-id: vm2}}"


def entry(spec: str, name: str = "vm", **more: Any) -> AnyResource:
    return document("we", spec, name, **more)


def endpoint_addresses(
    host: str, port: int, *documents: AnyResource, of: Any = SHOP, client: XdsClient | None = None
) -> set[str]:
    """Returns a host's endpoint addresses. The suffix `s` marks mutual TLS."""
    translation = Translation(Policies(documents), of)
    name, requester = f"outbound|{port}||{host}", client or sidecar()
    found = translation.build(ResourceType.CLUSTER, name, requester).resource
    assert found is not None
    cluster = Cluster.FromString(found.body)
    assignment = cluster.load_assignment
    if cluster.type == Cluster.EDS:
        answer = translation.build(ResourceType.ENDPOINTS, name, requester).resource
        assert answer is not None
        assignment = ClusterLoadAssignment.FromString(answer.body)
    return {
        (each.endpoint.address.pipe.path or f"{at.address}:{at.port_value}")
        + "s" * bool(each.metadata.filter_metadata and cluster.transport_socket_matches)
        for group in assignment.endpoints
        for each in group.lb_endpoints
        for at in (each.endpoint.address.socket_address,)
    }


def test_istio_workload_entry_examples() -> None:
    resources = document("se", ENTRY), entry(VM_1, "vm1"), entry(VM_2, "vm2")
    assert endpoint_addresses(DETAILS, 80, *resources) == {"2.2.2.2:8080s", "3.3.3.3:8080s"}
    # During a migration, a deployment with the same labels shares the traffic.
    moved = services(instance("details", 1, "eu/a"))
    assert endpoint_addresses(DETAILS, 80, *resources, of=moved) == {
        "2.2.2.2:8080s",
        "3.3.3.3:8080s",
        next(iter(moved.values())).all[0].address + ":8080s",
    }
    by_name = (
        document("se", ENTRY.replace("STATIC", "DNS")),
        entry("{address: vm1.vpc01.corp.net, labels: {app: details}}"),
    )
    assert endpoint_addresses(DETAILS, 80, *by_name) == {"vm1.vpc01.corp.net:8080"}
    one = document("se", ENTRY.replace("STATIC", "DNS_ROUND_ROBIN")), by_name[1]
    assert endpoint_addresses(DETAILS, 80, *one) == {"vm1.vpc01.corp.net:8080"}
    elsewhere = document("se", ENTRY), entry(VM_1, "vm1", namespace="cart")
    assert endpoint_addresses(DETAILS, 80, *elsewhere) == set()


@pytest.mark.parametrize(
    ("own", "port"),
    [("", 8080), ("ports: {http: 7070}", 7070), ("ports: {other: 7070}", 8080)],
)
def test_endpoint_port_overrides_service_port(own: str, port: int) -> None:
    vm = entry(f"address: 2.2.2.2\nlabels: {{app: details}}\n{own}")
    assert endpoint_addresses(DETAILS, 80, document("se", ENTRY), vm) == {f"2.2.2.2:{port}"}
    service = document("svc", "ports: [{port: 80, name: http, targetPort: 8080}]", "details")
    assert endpoint_addresses("details.shop.svc.cluster.local", 80, service, vm) == {
        f"2.2.2.2:{port}"
    }


@pytest.mark.parametrize(
    ("called", "own", "port"),
    [
        (8080, "", 8080),
        (8080, "ports: {main: 81}", 81),
        (8080, "ports: {http: 81}", 81),  # the first port is the main port, as for an instance
        (9090, "ports: {http: 81}", 9090),
        (9090, "ports: {main: 81, admin: 82}", 82),
    ],
)
def test_app_label_adds_entry_to_registered_service(called: int, own: str, port: int) -> None:
    of = services(instance("payment", 1, "eu/a", ports={"main": 8080, "admin": 9090}))
    vm = entry(f"address: 2.2.2.2\nlabels: {{app: payment, version: v9}}\n{own}")
    found = endpoint_addresses("payment.shop.svc.cluster.local", called, vm, of=of)
    assert f"2.2.2.2:{port}" in found and len(found) == 2


def test_service_backed_only_by_workload_entries() -> None:
    vm = entry("address: 2.2.2.2\nlabels: {app: mysql}\nports: {mysql: 3306}")
    host = "mysql.shop.svc.cluster.local"
    for called in (3306, 80):
        assert endpoint_addresses(host, called, vm) == {"2.2.2.2:3306"}
    found = Translation(Policies([vm]), SHOP).build(
        ResourceType.CLUSTER, f"outbound|3306||{host}", sidecar()
    )
    assert found.resource and found.sources == (vm,)
    assert not Cluster.FromString(found.resource.body).typed_extension_protocol_options  # TCP


def test_registered_address_is_not_duplicated() -> None:
    (payment, *_) = SHOP.values()
    same = entry(f"address: {payment.all[0].address}\nlabels: {{app: payment}}")
    assert len(endpoint_addresses("payment.shop.svc.cluster.local", 8080, same)) == 4


@pytest.mark.parametrize(
    ("labels", "location", "documents", "is_mutual"),
    [
        ("", "MESH_INTERNAL", [], True),
        (", security.istio.io/tlsMode: disabled", "MESH_INTERNAL", [], False),
        ("", "MESH_EXTERNAL", [], False),
        ("", "MESH_INTERNAL", ["selector: {matchLabels: {app: details}}"], False),
        ("", "MESH_INTERNAL", ["selector: {matchLabels: {app: order}}"], True),
    ],
)
def test_a_service_account_means_mutual_tls(
    labels: str, location: str, documents: list[str], is_mutual: bool
) -> None:
    vm = entry(f"{{serviceAccount: legacy, address: 2.2.2.2, labels: {{app: details{labels}}}}}")
    resources = [document("pa", f"{spec}\nmtls: {{mode: DISABLE}}") for spec in documents]
    resources += [vm, document("se", ENTRY.replace("MESH_INTERNAL", location))]
    assert endpoint_addresses(DETAILS, 80, *resources) == {"2.2.2.2:8080" + "s" * is_mutual}
    found = Translation(Policies(resources), SHOP).build(
        ResourceType.CLUSTER, f"outbound|80||{DETAILS}", proxyless_client()
    )
    assert found.resource
    assert Cluster.FromString(found.resource.body).HasField("transport_socket") is is_mutual
    assert (b"spiffe://cluster.local/ns/shop/sa/legacy" in found.resource.body) is is_mutual


def test_egress_gateways_are_reached_in_plaintext() -> None:
    label = {**IN_MESH, "istio": "egressgateway"}
    of = services(
        instance("gateway", 1, "eu/a", metadata=label),
        instance("gateway", 2, "eu/a"),  # an application with this name
    )
    service = document("svc", "selector: {app: gateway}\nports: [{port: 80, name: http}]", "egress")
    found = endpoint_addresses("egress.shop.svc.cluster.local", 80, service, of=of)
    assert sorted(each[-1] for each in found) == ["0", "s"]


def test_unix_sockets_are_omitted_for_grpc_and_dns_clusters() -> None:
    file = entry('address: "unix:///run/details.sock"\nlabels: {app: details}', "file")
    vm = entry("address: 2.2.2.2\nlabels: {app: details}")
    name = entry("address: vm.example.com\nlabels: {app: details}", "name")
    resources = document("se", ENTRY), file
    assert endpoint_addresses(DETAILS, 80, *resources, vm) == {"/run/details.sock", "2.2.2.2:8080"}
    assert endpoint_addresses(DETAILS, 80, *resources, vm, client=proxyless_client()) == {
        "2.2.2.2:8080"
    }
    assert endpoint_addresses(DETAILS, 80, *resources, vm, name) == {
        "2.2.2.2:8080",
        "vm.example.com:8080",
    }


@pytest.mark.parametrize("resolution", ["NONE", "DYNAMIC_DNS"])
def test_wildcard_host_is_resolved_through_dns(resolution: str) -> None:
    text = "hosts: ['*.wild.com']\nresolution: %s\nports: [{number: 80, name: http}]"
    wide = document("se", text % resolution)
    assert endpoint_addresses("any.wild.com", 80, wide) == {"any.wild.com:80"}
    found = Translation(Policies([wide]), SHOP).build(
        ResourceType.CLUSTER, "outbound|80||*.wild.com", sidecar()
    )
    assert found.resource
    cluster = Cluster.FromString(found.resource.body)
    assert cluster.cluster_type.name == "envoy.clusters.dynamic_forward_proxy"
    config = ClusterConfig.FromString(cluster.cluster_type.typed_config.value)
    # Envoy would reject the cluster otherwise.
    assert cluster.typed_extension_protocol_options and config.allow_insecure_cluster_options


# ---- explain and lint ---------------------------------------------------------------------------


def test_explain_covers_configured_endpoints() -> None:
    resources = [document("se", ENTRY), entry(VM_1, "vm1")]
    resources.append(entry("address: 3.3.3.3\nlabels: {app: details}", "vm2"))
    resources.append(document("ap", "rules: [{from: [{source: {principals: ['*/sa/cart']}}]}]"))
    found = explain(PushContext(Policies(resources), SHOP), DETAILS, "shop", "order")
    assert found.route_summaries[0].destinations[0].instances == ("2.2.2.2", "3.3.3.3")
    actual = {(each.topic, each.passes): each.text for each in found.findings}
    assert actual["encryption", True] == "3.3.3.3: plaintext: the instance has no identity"
    assert "order.shop is denied (403)" in actual["access", False]
    assert actual["guards", False].startswith("policies are not enforced at 3.3.3.3")
    assert {str(each) for each in found.resources} >= {"WorkloadEntry shop/vm1"}
    empty = explain(PushContext(Policies(resources[:1]), SHOP), DETAILS, "shop", "order")
    assert [each.topic for each in empty.findings if not each.passes] == ["instances"]


REGISTERED = [service_view(name, each.instances(), {}) for name, each in SHOP.items()]


@pytest.mark.parametrize(
    ("documents", "expected"),
    [
        ([("we", VM_1)], "no ServiceEntry in shop selects its labels, and service details is not"),
        ([("we", "address: 2.2.2.2")], "entry is unused: no ServiceEntry in shop"),
        ([("se", ENTRY)], "matches no instance or WorkloadEntry in shop"),
        (
            [("se", ENTRY.replace("INTERNAL", "EXTERNAL")), ("we", VM_1)],
            "set location: MESH_INTERNAL",
        ),
        (
            [("se", ENTRY), ("we", "address: 2.2.2.2\nlabels: {app: details}\nports: {grpc: 1}")],
            "has a port grpc; available ports: http",
        ),
        ([("se", ENTRY), ("we", VM_1)], ""),
        ([("we", "address: 2.2.2.2\nlabels: {app: payment}\nports: {http: 1}")], ""),
        (
            [("se", ENTRY), ("we", VM_1), ("pa", "selector: {matchLabels: {instance-id: vm1}}")],
            "",
        ),
    ],
)
def test_lint_warnings(documents: list[tuple[str, str]], expected: str) -> None:
    resources = [document(kind, spec, f"d{at}") for at, (kind, spec) in enumerate(documents)]
    found = [each.text for each in check(resources, REGISTERED)]
    assert bool(found) is bool(expected), found
    assert any(expected in each for each in found) or not expected, found


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("labels: {app: a}\nnetwork: office", "address is required"),
        ('address: "*.example.com"', "*.example.com"),
        ('address: "unix:///a"\nports: {http: 80}', "a Unix socket cannot have ports"),
        ("address: 2.2.2.2\nports: {http: 0}", "0"),
    ],
)
def test_invalid_entries_are_rejected(spec: str, expected: str) -> None:
    found = reading("we", spec)
    assert any(expected in each.text for each in found.errors), found


def test_ignored_fields_produce_warnings() -> None:
    found = reading("we", "address: 2.2.2.2\nnetwork: office\nlocality: us/us-east-1/az-1/r11")
    assert not found.errors
    assert [each.field for each in found.problems] == ["spec.network", "spec.locality"]
