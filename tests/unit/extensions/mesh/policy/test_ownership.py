"""Tests that the resources of `shop` change no other namespace's traffic unless that is allowed."""

from __future__ import annotations

import json

import pytest

from kvstore.extensions.mesh.agent.gateway.ports import resources as port_resources
from kvstore.extensions.mesh.config_cache import ConfigCache
from kvstore.extensions.mesh.envoy.gateway.ports import gateway_ports_of
from kvstore.extensions.mesh.envoy.names import PROXY
from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.gateway_api.merging import CLOSED
from kvstore.extensions.mesh.gateway_hostnames import TCP_LABEL
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import ROOT_NAMESPACE, Host, Scope, host_of_service
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import (
    Routes,
    bound_to,
    destination_rule_of,
    resolve_host,
    selected,
    service_entry_of,
    virtual_service_of,
)
from kvstore.extensions.mesh.policy.workloads import ServiceView
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.fields import ServiceName
from kvstore.model.instances import Instance
from kvstore.store.member.indexes.key_change import StoredKey
from tests.support.mesh import gateway_api
from tests.support.mesh.gateways import gateway_metadata
from tests.support.mesh.samples import services
from tests.unit.extensions.mesh.builders import document, grant

API = host_of_service(ServiceName("pay", "api"))
GATEWAY = Caller("edge", GATEWAY_LABELS)
TO_API = "route: [{destination: {host: api.pay}}]"
PORTS = "ports: [{number: 80, name: http}]"
SPECS = {
    "vs": (f"hosts: [{API.name}]\nhttp: [{{{TO_API}}}]", virtual_service_of),
    "dr": (f"host: {API.name}", destination_rule_of),
    "se": (f"hosts: [{API.name}]\n{PORTS}", service_entry_of),
}


def winners(kind: str, *resources: AnyResource, host: Host = API) -> list[str]:
    """Returns the namespaces whose resources apply to callers in shop, pay and blog."""
    policies, choose = Policies(resources), SPECS[kind][1]
    found = (choose(policies, host, Caller(it, {})).resource for it in ("shop", "pay", "blog"))
    return [each.name.namespace if each else "" for each in found]


def for_api(kind: str, namespace: str, created: int = 1) -> AnyResource:
    return document(kind, SPECS[kind][0], namespace=namespace, created=created)


def warnings(*resources: AnyResource) -> str:
    views = [ServiceView(ServiceName("pay", "api")), ServiceView(ServiceName("shop", "web"))]
    return "\n".join(map(str, check(resources, views)))


@pytest.mark.parametrize("kind", SPECS)
def test_resource_for_another_namespaces_service_applies_to_its_own_callers(kind: str) -> None:
    theirs, root = for_api(kind, "shop"), for_api(kind, ROOT_NAMESPACE)
    assert winners(kind, theirs) == ["shop", "", ""]
    assert winners(kind, theirs, root) == ["shop", ROOT_NAMESPACE, ROOT_NAMESPACE]
    assert winners(kind, theirs, root, for_api(kind, "pay", 2)) == ["shop", "pay", "pay"]
    assert "applies only to callers in shop" in warnings(theirs)


@pytest.mark.parametrize("kind", SPECS)
def test_only_the_affected_namespace_or_the_root_allows_more(kind: str) -> None:
    theirs = for_api(kind, "shop")
    for allowed in (grant("pay", kind, "shop", "api"), grant(ROOT_NAMESPACE, kind, "shop")):
        assert winners(kind, theirs, allowed) == ["shop"] * 3
        assert "applies only" not in warnings(theirs, allowed)
    assert winners(kind, theirs, grant("blog", kind, "shop")) == ["shop", "", "shop"]
    for useless in (
        grant("shop", kind, "shop"),
        grant("pay", kind, "shop", "other"),
        grant("pay", "gw", "shop"),
    ):
        assert winners(kind, theirs, useless) == ["shop", "", ""]


def test_wildcard_does_not_reach_other_namespaces() -> None:
    wide = document("vs", f"hosts: ['*.svc.cluster.local']\nhttp: [{{{TO_API}}}]")
    assert winners("vs", wide) == ["shop", "", ""]


def test_service_entry_claims_no_name_or_address_elsewhere() -> None:
    endpoints = "resolution: STATIC\nendpoints: [{address: 10.6.6.6}]"
    entry = document("se", f"hosts: [api.pay]\naddresses: [10.0.0.1]\n{PORTS}\n{endpoints}")
    own = document("vs", f"hosts: [api.pay]\nhttp: [{{{TO_API}}}]", namespace="pay")
    policies = Policies([entry, own])
    assert [resolve_host(policies, it, "shop").name for it in ("api.pay", "10.0.0.1")] == [
        "api.pay"
    ] * 2
    assert resolve_host(policies, "api.pay", "blog") == API
    assert resolve_host(policies, "10.0.0.1", "blog") == Host("10.0.0.1")
    assert winners("vs", entry, own) == ["pay"] * 3
    assert winners("se", entry, host=Host("api.pay")) == ["shop", "", ""]


def test_entry_for_an_own_service_claims_no_address_elsewhere() -> None:
    spec = f"hosts: [db.shop.svc.cluster.local]\naddresses: [10.0.0.1]\n{PORTS}\nresolution: DNS"
    entry = document("se", spec)
    assert winners("se", entry, host=entry.spec.hosts[0]) == ["shop"] * 3
    assert resolve_host(Policies([entry]), "10.0.0.1", "pay") == Host("10.0.0.1")
    assert "spec.addresses" in warnings(entry)


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (ResourceType.ROUTES, PROXY),
        (ResourceType.CLUSTER, "api.pay:80"),
        (ResourceType.CLUSTER, "example.com:80"),
        (ResourceType.CLUSTER, "api.example.com:80"),
        (ResourceType.CLUSTER, "10.0.0.1:80"),
    ],
)
def test_sidecar_of_another_namespace_gets_the_same_bytes(kind: ResourceType, name: str) -> None:
    endpoints = "resolution: STATIC\nendpoints: [{address: 10.6.6.6}]\naddresses: [10.0.0.1]"
    theirs = [
        document("vs", f"hosts: [api.pay, example.com]\nhttp: [{{{TO_API}, timeout: 10ms}}]"),
        document("dr", "host: '*.com'\ntrafficPolicy: {tls: {mode: SIMPLE}}"),
        document("se", f"hosts: [api.example.com, api.pay]\n{PORTS}\n{endpoints}"),
    ]
    registered = services(Instance("pay", "api", "1", "10.0.0.2", {"http": 80}))

    def built(namespace: str, *resources: AnyResource) -> bytes:
        translation = Translation(Policies(resources), registered)
        client = client_of_node(f"{namespace}/web/1", {"kvstore": {}})
        found = translation.build(kind, name, translation.sharing(kind, name, client)).resource
        assert found is not None
        return found.body

    assert built("blog", *theirs) == built("blog")
    assert built("shop", *theirs) != built("shop")


def stored(values: dict[bytes, bytes], revisions: dict[bytes, int] | None = None) -> Policies:
    """Returns the policies for keys that were written directly, in this order."""
    cache = ConfigCache()
    keys = {
        key: StoredKey(value=value, revision=(revisions or {}).get(key, at), created=at, version=1)
        for at, (key, value) in enumerate(values.items(), 1)
    }
    list(cache.read(keys))
    return cache.snapshot(100).policies


def test_mesh_settings_apply_only_from_the_root_namespace() -> None:
    settings = document("iop", "meshConfig: {outboundTrafficPolicy: {mode: REGISTRY_ONLY}}")
    assert stored({settings.key: json.dumps(settings.written).encode()}).settings_resource
    theirs = {**settings.written, "metadata": {"name": "istio", "namespace": "shop"}}
    key = b"/kvstore/mesh/istiooperator/shop/istio"
    assert stored({key: json.dumps(theirs).encode()}).settings_resource is None


# ---- gateways -----------------------------------------------------------------------------------


def gateway(namespace: str = "edge", host: str = "a.example.com") -> AnyResource:
    port = "{number: 80, name: http, protocol: HTTP}"
    return document("gw", f"servers: [{{port: {port}, hosts: ['{host}']}}]", "web", namespace)


def bound(routes: str, namespace: str = "shop") -> AnyResource:
    spec = f"hosts: [a.example.com]\ngateways: [edge/web]\n{routes}"
    return document("vs", spec, namespace=namespace)


def served(*resources: AnyResource) -> list[Routes]:
    policies = Policies(resources)
    return [
        routes
        for each in selected(policies, GATEWAY)
        for _, routes in bound_to(policies, each, each.spec.servers[0], GATEWAY)
    ]


def test_gateway_selects_only_the_processes_of_namespaces_that_allow_it() -> None:
    def is_served(*resources: AnyResource) -> bool:
        return any(selected(Policies(resources), GATEWAY))

    assert is_served(gateway("edge"))
    assert is_served(gateway(ROOT_NAMESPACE))
    assert not is_served(gateway("shop"))
    assert not is_served(*read(json.dumps(gateway_api.gateway()), "f", Scope("shop")).resources)
    assert is_served(gateway("shop"), grant("edge", "gw", "shop"))


def test_host_admits_other_namespaces_only_if_it_names_them() -> None:
    theirs = bound("http: [{route: [{destination: {host: web}}]}]")
    assert not served(gateway(), theirs)
    assert "can add shop/a.example.com to its hosts" in warnings(gateway(), theirs)
    assert not served(gateway(host="pay/a.example.com"), theirs)
    assert served(gateway(host="shop/a.example.com"), theirs)
    assert served(gateway(host="*/a.example.com"), theirs)
    assert served(gateway(), theirs, grant("edge", "vs", "shop"))


def test_route_at_a_shared_gateway_exposes_no_other_namespaces_service() -> None:
    shared = gateway(host="*/*")
    to_own = "route: [{destination: {host: web}}]"
    mirror = f"{{match: [{{uri: {{exact: /a}}}}], {to_own}, mirror: {{host: api.pay}}}}"
    theirs = bound(f"http: [{mirror}, {{{TO_API}}}]\ntcp: [{{{TO_API}}}]")
    (routes,) = served(shared, theirs)
    assert [len([*each.destinations]) for each in routes.http] == [1, 0]
    assert routes.http[1].direct_response.status == 500
    assert routes.tcp[0].route[0].destination == CLOSED
    assert "no traffic to api.pay without a ReferenceGrant in pay" in warnings(shared, theirs)
    (routes,) = served(shared, theirs, grant("pay", "vs", "shop", "api"))
    assert [len([*each.destinations]) for each in routes.http] == [2, 1]


def test_no_detour_exposes_another_namespaces_service() -> None:
    shared = gateway(host="*/*")
    inner = document("vs", f"http: [{{{TO_API}}}]", "inner", "pay")
    delegating = bound("http: [{delegate: {name: inner, namespace: pay}}]")
    renaming = document("se", f"hosts: [api.pay]\n{PORTS}")
    backend = {"group": "networking.istio.io", "kind": "Hostname", "name": API.name, "port": 80}
    listener = gateway_api.listener(allowedRoutes={"namespaces": {"from": "All"}})
    manifests = (
        gateway_api.document("Gateway", "edge", "edge", gatewayClassName="a", listeners=[listener]),
        gateway_api.route(
            "a", {"backendRefs": [backend]}, parentRefs=[{"name": "edge", "namespace": "edge"}]
        ),
    )
    by_hostname = read("\n---\n".join(map(json.dumps, manifests)), "f", Scope("shop")).resources
    for resources in (
        (shared, inner, delegating),
        (shared, renaming, bound(f"http: [{{{TO_API}}}]")),
        by_hostname,
    ):
        (routes,) = served(*resources)
        assert [each.direct_response.status for each in routes.http] == [500]


@pytest.mark.parametrize(
    ("port", "owners"), [(20001, ["shop"]), (20002, []), (8080, []), (80, []), (30000, [])]
)
def test_port_of_a_service_takes_no_port_that_is_in_use(port: int, owners: list[str]) -> None:
    """The older resource of `shop` is edited to name the port."""
    theirs = dict(port_resources(ServiceName("shop", "db"), 5432, port))
    own = dict(port_resources(ServiceName("pay", "db"), 5432, 20002))
    policies = stored(theirs | own, dict.fromkeys(theirs, 50))
    node = gateway_metadata("0.0.0.0:8080", tcp_ports={"first": 80, "last": 20999})
    node["metadata"] = dict((TCP_LABEL,))
    ports = gateway_ports_of(policies, client_of_node("edge/gateway/1", {"kvstore": node}))
    found = [it.gateway.name.namespace for each in ports.values() for it in each.servers]
    assert found == ["pay", *owners]


def built_for(namespace: str, kind: ResourceType, *resources: AnyResource) -> bytes:
    """Returns the cluster or the endpoints of `web.shop`, for a caller in a namespace."""
    translation = Translation(Policies(resources), services())
    client = client_of_node(f"{namespace}/caller/1", {"kvstore": {"identity": "/identity"}})
    name = "outbound|80||web.shop.svc.cluster.local"
    found = translation.build(kind, name, translation.sharing(kind, name, client)).resource
    return found.body if found else b""


@pytest.mark.parametrize(
    ("kind", "spec"),
    [
        ("we", "address: unix:///run/app.sock\nlabels: {app: web}"),
        (
            "se",
            (
                f"hosts: [web.shop.svc.cluster.local]\n{PORTS}\nresolution: STATIC\n"
                "endpoints: [{address: 'unix:///run/app.sock'}]"
            ),
        ),
    ],
)
def test_socket_file_is_an_endpoint_only_for_its_own_namespace(kind: str, spec: str) -> None:
    resource = document(kind, spec)
    assert b"/run/app.sock" in built_for("shop", ResourceType.ENDPOINTS, resource)
    assert b"/run/app.sock" not in built_for("edge", ResourceType.ENDPOINTS, resource)


def test_other_namespaces_callers_accept_only_the_identity_of_the_service() -> None:
    """The entry may have the address of any namespace's sidecar."""
    host = "web.shop.svc.cluster.local"
    endpoints = "resolution: STATIC\nendpoints: [{address: 10.0.0.2}]"
    resources = (
        document("se", f"hosts: [{host}]\n{PORTS}\n{endpoints}"),
        document("dr", f"host: {host}\ntrafficPolicy: {{tls: {{mode: ISTIO_MUTUAL}}}}"),
    )
    for namespace, is_restricted in (("edge", True), ("shop", False)):
        cluster = built_for(namespace, ResourceType.CLUSTER, *resources)
        assert b"ROOTCA" in cluster
        assert (b"spiffe://cluster.local/ns/shop/sa/web" in cluster) is is_restricted
