"""Warnings that follow from other documents, or from the registry."""

from __future__ import annotations

import pytest

from kvstore.mesh.entries import Place
from kvstore.mesh.lint import check
from kvstore.mesh.names import Scope
from kvstore.mesh.reading import read
from kvstore.mesh.workloads import ServiceView, Workload, identity_of, labels_of, service_view
from kvstore.model.instances import Instance
from kvstore.model.names import ServiceName
from tests.unit.mesh.texts import SHORT, document, route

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
                Place("eu", "a"),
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
    # What is not there
    ([("vs", SUBSET)], "payment.shop has no subset v3: no DestinationRule is about it"),
    ([("vs", SUBSET), ("dr", V1)], "payment.shop has no subset v3; known: v1 (document shop/b)"),
    (
        [("dr", V1.replace("version: v1", "version: v9"))],
        "subset v1 selects 0 of 3 instances; seen values of `version`: v1, v2",
    ),
    (
        [("vs", route("mirror: {host: ledger}"))],
        "the registry has no service ledger in shop; there is ledger.bank",
    ),
    ([("vs", route("mirror: {host: a.b.c}"))], "nobody knows a.b.c; write a ServiceEntry for it"),
    (
        [("vs", route("mirror: {host: payment, port: {number: 9999}}"))],
        "payment.shop has no port 9999; there is 8080",
    ),
    ([("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/a")], "there is no Gateway shop/edge"),
    (
        [("dr", "host: payments\nsubsets: [{name: v1}]")],
        "the registry has no service payments in shop",
    ),
    (
        [("ap", "selector: {matchLabels: {app: paymnt}}")],
        "it fits no instance in shop; seen values of `app`: db, gateway, order, payment, secret",
    ),
    # What is hidden
    (
        [("vs", route("name: x")), ("vs", route("name: y"))],
        "for payment.shop it does not count: it is hidden by shop/a, which is older",
    ),
    (
        [("dr", balancer("simple: RANDOM")), ("dr", balancer("simple: RANDOM"))],
        "shop/a, which is older, has one for the same host",
    ),
    (
        [("pa", "mtls: {mode: STRICT}"), ("pa", "mtls: {mode: DISABLE}")],
        "shop/a, which is older, is for the same instances",
    ),
    (
        [
            ("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/api"),
            ("vs", "hosts: [a.b.c]\n" + AT_EDGE % "/api"),
        ],
        "/api is hidden by the same path of shop/a, which is older",
    ),
    # What has no effect, or another one
    (
        [("vs", "hosts: [db]\nhttp: [{" + TO + "}]")],
        "db.shop speaks TCP on port 8080, so that the http route does nothing",
    ),
    (
        [("vs", "hosts: [secret]\nhttp: [{" + TO + "}]")],
        "secret.shop is encrypted by its callers on port 8080, where only tls routes count",
    ),
    ([("vs", route("retries: {attempts: 3, retryOn: 5xx}"))], "a POST is sent again, too"),
    (
        [("vs", SPLIT), ("dr", balancer("consistentHash: {useSourceIp: true}"))],
        "picks an instance after the target was drawn",
    ),
    (
        [("dr", balancer("localityLbSetting: {distribute: [{from: us, to: {us: 100}}]}"))],
        "3 of 3 instances get nothing from us",
    ),
    # Encryption and access
    (
        [("dr", "host: '*.local'\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL}}")],
        "1 of 8 instances have no identity, so that calls to them fail: shop/order",
    ),
    (
        [
            ("pa", "mtls: {mode: STRICT}"),
            ("dr", "host: payment\ntrafficPolicy: {tls: {mode: DISABLE}}"),
        ],
        "payment.shop accepts mutual TLS only (shop/a), so that these calls are reset",
    ),
    (
        [
            ("pa", "selector: {matchLabels: {app: payment}}\nmtls: {mode: DISABLE}"),
            ("dr", "host: payment\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL}}"),
        ],
        "payment.shop accepts no mutual TLS (shop/a), so that these calls get a 503",
    ),
    (
        [("ap", "rules: [{from: [{source: {serviceAccounts: [order]}}]}]")],
        "1 of 1 instances of shop/order have no identity",
    ),
    (
        [("ap", "rules: [{from: [{source: {principals: [x/ns/shop/sa/gone]}}]}]")],
        "the registry has no service shop/gone, whom this allows",
    ),
    (
        [("ap", "action: DENY\nrules: [{from: [{source: {serviceAccounts: [ordr]}}]}]")],
        "the registry has no service shop/ordr, whom this denies",
    ),
    (
        [("ap", "action: DENY\nrules: [{from: [{source: {serviceAccounts: [order]}}]}]")],
        "have no identity, so that this does not keep them out",
    ),
    (
        [
            (
                "ap",
                DENY_GET,
            )
        ],
        "the rule fits every connection",
    ),
    (
        [("ra", "jwtRules: [{issuer: accounts@a.b}]")],
        "without the issuer's keys its tokens prove nothing; add jwksUri",
    ),
    (
        [("ra", "jwtRules: [{issuer: http://a.b/}]")],
        "its keys come without encryption, so that others on the way can",
    ),
    (
        [("ra", "jwtRules: [{jwksUri: http://a.b/keys}]")],
        "its keys come without encryption, so that others on the way can",
    ),
    ([("ra", TOKENS)], "requests without a token pass; add an AuthorizationPolicy"),
    (
        [("ap", DENY_HOST % "hosts: [a.b.c, d.b.c, 'd.b.c:*']")],
        "name a port in their Host header (a.b.c:8080); write a.b.c:*, too",
    ),
    ([("ap", DENY_HOST % "hosts: ['*.b.c']")], "(a.b.c:8080); write the hosts one by one"),
    (
        [("ap", DENY_HOST.replace("DENY", "ALLOW") % "notHosts: [a.b.c]")],
        "name a port in their Host header (a.b.c:8080); write a.b.c:*, too",
    ),
    (
        [
            (
                "ap",
                "action: DENY\nrules: [{when: [{key: 'request.headers[Host]', values: [a.b.c]}]}]",
            )
        ],
        "write a.b.c:*, too",
    ),
    (
        [("ap", DENY_HOST % "methods: [get, GET]")],
        "no request has the method get, since case counts; write GET",
    ),
    # Hosts elsewhere, and gateways
    (
        [("se", "hosts: [payment.shop]\nports: [{number: 80, name: http}]")],
        "payment.shop is a service of the registry, which this hides in all documents",
    ),
    (
        [("gw", gateway("'*.b.c'")), ("vs", "hosts: [b.c]\n" + AT_EDGE.replace("edge", "a") % "/")],
        "Gateway shop/a does not serve b.c; it has *.b.c",
    ),
    ([("gw", gateway("a.b.c"))], "no VirtualService has http routes for a.b.c here: requests get"),
    (
        [("gw", gateway("'*'", protocol="TCP"))],
        "no VirtualService has tcp routes for * here: connections are closed",
    ),
    (
        [("gw", gateway("a.b.c")), ("gw", gateway("a.b.c"))],
        "port 443 has a.b.c for shop/a, which is older",
    ),
    (
        [("gw", gateway("a.b.c", protocol="HTTP")), ("gw", gateway("'*'", protocol="TCP"))],
        "port 443 speaks HTTP for shop/a, which is older",
    ),
    (
        [
            ("gw", gateway("'*'", protocol="TCP")),
            ("ap", DENY_GET.replace("db", "gateway")),
        ],
        "it closes all connections to TCP ports of gateways (443)",
    ),
    (
        [("gw", gateway("a.b.c", "selector: {room: attic}"))],
        "it selects no running gateway; start one: kvstore gateway run --label room=attic",
    ),
    ([("gw", NAMED % "SIMPLE")], "callers see the certificate that a gateway was started with"),
    ([("gw", NAMED % "MUTUAL")], "nobody gets in, since it is not known who signs"),
]


@pytest.mark.parametrize(("documents", "said"), CASES, ids=[said[:40] for _, said in CASES])
def test_what_is_surely_not_meant(documents: list[tuple[str, str]], said: str) -> None:
    given = [
        document(kind, spec, "ab"[at], created=at + 1) for at, (kind, spec) in enumerate(documents)
    ]
    found = check(given, SERVICES)
    assert any(said in each.text for each in found), "\n".join(map(str, found))
    told = next(each for each in found if said in each.text)
    assert told.document in given
    assert told.line >= 4 or not told.field


def test_what_is_right_gives_no_warning() -> None:
    given = [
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
    assert list(map(str, check(given, SERVICES))) == []


@pytest.mark.parametrize(
    ("action", "operation"),
    [
        ("DENY", "hosts: [a.b.c, 'a.b.c:*']"),
        ("DENY", "hosts: [A.b.c, 'a.b*']"),
        ("DENY", "hosts: ['*']"),
        ("DENY", "hosts: ['a.b.c:8080']"),
        ("DENY", "notHosts: [a.b.c]"),
        ("ALLOW", "hosts: [a.b.c]"),
        ("DENY", "methods: [GET, 'P*']"),
    ],
)
def test_rules_that_nobody_gets_past_give_no_warning(action: str, operation: str) -> None:
    spec = (DENY_HOST % operation).replace("DENY", action)
    assert list(map(str, check([document("ap", spec)], SERVICES))) == []


def test_a_route_that_is_not_there_cannot_be_open() -> None:
    text = f"""\
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/open: "prices, prizes"}}}}
spec: {{hosts: [payment], http: [{{name: prices, {TO}}}]}}
"""
    found = read(f"apiVersion: networking.istio.io/v1\n{text}", "f", Scope("shop"))
    (warning,) = check(found.documents, SERVICES)
    assert "there is no route prizes; those with a name: prices" in str(warning)


def test_annotations_of_a_delegate_do_not_count() -> None:
    text = f"""\
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/open: "false"}}}}
spec: {{http: [{{{TO}}}]}}
"""
    found = read(f"apiVersion: networking.istio.io/v1\n{text}", "f", Scope("shop"))
    (warning,) = check(found.documents, SERVICES)
    assert "write them in the document that takes these routes (delegate)" in str(warning)


def test_without_a_gateway_nothing_listens() -> None:
    found = check([document("gw", gateway("a.b.c"))], SERVICES[:-1])
    assert "no gateway is running, so that nothing listens" in str(found[0])


@pytest.mark.parametrize(
    ("kind", "spec", "namespace", "said"),
    [
        ("ap", "selector: {matchLabels: {app: paymnt}}", "istio-system", "fits no instance in any"),
        ("ap", "selector: {matchLabels: {app: payment}}", "istio-system", ""),
        ("ap", "{}", "istio-system", ""),
        ("ap", "{}", "shop", ""),
        ("ap", "{}", "shpo", "the registry has no instance in shpo"),
        ("pa", "selector: {matchLabels: {app: payment}}", "istio-system", "instance in istio-syst"),
        ("pa", "mtls: {mode: STRICT}", "istio-system", ""),
    ],
)
def test_who_keeps_nobody_out_is_told(kind: str, spec: str, namespace: str, said: str) -> None:
    found = [each.text for each in check([document(kind, spec, "a", namespace)], SERVICES)]
    assert len(found) == bool(said)
    assert all(each.startswith("it keeps nobody out: ") and said in each for each in found)
    assert check([document(kind, "{}", "a", namespace)], []) == []


def test_callers_elsewhere_may_have_a_rule_of_their_own() -> None:
    hiding = document(
        "dr", "host: payment.shop\ntrafficPolicy: {tls: {mode: SIMPLE}}", "own", "cart"
    )
    given = [document("vs", SUBSET.replace("v3", "v1")), document("dr", V1), hiding]
    (found,) = check(given, SERVICES)
    assert str(found) == (
        "VirtualService shop/a: spec.http[0].route[0].destination: callers in cart use cart/own, "
        "which has no subset v1"
    )


def test_a_subset_has_to_be_known_where_the_service_is() -> None:
    away = document("vs", SUBSET.replace("payment", "payment.shop").replace("v3", "v1"), "a", "ops")
    rule = V1.replace("payment", "payment.shop")
    (found,) = check([away, document("dr", rule, "b", "ops")], SERVICES)
    assert "callers in shop get a 503, since no DestinationRule counts there" in found.text
    assert check([away, document("dr", rule, "b", "shop")], SERVICES) == []


def test_warnings_of_single_documents_are_told_again() -> None:
    found = check([document("vs", route("fault: {abort: {httpStatus: 503}}"))], SERVICES)
    assert [(each.field, each.line) for each in found] == [("spec.http[0].fault.abort", 6)]


def test_services_are_called_as_their_domain_has_it() -> None:
    text = """\
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: a}
spec: {host: "*.shop.svc.example.org"}
"""
    found = read(text, "f.yaml", Scope("shop", "example.org"))
    assert check(found.documents, SERVICES, "example.org") == []
    assert [each.text for each in check(found.documents, SERVICES)] == [
        "no host fits *.shop.svc.example.org"
    ]
    usual = read(text.replace("example.org", "cluster.local"), "f", Scope("shop", "example.org"))
    assert usual.documents[0].spec == found.documents[0].spec


def test_labels_of_an_instance() -> None:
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
    assert SHORT["vs"] == "VirtualService"


@pytest.mark.parametrize(("opened", "count"), [("", 1), (", kvstore/open: prices", 0)])
def test_a_limit_for_callers_without_a_key_needs_some(opened: str, count: int) -> None:
    text = f"""\
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: a, annotations: {{kvstore/limit: 5/second{opened}}}}}
spec: {{hosts: [payment], http: [{{name: prices, {TO}}}]}}
"""
    found = check(read(text, "f", Scope("shop")).documents, SERVICES)
    assert ["say by kvstore/open" in str(each) for each in found] == [True] * count


def test_a_gateway_is_found_by_istios_name_for_it() -> None:
    edge = Workload("edge", {"app": "gateway", "istio": "ingressgateway"}, {"http": 80})
    guard = document("ap", "selector: {matchLabels: {app: istio-ingressgateway}}")
    assert check([guard], [ServiceView(ServiceName("shop", "gateway"), (edge,))]) == []


@pytest.mark.parametrize("prefix", ["service", "gone"])
def test_a_policy_for_each_service_is_not_held_against_every_instance(prefix: str) -> None:
    class Counted(dict):
        looks = 0

        def get(self, name, default=None):
            Counted.looks += 1
            return super().get(name, default)

    def looks(size: int) -> int:
        services = [
            ServiceView(
                ServiceName("shop", f"service-{at}"),
                (Workload("a", Counted(app=f"service-{at}"), {"http": 80}),),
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

    assert looks(100) <= 10 * looks(10)
