"""Tests of re-authorizing open connections and streams."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.config.route.v3.route_pb2 import RouteConfiguration
from google.protobuf.json_format import MessageToDict

from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.limits import REPORT_PATH_CHARS_MAX
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.reauthorization import (
    ActiveRules,
    OpenStream,
    parse_stream_report,
)
from kvstore.extensions.mesh.policy.rule_changes import RuleHistory
from kvstore.extensions.mesh.resources.model import AnyResource
from tests.support.mesh.samples import SHOP, sidecar
from tests.unit.extensions.mesh.builders import document

ORDER = "spiffe://cluster.local/ns/shop/sa/order"
NAMES = {"http": 8080, "tcp": 5432}


def active_rules(*documents: AnyResource, identity: str = "/id") -> ActiveRules:
    """Returns the rules that Envoy's admin API would show for these resources."""
    fields = {
        str(port): {"listen": f"10.0.0.5:1{port}", "to": f"127.0.0.1:{port}", "name": name}
        for name, port in NAMES.items()
    }
    client = sidecar("payment", identity, inbound=fields)
    translation = Translation(Policies(documents), SHOP)

    def made(kind: ResourceType, of: type[Any], port: int) -> Any:
        found = translation.build(kind, f"inbound|{port}", client).resource
        assert found
        return MessageToDict(of.FromString(found.body), preserving_proto_field_name=True)

    table = made(ResourceType.ROUTES, RouteConfiguration, 8080)
    listener = made(ResourceType.LISTENER, Listener, 5432)
    return ActiveRules.of(
        {"configs": [{"route_config": table}]},
        {"configs": [{"active_state": {"listener": listener}}, {"name": "it is removed"}]},
    )


def request(path: str = "/talk", *, caller: str = ORDER, **more: str) -> OpenStream:
    fields = {"method": "GET", "host": "payment:8080", "client": "10.0.0.7"}
    fields |= {"certificate": "ab12" if caller else ""} | more
    return OpenStream(
        "inbound|8080", "10.0.0.5:18080", "10.0.0.7:50000", caller, path=path, **fields
    )


def connection(caller: str = ORDER) -> OpenStream:
    return OpenStream("inbound|5432", "10.0.0.5:15432", "10.0.0.7:50000", caller, client="10.0.0.7")


def rule(text: str, action: str = "DENY") -> AnyResource:
    return document("ap", f"action: {action}\nrules: [{text}]")


def source(text: str) -> str:
    return f"{{from: [{{source: {{{text}}}}}]}}"


def operation(text: str) -> str:
    return f"{{to: [{{operation: {{{text}}}}}]}}"


@pytest.mark.parametrize(
    ("documents", "is_refused"),
    [
        ([], False),
        ([rule(source("serviceAccounts: [order]"))], True),
        ([rule(source("serviceAccounts: [cart]"))], False),
        ([rule(source('principals: ["*/sa/order"]'))], True),
        ([rule(source('notPrincipals: ["cluster.local/ns/shop/sa/order"]'))], False),
        ([rule(source("namespaces: [shop]"), "ALLOW")], False),
        ([rule(source("namespaces: [billing]"), "ALLOW")], True),
        ([document("ap", "{}")], True),
        ([rule(source("ipBlocks: [10.0.0.0/24]"))], True),
        ([rule(source("ipBlocks: [10.0.1.0/24]"))], False),
        ([rule(source("serviceAccounts: [order]"), "AUDIT")], False),
    ],
)
def test_source_rules(documents: list[AnyResource], is_refused: bool) -> None:
    rules = active_rules(*documents)
    assert rules.denies(request()) is is_refused
    assert rules.denies(connection()) is is_refused


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("paths: [/talk]", True),
        ("paths: [/talk/a]", False),
        ('paths: ["/t*"]', True),
        ('paths: ["/{*}"]', True),
        ('paths: ["/{*}/b"]', False),
        ('notPaths: ["/talk"]', False),
        ("methods: [GET]", True),
        ("methods: [POST]", False),
        ('hosts: ["PAYMENT:*"]', True),
        ("hosts: [order]", False),
        ('ports: ["8080"]', True),
        ('ports: ["5432"]', False),
    ],
)
def test_operation_rules(text: str, is_refused: bool) -> None:
    assert active_rules(rule(operation(text))).denies(request()) is is_refused
    assert active_rules(rule(operation(text), "ALLOW")).denies(request()) is not is_refused


def test_unknown_attributes_never_deny() -> None:
    when = '{when: [{key: "request.headers[x-user]", values: [ann]}]}'
    by_token = source('requestPrincipals: ["*"]')
    for text in (when, by_token):
        for action in ("ALLOW", "DENY"):
            assert not active_rules(rule(text, action)).denies(request())
    long = "/" + "a" * REPORT_PATH_CHARS_MAX
    only = rule(operation(f'paths: ["*{"a" * 9}/end"]'), "ALLOW")
    assert active_rules(only).denies(request("/a"))
    assert not active_rules(only).denies(request(long[:REPORT_PATH_CHARS_MAX]))


def test_strict_mode_denies_callers_without_a_certificate() -> None:
    strict = document("pa", "mtls: {mode: STRICT}")
    for rules, is_refused in ((active_rules(), False), (active_rules(strict), True)):
        assert rules.denies(request(caller="")) is is_refused
        assert rules.denies(connection("")) is is_refused
        assert not rules.denies(request())
        assert not rules.denies(connection())
    assert active_rules(strict, identity="").denies(connection(""))
    # Gateway clients may have a certificate without a mesh identity.
    assert not active_rules(strict).denies(request(caller="", certificate="ab12"))


def test_reports_are_distinguished_from_other_log_lines() -> None:
    report = '{"lasting": "inbound|8080", "near": "a:1", "far": "b:2", "caller": null}'
    assert parse_stream_report(report) == OpenStream("inbound|8080", "a:1", "b:2")
    for line in ("warning|it is {late}", '{"time": 3}', "{", "[]", '{"lasting": "x"}'):
        assert parse_stream_report(line) is None


BY_HEADER = "{when: [{key: 'request.headers[x-role]', values: [guest]}]}"
BY_TOKEN = source("requestPrincipals: [shop/alice]")


@pytest.mark.parametrize(
    ("before", "after", "is_closed"),
    [
        ((), (rule(BY_HEADER),), True),
        ((), (rule(BY_TOKEN, "ALLOW"),), True),
        ((rule(f"{BY_HEADER}, {BY_TOKEN}", "ALLOW"),), (rule(BY_TOKEN, "ALLOW"),), True),
        ((rule(BY_TOKEN, "ALLOW"),), (rule(f"{BY_HEADER}, {BY_TOKEN}", "ALLOW"),), False),
        ((rule(BY_HEADER),), (rule(f"{operation('methods: [PUT]')}, {BY_HEADER}"),), False),
        ((rule(BY_HEADER),), (), False),
    ],
)
def test_an_undecided_stream_is_closed_when_its_rules_become_stricter(
    before: tuple[AnyResource, ...], after: tuple[AnyResource, ...], is_closed: bool
) -> None:
    history, old, new = RuleHistory(), request("/old"), request("/new")
    first = active_rules(*before)._replace(updated={old.location: 0})
    assert history.doubtful(first, [old], now=100) == []
    second = active_rules(*after)._replace(updated={old.location: 105})
    assert history.doubtful(second, [old], now=110) == ([old] if is_closed else [])
    assert history.doubtful(second, [new], now=120) == []
