"""Tests of the precedence between resources."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.names import Host, ResourceName, Scope, host_of_service, parse_host
from kvstore.extensions.mesh.policy.merging import traffic_policy_of
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    destination_rule_of,
    mutual_tls_of,
    peer_authentication_of,
    request_authentications_of,
    routes_for,
    service_entry_of,
    virtual_service_of,
)
from kvstore.extensions.mesh.resources.access import MutualTls
from kvstore.model.names import ServiceName
from tests.unit.extensions.mesh.builders import document, grant, route

PAYMENT = host_of_service(ServiceName("shop", "payment"))
ORDER = Caller("shop", {"app": "order"})
CART = Caller("cart", {"app": "cart"})
TO = "route: [{destination: {host: payment}}]"


def reasons(hidden: tuple) -> list[str]:  # type: ignore[type-arg]
    return [f"{each.resource.name} {each.why}" for each in hidden]


# ---- VirtualServices ----------------------------------------------------------------------------


def test_only_the_oldest_virtual_service_applies() -> None:
    older = document("vs", route("name: a"), "z", created=5)
    younger = document("vs", route("name: b"), "a", created=6)
    unstored = document("vs", route("name: c"), "b")
    found = virtual_service_of(Policies([unstored, younger, older]), PAYMENT, ORDER)
    assert found.resource == older
    assert reasons(found.hidden) == [
        "shop/a is hidden by shop/z, which is older",
        "shop/b is hidden by shop/z, which is older",
    ]
    assert virtual_service_of(Policies([younger]), PAYMENT, ORDER).resource == younger


def test_exact_hosts_and_private_resources_take_precedence() -> None:
    wide = document(
        "vs", f"hosts: ['*.shop.svc.cluster.local']\nhttp: [{{{TO}}}]", "wide", created=1
    )
    public = document("vs", route("name: a"), "public", created=2)
    private = document("vs", route("name: a") + "\nexportTo: [.]", "private", created=3)
    policies = Policies([wide, public, private])
    found = virtual_service_of(policies, PAYMENT, ORDER)
    assert found.resource == private
    assert reasons(found.hidden) == [
        "shop/public is hidden by shop/private, which is exported specifically to shop",
        "shop/wide is hidden by shop/private, which has a more specific host",
    ]
    found = virtual_service_of(policies, PAYMENT, CART)
    assert found.resource == public
    assert "shop/private is not exported to cart" in reasons(found.hidden)


def test_routes_are_filtered_by_caller() -> None:
    service = document(
        "vs",
        f"""
hosts: [payment]
gateways: [mesh, edge]
http:
- {{name: order, match: [{{sourceLabels: {{app: order}}}}, {{gateways: [edge]}}], {TO}}}
- {{name: port, match: [{{port: 9999}}], {TO}}}
- {{name: cart, match: [{{sourceNamespace: cart}}], {TO}}}
- {{name: all, {TO}}}
- {{name: never, {TO}}}
""",
    ).spec

    def names(caller: Caller, port: int = 0) -> list[str]:
        return [each.name for each in routes_for(service, caller, port).http]

    assert names(ORDER) == ["order", "port", "all"]
    assert names(ORDER, 8080) == ["order", "all"]
    assert names(CART, 8080) == ["cart", "all"]
    edge = Caller("edge", {}, ResourceName("shop", "edge"))
    assert names(edge, 80) == ["order", "all"]
    assert len(routes_for(service, edge).http[0].match) == 1
    assert names(Caller("edge", {}, ResourceName("shop", "other"))) == []


def test_delegate_routes_are_inlined() -> None:
    root = document(
        "vs",
        """
hosts: [payment]
http:
- name: root
  match: [{uri: {prefix: /api}, headers: {x: {exact: a}}}]
  delegate: {name: api}
  timeout: 5s
- {delegate: {name: gone, namespace: other}}
""",
        "root",
    )
    api = document(
        "vs",
        f"""
http:
- {{name: in, match: [{{uri: {{prefix: /api/v2}}}}], timeout: 1s, {TO}}}
- {{name: out, match: [{{uri: {{prefix: /web}}}}], {TO}}}
- {{name: rest, {TO}}}
""",
        "api",
    )
    policies = Policies([root, api])
    found = virtual_service_of(policies, PAYMENT, ORDER).resource
    assert found is not None
    inner, rest = found.spec.http
    assert (inner.name, inner.timeout_ms, inner.match[0].uri.text) == ("root-in", 1000, "/api/v2")
    assert (rest.name, rest.timeout_ms, rest.match[0].uri.text) == ("root-rest", 5000, "/api")
    assert inner.match[0].headers.keys() == {"x"}
    assert [remark.text for _, remark in policies.notes] == [
        "http[1] of shop/api conflicts with this match and is ignored",
        "VirtualService other/gone does not exist, so requests get a 404",
    ]


def test_delegate_routes_keep_their_gateway_and_source_conditions() -> None:
    def names(caller: Caller, match: str = "") -> list[str]:
        root = document(
            "vs",
            f"hosts: [a.b.c]\ngateways: [mesh, edge]\nhttp: [{{{match}delegate: {{name: inner}}}}]",
            "root",
        )
        inner = document(
            "vs",
            f"""
http:
- {{name: inside, match: [{{uri: {{prefix: /admin}}, gateways: [mesh]}}], {TO}}}
- {{name: other, match: [{{gateways: [other]}}], {TO}}}
- {{name: order, match: [{{uri: {{prefix: /o}}, sourceLabels: {{app: order}}}}], {TO}}}
- {{name: all, {TO}}}
""",
            "inner",
        )
        found = next(each for each in Policies([root, inner]).virtual_services if each.spec.hosts)
        return [each.name for each in routes_for(found.spec, caller).http]

    edge = Caller("shop", {"app": "gateway"}, ResourceName("shop", "edge"))
    assert names(ORDER) == ["inside", "order", "all"]
    assert names(edge) == ["all"]
    assert names(ORDER, "match: [{gateways: [edge]}], ") == []
    assert names(edge, "match: [{gateways: [edge]}], ") == ["all"]
    assert names(CART, "match: [{sourceLabels: {app: order}}], ") == []
    assert names(ORDER, "match: [{sourceLabels: {app: order}}], ") == ["inside", "order", "all"]


# ---- DestinationRules ---------------------------------------------------------------------------


def test_the_callers_namespace_comes_first() -> None:
    own = document(
        "dr", "host: '*.local'\ntrafficPolicy: {loadBalancer: {simple: RANDOM}}", "own", "cart"
    )
    exact = document("dr", "host: payment\nsubsets: [{name: v1}]", "exact")
    root = document("dr", "host: '*.local'\nsubsets: [{name: all}]", "root", "istio-system")
    policies = Policies([own, exact, root])
    found = destination_rule_of(policies, PAYMENT, CART)
    assert found.resource == own
    assert reasons(found.hidden) == [
        "shop/exact is hidden by cart/own, which is in the caller's namespace",
        "istio-system/root is hidden by cart/own, which is in the caller's namespace",
    ]
    other = Caller("other", {})
    assert destination_rule_of(policies, PAYMENT, other).resource == exact
    elsewhere = host_of_service(ServiceName("bank", "x"))
    assert destination_rule_of(policies, elsewhere, other).resource == root
    assert destination_rule_of(Policies([]), PAYMENT, other).resource is None


def test_rules_in_unrelated_namespaces_never_apply() -> None:
    plain = "host: payment.shop\ntrafficPolicy: {tls: {mode: DISABLE}}"
    policies = Policies([document("dr", plain, "plain", "team-a")])
    for caller in (ORDER, CART):
        found = destination_rule_of(policies, PAYMENT, caller)
        assert found.resource is None
        assert reasons(found.hidden) == ["team-a/plain applies only to callers in team-a"]
    assert destination_rule_of(policies, PAYMENT, Caller("team-a", {})).resource


def test_rules_for_one_host_are_merged() -> None:
    random = "trafficPolicy: {loadBalancer: {simple: RANDOM}}"
    one = document(
        "dr", f"host: payment\nsubsets: [{{name: v1, labels: {{a: b}}}}]\n{random}", "a", created=1
    )
    two = document(
        "dr", f"host: payment\nsubsets: [{{name: v1}}, {{name: v2}}]\n{random}", "b", created=2
    )
    wide = document("dr", "host: '*.local'\nsubsets: [{name: v3}]", "c", created=1)
    chosen = document("dr", "host: payment\nworkloadSelector: {matchLabels: {app: cart}}", "d")
    found = destination_rule_of(Policies([one, two, wide, chosen]), PAYMENT, ORDER)
    assert [(each.name, each.labels) for each in found.resource.spec.subsets] == [
        ("v1", {"a": "b"}),
        ("v2", {}),
    ]
    assert reasons(found.hidden) == [
        "shop/d selects other callers (workloadSelector)",
        "shop/b contributes only its subsets; the trafficPolicy comes from the older shop/a",
        "shop/c is hidden by shop/a, which has a more specific host",
    ]
    cart = Caller("shop", {"app": "cart"})
    assert destination_rule_of(Policies([one, chosen]), PAYMENT, cart).resource == chosen


def test_a_subset_replaces_whole_parts_and_a_port_replaces_all() -> None:
    rule = document(
        "dr",
        """
host: payment
trafficPolicy:
  connectionPool: {tcp: {maxConnections: 100}}
  outlierDetection: {consecutive5xxErrors: 7}
  portLevelSettings: [{port: {number: 9090}, tls: {mode: SIMPLE}}]
subsets:
- {name: v1, trafficPolicy: {connectionPool: {http: {maxRetries: 1}}}}
- {name: v2}
""",
    ).spec
    v1 = traffic_policy_of(rule, "v1", 8080)
    assert v1.connection_pool.tcp.max_connections == 0
    assert v1.connection_pool.http.max_retries == 1
    assert v1.outlier_detection.consecutive5xx_errors == 7
    assert traffic_policy_of(rule, "v2", 8080).connection_pool.tcp.max_connections == 100
    on_port = traffic_policy_of(rule, "", 9090)
    assert on_port.tls is not None
    assert on_port.connection_pool is None
    assert traffic_policy_of(None, "", 1).tls is None


def test_service_entry_makes_a_two_label_host_external() -> None:
    entry = document("se", "hosts: [httpbin.org]\nports: [{number: 80, name: http}]", "bin", "ext")
    routes = document(
        "vs", "hosts: [httpbin.org]\nhttp: [{route: [{destination: {host: httpbin.org}}]}]"
    )
    rule = document("dr", "host: httpbin.org\nsubsets: [{name: v1}]", "r", "ext", created=3)
    assert routes.spec.hosts[0].service == ("org", "httpbin")
    policies = Policies([entry, routes, rule, grant("shop", "se", "ext")])
    host = parse_host("httpbin.org", Scope(foreign=frozenset({"httpbin.org"})))
    assert host == Host("httpbin.org")
    found = virtual_service_of(policies, host, ORDER).resource
    assert found.spec.http[0].route[0].destination.host == host
    assert service_entry_of(policies, host, ORDER).resource == entry
    assert destination_rule_of(policies, host, ORDER).resource.created == 3


# ---- security policies --------------------------------------------------------------------------


def test_most_specific_peer_authentication_applies() -> None:
    def strict(
        name: str, namespace: str = "shop", more: str = "", created: int = 0, mode: str = "STRICT"
    ):  # type: ignore[no-untyped-def]
        return document("pa", f"mtls: {{mode: {mode}}}\n{more}", name, namespace, created)

    payment = "selector: {matchLabels: {app: payment}}"
    mesh = strict("mesh", "istio-system", created=1)
    wide = strict("wide", created=2, mode="PERMISSIVE")
    younger = strict("younger", created=3)
    own = strict("own", more=f"{payment}\nportLevelMtls: {{9090: {{mode: DISABLE}}}}", mode="UNSET")
    policies = Policies([mesh, wide, younger, own])
    labels = {"app": "payment"}
    assert mutual_tls_of(policies, "shop", labels, 9090) is MutualTls.DISABLE
    assert mutual_tls_of(policies, "shop", labels, 8080) is MutualTls.PERMISSIVE
    assert mutual_tls_of(policies, "other") is MutualTls.STRICT
    assert mutual_tls_of(Policies([own]), "shop", labels) is MutualTls.PERMISSIVE
    assert reasons(peer_authentication_of(policies, "shop", labels).hidden) == [
        "shop/own sets no mode and inherits it from a broader policy",
        "shop/younger is hidden by shop/wide, which is older",
        "istio-system/mesh is hidden by shop/wide, which is more specific",
    ]


@pytest.mark.parametrize(
    ("kind", "find"), [("ap", authorization_policies_of), ("ra", request_authentications_of)]
)
def test_other_security_policies_are_additive(kind: str, find) -> None:  # type: ignore[no-untyped-def]
    mesh = document(kind, "{}", "mesh", "istio-system")
    own = document(kind, "selector: {matchLabels: {app: payment}}", "own")
    other = document(kind, "{}", "other", "cart")
    policies = Policies([mesh, own, other])
    assert find(policies, "shop", {"app": "payment"}) == [mesh, own]
    assert find(policies, "shop", {"app": "order"}) == [mesh]
