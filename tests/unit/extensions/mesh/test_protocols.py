"""Tests of protocol selection in listeners, `explain` and `lint`."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from envoy.config.listener.v3.listener_pb2 import Listener

from kvstore.extensions.mesh.envoy.push_context import PushContext
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.envoy.translation import Translation
from kvstore.extensions.mesh.explain import Explanation, explain
from kvstore.extensions.mesh.lint import check
from kvstore.extensions.mesh.manifests.parser import ParseResult, read
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.workloads import service_view
from kvstore.extensions.mesh.resources.model import AnyResource
from kvstore.model.instances import Status
from kvstore.model.names import ServiceName
from tests.support.mesh.samples import SHOP, instance, services, sidecar
from tests.unit.extensions.mesh.builders import document

HTTP_ROUTE = document("vs", "hosts: [store]\nhttp: [{route: [{destination: {host: store}}]}]")
TOKENS = document("ra", "jwtRules: [{issuer: a, jwks: '{\"keys\": []}'}]")
DETECTED = "HTTP if detected, otherwise TCP"
UNDECLARED = (
    "the port declares no protocol, and TCP would let clients forge the headers that the sidecar "
    "sets"
)


def explained(ports: dict[str, int], *resources: AnyResource) -> Explanation:
    registry = services(instance("store", 1, "eu/a", ports=ports))
    return explain(PushContext(Policies(resources), registry), "store", "shop")


def findings(explanation: Explanation, topic: str) -> list[tuple[bool, str]]:
    return [(each.passes, each.text) for each in explanation.findings if each.topic == topic]


@pytest.mark.parametrize(
    ("ports", "text"),
    [
        ({"http": 3306}, "HTTP: the port is named http"),
        ({"tcp-db": 80}, "TCP: the port is named tcp-db"),
        ({"redis": 7000}, "TCP: the port is named redis"),
        ({"main": 8080}, f"HTTP only, unless the port is named tcp: {UNDECLARED}"),
        ({"main": 6379}, f"{DETECTED}: port 6379 suggests Redis"),
        ({"postgres": 3306}, f"{DETECTED}: the port name postgres suggests PostgreSQL"),
        ({"main": 3306}, f"{DETECTED}, even if the client sends nothing: port 3306 suggests MySQL"),
    ],
)
def test_explain_reports_the_protocol_and_the_reason(ports: dict[str, int], text: str) -> None:
    assert findings(explained(ports), "protocol") == [(True, text)]


@pytest.mark.parametrize(
    ("resource", "reason"),
    [
        (HTTP_ROUTE, "bypass the HTTP routes"),
        (TOKENS, "token validation of RequestAuthentication shop/a"),
        (document("ap", "rules: [{to: [{operation: {paths: [/a]}}]}]"), "allow no TCP connection"),
        (document("ap", "action: DENY\nrules: [{to: [{operation: {methods: [PUT]}}]}]"), "no TCP"),
        (document("dr", "host: store\ntrafficPolicy: {tls: {mode: SIMPLE}}"), "certificate"),
    ],
)
def test_explain_reports_why_a_port_accepts_only_http(resource: AnyResource, reason: str) -> None:
    for number, is_expected in ((8080, True), (6379, False)):
        ((passes, text),) = findings(explained({"main": number}, resource), "protocol")
        assert passes is is_expected
        assert text.startswith("HTTP only, ")
        assert reason in text or (is_expected and "forge" in text)


@pytest.mark.integration
def test_explain_needs_no_envoy_messages() -> None:
    """Envoy's messages come with the `mesh` extra, and a member without it also serves `mesh
    apply`."""
    code = "import sys; sys.modules['envoy'] = None; "
    code += "from kvstore.extensions.mesh import explain, lint"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_explain_reports_a_service_that_disagrees_with_the_sidecar() -> None:
    ports = "ports: [{port: 7000, appProtocol: tcp}]"
    found = findings(explained({"main": 7000}, document("svc", ports, "store"), TOKENS), "protocol")
    assert found[0] == (True, "TCP: the Service declares it")
    assert not found[1][0]
    assert "the port name of store-1 declares no protocol" in found[1][1]


def test_explain_lists_the_tcp_route_of_a_port_with_detection() -> None:
    route = document("vs", "hosts: [store]\ntcp: [{route: [{destination: {host: gone}}]}]")
    found = explained({"main": 7000}, route)
    assert [(way.calls, way.destinations[0].host) for way in found.route_summaries] == [
        ("not HTTP", "gone.shop"),
        ("", "store.shop"),
    ]
    assert findings(found, "instances")[0][1].endswith("connections (not HTTP) are closed")


def test_explain_names_no_status_code_for_a_tcp_port() -> None:
    down = services(instance("store", 1, "eu/a", ports={"tcp": 1}, reported=Status.DOWN))
    ((_, text),) = findings(explain(PushContext(Policies(()), down), "store", "shop"), "instances")
    assert text.endswith("so connections are closed")


def test_explain_reports_a_catch_all_gateway_route_only_for_its_destination() -> None:
    server = "servers: [{port: {number: 80, name: http, protocol: HTTP}, hosts: ['*']}]"
    route = "hosts: ['*']\ngateways: [edge]\nhttp: [{route: [{destination: {host: cart}}]}]"
    entry = "hosts: [api.example.com]\nports: [{number: 80, name: http}]\nresolution: DNS"
    resources = [
        document("gw", f"selector: {{istio: ingressgateway}}\n{server}", "edge"),
        document("vs", route),
        document("se", entry),
    ]

    def messages(host: str) -> list[str]:
        found = explain(PushContext(Policies(resources), SHOP), host, "shop")
        return [text.partition(" (")[0] for _, text in findings(found, "gateways")]

    assert messages("payment") == messages("api.example.com") == []
    assert messages("cart") == ["expose it as *"]
    assert messages("www.example.com") == ["route requests for it to cart.shop"]


def listener(name: str, ports: dict[str, int], *resources: AnyResource) -> Listener:
    ((port_name, number),) = ports.items()
    inbound = {str(number): {"listen": "10.0.0.5:1", "to": "127.0.0.1:2", "name": port_name}}
    client = sidecar("store", inbound=inbound, calls={"store": f"127.0.0.2:{number}"})
    registry = services(instance("store", 1, "eu/a", ports=ports))
    answer = Translation(Policies(resources), registry).build(ResourceType.LISTENER, name, client)
    assert answer.resource is not None
    return Listener.FromString(answer.resource.body)


OUTBOUND, INBOUND = "outbound|7000|store.shop.svc.cluster.local", "inbound|7000"


@pytest.mark.parametrize("name", ["http", "grpc", "tcp", "mysql"])
def test_a_declared_protocol_is_neither_detected_nor_announced(name: str) -> None:
    for each in (OUTBOUND, INBOUND):
        text = str(listener(each, {name: 7000}))
        assert "http_inspector" not in text
        assert "kvstore-tcp" not in text


@pytest.mark.parametrize("name", [OUTBOUND.replace("7000", "6379"), "inbound|6379"])
def test_closing_the_fallback_changes_nothing_but_filter_chains(name: str) -> None:
    """Any other change makes Envoy drain the HTTP connections, too."""
    before, after = (listener(name, {"main": 6379}, *each) for each in ((), (HTTP_ROUTE, TOKENS)))
    assert "tcp_proxy" in str(before)
    assert "tcp_proxy" not in str(after)
    for each in (before, after):
        each.ClearField("filter_chains")
    assert before == after


@pytest.mark.parametrize("destination", ["host: gone", "host: store, subset: v9"])
@pytest.mark.parametrize(
    ("kind", "match", "failure"),
    [
        ("http", "", "requests get a 503"),
        ("tcp", "", "connections are closed"),
        ("tls", "match: [{sniHosts: [store]}], ", "connections are closed"),
    ],
)
def test_lint_names_a_status_only_for_http_routes(
    kind: str, match: str, failure: str, destination: str
) -> None:
    spec = f"hosts: [store]\n{kind}: [{{{match}route: [{{destination: {{{destination}}}}}]}}]"
    store = service_view(ServiceName("shop", "store"), [instance("store", 1, "eu/a")], {})
    (advice,) = check([document("vs", spec)], [store])
    assert advice.text.endswith(failure)


def stream_route(kind: str, protocol: str, backend: str) -> ParseResult:
    """Returns a Gateway and a route to one backend."""
    head = "apiVersion: gateway.networking.k8s.io/v1"
    tls = ", tls: {mode: Passthrough}" if protocol == "TLS" else ""
    hosts = "hostnames: [a.example.com], " if protocol == "TLS" else ""
    text = f"""\
{head}
kind: Gateway
metadata: {{name: edge}}
spec: {{gatewayClassName: any, listeners: [{{name: a, port: 9000, protocol: {protocol}{tls}}}]}}
---
{head}
kind: {kind}
metadata: {{name: a}}
spec: {{{hosts}parentRefs: [{{name: edge}}], rules: [{{backendRefs: [{{port: 7000, {backend}}}]}}]}}
"""
    found = read(text, "f.yaml", Scope("shop"))
    assert not found.errors
    return found


@pytest.mark.parametrize(
    ("protocol", "failure"),
    [
        ("TCP", "connections are closed"),
        ("TLS", "connections are closed"),
        ("UDP", "datagrams are dropped"),
    ],
)
def test_lint_names_no_status_for_gateway_api_streams(protocol: str, failure: str) -> None:
    found = stream_route(f"{protocol}Route", protocol, "name: gone")
    messages = [each.text for each in check(found.resources, [])]
    assert any(failure in each for each in messages)
    assert not any(re.search(r"\b50[03]\b", each) for each in messages)


def test_a_gateway_announces_tcp_to_a_port_with_detection() -> None:
    gateway = {"listen": [{"at": "127.0.0.1:8080"}], "zone": "kv.local"}
    resources = stream_route("TCPRoute", "TCP", "name: store").resources
    registry = services(instance("store", 1, "eu/a", ports={"main": 7000}))
    translation = Translation(Policies(resources), registry)
    answer = translation.build(
        ResourceType.LISTENER, "edge|9000", sidecar("gateway", gateway=gateway)
    )
    assert answer.resource is not None
    assert b"kvstore-tcp" in answer.resource.body
