"""Tests of manifest parsing and of the stored form."""

from __future__ import annotations

import codecs
import json

import pytest

from kvstore.extensions.mesh.manifests.parser import decode, encode, read
from kvstore.extensions.mesh.names import ResourceName, Scope
from kvstore.extensions.mesh.resources.access import Action, MutualTls
from kvstore.extensions.mesh.resources.common_types import Match, Protocol, StringMatch
from kvstore.extensions.mesh.resources.registry_entries import Resolution, lookup_of
from kvstore.extensions.mesh.resources.routing import (
    Destination,
    HttpMatch,
    weighted_targets,
)
from kvstore.extensions.mesh.resources.traffic import Balance, ClientTlsMode
from kvstore.extensions.mesh.schema import fields
from kvstore.model.names import ServiceName, ValidationError
from tests.support.sizes import sized
from tests.unit.extensions.mesh.builders import document, route

PAYMENT = ServiceName("shop", "payment")


def first(spec: str):
    return document("vs", spec).spec.http[0]


# ---- common configurations ----------------------------------------------------------------------


def test_circuit_breaking_with_outlier_detection() -> None:
    policy = document(
        "dr",
        """
host: payment.shop.svc.cluster.local
trafficPolicy:
  connectionPool:
    tcp: {maxConnections: 100, connectTimeout: 30ms}
    http: {http1MaxPendingRequests: 1, maxRequestsPerConnection: 1}
  outlierDetection: {consecutive5xxErrors: 1, interval: 1s, baseEjectionTime: 3m}
  portLevelSettings:
  - port: {number: 8080}
    loadBalancer: {simple: LEAST_CONN}
""",
    ).spec.traffic_policy
    assert policy.connection_pool.tcp.connect_timeout_ms == 30
    assert policy.connection_pool.http.http1_max_pending_requests == 1
    assert policy.connection_pool.http.http2_max_requests == 0
    assert policy.outlier_detection.base_ejection_time_ms == 180_000
    assert policy.outlier_detection.max_ejection_percent == 10
    assert policy.port_level_settings[8080].load_balancer.simple is Balance.LEAST_REQUEST
    assert policy.port_level_settings[8080].connection_pool is None


def test_splitting_and_mirroring() -> None:
    found = first("""
hosts: [payment]
http:
- route:
  - {destination: {host: payment, subset: v1}, weight: 100}
  - {destination: {host: payment, subset: v2}, weight: 0}
  mirror: {host: order, port: {number: 80}}
  mirrorPercentage: {value: 12.5}
""")
    assert [
        (target.destination.subset, weight) for target, weight in weighted_targets(found.route)
    ] == [("v1", 100)]
    assert found.route[0].destination.host.service == PAYMENT
    (mirror,) = found.mirrors
    assert (mirror.destination.host.service, mirror.destination.port) == (("shop", "order"), 80)
    assert mirror.per_million == 125_000
    assert first(route("mirror: {host: order}, mirrorPercentage: {value: 0}")).mirrors == ()
    several = first(route("mirrors: [{destination: {host: order}}, {destination: {host: a}}]"))
    assert [each.per_million for each in several.mirrors] == [1_000_000] * 2
    assert weighted_targets(first(route("name: x")).route)[0][1] == 1


def test_header_routing() -> None:
    found = first("""
hosts: [payment]
gateways: [mesh, edge, web/edge]
http:
- match:
  - headers:
      End-User: {exact: jason}
      x-any: {}
    uri: {prefix: /api}
    withoutHeaders: {x-no: {regex: '*'}}
    sourceLabels: {app: order}
  - queryParams: {debug: {exact: ""}}
    gateways: [edge]
    headers: {'@request.auth.claims[realm][role]': {exact: admin}}
  route: [{destination: {host: payment}}]
""")
    first_match, second = found.match
    assert first_match == HttpMatch(
        uri=StringMatch(Match.PREFIX, "/api"),
        headers={
            "end-user": StringMatch(Match.EXACT, "jason"),
            "x-any": StringMatch(Match.PRESENT),
        },
        without_headers={"x-no": StringMatch(Match.PRESENT)},
        source_labels={"app": "order"},
    )
    assert second.query_params == {"debug": StringMatch(Match.EXACT, "")}
    assert second.claims == {("realm", "role"): StringMatch(Match.EXACT, "admin")}
    assert second.gateways == (ResourceName("shop", "edge"),)


def test_rewrites_redirects_headers_and_cors() -> None:
    found = first(
        route(
            "headers: {request: {set: {Host: pay.internal, X-S: a}, add: {x-a: 100%%}, "
            "remove: [X-R]}}, corsPolicy: {allowOrigins: [{exact: 'https://a.b'}], maxAge: 24h, "
            "unmatchedPreflights: IGNORE}"
        )
    )
    assert found.headers.host == "pay.internal"
    assert found.headers.request.set == {"x-s": "a"}
    assert found.headers.request.add == {"x-a": "100%%"}
    assert found.headers.request.remove == ("x-r",)
    assert found.cors_policy.max_age_ms == 86_400_000
    assert not found.cors_policy.forward_unmatched_preflights
    answer = first("hosts: [a]\nhttp: [{directResponse: {status: 418, body: {string: short}}}]")
    assert answer.direct_response.body == b"short"
    sent = first("hosts: [a]\nhttp: [{redirect: {uri: /new, scheme: https}}]").redirect
    assert (sent.uri, sent.scheme, sent.redirect_code) == ("/new", "https", 301)


def test_mutual_tls_and_authorization() -> None:
    strict = document("pa", "mtls: {mode: STRICT}").spec
    assert strict.mtls is MutualTls.STRICT
    tls = document("dr", "host: '*.local'\ntrafficPolicy: {tls: {mode: ISTIO_MUTUAL}}").spec
    assert tls.traffic_policy.tls.mode is ClientTlsMode.ISTIO_MUTUAL
    assert tls.host.is_pattern
    policy = document(
        "ap",
        """
selector: {matchLabels: {app: payment}}
rules:
- from: [{source: {principals: [cluster.local/ns/shop/sa/order], notIpBlocks: [10.0.0.1/8]}}]
  to: [{operation: {methods: [GET], paths: [/api/*, '/u/{*}/x'], ports: ["8080"]}}]
  when: [{key: 'request.auth.claims[iss]', values: ['*.example.com']}]
""",
    ).spec
    (rule,) = policy.rules
    assert policy.action is Action.ALLOW
    assert rule.sources[0].principals == (
        StringMatch(Match.EXACT, "cluster.local/ns/shop/sa/order"),
    )
    assert rule.sources[0].not_ip_blocks == ("10.0.0.0/8",)
    assert [path.how for path in rule.operations[0].paths] == [Match.PREFIX, Match.TEMPLATE]
    assert rule.operations[0].ports == (8080,)
    assert rule.conditions[0].names == ("iss",)


def test_no_rules_differs_from_an_empty_rule() -> None:
    text = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: a}\n"
    for spec in ("", "spec:\n", "spec: {}\n"):
        (found,) = read(text + spec, "f").resources
        assert found.spec.rules == ()
    match_all = document("ap", "rules: [{}]").spec.rules
    assert len(match_all) == 1
    assert not match_all[0].sources
    dry = text.replace("{name: a}", "{name: a, annotations: {istio.io/dry-run: 'true'}}")
    assert read(dry, "f").resources[0].spec.dry_run


def test_external_hosts() -> None:
    found = document(
        "se",
        """
hosts: [httpbin.org, '*.example.com']
ports:
- {number: 443, name: https, protocol: TLS}
- {number: 80, name: http-web}
- {number: 3306, name: db, protocol: mysql}
""",
    ).spec
    assert [host.name for host in found.hosts] == ["httpbin.org", "*.example.com"]
    assert found.hosts[0].service is None
    assert [port.protocol for port in found.ports] == [Protocol.TLS, Protocol.HTTP, Protocol.TCP]
    assert [lookup_of(found, host) for host in found.hosts] == [
        Resolution.DNS,
        Resolution.DYNAMIC_DNS,
    ]


def test_single_address_range_is_normalized() -> None:
    addresses = "[13.229.188.59/32, 10.0.0.7, '2001:db8::1/128']"
    found = document(
        "se", f"hosts: [a.b.c]\naddresses: {addresses}\nports: [{{number: 1, name: a}}]"
    )
    assert found.spec.addresses == ("13.229.188.59", "10.0.0.7", "2001:db8::1")


def test_gateway_and_kubernetes_service() -> None:
    found = document(
        "gw",
        """
selector: {istio: ingressgateway}
servers:
- port: {number: 443, name: https, protocol: HTTPS}
  hosts: [./shop.example.com, '*']
  tls: {mode: SIMPLE, credentialName: shop-cert}
""",
    ).spec
    (server,) = found.servers
    assert server.hosts == (("shop.example.com", ("shop",)), ("*", ()))
    assert server.tls.credential_names == ("shop-cert",)
    service = document(
        "svc", "selector: {app: pay}\nports: [{port: 80, targetPort: http, name: grpc-a}]", "pay"
    ).spec
    assert service.host.service == ("shop", "pay")
    assert service.ports == ((80, "grpc-a", Protocol.GRPC, "http", False),)


# ---- names --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "host",
    ["payment", "payment.shop", "payment.shop.svc", "Payment.shop.svc.cluster.local."],
)
def test_all_four_service_name_forms_are_equivalent(host: str) -> None:
    target = first(f"hosts: [x]\nhttp: [{{route: [{{destination: {{host: {host}}}}}]}}]").route[0]
    assert target.destination == Destination(
        ("payment.shop.svc.cluster.local", PAYMENT)  # type: ignore[arg-type]
    )


def test_gateway_hosts_are_not_expanded_to_services() -> None:
    body = "http: [{route: [{destination: {host: pay}}]}]"
    outside = document("vs", f"hosts: [bookinfo.com]\ngateways: [edge]\n{body}")
    assert outside.spec.hosts[0].service is None
    inside = document("vs", f"hosts: [bookinfo.com]\n{body}")
    assert inside.spec.hosts[0].service == ("com", "bookinfo")
    assert inside.guessed == {"bookinfo.com"}


# ---- files --------------------------------------------------------------------------------------

FILE = """\
# Two documents, one of them in a list, and one of Kubernetes.
apiVersion: v1
kind: List
items:
- apiVersion: security.istio.io/v1beta1
  kind: PeerAuthentication
  metadata: {name: default, uid: 1-2, creationTimestamp: 2024-01-01T00:00:00Z}
  spec: &strict
    mtls: {mode: STRICT}
  status: {}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: payment}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: ä, namespace: other}
spec: {mtls: {mode: LAX}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: other}
spec: {mtls: {mode: PERMISSIVE}}
"""


@pytest.mark.parametrize(
    "content",
    [
        FILE.encode(),
        codecs.BOM_UTF8 + FILE.encode(),
    ],
)
def test_file_with_several_resources(content: bytes) -> None:
    found = read(content, "all.yaml", Scope("shop"))
    assert list(map(str, found.resources)) == [
        "PeerAuthentication shop/default",
        "PeerAuthentication other/default",
    ]
    skipped, error = found.problems
    expected = "skipped Deployment (apps/v1): not a mesh resource"
    assert str(skipped) == f"all.yaml:12: {expected}"
    assert (error.line, error.field) == (18, "metadata.name")
    assert found.errors == (error,)


@pytest.mark.parametrize(
    ("version", "kind"),
    [
        ("networking.k8s.io/v1", "Ingress"),
        ("networking.k8s.io/v1", "NetworkPolicy"),
        ("storage.k8s.io/v1", "StorageClass"),
        ("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
        ("argoproj.io/v1alpha1", "Rollout"),
        ("serving.knative.dev/v1", "Service"),
        ("policy.linkerd.io/v1alpha1", "AuthorizationPolicy"),
    ],
)
def test_unrelated_kinds_are_skipped_with_a_warning(version: str, kind: str) -> None:
    text = f"apiVersion: {version}\nkind: {kind}\nmetadata: {{generateName: a-}}\ndata: 1\n---\n"
    own = "apiVersion: security.istio.io/v1\nkind: PeerAuthentication\nmetadata: {name: a}\n"
    found = read(text + own, "f")
    assert list(map(str, found.resources)) == ["PeerAuthentication default/a"]
    (skipped,) = found.problems
    assert skipped.is_warning
    assert skipped.text.startswith(f"skipped {kind} ({version})")


def test_json_with_tabs_and_snake_case_fields() -> None:
    spec = {
        "host": "payment",
        "traffic_policy": {"outlier_detection": {"consecutive_5xx_errors": 7}},
    }
    text = json.dumps(
        {
            "apiVersion": "networking.istio.io/v1alpha3",
            "kind": "DestinationRule",
            "metadata": {"name": "a", "annotations": {"note": "😀"}},
            "spec": spec,
        },
        indent="\t",
    )
    (found,) = read(text, "a.json").resources
    assert found.spec.traffic_policy.outlier_detection.consecutive5xx_errors == 7
    assert found.written["metadata"]["annotations"] == {"note": "😀"}
    assert found.written["spec"]["trafficPolicy"] == {
        "outlierDetection": {"consecutive5xxErrors": 7}
    }


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kind: VirtualService\n", "f:1: apiVersion is required"),
        (
            "apiVersion: v1\nkind: VirtualService\n",
            "a VirtualService requires apiVersion: networking.istio.io/v1",
        ),
        (
            "apiVersion: networking.istio.io/v2\nkind: Gateway\n",
            "f:1: apiVersion: unknown version v2",
        ),
        (
            "apiVersion: networking.istio.io/v1\nkind: VirtualServce\n",
            "did you mean VirtualService",
        ),
        (
            "apiVersion: networking.istio.io/v1\nkind: EnvoyFilter\n",
            "use the annotation `kvstore/limit-by-address`",
        ),
        (
            "apiVersion: telemetry.istio.io/v1\nkind: Telemetry\n",
            "flags `--access-log FILE`, `--trace-to URL`",
        ),
        (
            "apiVersion: security.istio.io/v1\nkind: Gateway\n",
            "requires apiVersion: networking.istio.io/v1",
        ),
        ("apiVersion: gateway.networking.x-k8s.io/v1alpha1\nkind: XMesh\n", "member flags"),
        (
            "apiVersion: gateway.netwoking.k8s.io/v1\nkind: HTTPRoute\n",
            "an HTTPRoute requires apiVersion: gateway.networking.k8s.io/v1",
        ),
        ("apiVersion: networking.istoi.io/v1\nkind: VirtualServce\n", "mean VirtualService?"),
        (
            "apiVersion: networking.istio.oi/v1\nkind: Gateway\n",
            "a Gateway requires apiVersion: net",
        ),
        ("apiVersion: networking.k8s.io/v1\nkind: Gateway\n", "a Gateway requires apiVersion: net"),
        ("apiVersion: apps/v1\nkind: Service\n", "a Service requires apiVersion: v1"),
        ("apiVersion: example.com/v1\nkind: PeerAuthentication\n", "requires apiVersion: sec"),
        (
            "apiVersion: networking.istio.io/v1\nkind: Gateway\n",
            "f:1: metadata with a name is required",
        ),
        ("a: 1\na: 2\n", "f:2: duplicate key a"),
        ("- a\n", "expected a mapping"),
        ("a: [\n", "f:2: invalid YAML"),
        ("{{- if .Values.a }}\nkind: Service\n{{- end }}\n", "render it first (`helm template`)"),
        ("a: " + "[" * 100_000, "f: the document is nested too deeply"),
    ],
)
def test_invalid_manifests(text: str, expected: str) -> None:
    assert expected in "\n".join(map(str, read(text, "f").errors))


@sized("limit", 5_000, fields.RESOURCE_VALUES_MAX)
def test_yaml_alias_expansion_is_limited(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert fields.RESOURCE_VALUES_MAX == 50_000
    monkeypatch.setattr(fields, "RESOURCE_VALUES_MAX", limit)
    text = "apiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {name: a}\n"
    many = ", ".join(f"h{i}: *m" for i in range(300))
    text += (
        f"spec: {{hosts: [a], http: [&r {{match: [&h {{headers: {{h: &m {{exact: x}}, {many}}}}}"
    )
    text += ", *h" * 300 + "], route: [{destination: {host: a}}]}" + ", *r" * 300 + "]}\n"
    (problem,) = read(text, "f").errors
    assert f"more than {limit} values" in str(problem)


def test_invalid_encoding_is_reported() -> None:
    (problem,) = read(b"a: \xff\n", "f").problems
    assert str(problem) == "f: line 1 is not valid UTF-8; save the file as UTF-8"


# ---- storage ------------------------------------------------------------------------------------


def test_stored_form_round_trips() -> None:
    found = document("vs", route("timeout: 5s, retries: {attempts: 2, retryOn: '5xx'}"), created=7)
    value = encode(found)
    assert b'"timeout":"5s"' in value
    assert b" " not in value
    assert found.key == b"/kvstore/mesh/virtualservice/shop/a"
    assert decode(found.key, value, 7) == found


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"{", "value is not JSON"),
        (b"[]", "expected a mapping"),
        (b"[" * 100_000, "value is not JSON"),
        (b'{"kind":"Gateway"}', "apiVersion is required"),
    ],
)
def test_invalid_stored_values_are_rejected(value: bytes, expected: str) -> None:
    with pytest.raises(ValidationError, match=expected):
        decode(b"/kvstore/mesh/virtualservice/shop/a", value)
    with pytest.raises(ValidationError, match="expected <kind>/<namespace>/<name>"):
        decode(b"/kvstore/mesh/a", value)


def test_stored_resource_must_match_its_key() -> None:
    found = document("pa", "mtls: {mode: STRICT}")
    with pytest.raises(
        ValidationError, match="PeerAuthentication shop/a, which does not match its key"
    ):
        decode(b"/kvstore/mesh/peerauthentication/shop/b", encode(found))
