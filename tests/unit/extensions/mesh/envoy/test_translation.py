"""Tests of individual xDS resources: their content, dependencies and sharing."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_components_pb2 import FilterChain
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from envoy.extensions.filters.http.rbac.v3.rbac_pb2 import RBACPerRoute
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)

from kvstore.extensions.mesh.envoy.node_metadata import Address, Inbound, XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import BuildResult, ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.common_types import APP_PORTS_KEY, TLS_MODE
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Status
from kvstore.model.names import ServiceName, ValidationError
from tests.support.mesh.samples import IN_MESH, SHOP, instance, proxyless_client, services, sidecar
from tests.unit.extensions.mesh.builders import document, route

PAYMENT = "payment.shop.svc.cluster.local"
WHOLE = f"outbound|8080||{PAYMENT}"
TYPES = {
    ResourceType.CLUSTER: Cluster,
    ResourceType.ENDPOINTS: ClusterLoadAssignment,
    ResourceType.LISTENER: Listener,
    ResourceType.ROUTES: RouteConfiguration,
}


def build_result(
    kind: ResourceType,
    name: str,
    *documents: AnyResource,
    of: Any = SHOP,
    client: XdsClient | None = None,
) -> BuildResult:
    return Translation(Policies(documents), of).build(kind, name, client or sidecar())


def built_message(*arguments: Any, **more: Any) -> Any:
    """Returns the parsed message."""
    found = build_result(*arguments, **more).resource
    assert found is not None
    return TYPES[found.type].FromString(found.body)


def endpoints(message: Any) -> dict[str, Any]:
    """Returns the endpoints by the last octet of their address."""
    return {
        each.endpoint.address.socket_address.address.rpartition(".")[2]: each
        for group in message.endpoints
        for each in group.lb_endpoints
    }


# ---- endpoints ----------------------------------------------------------------------------------


def test_grpc_keeps_zero_weight_clusters_warm() -> None:
    found = document(
        "vs",
        """
hosts: [payment]
http:
- route:
  - {destination: {host: payment, subset: v1}, weight: 100}
  - {destination: {host: payment, subset: v2}, weight: 0}
""",
    )
    listener = built_message(ResourceType.LISTENER, "payment", found, client=proxyless_client())
    manager = http.HttpConnectionManager.FromString(listener.api_listener.api_listener.value)
    (host,) = manager.route_config.virtual_hosts
    used, idle = host.routes
    assert used.route.cluster == f"outbound|8080|v1|{PAYMENT}"
    assert idle.route.cluster == f"outbound|8080|v2|{PAYMENT}"
    assert idle.match.HasField("runtime_fraction")
    assert idle.match.runtime_fraction.default_value.numerator == 0


@pytest.mark.parametrize(
    ("status", "weight", "health"),
    [
        (Status.UP, 1, "HEALTHY"),
        (Status.UP, 0, "DEGRADED"),
        (Status.DEGRADED, 1, "DEGRADED"),
        (Status.DRAINING, 1, "DRAINING"),
        (Status.OUT_OF_SERVICE, 1, "DRAINING"),
        (Status.STARTING, 1, "UNHEALTHY"),
        (Status.DOWN, 1, "UNHEALTHY"),
        (Status.UNKNOWN, 1, "UNKNOWN"),
    ],
)
def test_statuses(status: Status, weight: int, health: str) -> None:
    of = services(instance("payment", 1, "eu/a", reported=status, weight=weight))
    (found,) = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, of=of)).values()
    from envoy.config.core.v3.health_check_pb2 import HealthStatus

    assert HealthStatus.Name(found.health_status) == health
    assert found.load_balancing_weight.value == 1


def test_missed_heartbeat_is_unhealthy_unless_self_preservation_holds_it() -> None:
    of = services(
        instance("payment", 1, "eu/a", silent=True),
        instance("payment", 2, "eu/a", stale=True),
    )
    found = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, of=of))
    assert (found["1"].health_status, found["2"].health_status) == (2, 1)


def test_grpc_uses_degraded_instances_if_there_are_no_others() -> None:
    degraded = instance("payment", 1, "eu/a", reported=Status.DEGRADED)
    fine = instance("payment", 2, "eu/a")
    for of, health in ((services(degraded), 1), (services(degraded, fine), 5)):
        for client, seen in ((proxyless_client(), health), (sidecar(), 5)):
            found = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, of=of, client=client))
            assert found["1"].health_status == seen


def test_grpc_uses_all_instances_with_host_names() -> None:
    """Each instance has its own cluster, whose type never changes."""
    of = services(
        instance("payment", 1, "eu/a", silent=True)._replace(address="one.office"),
        instance("payment", 2, "eu/a", weight=3)._replace(address="two.office"),
        instance("payment", 3, "eu/a")._replace(address="three.office"),
    )

    def leads_to(*documents: AnyResource) -> dict[str, int]:
        listener = built_message(
            ResourceType.LISTENER, "payment", *documents, of=of, client=proxyless_client()
        )
        manager = http.HttpConnectionManager.FromString(listener.api_listener.api_listener.value)
        action = manager.route_config.virtual_hosts[0].routes[0].route
        weights = {each.name: each.weight.value for each in action.weighted_clusters.clusters}
        assert action.weighted_clusters.total_weight.value == sum(weights.values())
        return weights or {action.cluster: 0}

    def looked_up(name: str, of: Any) -> str:
        cluster = built_message(ResourceType.CLUSTER, name, of=of, client=proxyless_client())
        assert cluster.type == Cluster.LOGICAL_DNS
        (endpoint,) = cluster.load_assignment.endpoints[0].lb_endpoints
        at = endpoint.endpoint.address.socket_address
        return f"{at.address}:{at.port_value}"

    two, three = (f"only|{each}.office:8080|{WHOLE}" for each in ("two", "three"))
    assert leads_to() == {two: 750_000, three: 250_000}
    assert [looked_up(two, each) for each in (of, SHOP)] == ["two.office:8080"] * 2
    key = "trafficPolicy: {loadBalancer: {consistentHash: {httpHeaderName: x-user}}}"
    assert leads_to(document("dr", f"host: payment\n{key}")) == {WHOLE: 0}
    assert looked_up(WHOLE, of) == "two.office:8080"


@pytest.mark.parametrize("dialect", [sidecar, proxyless_client])
def test_shared_address_is_sent_once_with_the_best_health(dialect: Any) -> None:
    address = {"address": "10.0.0.9"}
    of = services(
        instance("payment", 1, "eu/a", silent=True)._replace(**address),
        instance("payment", 2, "eu/b", weight=0)._replace(**address),
        instance("payment", 3, "eu/b", weight=7)._replace(**address),
        instance("payment", 4, "us/a", reported=Status.DRAINING)._replace(**address),
        instance("payment", 5, "eu/a", ports={"main": 8081})._replace(**address),
        instance("payment", 6, "eu/a")._replace(address="2001:db8::1"),
        instance("payment", 7, "eu/a")._replace(address="2001:0DB8:0:0::1"),
    )
    found = built_message(ResourceType.ENDPOINTS, WHOLE, of=of, client=dialect())
    config = {
        (
            group.locality.zone,
            at.address,
            at.port_value,
            each.health_status,
            each.load_balancing_weight.value,
        )
        for group in found.endpoints
        for each in group.lb_endpoints
        for at in (each.endpoint.address.socket_address,)
    }
    assert sum(len(group.lb_endpoints) for group in found.endpoints) == 3
    assert config == {
        ("b", "10.0.0.9", 8080, 1, 7),
        ("a", "10.0.0.9", 8081, 1, 1),
        ("a", "2001:db8::1", 8080, 1, 1),
    }


def test_duplicate_endpoint_addresses_are_merged() -> None:
    entry = document(
        "se",
        """
hosts: [outside.example.com]
ports: [{number: 80, name: http}]
resolution: STATIC
endpoints: [{address: 10.0.0.1, labels: {a: b}}, {address: 10.0.0.1}, {address: 10.0.0.2}]
""",
    )
    found = built_message(ResourceType.ENDPOINTS, "outbound|80||outside.example.com", entry)
    assert [len(group.lb_endpoints) for group in found.endpoints] == [2]


def test_locality_preference_requires_a_policy() -> None:
    def priorities(client: XdsClient, *documents: AnyResource) -> dict[str, int]:
        found = built_message(ResourceType.ENDPOINTS, WHOLE, *documents, client=client)
        return {f"{g.locality.region}/{g.locality.zone}": g.priority for g in found.endpoints}

    assert set(priorities(sidecar()).values()) == {0}
    near_first = {"eu/a": 0, "eu/b": 1, "asia/a": 2, "us/a": 2}
    detecting = "outlierDetection: {}"
    for policy, expected in (
        (detecting, near_first),
        ("loadBalancer: {localityLbSetting: {enabled: true}}", near_first),
        (f"{detecting}, loadBalancer: {{simple: RANDOM}}", near_first),
        ("loadBalancer: {simple: RANDOM}", dict.fromkeys(near_first, 0)),
        (
            f"{detecting}, loadBalancer: {{localityLbSetting: {{enabled: false}}}}",
            dict.fromkeys(near_first, 0),
        ),
        (
            f"{detecting}, loadBalancer: {{consistentHash: {{httpHeaderName: x-user}}}}",
            dict.fromkeys(near_first, 0),
        ),
    ):
        rule = document("dr", f"host: payment\ntrafficPolicy: {{{policy}}}")
        assert priorities(sidecar(), rule) == expected, policy
        nowhere = replace(sidecar(), region="", zone="")
        assert set(priorities(nowhere, rule).values()) == {0}
    by_label = document(
        "dr",
        """
host: payment
trafficPolicy:
  outlierDetection: {}
  loadBalancer: {localityLbSetting: {failoverPriority: [version=v2, topology.kubernetes.io/region]}}
""",
    )
    assert priorities(sidecar(), by_label) == {"us/a": 0, "asia/a": 0, "eu/a": 1, "eu/b": 1}


def test_ports_resolve_by_number_then_name_then_main_port() -> None:
    of = services(
        instance("payment", 1, "eu/a", ports={"main": 8080, "admin": 9090}),
        instance("payment", 2, "eu/a", ports={"main": 8081, "admin": 9091}),
        instance("payment", 3, "eu/a", ports={"main": 8082}),
    )

    def ports(port: int) -> dict[str, int]:
        found = endpoints(
            built_message(ResourceType.ENDPOINTS, f"outbound|{port}||{PAYMENT}", of=of)
        )
        return {key: each.endpoint.address.socket_address.port_value for key, each in found.items()}

    assert ports(8080) == ports(80) == {"1": 8080, "2": 8081, "3": 8082}
    assert ports(9090) == {"1": 9090, "2": 9091}


def test_application_ports_map_to_sidecar_ports() -> None:
    config = {APP_PORTS_KEY: "main=8080 admin=9090"}
    of = services(
        instance("payment", 1, "eu/a", ports={"main": 18080, "admin": 19090}, metadata=config),
        instance("payment", 2, "eu/a", ports={"main": 18081, "admin": 19091}, metadata=config),
        instance("payment", 3, "eu/a", ports={"http": 8080}),
    )

    def ports(called: int) -> dict[str, int]:
        found = endpoints(
            built_message(ResourceType.ENDPOINTS, f"outbound|{called}||{PAYMENT}", of=of)
        )
        return {key: each.endpoint.address.socket_address.port_value for key, each in found.items()}

    assert ports(8080) == ports(80) == {"1": 18080, "2": 18081, "3": 8080}
    assert ports(9090) == {"1": 19090, "2": 19091}
    cluster = built_message(ResourceType.CLUSTER, "payment", of=of)
    assert cluster.eds_cluster_config.service_name == f"outbound|8080||{PAYMENT}"


def test_kubernetes_names_and_ports() -> None:
    named = document(
        "svc",
        "selector: {app: payment, version: v2}\nports: [{port: 80, targetPort: 8080}]",
        "pay",
    )
    found = build_result(ResourceType.ENDPOINTS, "outbound|80||pay.shop.svc.cluster.local", named)
    assert found.basis.namespaces == {"shop"}
    assert found.resource
    assert set(endpoints(ClusterLoadAssignment.FromString(found.resource.body))) == {"3", "4"}


def test_instances_with_host_names_use_dns() -> None:
    of = services(instance("db", 1, "eu/a"), instance("db", 2, "eu/a")._replace(address="db.local"))
    name = "outbound|8080||db.shop.svc.cluster.local"
    cluster = built_message(ResourceType.CLUSTER, name, of=of)
    assert cluster.cluster_type.name == "envoy.clusters.dns"
    found = {
        each.endpoint.address.socket_address.address
        for group in cluster.load_assignment.endpoints
        for each in group.lb_endpoints
    }
    assert "db.local" in found and len(found) == 2
    assert build_result(ResourceType.ENDPOINTS, name, of=of).resource is None


# ---- clusters -----------------------------------------------------------------------------------


def test_subset_exists_only_with_its_rule() -> None:
    name = f"outbound|8080|v2|{PAYMENT}"
    rule = document("dr", "host: payment\nsubsets: [{name: v2, labels: {version: v2}}]")
    for kind in (ResourceType.CLUSTER, ResourceType.ENDPOINTS):
        assert build_result(kind, name).resource is None
        found = build_result(kind, name, rule)
        assert found.resource
        assert [each.name for each in found.sources] == [rule.name]


def test_clusters_can_be_requested_by_authority() -> None:
    for name in ("payment", "payment:80", "payment.shop", f"{PAYMENT}:8080"):
        found = build_result(ResourceType.CLUSTER, name)
        assert found.resource
        assert found.resource.name == name
        assert [each.name for each in found.refers_to] == [WHOLE]
    elsewhere = built_message(ResourceType.CLUSTER, "printer:631")
    (group,) = elsewhere.load_assignment.endpoints
    at = group.lb_endpoints[0].endpoint.address.socket_address
    assert (at.address, at.port_value) == ("printer", 631)
    for config in (
        document("pa", "mtls: {mode: STRICT}"),
        document("dr", "host: printer\nsubsets: []"),
    ):
        assert built_message(ResourceType.CLUSTER, "printer:631", config).type == Cluster.EDS


def test_a_peer_authentication_changes_the_endpoints_but_not_the_cluster() -> None:
    def encrypted(*documents: AnyResource) -> set[str]:
        cluster = built_message(ResourceType.CLUSTER, WHOLE, *documents)
        assert cluster == built_message(ResourceType.CLUSTER, WHOLE)
        found = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, *documents))
        return {name for name, each in found.items() if each.metadata.filter_metadata}

    off = document("pa", "mtls: {mode: DISABLE}")
    on = document("pa", "selector: {matchLabels: {version: v2}}\nmtls: {mode: STRICT}", "on")
    assert encrypted() > encrypted(off, on) > encrypted(off) == set()


def test_only_callers_with_an_identity_use_mutual_tls() -> None:
    def transports(*documents: AnyResource, identity: str = "/id") -> list[str]:
        found = built_message(
            ResourceType.CLUSTER, WHOLE, *documents, client=sidecar(identity=identity)
        )
        if found.type == found.STATIC:
            return ["no endpoints"]
        socket = ["always"] if found.HasField("transport_socket") else []
        return socket + [each.name for each in found.transport_socket_matches]

    assert transports() == ["mutual-tls", "plain"]
    assert transports(identity="") == []
    for tls, expected, without in (
        ("mode: DISABLE", [], []),
        ("mode: SIMPLE", ["always"], ["always"]),
        ("mode: ISTIO_MUTUAL", ["always"], ["no endpoints"]),
        ("mode: SIMPLE, credentialName: secret", ["no endpoints"], ["no endpoints"]),
    ):
        rule = document("dr", f"host: payment\ntrafficPolicy: {{tls: {{{tls}}}}}")
        assert transports(rule) == expected
        assert transports(rule, identity="") == without


@pytest.mark.parametrize(
    ("spec", "encrypted"),
    [
        ("mtls: {mode: DISABLE}", ""),
        ("mtls: {mode: PERMISSIVE}", "1 2 3 4"),
        ("selector: {matchLabels: {app: payment}}\nmtls: {mode: DISABLE}", ""),
        ("selector: {matchLabels: {app: order}}\nmtls: {mode: DISABLE}", "1 2 3 4"),
        ("selector: {matchLabels: {version: v2}}\nmtls: {mode: DISABLE}", "1 2"),
        (
            "selector: {matchLabels: {version: v1}}\nportLevelMtls: {8080: {mode: DISABLE}}",
            "3 4",
        ),
        (
            "selector: {matchLabels: {version: v1}}\nportLevelMtls: {9090: {mode: DISABLE}}",
            "1 2 3 4",
        ),
    ],
)
@pytest.mark.parametrize("port", [8080, 18080])
def test_callers_do_not_encrypt_where_mutual_tls_is_turned_off(
    spec: str, encrypted: str, port: int
) -> None:
    """This also holds behind a sidecar, whose port is the registered one."""
    config = {**IN_MESH, APP_PORTS_KEY: "main=8080"}
    versions = enumerate(("v1", "v1", "v2", "v2"), 1)
    of = services(
        *(
            instance("payment", at, "eu/a", version, ports={"main": port}, metadata=config)
            for at, version in versions
        )
    )
    found = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, document("pa", spec), of=of))
    marked = [key for key, each in sorted(found.items()) if each.HasField("metadata")]
    assert marked == encrypted.split()
    plain = built_message(
        ResourceType.CLUSTER, WHOLE, document("pa", spec), of=of, client=proxyless_client()
    )
    assert plain.HasField("transport_socket") is bool(encrypted)


def test_grpc_server_accepts_plaintext_if_mutual_tls_is_disabled() -> None:
    server = replace(proxyless_client(), labels=(("app", "order"), TLS_MODE))
    for mode, is_encrypted in (("PERMISSIVE", True), ("STRICT", True), ("DISABLE", False)):
        config = document("pa", f"mtls: {{mode: {mode}}}")
        found = built_message(ResourceType.LISTENER, "inbound|10.0.0.5:8080", config, client=server)
        assert found.filter_chains[0].HasField("transport_socket") is is_encrypted


def test_more_specific_policy_enables_mutual_tls_again() -> None:
    off = document("pa", "mtls: {mode: DISABLE}", "off")
    spec = "selector: {matchLabels: {version: v2}}\nmtls: {mode: STRICT}"
    found = endpoints(built_message(ResourceType.ENDPOINTS, WHOLE, off, document("pa", spec, "on")))
    assert sorted(key for key, each in found.items() if each.HasField("metadata")) == ["3", "4"]


def test_circuit_breakers_are_unlimited_by_default() -> None:
    (limits,) = built_message(ResourceType.CLUSTER, WHOLE).circuit_breakers.thresholds
    assert limits.max_requests.value == limits.max_retries.value == 2**32 - 1
    for client in (sidecar(), proxyless_client()):
        rule = "host: payment\ntrafficPolicy: {connectionPool: {http: {http2MaxRequests: 7}}}"
        found = built_message(ResourceType.CLUSTER, WHOLE, document("dr", rule), client=client)
        assert found.circuit_breakers.thresholds[0].max_requests.value == 7


def test_grpc_encrypts_when_any_instance_can() -> None:
    def is_encrypted(client: XdsClient, *documents: AnyResource, of: Any = SHOP) -> bool:
        found = built_message(ResourceType.CLUSTER, WHOLE, *documents, client=client, of=of)
        return bool(found.HasField("transport_socket"))

    mixed = services(instance("payment", 1, "a/b"), instance("payment", 2, "a/b", metadata={}))
    assert is_encrypted(proxyless_client())
    assert not is_encrypted(proxyless_client(identity=""))
    assert is_encrypted(proxyless_client(), of=mixed)
    permissive = document("pa", "mtls: {mode: PERMISSIVE}")
    assert not is_encrypted(proxyless_client(), permissive, of=mixed)
    assert is_encrypted(proxyless_client(), document("pa", "mtls: {mode: STRICT}"), of=mixed)


# ---- routes -------------------------------------------------------------------------------------


def routes(*documents: AnyResource, client: XdsClient | None = None, port: int = 8080) -> list[str]:
    """Returns the names of the routes."""
    name = f"outbound|{port}|{PAYMENT}"
    (host,) = built_message(ResourceType.ROUTES, name, *documents, client=client).virtual_hosts
    return [each.name for each in host.routes]


def test_routes_are_filtered_by_caller_and_port() -> None:
    to = "route: [{destination: {host: payment}}]"
    found = document(
        "vs",
        f"""
hosts: [payment]
http:
- {{name: labels, match: [{{sourceLabels: {{app: order}}}}], {to}}}
- {{name: port, match: [{{port: 9999}}], {to}}}
- {{name: both, match: [{{name: a, uri: {{exact: /a}}}}, {{name: b, uri: {{exact: /b}}}}], {to}}}
""",
    )
    assert routes(found) == ["labels", "both.a", "both.b"]
    assert routes(found, client=sidecar("cart")) == ["both.a", "both.b"]
    only_port = document("vs", f"hosts: [payment]\nhttp: [{{match: [{{port: 9999}}], {to}}}]")
    assert routes(only_port) == routes() == ["default"]


def test_full_service_names_stay_in_the_mesh_for_any_domain() -> None:
    config = document("vs", route("name: custom"), domain="mesh.example")
    translation = Translation(
        Policies([config], Scope(domain="mesh.example")), SHOP, "mesh.example"
    )
    found = translation.build(ResourceType.ROUTES, "proxy", sidecar()).resource
    assert found
    first, others = RouteConfiguration.FromString(found.body).virtual_hosts
    by_name = next(each for each in others.routes if each.name == "service")
    regex = by_name.match.headers[0].string_match.safe_regex.regex
    for domain in ("mesh.example", "cluster.local"):
        assert f"payment.shop.svc.{domain}" in first.domains
        assert re.fullmatch(regex, f"order.shop.svc.{domain}:8080")
    assert not re.fullmatch(regex, "order.shop.svc.elsewhere.example")


@pytest.mark.parametrize(
    ("prefix", "uri", "path"),
    [("/api/", "/", "/"), ("/api", "/v2", "/v2"), ("/", "/v2", "/v2/"), ("", "/v2", "/v2/")],
)
def test_prefix_rewrite_preserves_slashes(prefix: str, uri: str, path: str) -> None:
    match = f"match: [{{uri: {{prefix: {prefix}}}}}], " if prefix else ""
    found = document("vs", route(f"{match}rewrite: {{uri: {uri}}}"))
    (host,) = built_message(ResourceType.ROUTES, f"outbound|8080|{PAYMENT}", found).virtual_hosts
    assert host.routes[0].route.prefix_rewrite == path


def test_retries_can_be_turned_off() -> None:
    found = document("vs", route("retries: {attempts: 0}"))
    (host,) = built_message(ResourceType.ROUTES, f"outbound|8080|{PAYMENT}", found).virtual_hosts
    assert not host.routes[0].route.HasField("retry_policy")


def test_headers_of_targets_come_after_those_of_the_route() -> None:
    found = document(
        "vs",
        """
hosts: [payment]
http:
- headers: {request: {set: {x-a: route, x-b: route, x-c: route}}}
  route:
  - destination: {host: payment}
    weight: 1
    headers: {request: {set: {x-a: target, host: pay.internal}, remove: [x-b]}}
  - {destination: {host: cart}, weight: 1}
""",
    )
    (host,) = built_message(ResourceType.ROUTES, f"outbound|8080|{PAYMENT}", found).virtual_hosts
    assert not host.routes[0].request_headers_to_add
    first, second = host.routes[0].route.weighted_clusters.clusters
    assert first.host_rewrite_literal == "pay.internal"
    config = [
        {o.header.key: o.header.value for o in each.request_headers_to_add}
        for each in (first, second)
    ]
    assert config == [
        {"x-a": "target", "x-c": "route"},
        {"x-a": "route", "x-b": "route", "x-c": "route"},
    ]


# ---- sharing and dependencies -------------------------------------------------------------------


DOCUMENTS = (
    document("vs", route("timeout: 5s")),
    document("dr", "host: payment\nsubsets: [{name: v1, labels: {version: v1}}]"),
    document(
        "dr",
        "host: cart\nworkloadSelector: {matchLabels: {app: order}}\n"
        "trafficPolicy: {tls: {mode: DISABLE}}",
        "b",
    ),
    document(
        "dr",
        "host: database\ntrafficPolicy: {loadBalancer: {consistentHash: {useSourceIp: true}}}",
        "c",
    ),
)


@pytest.mark.parametrize("count", range(len(DOCUMENTS) + 1))
def test_shared_result_equals_the_individual_result(count: int) -> None:
    translation = Translation(Policies(DOCUMENTS[:count]), SHOP)
    names = [
        WHOLE,
        f"outbound|8080|v1|{PAYMENT}",
        "cart",
        "database",
        "payment",
        "proxy",
        f"outbound|8080|{PAYMENT}",
        "inbound|8080||",
        "inbound|8080",
        "inbound|10.0.0.5:8080",
    ]
    for client in (
        sidecar(),
        sidecar("cart", "", inbound={"8080": {"listen": "10.0.0.5:80", "to": "127.0.0.1:80"}}),
        proxyless_client(),
        replace(sidecar(), zone="b", id="2"),
    ):
        for kind in ResourceType:
            for name in names:
                sharing = translation.sharing(kind, name, client)
                assert translation.sharing(kind, name, sharing) == sharing
                assert translation.build(kind, name, client) == translation.build(
                    kind, name, sharing
                )
    one, other = (
        translation.sharing(ResourceType.ENDPOINTS, WHOLE, sidecar(each))
        for each in ("order", "cart")
    )
    assert (one == other) == (count < 3)


def test_result_lists_its_dependencies() -> None:
    found = build_result(ResourceType.ENDPOINTS, WHOLE, *DOCUMENTS)
    assert found.basis.services == {ServiceName("shop", "payment")}
    assert [str(each) for each in found.sources] == ["DestinationRule shop/a"]
    missing = build_result(ResourceType.ENDPOINTS, "outbound|80||later.shop.svc.cluster.local")
    assert missing.basis.services == {ServiceName("shop", "later")}
    assert missing.resource


@pytest.mark.parametrize("kind", ResourceType)
@pytest.mark.parametrize(
    "name", ["", "|", "outbound|x||a", "inbound|1||", "a b", "*", "keys|x", "é"]
)
def test_invalid_names_have_no_resource(kind: ResourceType, name: str) -> None:
    for client in (sidecar(), proxyless_client()):
        assert build_result(kind, name, client=client).resource is None


# ---- node metadata ------------------------------------------------------------------------------


def test_node_metadata_is_parsed() -> None:
    config = {
        "version": "v1",
        "tags": ["blue"],
        "metadata": {"team": "a"},
        "calls": {"payment": "127.1.2.3:8080"},
        "proxy": "[::1]:15001",
        "inbound": {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080", "name": "grpc"}},
    }
    found = client_of_node("shop/order/1", {"kvstore": config}, zone="a")
    assert (found.namespace, found.service, found.id, found.zone) == ("shop", "order", "1", "a")
    assert found.caller.labels == {"app": "order", "version": "v1", "blue": "true", "team": "a"}
    assert found.proxy == Address("::1", 15001)
    assert found.inbound == (
        Inbound(8080, Address("10.0.0.5", 18080), Address("127.0.0.1", 8080), "grpc"),
    )
    assert client_of_node("any-node", {}).namespace == "default"


@pytest.mark.parametrize(
    ("config", "text"),
    [
        ({"calls": {"payment": "localhost:80"}}, "'localhost:80' is not an IP address with a port"),
        ({"calls": {"pay ment": "127.0.0.1:80"}}, "invalid host 'pay ment'"),
        ({"calls": "payment"}, "calls has the wrong type: 'payment'"),
        ({"calls": {"payment": {"port": 80}}}, "port and listen are required"),
        ({"inbound": {"x": {}}}, "invalid kvstore.inbound entry 'x'"),
        ({"proxy": 5}, "5 is not an IP address with a port"),
        ({"tags": [str(each) for each in range(2_000)]}, "too many labels: 2001 .maximum 1024"),
    ],
)
def test_invalid_node_metadata_is_rejected(config: Any, text: str) -> None:
    with pytest.raises(ValidationError, match=text):
        client_of_node("shop/order/1", {"kvstore": config})


def test_listener_port_may_differ_from_the_upstream_port() -> None:
    at = {"port": 8080.0, "listen": ["127.1.2.3:18080", "127.1.2.1:18080"]}
    client = sidecar(calls={"payment": at})
    (own,) = Translation(Policies(()), services()).own(client)
    assert own.name == f"outbound|8080|{PAYMENT}"
    listener = built_message(ResourceType.LISTENER, own.name, client=client)
    more = [each.address for each in listener.additional_addresses]
    found = [each.socket_address for each in (listener.address, *more)]
    assert [f"{each.address}:{each.port_value}" for each in found] == at["listen"]


def test_port_rules_match_the_application_port() -> None:
    config = {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080"}}

    def table(port: int) -> RouteConfiguration:
        rule = f'rules: [{{to: [{{operation: {{ports: ["{port}"]}}}}]}}]'
        client = sidecar("payment", inbound=config)
        return built_message(
            ResourceType.ROUTES, "inbound|8080", document("ap", rule), client=client
        )

    assert table(18080) == table(9999) != table(8080)


@pytest.mark.parametrize(("name", "suffix"), [("http", ""), ("main", "-http")])
def test_policy_changes_do_not_drain_connections(name: str, suffix: str) -> None:
    """Envoy drains the connections of any filter chain that changes."""
    config = {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080", "name": name}}
    client = sidecar("payment", "/id", inbound=config, reads_reports=True)

    def chains(*documents: AnyResource, of: XdsClient = client) -> dict[str, FilterChain]:
        found = built_message(ResourceType.LISTENER, "inbound|8080", *documents, client=of)
        return {
            each.name.removesuffix(suffix): each
            for each in found.filter_chains
            if each.name.endswith(suffix)
        }

    default = chains()
    for each in (
        document("ap", "{}"),
        document("ap", "action: DENY\nrules: [{from: [{source: {ipBlocks: [10.0.0.1]}}]}]"),
        document("ra", "jwtRules: [{issuer: a, jwks: '{\"keys\": []}'}]"),
    ):
        assert chains(each) == default
        table = built_message(ResourceType.ROUTES, "inbound|8080", each, client=client)
        assert len(table.typed_per_filter_config) == 1
    strict = document("pa", "mtls: {mode: STRICT}")
    assert chains(strict) == {name: chain for name, chain in default.items() if name != "plain"}
    table = built_message(ResourceType.ROUTES, "inbound|8080", strict, client=client)
    denied = RBACPerRoute.FromString(table.typed_per_filter_config["access.deny"].value)
    assert list(denied.rbac.rules.policies) == ["plain"]
    # Thousands of instances may share the same rules.
    translation = Translation(Policies(()), SHOP)
    elsewhere = {"8080": {"listen": "10.0.0.6:18080", "to": "127.0.0.1:8080", "name": name}}
    others = replace(sidecar("payment", "/other", inbound=elsewhere), id="2", zone="b")
    one, two = (
        translation.sharing(ResourceType.ROUTES, "inbound|8080", each) for each in (client, others)
    )
    assert one == two
    # An older agent does not close denied connections.
    older = replace(client, reads_reports=False)
    assert chains(document("ap", "{}"), of=older) != chains(of=older)


def test_inbound_filter_chains_by_mutual_tls_mode() -> None:
    config = {"8080": {"listen": "10.0.0.5:18080", "to": "127.0.0.1:8080", "name": "http"}}

    def chains(mode: str, identity: str) -> list[str]:
        client = sidecar("payment", identity, inbound=config)
        found = built_message(
            ResourceType.LISTENER,
            "inbound|8080",
            document("pa", f"mtls: {{mode: {mode}}}"),
            client=client,
        )
        return [each.name for each in found.filter_chains]

    assert chains("PERMISSIVE", "/id") == ["mutual-tls", "plain", "relayed"]
    assert chains("PERMISSIVE", "") == chains("DISABLE", "/id") == ["plain"]
    assert chains("STRICT", "/id") == ["mutual-tls", "relayed"]
    assert chains("STRICT", "") == ["nobody"]
