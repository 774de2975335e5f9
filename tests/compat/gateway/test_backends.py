"""Tests of Gateway API backends with a real Envoy: missing backends, UDP weights,
EndpointSlices."""

from __future__ import annotations

import selectors
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import grpc
import pytest

from kvstore.model.instances import Instance, Status
from tests.support.mesh.endpoint_slices import endpoint, endpoint_slice, service
from tests.support.mesh.gateway_api import (
    GatewayFixture,
    document,
    gateway,
    listener,
    outcome,
    path,
    route,
    rule,
)
from tests.support.mesh.samples import services
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(120)]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


@pytest.fixture(scope="module")
def front(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayFixture]:
    running = GatewayFixture(tmp_path_factory.mktemp("gateway"))
    yield running
    running.stop()


def register(front: GatewayFixture, *instances: Instance) -> None:
    front.gateway.services = {**front.gateway.services, **services(*instances)}


def test_missing_backend_returns_500_and_one_without_ready_instances_503(
    front: GatewayFixture,
) -> None:
    register(front, Instance("shop", "down", "1", "127.0.0.1", {"main": 1}, override=Status.DOWN))
    names = ("one", "misspelt", "declared", "down")
    rules = (rule(name, path(f"/{name}")) for name in names)
    front.publish(gateway(), service("declared"), route("a", *rules))
    found = {name: outcome(front.request(f"GET any.example.com/{name}")) for name in names}
    assert found == {"one": "one", "misspelt": 500, "declared": 503, "down": 503}


def test_invalid_backends_fail_their_share_of_the_requests(front: GatewayFixture) -> None:
    split = rule({"one": 2, "misspelt": 1}, path("/split"))
    split["backendRefs"].append({"name": "away", "namespace": "far", "port": 8080})  # no grant
    idle = rule({"one": 0, "misspelt": 1}, path("/idle"))
    unused = rule({"one": 1, "misspelt": 0}, path("/unused"))
    front.publish(gateway(), route("a", split, idle, unused))
    found = front.outcomes("/split", 300)
    assert found.keys() == {"one", 500}
    assert 105 < found[500] < 195
    assert front.outcomes("/idle", 10) == {500: 10}
    assert front.outcomes("/unused", 10) == {"one": 10}


def test_invalid_backends_of_a_grpc_route_are_unavailable(front: GatewayFixture) -> None:
    def statuses(backends: dict[str, int], count: int) -> set[str]:
        front.publish(gateway(), route("a", rule(backends), kind="GRPCRoute"))
        found = set()
        with grpc.insecure_channel(f"127.0.0.1:{front.gateway.port}") as channel:
            for _ in range(count):
                call = channel.unary_unary("/tests.Shop/Buy").future(b"", timeout=10)
                found.add(call.code().name)
        return found

    assert statuses({"misspelt": 1}, 1) == {"UNAVAILABLE"}
    assert statuses({}, 1) == {"UNAVAILABLE"}
    assert statuses({"calls": 1, "misspelt": 1}, 40) == {"OK", "UNAVAILABLE"}


def test_connections_to_a_missing_backend_are_closed(front: GatewayFixture) -> None:
    (port,) = free_ports(1)
    front.publish(
        gateway(listener(port=port, protocol="TCP")), route("a", rule("misspelt"), kind="TCPRoute")
    )
    with socket.create_connection(("127.0.0.1", port), 10) as connection:
        assert connection.recv(1) == b""


def test_udp_senders_are_split_by_weight(front: GatewayFixture) -> None:
    port, fixed_port = free_ports(2)
    with ExitStack() as stack:

        def bound(address: tuple[str, int]) -> socket.socket:
            opened = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            opened.bind(address)
            return opened

        servers = {bound(("127.0.0.1", 0)): name for name in ("large", "small", "idle")}
        selector = stack.enter_context(selectors.DefaultSelector())
        for server, name in servers.items():
            selector.register(server, selectors.EVENT_READ, (server, name))
            register(
                front, Instance("shop", name, "1", "127.0.0.1", {"udp": server.getsockname()[1]})
            )
        weights = {"idle": 0, "large": 60, "small": 20, "misspelt": 20}
        front.publish(
            gateway(listener(port=port, protocol="UDP")), route("a", rule(weights), kind="UDPRoute")
        )

        senders = {b"port %d" % at: bound(("127.0.0.1", 0)) for at in range(250)}
        senders |= {
            b"address %d" % at: bound((f"127.4.0.{at}", fixed_port)) for at in range(1, 251)
        }
        reached: set[tuple[bytes, str]] = set()

        def finds_nothing_new() -> bool:
            """Sends from every socket. UDP may lose datagrams, so the results accumulate."""
            before = len(reached)
            for name, sender in senders.items():
                sender.sendto(name, ("127.0.0.1", port))
                for ready, _ in selector.select(0.001):
                    server, backend = ready.data
                    reached.add((server.recv(20), backend))
            return len(reached) == before > 340

        until(finds_nothing_new, "the datagrams")
    assert len(dict(reached)) == len(reached), "a sender keeps its backend"
    for varying in (b"port", b"address"):
        counts = Counter(backend for name, backend in reached if name.startswith(varying))
        assert counts.keys() == {"large", "small"}
        assert 110 < counts["large"] < 190
        assert 20 < counts["small"] < 85
        assert 20 < 250 - counts.total() < 85, "the missing backend's share is dropped"


def test_gateway_applies_endpoint_slice_changes(front: GatewayFixture) -> None:
    def reached(**ready: bool) -> set[str | int]:
        slices = (
            endpoint_slice(
                f"manual-{name}",
                endpoint("127.0.0.1", ready=is_ready),
                ports=[{"name": "web", "port": front.applications[name].server_port}],
            )
            for name, is_ready in ready.items()
        )
        manual = service("manual", {"name": "web", "port": 8080, "targetPort": 9}, clusterIP="None")
        front.publish(gateway(), route("a", rule("manual")), manual, *slices)
        return set(front.outcomes("/", 40))

    assert reached(one=True, two=True) == {"one", "two"}
    assert reached(one=False, two=True) == {"two"}
    assert reached() == {503}


def test_the_longer_path_takes_precedence_between_resources(front: GatewayFixture) -> None:
    def virtual_service(name: str, **prefixes: str) -> dict[str, object]:
        http = [
            {"match": [{"uri": {"prefix": prefix}}], "route": [{"destination": {"host": to}}]}
            for to, prefix in prefixes.items()
        ]
        return istio("VirtualService", name, hosts=["*"], gateways=["istio"], http=http)

    def istio(kind: str, name: str, **spec: object) -> dict[str, object]:
        return document(kind, name, **spec) | {"apiVersion": "networking.istio.io/v1"}

    server = {"port": {"number": 80, "name": "http", "protocol": "HTTP"}, "hosts": ["*"]}
    front.publish(
        gateway(),
        istio("Gateway", "istio", servers=[server]),
        virtual_service("a-oldest", one="/pay", three="/pay/own"),
        virtual_service("b-newer", two="/pay/cards", three="/pay"),
        route("c-newest", rule("three", path("/pay/cards/gold"))),
    )
    expected = {"/pay": "one", "/pay/own": "one", "/pay/cards": "two", "/pay/cards/gold": "three"}
    assert {
        url: outcome(front.request(f"GET any.example.com{url}")) for url in expected
    } == expected
