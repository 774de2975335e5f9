"""Tests of unsupported fields by client type, and of the Python client's call policy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvstore.extensions.mesh.lint.targets import UNSUPPORTED_FIELDS, ClientType, unsupported
from kvstore.extensions.mesh.manifests.parser import SCHEMA
from kvstore.extensions.mesh.names import host_of_service
from kvstore.extensions.mesh.policy.call_policy import CallPolicy, Share, call_policy
from kvstore.extensions.mesh.policy.policies import Caller, Policies
from kvstore.extensions.mesh.resources.traffic import Balance, OutlierDetection
from kvstore.extensions.mesh.schema.fields import ListOf, MapOf, Message
from kvstore.model.names import ServiceName
from tests.unit.extensions.mesh.builders import document

PAYMENT = host_of_service(ServiceName("shop", "payment"))
ORDER = Caller("shop", {"app": "order"})


def paths(message: Message, before: str = "") -> Iterator[str]:
    """Yields the paths of all fields of a schema."""
    for field in message.fields:
        yield before + field.name
        inner = field.type
        while isinstance(inner, ListOf | MapOf):
            inner = inner.of
        if isinstance(inner, Message):
            yield from paths(inner, f"{before}{field.name}.")


@pytest.mark.parametrize("target", ClientType)
def test_tables_name_existing_fields(target: ClientType) -> None:
    for kind, lost in UNSUPPORTED_FIELDS[target].items():
        assert {*lost} - {*paths(SCHEMA[kind])} == set()


def test_each_unsupported_field_is_reported() -> None:
    found = document(
        "vs",
        """
hosts: [payment]
http:
- match: [{method: {exact: GET}, headers: {http.mirror: {exact: a}}}]
  route: [{destination: {host: payment}, headers: {request: {set: {a: b}}}}]
  mirror: {host: cart}
  retries: {attempts: 2, perTryTimeout: 1s}
""",
    )
    assert unsupported(found, ClientType.ENVOY) == []
    assert [str(each.field) for each in unsupported(found, ClientType.GRPC)] == [
        "spec.http[0].match[0].method",
        "spec.http[0].route[0].headers",
        "spec.http[0].mirror",
        "spec.http[0].retries.perTryTimeout",
    ]
    assert unsupported(found, ClientType.GRPC)[2].text == "calls are not mirrored"
    assert "spec.http[0].match" in [each.field for each in unsupported(found, ClientType.PYTHON)]


def test_unsupported_values_and_kinds() -> None:
    policy = "trafficPolicy: {loadBalancer: {simple: %s}}"
    for simple, lost in (("RANDOM", 1), ("ROUND_ROBIN", 0)):
        found = document("dr", "host: payment\n" + policy % simple)
        assert len(unsupported(found, ClientType.GRPC)) == lost
    found = document("dr", "host: payment\nsubsets: [{name: v1, " + policy % "RANDOM" + "}]")
    assert unsupported(found, ClientType.GRPC)[0].field == (
        "spec.subsets[0].trafficPolicy.loadBalancer.simple"
    )
    tokens = document("ra", "jwtRules: [{issuer: a, jwksUri: 'https://a/keys'}]")
    assert [each.field for each in unsupported(tokens, ClientType.GRPC)] == [""]


def test_python_client_call_policy() -> None:
    plain = CallPolicy((Share(PAYMENT, {}, 1),))
    assert call_policy(Policies([]), PAYMENT, 8080, ORDER) == plain
    routed = document(
        "vs",
        """
hosts: [payment]
http:
- match: [{uri: {prefix: /slow}}]
  route: [{destination: {host: payment}}]
  timeout: 1h
- route:
  - {destination: {host: payment, subset: v1}, weight: 90}
  - {destination: {host: payment, subset: v2}, weight: 10}
  timeout: 5s
  retries: {attempts: 3, perTryTimeout: 2s}
""",
    )
    rule = document(
        "dr",
        """
host: payment
trafficPolicy:
  connectionPool: {http: {http2MaxRequests: 20}}
  loadBalancer: {simple: ROUND_ROBIN}
  outlierDetection: {consecutive5xxErrors: 3}
subsets:
- {name: v1, labels: {version: v1}}
- {name: v2, labels: {version: v2}}
""",
    )
    assert call_policy(Policies([routed, rule]), PAYMENT, 8080, ORDER) == CallPolicy(
        (Share(PAYMENT, {"version": "v1"}, 90), Share(PAYMENT, {"version": "v2"}, 10)),
        timeout_ms=5_000,
        attempts=4,
        attempt_timeout_ms=2_000,
        balance=Balance.ROUND_ROBIN,
        prefers_near=True,
        outliers=OutlierDetection(3),
        requests_max=20,
    )
    elsewhere = document("vs", "hosts: [payment]\nhttp: [{redirect: {uri: /x}}]")
    assert call_policy(Policies([elsewhere]), PAYMENT, 8080, ORDER) == plain
