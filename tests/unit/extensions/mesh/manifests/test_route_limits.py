"""Routes that Envoy would reject are invalid, because it would also reject the routes of all other
namespaces on the same port of a gateway."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pytest

from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from tests.support.mesh import gateway_api

TARGET = {"destination": {"host": "web"}, "weight": 1}


def errors(manifest: dict[str, Any]) -> str:
    problems = read(json.dumps(manifest), "file", Scope("shop")).problems
    return "\n".join(each.text for each in problems if not each.is_warning)


def virtual_service(
    *routes: dict[str, Any], hosts: Sequence[str] = ("web",), name: str = "web"
) -> dict[str, Any]:
    return {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": name},
        "spec": {"hosts": hosts, "http": routes},
    }


def setting(headers: dict[str, str], direction: str = "request") -> dict[str, Any]:
    return {"headers": {direction: {"set": headers}}}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (setting({"a": "%START_TIME(%n)%"}), "line break"),
        (setting({"a": "%REQ(a:b)%"}), "unsupported variable"),
        (setting({"a": "%RESP(a?:)%"}), "unsupported variable"),
        (setting({"a": "a" * 16_385}), "too long"),
        (setting({f"a{each}": "a" for each in range(251)}), "too many headers"),
        (setting({"host": "a"}, "response"), "host header of a response"),
        ({"route": [TARGET | {"weight": 2**31 - 1}] * 3}, "weights add up"),
        ({"route": [TARGET] * 101}, "too many items"),
        ({"match": [{"queryParams": {"": {}}}]}, "parameter name"),
        ({"match": [{"headers": {"@request.auth.claims.a..b": {}}}]}, "expected @request"),
    ],
)
def test_virtual_service(fields: dict[str, Any], error: str) -> None:
    assert error in errors(virtual_service({"route": [TARGET], **fields}))


def test_host_with_a_line_break() -> None:
    assert "invalid host" in errors(virtual_service({"route": [TARGET]}, hosts=["fe80::1%a\nb"]))


@pytest.mark.parametrize(
    "method",
    [
        {"type": "RegularExpression", "service": r"a|\Qb"},
        {"type": "RegularExpression", "service": "a{1000}" * 20, "method": "a{1000}" * 20},
        {"method": "a" * 40_000},
    ],
)
def test_grpc_method(method: dict[str, str]) -> None:
    rule = gateway_api.rule("web") | {"matches": [{"method": method}]}
    manifest = gateway_api.route("web", rule) | {"kind": "GRPCRoute"}
    assert "invalid or too large" in errors(manifest)


def response_filter(**changes: Any) -> dict[str, Any]:
    return {"filters": [{"type": "ResponseHeaderModifier", "responseHeaderModifier": changes}]}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (response_filter(remove=["host"]), "host header of a response"),
        (response_filter(set=[{"name": "a", "value": "%" * 9_000}]), "too long"),
        ({"matches": [{"queryParams": [{"name": "", "value": "a"}]}]}, "parameter name"),
        ({"backendRefs": [{"name": "web", "port": 80}] * 101}, "too many items"),
        (
            {"filters": [{"type": "CORS", "cors": {"allowOrigins": ["http://*" + "a" * 40_000]}}]},
            "too long",
        ),
    ],
)
def test_http_route(fields: dict[str, Any], error: str) -> None:
    assert error in errors(gateway_api.route("web", gateway_api.rule("web") | fields))


@pytest.mark.parametrize(
    ("cookie", "error"),
    [
        ({"name": ""}, "must not be empty"),
        ({"name": "a", "attributes": [{"name": ""}]}, "must not be empty"),
        ({"name": "a", "attributes": [{"name": "a", "value": "a" * 16_385}]}, "too long"),
    ],
)
def test_cookie_that_becomes_part_of_a_route(cookie: dict[str, Any], error: str) -> None:
    policy = {"loadBalancer": {"consistentHash": {"httpCookie": cookie}}}
    manifest = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "DestinationRule",
        "metadata": {"name": "web"},
        "spec": {"host": "web", "trafficPolicy": policy},
    }
    assert error in errors(manifest)


def test_limits_on_the_copies_of_routes() -> None:
    forward = {"route": [TARGET], "match": [{}] * 500}
    assert not errors(virtual_service(forward, forward))
    assert "more than 1000 matches" in errors(virtual_service(forward, forward, forward))
    rule = gateway_api.rule("web") | {"matches": [{}] * 1_001}
    assert "more than 1000 matches" in errors(gateway_api.route("web", rule))
    large = {"directResponse": {"status": 200, "body": {"string": "a" * 100_000}}}
    large_matches = large | {"match": [{}] * 100}
    assert not errors(virtual_service(large_matches))
    assert "exceed 16 MiB" in errors(virtual_service(large_matches, hosts=["a", "b"]))


def test_a_delegate_that_multiplies_matches_beyond_the_limit_is_ignored() -> None:
    manifests = (
        virtual_service(
            *({"match": [{}] * 20, "delegate": {"name": it}} for it in ("many", "few", "many"))
        ),
        virtual_service({"route": [TARGET], "match": [{}] * 26}, hosts=[], name="many"),
        virtual_service({"route": [TARGET], "name": "few"}, hosts=[], name="few"),
    )
    text = "\n---\n".join(map(json.dumps, manifests))
    policies = Policies(read(text, "file", Scope("shop")).resources)
    (root,) = (each for each in policies.virtual_services if each.spec.hosts)
    assert [route.name for route in root.spec.http] == ["few"]
    assert "more than 1000 matches" in policies.notes[0][1].text
