"""Tests of lint warnings that depend on other resources or on the registry."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope, identity_of
from kvstore.extensions.mesh.policy.workloads import ServiceView, Workload, labels_of, service_view
from kvstore.extensions.mesh.resources.registry_entries import Locality
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName
from tests.unit.extensions.mesh.builders import document, grant, route

PAYMENT = ServiceName("shop", "payment")


def service(name: str, *versions: str, plain: int = 0, port: str = "main") -> ServiceView:
    namespace, _, short = name.rpartition("/")
    own = ServiceName(namespace or "shop", short)
    return ServiceView(
        own,
        tuple(
            Workload(
                f"{short}-{at}",
                {"app": short, "version": version},
                {port: 8080},
                "" if at < plain else identity_of(own),
                Locality("eu", "a"),
            )
            for at, version in enumerate(versions)
        ),
    )


SERVICES = [
    service("payment", "v1", "v1", "v2"),
    service("order", "v1", plain=1),
    service("bank/ledger", "v1"),
    service("db", "v1", port="tcp"),
    service("secret", "v1", port="https"),
    service("gateway", "v1"),
]
WITH_SIDECARS = [each for each in SERVICES if each.name.service != "order"]
TO = "route: [{destination: {host: payment}}]"
SUBSET = "hosts: [payment]\nhttp: [{route: [{destination: {host: payment, subset: v3}}]}]"
V1 = "host: payment\nsubsets: [{name: v1, labels: {version: v1}}]"
AT_EDGE = "gateways: [edge]\nhttp: [{match: [{uri: {prefix: %s}}], " + TO + "}]"
SPLIT = """\
hosts: [payment]
http:
- route: [{destination: {host: payment}, weight: 1}, {destination: {host: order}, weight: 1}]"""
DENY_GET = """\
selector: {matchLabels: {app: db}}
action: DENY
rules: [{to: [{operation: {methods: [GET]}}]}]"""
DENY_HOST = "action: DENY\nrules: [{to: [{operation: {%s}}]}]"
TOKENS = (
    "selector: {matchLabels: {app: payment}}\njwtRules: [{issuer: a, jwksUri: https://a.b/keys}]"
)


def balancer(fields: str) -> str:
    return f"host: payment\ntrafficPolicy: {{loadBalancer: {{{fields}}}}}"


def gateway(host: str, more: str = "", protocol: str = "HTTPS") -> str:
    port = f"{{number: 443, name: a, protocol: {protocol}}}"
    tls = ", tls: {mode: SIMPLE, serverCertificate: /c, privateKey: /k}"
    return f"servers: [{{port: {port}, hosts: [{host}]{tls * (protocol == 'HTTPS')}}}]\n{more}"


NAMED = gateway("a.b.c").replace("mode: SIMPLE, serverCertificate: /c, privateKey: /k", "%s")
NAMED %= "mode: %s, credentialName: shop"
CASES = [
    # Missing references
    ([("vs", SUBSET)], "payment.shop has no subset v3: no DestinationRule defines it"),
    (
        [("vs", SUBSET), ("dr", V1)],
        "payment.shop has no subset v3; DestinationRule shop/b defines: v1",
    ),
    (
        [("dr", V1.replace("version: v1", "version: v9"))],
        "subset v1 selects 0 of 3 instances; existing values of `version`: v1, v2",
    ),
    (
        [("vs", route("mirror: {host: ledger}"))],
        "service ledger is not registered in shop (did you mean ledger.bank?)",
    ),
    ([("vs", route("mirror: {host: a.b.c}"))], "unknown host a.b.c; add a ServiceEntry"),
    (
        [("vs", route("mirror: {host: payment, port: {number: 9999}}"))],
        "payment.shop has no port 9999; available ports: 8080",
    ),
    ([("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/a")], "Gateway shop/edge does not exist"),
    (
        [("dr", "host: payments\nsubsets: [{name: v1}]")],
        "service payments is not registered in shop",
    ),
    (
        [("ap", "selector: {matchLabels: {app: paymnt}}")],
        "no instance in shop; existing values of `app`: db, gateway, order, payment, secret",
    ),
    # Hidden resources
    (
        [("vs", route("name: x")), ("vs", route("name: y"))],
        "ignored for payment.shop: it is hidden by shop/a, which is older",
    ),
    (
        [("dr", balancer("simple: RANDOM")), ("dr", balancer("simple: RANDOM"))],
        "the older shop/a has one for the same host",
    ),
    (
        [("pa", "mtls: {mode: STRICT}"), ("pa", "mtls: {mode: DISABLE}")],
        "the older shop/a selects the same instances",
    ),
    (
        [
            ("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/api"),
            ("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/api"),
        ],
        "/api is hidden by the same path in the older shop/a",
    ),
    # Ineffective or surprising settings
    (
        [("vs", "hosts: [db]\nhttp: [{" + TO + "}]")],
        "db.shop uses TCP on port 8080, so the http route has no effect",
    ),
    (
        [("vs", "hosts: [secret]\nhttp: [{" + TO + "}]")],
        "secret.shop uses TLS on port 8080, where only tls routes apply",
    ),
    ([("vs", route("retries: {attempts: 3, retryOn: 5xx}"))], "POST requests are also retried"),
    (
        [("vs", SPLIT), ("dr", balancer("consistentHash: {useSourceIp: true}"))],
        "applies only after a weighted destination is chosen",
    ),
    (
        [("dr", balancer("localityLbSetting: {distribute: [{from: us, to: {us: 100}}]}"))],
        "3 of 3 instances get no traffic from us",
    ),
    # Encryption and authorization
    (
        [("dr", "host: '*.local'\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL}}")],
        "1 of 8 instances have no identity, so requests to them fail: shop/order",
    ),
    (
        [
            ("pa", "mtls: {mode: STRICT}"),
            ("dr", "host: payment\ntrafficPolicy: {tls: {mode: DISABLE}}"),
        ],
        "payment.shop accepts only mutual TLS (shop/a), so these requests are reset",
    ),
    (
        [
            ("pa", "selector: {matchLabels: {app: payment}}\nmtls: {mode: DISABLE}"),
            ("dr", "host: payment\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL}}"),
        ],
        "payment.shop accepts only plaintext (shop/a), so these requests get a 503",
    ),
    (
        [("ap", "rules: [{from: [{source: {serviceAccounts: [order]}}]}]")],
        "1 of 1 instances of shop/order have no identity",
    ),
    (
        [("ap", "rules: [{from: [{source: {principals: [x/ns/shop/sa/gone]}}]}]")],
        "allows service shop/gone, which is not registered",
    ),
    (
        [("ap", "action: DENY\nrules: [{from: [{source: {serviceAccounts: [ordr]}}]}]")],
        "denies service shop/ordr, which is not registered",
    ),
    (
        [("ap", "action: DENY\nrules: [{from: [{source: {serviceAccounts: [order]}}]}]")],
        "have no identity, so the rule does not match them",
    ),
    (
        [
            (
                "ap",
                DENY_GET,
            )
        ],
        "the rule matches every connection",
    ),
    (
        [("ra", "jwtRules: [{issuer: accounts@a.b}]")],
        "without the issuer's keys; add jwksUri",
    ),
    (
        [("ra", "jwtRules: [{issuer: http://a.b/}]")],
        "the keys are fetched without TLS",
    ),
    (
        [("ra", "jwtRules: [{jwksUri: http://a.b/keys}]")],
        "the keys are fetched without TLS",
    ),
    ([("ra", TOKENS)], "requests without a token are allowed"),
    (
        [("ap", DENY_HOST % "methods: [get, GET]")],
        "method get never matches because methods are case-sensitive; use GET",
    ),
    # External hosts and gateways
    (
        [("se", "hosts: [payment.shop]\nports: [{number: 80, name: http}]")],
        "payment.shop is also a registered service",
    ),
    (
        [("gw", gateway("'*.b.c'")), ("vs", "hosts: [b.c]\n" + AT_EDGE.replace("edge", "a") % "/")],
        "Gateway shop/a does not serve b.c; its hosts are *.b.c",
    ),
    ([("gw", gateway("a.b.c"))], "has http routes for a.b.c, so requests get"),
    (
        [("gw", gateway("'*'", protocol="TCP"))],
        "has tcp routes for *, so connections are closed",
    ),
    (
        [("gw", gateway("a.b.c")), ("gw", gateway("a.b.c"))],
        "port 443 already serves a.b.c in the older shop/a",
    ),
    (
        [("gw", gateway("a.b.c", protocol="HTTP")), ("gw", gateway("'*'", protocol="TCP"))],
        "port 443 already uses HTTP in the older shop/a",
    ),
    (
        [
            ("gw", gateway("'*'", protocol="TCP")),
            ("ap", DENY_GET.replace("db", "gateway")),
        ],
        "closes all connections to TCP ports of gateways (443)",
    ),
    (
        [("gw", gateway("a.b.c", "selector: {room: attic}"))],
        "matches no running gateway; start one: kvstore gateway run -n shop --label room=attic",
    ),
    ([("gw", NAMED % "SIMPLE")], "clients get the gateway's default certificate"),
    ([("gw", NAMED % "MUTUAL")], "the client CA is not available"),
]


@pytest.mark.parametrize(
    ("documents", "expected"), CASES, ids=[expected[:40] for _, expected in CASES]
)
def test_lint_warnings(documents: list[tuple[str, str]], expected: str) -> None:
    resources = [
        document(kind, spec, "ab"[at], created=at + 1) for at, (kind, spec) in enumerate(documents)
    ]
    found = check(resources, SERVICES)
    assert any(expected in each.text for each in found), "\n".join(map(str, found))
    warning = next(each for each in found if expected in each.text)
    assert warning.resource in resources
    assert warning.line >= 4 or not warning.field


def test_valid_configuration_has_no_warnings() -> None:
    resources = [
        document("vs", SUBSET.replace("v3", "v1")),
        document("dr", V1),
        document("pa", "mtls: {mode: STRICT}"),
        document("ap", "rules: [{from: [{source: {principals: [x/ns/shop/sa/payment]}}]}]"),
        document("ra", TOKENS),
        document(
            "ap", 'action: DENY\nrules: [{from: [{source: {notRequestPrincipals: ["*"]}}]}]', "t"
        ),
        document("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/", "web"),
        document("gw", gateway("'*.b.c'"), "edge"),
    ]
    assert list(map(str, check(resources, WITH_SIDECARS))) == []


def test_open_annotation_with_unknown_route() -> None:
    text = f"""\
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/open: "prices, prizes"}}}}
spec: {{hosts: [payment], http: [{{name: prices, {TO}}}]}}
"""
    found = read(f"apiVersion: networking.istio.io/v1\n{text}", "f", Scope("shop"))
    (warning,) = check(found.resources, SERVICES)
    assert "unknown route prizes; named routes: prices" in str(warning)


def test_annotations_of_a_delegate_are_ignored() -> None:
    text = f"""\
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/open: "false"}}}}
spec: {{http: [{{{TO}}}]}}
"""
    found = read(f"apiVersion: networking.istio.io/v1\n{text}", "f", Scope("shop"))
    (warning,) = check(found.resources, SERVICES)
    assert "set them on the one that delegates to it" in str(warning)


@pytest.mark.parametrize(
    ("kind", "spec", "namespace", "expected"),
    [
        ("ap", "selector: {matchLabels: {app: paymnt}}", "istio-system", "no instance in any"),
        ("ap", "selector: {matchLabels: {app: payment}}", "istio-system", ""),
        ("ap", "{}", "istio-system", ""),
        ("ap", "{}", "shop", ""),
        ("ap", "{}", "shpo", "no instance is registered in shpo"),
        ("pa", "selector: {matchLabels: {app: payment}}", "istio-system", "registered in istio-sy"),
        ("pa", "mtls: {mode: STRICT}", "istio-system", ""),
    ],
)
def test_policy_that_selects_nothing_is_reported(
    kind: str, spec: str, namespace: str, expected: str
) -> None:
    found = [each.text for each in check([document(kind, spec, "a", namespace)], WITH_SIDECARS)]
    assert len(found) == bool(expected)
    assert all(
        each.startswith("the policy protects nothing: ") and expected in each for each in found
    )
    assert check([document(kind, "{}", "a", namespace)], []) == []


def test_rule_in_another_namespace_hides_the_subset() -> None:
    hiding = document(
        "dr",
        "host: payment.shop\nexportTo: [.]\ntrafficPolicy: {tls: {mode: SIMPLE}}",
        "own",
        "cart",
    )
    resources = [document("vs", SUBSET.replace("v3", "v1")), document("dr", V1), hiding]
    (found,) = check(resources, SERVICES)
    assert str(found) == (
        "VirtualService shop/a: spec.http[0].route[0].destination: callers in cart use cart/own, "
        "which has no subset v1"
    )


def test_subset_must_be_defined_in_the_service_namespace() -> None:
    remote = document(
        "vs", SUBSET.replace("payment", "payment.shop").replace("v3", "v1"), "a", "ops"
    )
    rule = V1.replace("payment", "payment.shop")
    allowed = grant("shop", "vs", "ops", "payment")
    private = document("dr", f"exportTo: [.]\n{rule}", "b", "ops")
    (found,) = check([remote, allowed, private], SERVICES)
    assert "callers in shop get a 503 because no DestinationRule applies there" in found.text
    assert check([remote, allowed, document("dr", rule, "b", "shop")], SERVICES) == []


def test_hosts_use_the_mesh_domain() -> None:
    text = """\
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: a}
spec: {host: "*.shop.svc.example.org"}
"""
    found = read(text, "f.yaml", Scope("shop", "example.org"))
    assert check(found.resources, SERVICES, "example.org") == []
    assert [each.text for each in check(found.resources, SERVICES)] == [
        "no host matches *.shop.svc.example.org"
    ]
    default = read(text.replace("example.org", "cluster.local"), "f", Scope("shop", "example.org"))
    assert default.resources[0].spec == found.resources[0].spec


def test_instance_labels() -> None:
    instance = Instance(
        "shop",
        "payment",
        "p1",
        "10.0.0.1",
        {"main": 80, "tcp-x": 81},
        region="eu",
        version="2",
        tags=("canary",),
        metadata={"team": "a", "version": "v2"},
    )
    assert labels_of(instance) == {"app": "payment", "version": "v2", "canary": "true", "team": "a"}
    view = service_view(PAYMENT, [instance], {"p1": identity_of(PAYMENT)})
    assert view.workloads[0].identity == "spiffe://cluster.local/ns/shop/sa/payment"
    assert [(port.number, port.protocol) for port in view.ports] == [(80, "HTTP"), (81, "TCP")]


@pytest.mark.parametrize(("opened", "count"), [("", 1), (", kvstore/open: prices", 0)])
def test_rate_limit_requires_an_open_route(opened: str, count: int) -> None:
    text = f"""\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/limit: 5/second{opened}}}}}
spec: {{hosts: [payment], http: [{{name: prices, {TO}}}]}}
"""
    found = check(read(text, "f", Scope("shop")).resources, SERVICES)
    assert ["mark those with kvstore/open" in str(each) for each in found] == [True] * count


def test_istio_app_label_selects_a_gateway() -> None:
    edge = Workload("edge", {"app": "gateway", "istio": "ingressgateway"}, {"http": 80})
    guard = document("ap", "selector: {matchLabels: {app: istio-ingressgateway}}")
    assert check([guard], [ServiceView(ServiceName("shop", "gateway"), (edge,))]) == []


@pytest.mark.parametrize("prefix", ["service", "gone"])
def test_lint_does_not_compare_every_policy_with_every_instance(prefix: str) -> None:
    class Counted(dict):
        looks = 0

        def get(self, name, default=None):
            Counted.looks += 1
            return super().get(name, default)

    def looks(size: int) -> int:
        services = [
            ServiceView(
                ServiceName("shop", f"service-{at}"),
                (Workload("a", Counted(app=f"service-{at}"), {"http": 80}, "identity"),),
            )
            for at in range(size)
        ]
        guards = [
            document("ap", DENY_GET.replace("db", f"{prefix}-{at}"), f"guard-{at}")
            for at in range(size)
        ]
        Counted.looks = 0
        assert len(check(guards, services)) == (size if prefix == "gone" else 0)
        return Counted.looks

    assert looks(30) <= 6 * looks(5)


@pytest.mark.parametrize(
    ("match", "is_rejected"),
    [
        ("queryParams: {a: {regex: 'a.b'}}", True),
        ("headers: {':path': {prefix: '/a?b=1'}}", True),
        ("withoutHeaders: {':path': {regex: '/a.*'}}", True),
        ("queryParams: {a: {exact: 'a b'}, b: {regex: '[0-9]+|all'}}", False),
        ("headers: {':path': {exact: /a}, x-role: {regex: 'a.*'}}", False),
        ("authority: {regex: 'a.*'}", False),
    ],
)
def test_a_key_check_that_cannot_be_decided(match: str, is_rejected: bool) -> None:
    text = f"""\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/open: public}}}}
spec:
  hosts: [a.b.c]
  gateways: [edge]
  http:
  - {{match: [{{{match}}}], {TO}}}
  - {{name: public, route: [{{destination: {{host: payment}}}}]}}
"""
    found = check(read(text, "f", Scope("shop")).resources, SERVICES)
    assert any(each.is_error for each in found) is is_rejected


@pytest.mark.parametrize(
    ("kind", "spec", "warns"),
    [
        ("ap", "action: DENY\nrules: [{}]", True),
        ("ap", "action: AUDIT\nrules: [{}]", False),
        ("pa", "mtls: {mode: STRICT}", True),
        ("pa", "mtls: {mode: PERMISSIVE}", False),
        ("ra", "jwtRules: [{issuer: a, jwksUri: https://a.b/keys}]", True),
    ],
)
def test_policy_for_instances_without_a_sidecar(kind: str, spec: str, warns: bool) -> None:
    workloads = (
        Workload("bare", {}, {"http": 80}),
        Workload("meshed", {}, {"http": 80}, identity_of(PAYMENT)),
        Workload("plaintext", {"usual-ports": "http=80"}, {"http": 80}),
        Workload("gateway", {"istio": "ingressgateway"}, {"http": 80}),
    )
    found = check([document(kind, spec)], [ServiceView(PAYMENT, workloads)])
    assert any("without a sidecar: bare;" in each.text for each in found) is warns
