"""Tests of Namespace resources and the namespace selectors of Gateways."""

from __future__ import annotations

import pytest

from kvstore.extensions.mesh.manifests.apply_plan import Manifest, load
from kvstore.extensions.mesh.manifests.parser import decode, encode, read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies

API = "apiVersion: gateway.networking.k8s.io/v1"
NAME = "kubernetes.io/metadata.name"


def requirement(key: str, operator: str, values: str = "") -> str:
    return f"{{matchExpressions: [{{key: {key}, operator: {operator}, values: [{values}]}}]}}"


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        ("{}", "blue green bare"),
        ("{matchLabels: {team: blue}}", "blue"),
        ("{matchLabels: {team: blue, tier: web}}", ""),
        (f"{{matchLabels: {{{NAME}: bare}}}}", "bare"),
        (requirement("team", "In", "blue, green"), "blue green"),
        (requirement("team", "NotIn", "blue"), "green bare"),
        (requirement("tier", "Exists"), "green"),
        (requirement("team", "DoesNotExist"), "bare"),
        (requirement(NAME, "Exists"), "blue green bare"),
    ],
)
def test_selectors_admit_routes_and_listener_sets_by_label(selector: str, expected: str) -> None:
    allowed = f"{{namespaces: {{from: Selector, selector: {selector}}}}}"
    parent = "{name: web, namespace: default}"
    manifests = [
        "{apiVersion: v1, kind: Namespace, metadata: {name: blue, labels: {team: blue}}}",
        # It cannot pass itself off as another namespace.
        (
            "{apiVersion: v1, kind: Namespace, metadata: {name: green, labels: "
            f"{{team: green, tier: web, {NAME}: bare}}}}}}"
        ),
        (
            f"{{{API}, kind: Gateway, metadata: {{name: web}}, spec: {{gatewayClassName: any, "
            f"allowedListeners: {allowed}, "
            f"listeners: [{{name: a, port: 80, protocol: HTTP, allowedRoutes: {allowed}}}]}}}}"
        ),
    ]
    for port, namespace in enumerate(("blue", "green", "bare"), 81):
        head = f"{API}, metadata: {{name: a, namespace: {namespace}}}"
        manifests += (
            f"{{{head}, kind: HTTPRoute, spec: {{parentRefs: [{parent}]}}}}",
            (
                f"{{{head}, kind: ListenerSet, spec: {{parentRef: {parent}, "
                f"listeners: [{{name: a, port: {port}, protocol: HTTP}}]}}}}"
            ),
        )
    reading = read("\n---\n".join(manifests), "a.yaml")
    assert not reading.errors
    translated = Policies(reading.resources).gateway_api
    routes = {part.name.namespace for each in translated.at_gateways for part in each.parts}
    sets = {part.name.namespace for each in translated.gateways for part in each.parts[1:]}
    assert routes == sets == set(expected.split())


def test_a_namespace_has_one_key_wherever_it_is_applied() -> None:
    manifest = "{apiVersion: v1, kind: Namespace, metadata: {name: shop, namespace: other}}"
    (namespace,) = read(manifest, "a.yaml").resources
    assert namespace.key == b"/kvstore/mesh/namespace/shop/shop"
    assert namespace.written["metadata"] == {"name": "shop"}
    assert decode(namespace.key, encode(namespace)) == namespace
    assert read(manifest.replace("shop", "a.b"), "a.yaml").errors


def test_files_may_repeat_a_namespace() -> None:
    bare = b"{apiVersion: v1, kind: Namespace, metadata: {name: shop}}"
    labelled = bare.replace(b"shop", b"shop, labels: {team: a}")
    for last, warnings in ((bare, 0), (labelled, 1)):
        for files in (
            [Manifest("a", bare), Manifest("b", last)],
            [Manifest("a", bare + b"\n---\n" + last)],
        ):
            loaded = load(files, Scope())
            assert [each.is_warning for each in loaded.problems] == [True] * warnings
            assert [b"team" in each.value for each in loaded.resources] == [last is labelled]
