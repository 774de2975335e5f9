"""Tests of `mesh explain`: authorization, routing and encryption."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.explain import Explanation, explain
from kvstore.extensions.mesh.explain.access import admission
from kvstore.extensions.mesh.explain.descriptions import describe_subject, format_duration_ms
from kvstore.extensions.mesh.issuers import format_key_status
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.resources.access import AuthorizationPolicy
from kvstore.extensions.mesh.resources.model import AnyResource, of_kind
from kvstore.model.instances import ISSUERS, Status
from kvstore.model.names import ServiceName, ValidationError
from tests.support.mesh.samples import IN_MESH, instance, services
from tests.unit.extensions.mesh.builders import document, route

ORDER = ServiceName("shop", "order")
FROM_ORDER = "from: [{source: {principals: [cluster.local/ns/shop/sa/order]}}]"


def allowed(*specs: str, caller: ServiceName | None = ORDER, **more: Any) -> tuple[Any, str]:
    documents = [document("ap", spec, f"p{at}") for at, spec in enumerate(specs)]
    return admission(of_kind(documents, AuthorizationPolicy), caller, (8080,), **more)


@pytest.mark.parametrize(
    ("rule", "passes"),
    [
        (FROM_ORDER, True),
        ("from: [{source: {principals: [cluster.local/ns/shop/sa/cart]}}]", False),
        ('from: [{source: {principals: ["*/sa/order"]}}]', True),
        ('from: [{source: {principals: ["*"]}}]', True),
        ("from: [{source: {notPrincipals: [cluster.local/ns/shop/sa/order]}}]", False),
        ("from: [{source: {namespaces: [shop]}}]", True),
        ("from: [{source: {notNamespaces: [shop]}}]", False),
        ("from: [{source: {serviceAccounts: [order]}}]", True),
        ("from: [{source: {serviceAccounts: [web/order]}}]", False),
        ("from: [{source: {ipBlocks: [10.0.0.0/8]}}]", None),
        ('from: [{source: {requestPrincipals: ["*"]}}]', None),
        ('to: [{operation: {ports: ["8080"]}}]', True),
        ('to: [{operation: {ports: ["9090"]}}]', False),
        ("to: [{operation: {methods: [GET]}}]", None),
        ("to: [{operation: {methods: [GET]}}, {operation: {ports: ['8080']}}]", True),
        ("when: [{key: source.namespace, values: [shop]}]", True),
        ("when: [{key: source.serviceAccount, values: [order]}]", True),
        ("when: [{key: source.serviceAccount, notValues: [shop/order]}]", False),
        ("when: [{key: destination.port, values: ['8080']}]", True),
        ("when: [{key: 'request.headers[x]', values: [a]}]", None),
        ("when: [{key: source.ip, values: [10.0.0.1]}]", None),
    ],
)
def test_rules_match_the_named_callers(rule: str, passes: bool | None) -> None:
    assert allowed(f"rules: [{{{rule}}}]")[0] is passes
    denied, why = allowed(f"action: DENY\nrules: [{{{rule}}}]")
    assert denied is {True: False, False: True, None: None}[passes], why


@pytest.mark.parametrize("domain", ["mesh.example", "cluster.local"])
@pytest.mark.parametrize(
    ("rule", "fits"),
    [
        ("from: [{source: {principals: [cluster.local/ns/shop/sa/order]}}]", True),
        ("from: [{source: {principals: ['cluster.local/ns/shop/*']}}]", True),
        ("from: [{source: {principals: ['cluster.local*']}}]", True),
        ("from: [{source: {principals: ['*.local/ns/shop/sa/order']}}]", True),
        ("from: [{source: {principals: ['*/ns/shop/sa/order']}}]", True),
        ("from: [{source: {principals: [cluster.local/ns/shop/sa/cart]}}]", False),
        ("from: [{source: {principals: [other.local/ns/shop/sa/order]}}]", False),
        ("from: [{source: {notPrincipals: [cluster.local/ns/shop/sa/order]}}]", False),
        ("from: [{source: {trustDomains: [cluster.local]}}]", True),
        ("from: [{source: {trustDomains: ['cluster*']}}]", True),
        ("from: [{source: {notTrustDomains: ['*.local']}}]", False),
        ("when: [{key: source.principal, values: [cluster.local/ns/shop/sa/order]}]", True),
        ("when: [{key: source.trustDomain, notValues: [cluster.local]}]", False),
    ],
)
def test_cluster_local_means_the_mesh_trust_domain(rule: str, fits: bool, domain: str) -> None:
    found = document("ap", f"action: DENY\nrules: [{{{rule}}}]", domain=domain)
    assert admission([found], ORDER, (8080,), domain=domain).passes is not fits


def test_policies_are_combined() -> None:
    open_, get = "rules: [{}]", "rules: [{to: [{operation: {methods: [GET]}}]}]"
    assert allowed() == (True, "no AuthorizationPolicy applies")
    assert allowed("{}") == (False, "it matches no rule of AuthorizationPolicy shop/p0")
    assert allowed(open_)[0] is True
    passes, why = allowed(open_, f"action: DENY\n{get}")
    assert passes is None
    assert why.split("; ") == [
        "AuthorizationPolicy shop/p0 allows any caller",
        "AuthorizationPolicy shop/p1 denies any caller: GET",
    ]
    assert allowed(f"action: AUDIT\n{open_}")[0] is True
    # An unauthenticated caller matches no principal.
    assert allowed(f"rules: [{{{FROM_ORDER}}}]", caller=None)[0] is False
    # On a TCP port, rules with HTTP conditions fail closed.
    assert allowed(get, sees_requests=False)[0] is False
    assert allowed(f"action: DENY\n{get}", sees_requests=False)[0] is False


# ---- explanations -------------------------------------------------------------------------------


def explain_with(
    *documents: AnyResource, called: str = "payment", caller: str = "order"
) -> Explanation:
    world = PushContext(Policies(documents), SHOP)
    return explain(world, called, "shop", caller)


SHOP = services(
    instance("payment", 1, "eu/a", "v1"),
    instance("payment", 2, "eu/b", "v1", reported=Status.DOWN),
    instance("payment", 3, "us/a", "v2", weight=0),
    instance("order", 1, "eu/a"),
    instance("script", 1, "eu/a", metadata={}),
    instance("old", 1, "eu/a", metadata={}),
    instance("database", 1, "eu/a", ports={"tcp": 5432}),
)
SUBSETS = """\
host: payment
subsets:
- {name: v1, labels: {version: v1}}
- {name: v2, labels: {version: v2}, trafficPolicy: {outlierDetection: {consecutive5xxErrors: 3}}}
"""


def topics(found: Explanation) -> dict[str, tuple[bool, str]]:
    return {each.topic: (each.passes, each.text) for each in found.findings}


def test_only_routable_instances_are_listed() -> None:
    found = explain_with()
    (way,) = found.route_summaries
    assert (way.calls, way.timeout, way.retries) == ("", "", "2")
    (destination,) = way.destinations
    assert (destination.instances, destination.others) == (
        ("payment-1",),
        ("payment-2 (DOWN)", "payment-3 (weight 0)"),
    )
    assert found.port == 8080
    assert all(passes for passes, _ in topics(found).values())
    assert explain_with(called="database:5432").port == 5432


def test_traffic_without_an_instance_is_reported() -> None:
    spec = "hosts: [payment]\nhttp:\n- match: [{uri: {prefix: /a}}]\n"
    spec += "  route: [{destination: {host: %s}}]"
    found = explain_with(document("vs", spec % "payment, subset: v9"), document("dr", SUBSETS))
    expected = topics(found)
    assert expected["instances"] == (
        False,
        "payment.shop has no subset v9, so requests (path starts with /a) get a 503",
    )
    assert expected["routes"] == (
        True,
        "VirtualService shop/a; requests that match no route get a 404",
    )
    assert expected["rule"][1] == (
        "subset v2: nearby instances are preferred, an instance is ejected for 30s after 3 "
        "consecutive errors"
    )
    assert (
        "missing.shop has no routable instance"
        in topics(explain_with(document("vs", spec % "missing")))["instances"][1]
    )


def test_a_gateway_that_is_unserved_because_of_its_labels_is_reported() -> None:
    server = "{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}"
    selector = "{istio: ingressgateway, team: shop}"
    edge = document("gw", f"selector: {selector}\nservers: [{server}]", "edge")
    to = "http: [{route: [{destination: {host: payment}}]}]"
    policies = Policies([edge, document("vs", f"hosts: [a.b.c]\ngateways: [edge]\n{to}")])

    def finding(team: str) -> Any:
        labels = {"istio": "ingressgateway", "team": team, **IN_MESH}
        running = services(instance("gateway", 1, "eu/a", metadata=labels))
        found = explain(PushContext(policies, {**SHOP, **running}), "payment", "shop", "order")
        return topics(found)["gateways"]

    assert finding("shop")[0] is True
    command = "kvstore gateway run -n shop --label team=shop"
    cause = f"selector matches no running gateway; start one: {command}"
    assert finding("bank") == (False, f"do not serve Gateway shop/edge: {cause}")


def test_tcp_gateway_port_is_reported_only_for_its_destination() -> None:
    server = "selector: {istio: ingressgateway}\nservers:\n"
    server += "- {port: {number: 20227, name: tcp, protocol: TCP}, hosts: ['*']}"
    routes = "hosts: ['*']\ngateways: [a]\ntcp: [{route: [{destination: {host: database}}]}]"
    given = document("gw", server), document("vs", routes)
    assert "gateways" not in topics(explain_with(*given, called="api.example.com"))
    assert "expose it as" in topics(explain_with(*given, called="database"))["gateways"][1]


def test_route_actions_are_described() -> None:
    answers = "hosts: [payment]\nhttp:\n- {match: [{uri: {exact: /old}}, {method: {exact: PUT}}], "
    found = explain_with(
        document(
            "vs",
            f"{answers}redirect: {{uri: /new}}}}\n- {{directResponse: {{status: 418}}}}",
        )
    )
    assert [(way.calls, way.more, way.destinations) for way in found.route_summaries] == [
        ("path is /old or method is PUT", ("redirect to /new (301)",), ()),
        ("", ("direct response with status 418",), ()),
    ]
    with_faults = route(
        "fault: {delay: {fixedDelay: 2s, percentage: {value: 12.5}}, "
        "abort: {httpStatus: 503, percentage: {value: 1}}}, mirror: {host: order}, "
        "rewrite: {uri: /x}, retries: {attempts: 3, perTryTimeout: 1s, retryOn: '5xx, 418'}"
    )
    (way,) = explain_with(document("vs", with_faults)).route_summaries
    assert way.retries == "3, 1s each, on 5xx, 418"
    assert way.more == (
        "12.5% delayed by 2s (fault injection)",
        "1% aborted with 503 (fault injection)",
        "100% mirrored to order.shop",
        "path or host is rewritten",
    )


@pytest.mark.parametrize(
    ("rule", "mode", "called", "caller", "passes", "expected"),
    [
        ("", "", "payment", "order", True, "mutual TLS"),
        ("", "STRICT", "payment", "order", True, "required by PeerAuthentication shop/a"),
        ("", "STRICT", "payment", "script", False, "script.shop has no identity: connections are"),
        ("", "", "payment", "script", True, "plaintext: script.shop has no identity"),
        ("", "DISABLE", "payment", "order", True, "plaintext: PeerAuthentication shop/a disables"),
        ("DISABLE", "", "payment", "order", True, "plaintext: a DestinationRule sets"),
        ("DISABLE", "STRICT", "payment", "order", False, "requires mutual TLS, but a Dest"),
        ("ISTIO_MUTUAL", "", "payment", "script", False, "requires mutual TLS, but script.shop"),
        ("ISTIO_MUTUAL", "DISABLE", "payment", "order", False, "but PeerAuthentication shop/a"),
        ("ISTIO_MUTUAL", "", "old", "order", False, "but the instance has no identity"),
        ("SIMPLE", "", "payment", "order", True, "by a DestinationRule (SIMPLE)"),
    ],
)
def test_encryption_is_explained(
    rule: str, mode: str, called: str, caller: str, passes: bool, expected: str
) -> None:
    documents = []
    if rule:
        spec = f"host: {called}\ntrafficPolicy: {{tls: {{mode: {rule}}}}}"
        documents.append(document("dr", spec))
    if mode:
        documents.append(document("pa", f"mtls: {{mode: {mode}}}"))
    found = topics(explain_with(*documents, called=called, caller=caller))
    assert found["encryption"][0] is passes
    assert expected in found["encryption"][1]


def test_instances_with_different_results_are_listed_separately() -> None:
    mixed = services(
        instance("old", 1, "eu/a", metadata={}),
        instance("old", 2, "eu/a"),
        instance("order", 1, ""),
    )
    policy = document("ap", f"rules: [{{{FROM_ORDER}}}]")
    found = explain(PushContext(Policies([policy]), mixed), "old", "shop", "order", {"shop/old/9"})
    why = "it matches no rule of AuthorizationPolicy shop/a"
    assert [(each.topic, each.passes, each.text) for each in found.findings[3:]] == [
        ("encryption", True, "old-1: plaintext: the instance has no identity"),
        ("encryption", True, "old-2: mutual TLS"),
        (
            "access",
            False,
            f"old-1: order.shop is denied (403): {why}; order.shop presents no identity",
        ),
        (
            "access",
            True,
            "old-2: order.shop is allowed: AuthorizationPolicy shop/a allows order.shop",
        ),
        ("guards", False, "policies are not enforced at old-1: no sidecar is connected"),
    ]
    found = explain(
        PushContext(Policies([policy]), mixed), "old", "shop", "order", {"shop/old/old-1"}
    )
    assert "guards" not in topics(found)


def test_tcp_routes_and_external_hosts() -> None:
    split = (
        "hosts: [database]\ntcp: [{route: [{destination: {host: database}, weight: 1}, "
        "{destination: {host: payment}, weight: 3}]}]"
    )
    found = explain_with(document("vs", split), called="database")
    assert [
        (destination.host, destination.share)
        for destination in found.route_summaries[0].destinations
    ] == [
        ("database.shop", 0.25),
        ("payment.shop", 0.75),
    ]
    entry = document(
        "se",
        "hosts: [api.example.com]\nresolution: DNS\nports: [{number: 443, name: tls}]",
    )
    found = explain_with(entry, called="api.example.com")
    assert (found.host, found.service, found.port) == ("api.example.com", None, 443)
    assert found.route_summaries[0].destinations[0].instances == ("api.example.com",)
    assert found.is_known
    assert not explain_with(called="missing").is_known


def test_jwt_issuers_are_reported() -> None:
    found = explain_with(
        document("ra", "jwtRules: [{issuer: https://login.example.com, jwks: '{\"keys\": []}'}]")
    )
    assert topics(found)["tokens"][1].endswith("verifies tokens from https://login.example.com")
    assert [str(each) for each in found.resources] == ["RequestAuthentication shop/a"]


def test_missing_issuer_keys_are_reported() -> None:
    known, lost, unasked = (f"https://{name}.example.com" for name in ("known", "lost", "new"))
    output = format_key_status({known: "", lost: "timed out after 5 s"})
    check = {"results": {ISSUERS: {"name": ISSUERS, "status": "UP", "output": output}}}
    rules = ", ".join(f"{{issuer: '{each}'}}" for each in (known, lost, unasked))
    world = PushContext(
        Policies([document("ra", f"jwtRules: [{rules}]")]),
        services(
            instance("payment", 1, "eu/a", check=check),
            instance("payment", 2, "eu/a"),
            instance("payment", 3, "eu/a", metadata={}),
        ),
    )
    found = [each for each in explain(world, "payment", "shop").findings if each.topic == "tokens"]
    not_fetched = "the agent has not fetched them yet; proxyless gRPC servers never do"
    unknown = "get a 401 because its keys are not loaded"
    assert [(each.passes, each.text) for each in found] == [
        (True, f"RequestAuthentication shop/a verifies tokens from {known}, {lost}, {unasked}"),
        (True, f"payment-1: the keys of {known} are loaded"),
        (False, f"payment-2: tokens from {known} {unknown}: {not_fetched}"),
        (False, f"payment-1: tokens from {lost} {unknown}: timed out after 5 s"),
        (False, f"payment-2: tokens from {lost} {unknown}: {not_fetched}"),
        (False, f"tokens from {unasked} {unknown}: {not_fetched}"),
    ]


def test_every_field_can_be_explained() -> None:
    text = (Path(__file__).parents[3] / "compat" / "every_field.yaml").read_text()
    for word, value in (("FOLDER", "/f"), ("EDGE_PORT", "9001"), ("EDGE_TCP", "9002")):
        text = text.replace(word, value)
    found = read(text, "every_field.yaml", Scope("shop"))
    assert not found.errors
    hosts = {host for each in found.resources for host in describe_subject(each).split(", ")}
    for host in (host for host in hosts if re.fullmatch(r"[a-z.]+", host)):
        for caller in ("order", "script", ""):
            explained = explain_with(*found.resources, called=host, caller=caller)
            assert explained.is_known, host
            assert all(each.text.isprintable() for each in explained.findings)


@pytest.mark.parametrize(
    ("called", "caller", "expected"),
    [
        ("payment:http", "order", "invalid host 'payment:http'"),
        ("*.shop", "order", "is not a single host"),
        ("payment", "api.example.com", "is not a service name"),
        ("pay ment", "order", "invalid host"),
    ],
)
def test_invalid_arguments_are_rejected(called: str, caller: str, expected: str) -> None:
    with pytest.raises(ValidationError, match=expected):
        explain_with(called=called, caller=caller)


def test_duration_and_subject_formatting() -> None:
    assert [format_duration_ms(ms) for ms in (0, 100, 90_000, 3_600_000)] == [
        "0s",
        "100ms",
        "1m30s",
        "1h",
    ]
    subjects = {
        "vs": route("").replace("[payment]", "[payment, api.example.com]", 1),
        "dr": "host: payment",
        "gw": "servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: [a.example.com]}]",
        "pa": "selector: {matchLabels: {app: payment}}",
        "ap": "{}",
    }
    assert {kind: describe_subject(document(kind, spec)) for kind, spec in subjects.items()} == {
        "vs": "payment.shop, api.example.com",
        "dr": "payment.shop",
        "gw": "a.example.com",
        "pa": "app=payment",
        "ap": "all instances",
    }
    everywhere = document("pa", "mtls: {mode: STRICT}", namespace="istio-system")
    assert describe_subject(everywhere) == "the whole mesh"
