"""Tests of Gateway API validation, route attachment and storage."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import ParseResult, decode, encode, read
from kvstore.extensions.mesh.names import Host, Scope
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.policy.precedence import virtual_service_of
from kvstore.extensions.mesh.resources.common_types import is_match
from kvstore.model.names import ServiceName

VERSION = "gateway.networking.k8s.io/v1"
TO = "backendRefs: [{name: payment, port: 80}]"
SERVICE = "{kind: Service, group: '', name: payment}"


def reading(*documents: tuple[str, str, str]) -> ParseResult:
    """Parses resources given as (kind, name with optional namespace, spec)."""
    text = ""
    for kind, name, spec in documents:
        namespace, _, short = name.rpartition("/")
        meta = f"{{name: {short}, namespace: {namespace or 'shop'}}}"
        version = "networking.istio.io/v1" if kind == "VirtualService" else VERSION
        text += f"---\napiVersion: {version}\nkind: {kind}\nmetadata: {meta}\nspec: {spec}\n"
    return read(text, "f.yaml", Scope("shop"))


def rules(*fields: str) -> str:
    return (
        f"{{parentRefs: [{{name: web}}], rules: [{', '.join(f'{{{each}}}' for each in fields)}]}}"
    )


def filters(kind: str, more: str = "") -> str:
    return rules(f"filters: [{{type: {kind}{more}}}], {TO}")


def listeners(*fields: str, more: str = "") -> str:
    entries = ", ".join(f"{{{each}}}" for each in fields)
    return f"{{gatewayClassName: any, listeners: [{entries}]{more}}}"


HTTP = "name: a, port: 80, protocol: HTTP"
ERRORS = [
    ("HTTPRoute", "{hostnames: ['10.0.0.1']}", "10.0.0.1 must be a host name"),
    ("HTTPRoute", "{hostnames: ['a.*.com']}", "invalid host name a.*.com"),
    ("HTTPRoute", rules("matches: [{path: {value: api}}]"), "must start with a slash"),
    (
        "HTTPRoute",
        rules("matches: [{path: {type: RegularExpression, value: '(?=a)'}}]"),
        "RE2 does not support lookahead",
    ),
    ("HTTPRoute", rules("matches: [{method: get}]"), "unknown value get; did you mean GET?"),
    ("HTTPRoute", rules("backendRefs: [{name: payment}]"), "port is required for a Service"),
    ("HTTPRoute", filters("URLRewrite"), "URLRewrite requires urlRewrite"),
    ("HTTPRoute", filters("ExternalAuth"), "use a CUSTOM AuthorizationPolicy"),
    ("HTTPRoute", filters("ExtensionRef"), "ExtensionRef requires extensionRef"),
    (
        "HTTPRoute",
        filters("RequestRedirect", ", requestRedirect: {port: 1}"),
        "cannot be combined with a RequestRedirect",
    ),
    (
        "HTTPRoute",
        rules(
            "matches: [{path: {type: Exact, value: /a}}], filters: [{type: URLRewrite, urlRewrite: "
            f"{{path: {{type: ReplacePrefixMatch, replacePrefixMatch: /b}}}}}}], {TO}"
        ),
        "ReplacePrefixMatch requires a PathPrefix",
    ),
    ("HTTPRoute", rules("sessionPersistence: {}"), "use a DestinationRule"),
    (
        "HTTPRoute",
        rules(f"timeouts: {{request: 1s, backendRequest: 2s}}, {TO}"),
        "must not exceed the request timeout",
    ),
    ("HTTPRoute", rules(f"name: a, {TO}", f"name: a, {TO}"), "duplicate rule name a"),
    (
        "HTTPRoute",
        "{parentRefs: [{kind: Service, name: a}]}",
        'a Service parent requires group: ""',
    ),
    ("GRPCRoute", filters("CORS"), "CORS: use an HTTPRoute"),
    ("TCPRoute", "{rules: []}", "must not be empty"),
    ("Gateway", listeners(HTTP, HTTP), "duplicate listener name a"),
    ("Gateway", listeners("name: a, port: 443, protocol: HTTPS"), "HTTPS requires tls"),
    (
        "Gateway",
        listeners("name: a, port: 443, protocol: HTTPS, tls: {}"),
        "Terminate requires certificateRefs",
    ),
    ("UDPRoute", rules(TO.replace("]", ", {name: b, port: 1}" * 16 + "]")), "17 (maximum 16)"),
    (
        "Gateway",
        listeners(
            f"{HTTP}, allowedRoutes: {{namespaces: {{from: Selector, selector: "
            "{matchExpressions: [{key: team, operator: In}]}}}"
        ),
        "In requires a non-empty list",
    ),
    (
        "BackendTLSPolicy",
        "{targetRefs: [{kind: Pod, group: '', name: a}]}",
        "the target must be a Service",
    ),
]


@pytest.mark.parametrize(
    ("kind", "spec", "expected"), ERRORS, ids=[expected[:40] for *_, expected in ERRORS]
)
def test_validation_errors(kind: str, spec: str, expected: str) -> None:
    found = reading((kind, "a", spec))
    assert not found.resources
    assert expected in "\n".join(map(str, found.errors))


def test_alternatives_of_a_grpc_match_apply_to_their_own_part() -> None:
    method = "{type: RegularExpression, service: 'a|b', method: 'Pay|Refund'}"
    (route,) = reading(
        ("GRPCRoute", "a", rules(f"matches: [{{method: {method}}}], {TO}"))
    ).resources
    regex = route.spec.rules[0].matches[0].match.uri.regex
    paths = ("/a/Pay", "/a/Refund", "/b/Pay", "/b/Refund", "/a", "/c/Pay", "/a/List")
    assert [each for each in paths if is_match(regex, each)] == [*paths[:4]]


WEB = ("Gateway", "web", listeners(f"{HTTP}, hostname: '*.example.com'"))
ATTACHED = [
    ([], "{parentRefs: [{name: web}]}", "NoMatchingParent"),
    ([WEB], "{parentRefs: [{name: web, sectionName: b}]}", "NoMatchingParent"),
    ([WEB], "{parentRefs: [{name: web, port: 81}]}", "NoMatchingParent"),
    ([WEB], "{parentRefs: [{name: web}], hostnames: [a.org]}", "NoMatchingListenerHostname"),
    ([WEB], "{parentRefs: [{name: web}], hostnames: ['*.com']}", ""),
    (
        [("Gateway", "web", listeners(f"{HTTP}, allowedRoutes: {{kinds: [{{kind: GRPCRoute}}]}}"))],
        "{parentRefs: [{name: web}]}",
        "NotAllowedByListeners",
    ),
    (
        [("Gateway", "far/web", listeners(HTTP))],
        "{parentRefs: [{name: web, namespace: far}]}",
        "NotAllowedByListeners",
    ),
    (
        [WEB, ("GRPCRoute", "b", "{parentRefs: [{name: web}]}")],
        "{parentRefs: [{name: web}]}",
        "Conf",
    ),
    (
        [WEB],
        f"{{parentRefs: [{{name: web}}], rules: [{{{TO.replace('}', ', namespace: far}')}}}]}}",
        "RefNotPermitted",
    ),
    ([], f"{{parentRefs: [{SERVICE}]}}", ""),
    ([("GRPCRoute", "b", f"{{parentRefs: [{SERVICE}]}}")], f"{{parentRefs: [{SERVICE}]}}", "Conf"),
    ([], "{parentRefs: [{kind: Service, group: '', name: a, sectionName: b}]}", "NoMatchingParent"),
]


@pytest.mark.parametrize(("others", "spec", "reason"), ATTACHED)
def test_unattached_route_reports_the_reason(
    others: list[tuple[str, str, str]], spec: str, reason: str
) -> None:
    found = reading(*others, ("HTTPRoute", "a", spec))
    assert not found.errors
    documents = [replace(each, created=at) for at, each in enumerate(found.resources, 1)]
    route = documents[-1]
    conditions = Policies(documents).gateway_api.conditions
    bad = [each for each in conditions if each.key == route.key and not each.is_good]
    assert [each.reason for each in bad] == [each.reason for each in bad if reason in each.reason]
    assert bool(bad) is bool(reason)
    if reason:
        assert any(reason in each.text for each in check(documents, []) if each.resource == route)


def test_resources_are_stored_separately_from_istio_gateways() -> None:
    found = reading(WEB, ("HTTPRoute", "a", rules(TO))).resources
    assert [each.key for each in found] == [
        b"/kvstore/mesh/kubernetesgateway/shop/web",
        b"/kvstore/mesh/httproute/shop/a",
    ]
    assert found[0].written["kind"] == "Gateway"
    for each in found:
        assert decode(each.key, encode(each)) == each


@pytest.mark.parametrize("older", ["HTTPRoute", "VirtualService"])
def test_older_resource_wins_across_apis(older: str) -> None:
    found = reading(
        ("HTTPRoute", "a", f"{{parentRefs: [{SERVICE}], rules: [{{{TO}}}]}}"),
        ("VirtualService", "a", "{hosts: [payment], http: [{route: [{destination: {host: x}}]}]}"),
    )
    assert not found.errors
    policies = Policies(replace(each, created=2 - (each.kind == older)) for each in found.resources)
    host = Host("payment.shop.svc.cluster.local", ServiceName("shop", "payment"))
    choice = virtual_service_of(policies, host, Caller("shop", {}))
    assert choice.resource and choice.resource.kind == older
    assert choice.hidden[0].why == f"is hidden by {older} shop/a, which is older"


def test_target_refs_are_stored_as_selectors() -> None:
    """Members that predate `targetRefs` would otherwise deny all traffic in the namespace."""
    text = """
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: a}
spec:
  targetRefs: [{kind: Service, group: "", name: payment}]
  rules: [{}]
"""
    (found,) = read(text, "f.yaml").resources
    assert found.written["spec"] == {
        "selector": {"matchLabels": {"app": "payment"}},
        "rules": [{}],
    }
    assert decode(found.key, encode(found)).spec == found.spec
