"""Tests that a real Envoy routes requests as the Gateway API and its conformance suite require.

Each case has a list of resources and maps requests to their expected outcomes.
"""

from __future__ import annotations

import json
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import grpc
import pytest

from kvstore.base.network.tls_contexts import web_context
from kvstore.model.instances import Instance
from tests.support.mesh.gateway_api import (
    GatewayFixture,
    document,
    gateway,
    header,
    listener,
    outcome,
    path,
    query,
    route,
    rule,
)
from tests.support.mesh.samples import services
from tests.support.mesh.web_backends import http_request
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


@pytest.fixture(scope="module")
def shared_env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayFixture]:
    front = GatewayFixture(tmp_path_factory.mktemp("gateway"))
    yield front
    front.stop()


@pytest.fixture
def env(shared_env: GatewayFixture) -> GatewayFixture:
    shared_env.reset()
    return shared_env


CASES: dict[str, tuple[list[dict[str, Any]], dict[str, Any]]] = {
    "the most specific match wins regardless of rule order": (
        [
            gateway(),
            route(
                "a",
                rule("one", path("/deep")),
                rule("two", path("/deep/er"), header(version="2")),
                rule("three", path("/deep/er/still", "Exact")),
                rule("three", path("/de(ep)?/x[0-9]+", "RegularExpression")),
                rule("two", path("/deep", method="POST")),
            ),
        ],
        {
            "GET any.example.com/deep": "one",
            "GET any.example.com/deep/": "one",
            "GET any.example.com/deeper": 404,
            "GET any.example.com/deep/er": "two",
            "GET any.example.com/deep/er/still": "three",
            "GET any.example.com/deep/er/still/more": "two",
            "GET any.example.com/deep/x7": "three",
            "POST any.example.com/deep/x": "two",
            "GET any.example.com/ version=2": "two",
            "GET any.example.com/deep version=2": "one",
            "GET any.example.com/": 404,
        },
    ),
    "more header and query parameter matches take precedence": (
        [
            gateway(),
            route(
                "a",
                rule("one", header(color="red")),
                rule("two", header(color="red", size="big")),
                rule("two", query(animal="cat")),
                rule("three", query(animal="cat", age="3"), query(ANIMAL="Cat")),
                rule("three", {**header(color="green"), **query(animal="cat")}),
            ),
        ],
        {
            "GET any.example.com/ color=red": "one",
            "GET any.example.com/ color=red size=big": "two",
            "GET any.example.com/ color=blue": 404,
            "GET any.example.com/?animal=cat": "two",
            "GET any.example.com/?age=3&animal=cat&more=1": "three",
            "GET any.example.com/?ANIMAL=Cat": "three",
            "GET any.example.com/?animal=cats": 404,
            "GET any.example.com/?animal=cat color=green": "three",
            "GET any.example.com/?animal=cat color=red": "one",
        },
    ),
    "rules of several routes are merged per host": (
        [
            gateway(),
            route("a", rule("one"), hostnames=["a.example.com", "b.example.com"]),
            route(
                "b", rule("two", path("/v2"), header(version="two")), hostnames=["a.example.com"]
            ),
            route("c", rule("three", path("/wide")), hostnames=["*.example.com"]),
        ],
        {
            "GET a.example.com/": "one",
            "GET a.example.com/v2/x": "two",
            "GET a.example.com/ version=two": "two",
            "GET b.example.com/v2": "one",
            "GET c.example.com/wide": "three",
            "GET a.example.com/wide": "one",
            "GET c.example.com/v2": 404,
            "GET a.example.com:8080/v2": "two",
        },
    ),
    "listener and route host names are intersected": (
        [
            gateway(
                listener("exact", "very.special.com"),
                listener("below", "*.wild.io"),
                listener("other", "*.other.io"),
            ),
            route("a", rule("one", path("/s1")), hostnames=["no.match.com", "very.special.com"]),
            route("b", rule("two", path("/s2")), hostnames=["foo.wild.io", "wild.io"]),
            route("c", rule("three", path("/s3")), hostnames=["*.special.com"]),
            route("d", rule("one", path("/s4")), hostnames=["*.other.io"]),
            route("e", rule("one", path("/s5")), hostnames=["wrong.com"]),
        ],
        {
            "GET very.special.com/s1": "one",
            "GET very.special.com:1234/s1": "one",
            "GET no.match.com/s1": 404,
            "GET foo.wild.io/s2": "two",
            "GET wild.io/s2": 404,
            "GET bar.wild.io/s2": 404,
            "GET very.special.com/s3": "three",
            "GET foo.special.com/s3": 404,
            "GET foo.bar.other.io/s4": "one",
            "GET other.io/s4": 404,
            "GET wrong.com/s5": 404,
        },
    ),
    "the listener with the most specific host name wins": (
        [
            gateway(
                listener("all"),
                listener("wide", "*.example.com"),
                listener("wider", "*.foo.example.com"),
                listener("one", "abc.foo.example.com"),
            ),
            *(
                route(name, rule("one", path(f"/{name}")), parentRefs=[each])
                for name in ("all", "wide", "wider", "one")
                for each in [{"name": "edge", "sectionName": name}]
            ),
        ],
        {
            "GET bar.com/all": "one",
            "GET bar.com/wide": 404,
            "GET bar.example.com/all": 404,
            "GET bar.example.com/wide": "one",
            "GET bar.foo.example.com/wide": 404,
            "GET bar.foo.example.com/wider": "one",
            "GET abc.foo.example.com/all": 404,
            "GET abc.foo.example.com/wider": 404,
            "GET abc.foo.example.com/one": "one",
        },
    ),
    "cross-namespace references need permission": (
        [
            gateway(
                listener("own", "own.example.com"),
                listener("all", "all.example.com", allowedRoutes={"namespaces": {"from": "All"}}),
                listener(
                    "grpc", "grpc.example.com", allowedRoutes={"kinds": [{"kind": "GRPCRoute"}]}
                ),
            ),
            document(
                "HTTPRoute",
                "guest",
                "far",
                parentRefs=[{"name": "edge", "namespace": "shop"}],
                rules=[rule("away")],
            ),
            route(
                "out",
                {
                    "matches": [path("/granted")],
                    "backendRefs": [{"name": "away", "namespace": "far", "port": 8080}],
                },
                {
                    "matches": [path("/half")],
                    "backendRefs": [
                        {"name": "one", "port": 8080, "weight": 0},
                        {"name": "secret", "namespace": "far", "port": 8080},
                    ],
                },
                {"matches": [path("/none")]},
                {
                    "matches": [path("/odd")],
                    "backendRefs": [{"kind": "Bucket", "group": "x.example.com", "name": "b"}],
                },
                hostnames=["own.example.com"],
            ),
            document(
                "ReferenceGrant",
                "out",
                "far",
                **{
                    "from": [
                        {
                            "group": "gateway.networking.k8s.io",
                            "kind": "HTTPRoute",
                            "namespace": "shop",
                        }
                    ],
                    "to": [{"group": "", "kind": "Service", "name": "away"}],
                },
            ),
        ],
        {
            "GET all.example.com/": "away",
            "GET own.example.com/": 404,
            "GET grpc.example.com/": 404,
            "GET own.example.com/granted": "away",
            "GET own.example.com/half": 500,
            "GET own.example.com/none": 500,
            "GET own.example.com/odd": 500,
        },
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_http_routing(env: GatewayFixture, case: str) -> None:
    documents, requests = CASES[case]
    env.publish(*documents)
    found = {line: outcome(env.request(line)) for line in requests}
    assert found == requests


def test_weights(env: GatewayFixture) -> None:
    env.publish(gateway(), route("a", rule({"one": 70, "two": 30, "three": 0})))
    found = env.outcomes("/", 400)
    assert found["one"] + found["two"] == 400
    assert 80 < found["two"] < 160


def method(service: str = "", name: str = "", **more: Any) -> dict[str, Any]:
    fields = {"service": service, "method": name, **more}
    return {"method": {key: value for key, value in fields.items() if value}}


def test_grpc_routing(env: GatewayFixture) -> None:
    env.publish(
        gateway(),
        route(
            "a",
            rule("calls", method("tests.Shop", "Buy")),
            rule("more", method("tests.Shop")),
            rule("more", {**method("tests.Shop", "Buy"), **header(color="blue")}),
            kind="GRPCRoute",
            hostnames=["a.example.com"],
        ),
        route("b", rule("calls"), kind="GRPCRoute", hostnames=["b.example.com"]),
        route(
            "c",
            rule("calls", method(name="Buy")),
            rule("more", method("tests[.]S.*", type="RegularExpression")),
            kind="GRPCRoute",
            hostnames=["c.example.com"],
        ),
    )

    def call(host: str, name: str = "Buy", **metadata: str) -> str:
        options = [("grpc.default_authority", host)]
        with grpc.insecure_channel(f"127.0.0.1:{env.gateway.port}", options) as channel:
            try:
                done = channel.unary_unary(f"/tests.Shop/{name}")(
                    b"", timeout=10, metadata=list(metadata.items())
                )
            except grpc.RpcError as error:
                return str(error.code().name)
            return str(done.decode())

    assert call("a.example.com") == "calls"
    assert call("a.example.com", "Sell") == "more"
    assert call("a.example.com", color="blue") == "more"
    assert call("b.example.com", "Sell") == "calls"
    assert call("c.example.com") == "calls"
    assert call("c.example.com", "Sell") == "more"
    assert call("d.example.com") == "UNIMPLEMENTED"


def test_tls_and_tcp_routing(env: GatewayFixture) -> None:
    tls, tcp = free_ports(2)
    foreign = {"name": "away", "namespace": "far", "port": 8080, "weight": 1}
    half = [{"name": "one", "port": 8080, "weight": 1}, foreign]
    passing = {"protocol": "TLS", "port": tls, "tls": {"mode": "Passthrough"}}
    env.publish(
        gateway(
            listener("tls", "*.example.com", **passing), listener("tcp", port=tcp, protocol="TCP")
        ),
        route("a", rule("secure"), kind="TLSRoute", hostnames=["a.example.com"]),
        route("b", {"backendRefs": half}, kind="TCPRoute"),
        route("c", rule("two"), kind="TCPRoute"),
    )
    context = web_context(str(env.authority.file))

    def handshake(host: str) -> str:
        with socket.create_connection(("127.0.0.1", tls), 10) as plain:
            try:
                with context.wrap_socket(plain, server_hostname=host) as secure:
                    return str(secure.version())
            except OSError:
                return ""

    until(lambda: handshake("a.example.com"), "a TLS handshake succeeds")
    assert not handshake("b.example.com")

    def program() -> str:
        try:
            return http_request(("127.0.0.1", tcp)).program
        except OSError:
            return ""

    found = Counter(program() for _ in range(60))
    assert found.keys() == {"one", ""}
    assert 10 < found["one"] < 50


def test_listener_sets(env: GatewayFixture) -> None:
    """ListenerSets attach only from namespaces that the Gateway allows.

    The Gateway's own listeners take precedence, followed by those of the older ListenerSet.
    """
    allowed = {"namespaces": {"from": "Selector", "selector": named("shop", "far")}}

    def more(name: str, namespace: str, *hosts: str) -> dict[str, Any]:
        parent = {"name": "edge", "namespace": "shop"}
        fields = [listener(f"l{at}", host) for at, host in enumerate(hosts)]
        return document("ListenerSet", name, namespace, parentRef=parent, listeners=fields)

    def attached(name: str, kind: str, namespace: str, to: str) -> dict[str, Any]:
        parent = {"kind": kind, "name": name, "namespace": namespace}
        return document(
            "HTTPRoute", f"{name}-{to}", namespace, parentRefs=[parent], rules=[rule(to)]
        )

    env.publish(
        gateway(listener("own", "own.example.com"), allowedListeners=allowed),
        more("a", "shop", "a.example.com", "own.example.com", "both.example.com"),
        more("b", "far", "b.example.com", "both.example.com"),
        more("c", "else", "c.example.com"),
        attached("edge", "Gateway", "shop", "one"),
        attached("a", "ListenerSet", "shop", "two"),
        attached("b", "ListenerSet", "far", "away"),
        attached("c", "ListenerSet", "else", "three"),
    )
    hosts = ("own", "a", "b", "both", "c")
    found = {host: outcome(env.request(f"GET {host}.example.com/")) for host in hosts}
    assert found == {"own": "one", "a": "two", "b": "away", "both": "two", "c": 404}


def named(*namespaces: str) -> dict[str, Any]:
    fields = {"key": "kubernetes.io/metadata.name", "operator": "In", "values": list(namespaces)}
    return {"matchExpressions": [fields]}


def test_policy_applies_only_to_its_target_gateway(env: GatewayFixture) -> None:
    def policy(name: str, to: str, action: str, url: str) -> dict[str, Any]:
        return {
            "apiVersion": "security.istio.io/v1",
            "kind": "AuthorizationPolicy",
            "metadata": {"name": name},
            "spec": {
                "targetRefs": [
                    {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": to}
                ],
                "action": action,
                "rules": [{"to": [{"operation": {"paths": [url]}}]}],
            },
        }

    def served(name: str) -> Iterator[dict[str, Any]]:
        yield gateway(listener(hostname=f"*.{name}.com"), name=name)
        yield route(name, rule("one"), parentRefs=[{"name": name}])

    env.publish(
        *(each for name in ("a", "b", "c") for each in served(name)),
        policy("allowed", "a", "ALLOW", "/yes"),
        policy("denied", "b", "DENY", "/no"),
    )
    found = {
        url: outcome(env.request(f"GET {url}"))
        for url in ("x.a.com/yes", "x.a.com:81/no", "x.b.com/yes", "X.B.com:81/no", "x.c.com/no")
    }
    assert found == {
        "x.a.com/yes": "one",
        "x.a.com:81/no": 403,
        "x.b.com/yes": "one",
        "X.B.com:81/no": 403,
        "x.c.com/no": "one",
    }


def test_udp_routing(env: GatewayFixture) -> None:
    (port,) = free_ports(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(1)
        instance = Instance("shop", "names", "1", "127.0.0.1", {"dns": server.getsockname()[1]})
        env.gateway.services = {**env.gateway.services, **services(instance)}
        documents = [
            gateway(
                listener("datagrams", port=port, protocol="UDP"),
                listener("connections", port=port, protocol="TCP"),
            ),
            route("a", rule("names"), kind="UDPRoute"),
            route("b", rule("one"), kind="TCPRoute"),
        ]
        env.publish(*documents)
        assert http_request(("127.0.0.1", port)).program == "one"
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(10)

            def round_trips() -> bool:
                client.sendto(b"who", ("127.0.0.1", port))
                try:
                    datagram, sender = server.recvfrom(100)
                except TimeoutError:
                    return False
                server.sendto(datagram + b" is it", sender)
                return client.recv(100) == b"who is it"

            until(round_trips, "a response")


def test_listener_selection_by_port_and_sni(env: GatewayFixture) -> None:
    """A request for the host of a different listener than the SNI selected returns 421."""

    def secure(name: str, hostname: str = "") -> dict[str, Any]:
        tls = {"certificateRefs": [{"name": "any"}]}
        return listener(name, hostname, 443, protocol="HTTPS", tls=tls)

    def to(name: str) -> list[dict[str, Any]]:
        return [{"name": "edge", "sectionName": name}]

    env.publish(
        gateway(
            listener("plain", "a.org"),
            secure("all"),
            secure("second", "second.org"),
            secure("wild", "*.wild.org"),
            secure("fourth", "fourth.wild.org"),
        ),
        route("plain", rule("away"), parentRefs=[{"name": "edge", "port": 80}]),
        route("all", rule("one"), hostnames=["a.org"], parentRefs=to("all")),
        route("second", rule("two"), parentRefs=to("second")),
        route("wild", rule("three"), parentRefs=to("wild")),
        route("fourth", rule("one"), parentRefs=to("fourth")),
    )
    context = web_context(str(env.authority.file))
    context.check_hostname = False

    def call(sni: str, host: str) -> str | int:
        connection = HTTPConnection("127.0.0.1")
        plain = socket.create_connection(("127.0.0.1", env.https_port), 10)
        connection.sock = context.wrap_socket(plain, server_hostname=sni)
        with closing(connection):
            connection.request("GET", "/", headers={"host": host})
            response = connection.getresponse()
            text = response.read().decode()
            return json.loads(text)["program"] if response.status == 200 else response.status

    expected = {
        ("a.org", "a.org"): "one",
        ("a.org", "second.org"): 421,
        ("a.org", "unknown.org"): 404,
        ("second.org", "second.org"): "two",
        ("second.org", "a.org"): 421,
        ("second.org", "unknown.org"): 421,
        ("third.wild.org", "fifth.wild.org"): "three",
        ("third.wild.org", "fourth.wild.org"): 421,
        ("fourth.wild.org", "fourth.wild.org"): "one",
        ("fourth.wild.org", "fifth.wild.org"): 421,
        ("unknown.org", "a.org"): "one",
    }
    assert {names: call(*names) for names in expected} == expected
