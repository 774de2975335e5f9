"""A real Envoy and a real gRPC program follow the registry of a cluster."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

import grpc

from kvstore.client import Client, mesh
from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from tests.support.envoys import Envoy, envoy
from tests.support.grpc_programs import Caller, Shop
from tests.support.quiet import until
from tests.support.rpc import Rpc
from tests.support.servers import Server, free_ports, make_cluster
from tests.support.web_programs import Answer, Program, ask

pytestmark = [pytest.mark.compat, pytest.mark.process]

SERVICES = 1_000
"""That nobody calls."""


class World:
    """A cluster, two services of two instances, and two programs that call them."""

    def __init__(self, directory: Path, servers: list[Server]) -> None:
        self.servers = servers
        self.rpc = Rpc(servers[0].endpoint)
        self._registry = grpc.insecure_channel(servers[0].endpoint)
        self.programs = {name: Program(name) for name in "ab"}
        self.shops = {name: Shop(name) for name in "ab"}
        for name in "ab":
            self.put("payment", name, self.programs[name].server_port)
            self.put("shop", name, self.shops[name].port)
        for first in range(0, SERVICES, 100):
            crowd = rpc_pb2.TxnRequest()
            for number in range(first, first + 100):
                put = crowd.success.add().request_put
                put.key = b"/kvstore/services/default/service-%d/1" % number
                put.value = b'{"address":"127.0.0.1","port":9,"status":"UP"}'
            self.rpc.call("KV", "Txn", crowd)
        calls, proxy = free_ports(2)
        self.calls, self.proxy = ("127.0.0.1", calls), ("127.0.0.1", proxy)
        told = {"calls": {"payment": f"127.0.0.1:{calls}"}, "proxy": f"127.0.0.1:{proxy}"}
        ports = [each.client_port for each in servers]
        self.envoy = Envoy(directory, SimpleNamespace(ports=ports), told, node="default/order/1")
        self.caller = Caller(servers[1].client_port, node="default/cart/1")

    def stop(self) -> None:
        self.envoy.stop()
        self.caller.stop()
        self._registry.close()
        self.rpc.close()
        for each in (*self.programs.values(), *self.shops.values()):
            each.stop()

    def put(self, service: str, name: str, port: int) -> None:
        value = {"address": "127.0.0.1", "port": port, "status": "UP", "reported": "UP"}
        self.rpc.put(f"/kvstore/services/default/{service}/{name}", json.dumps(value))

    def drain(self, service: str, name: str, *, undo: bool = False) -> Any:
        """Returns when everybody who calls it knows."""
        request = pb.DrainRequest(
            name=pb.InstanceName(service=service, id=name),
            wait=pb.WaitForSubscribers(timeout_ms=10_000),
            undo=undo,
        )
        call = self._registry.unary_unary("/kvstore.registry.v1.Registry/Drain")
        return pb.DrainResponse.FromString(call(request.SerializeToString())).acknowledged

    def answers(self, count: int = 20) -> set[str]:
        """Instances are drawn: one of two is left out by chance once in 500,000 times."""
        return {ask(self.calls).program for _ in range(count)}

    def by_proxy(self, host: str) -> Answer:
        return ask(self.proxy, f"http://{host}/", {"host": host})


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    envoy()
    directory = tmp_path_factory.mktemp("mesh")
    with make_cluster(directory, size=3) as cluster:
        found = World(directory, cluster.servers)
        yield found
        found.stop()


def soon(condition: Callable[[], bool], what: str) -> None:
    """It takes some milliseconds; a machine that is busy may need longer."""
    began = time.monotonic()
    until(condition, what)
    print(f"{what}: {1000 * (time.monotonic() - began):.0f} ms")


def test_a_drained_instance_gets_no_request_once_that_is_acknowledged(world: World) -> None:
    assert world.answers() == {"a", "b"}
    # The first one alone until there is a connection to the other.
    until(lambda: set(world.caller.call("shop", 10)) == {"a", "b"}, "both are called")
    acknowledged = world.drain("payment", "a")
    # Envoy acknowledges when it has read a change, a moment before all its threads go by it.
    until(lambda: world.answers() == {"b"}, timeout_s=1)
    assert (acknowledged.complete, acknowledged.acknowledged) == (True, 1)
    acknowledged = world.drain("shop", "a")
    # So does gRPC.
    until(lambda: set(world.caller.call("shop", 10)) == {"b"}, timeout_s=1)
    assert (acknowledged.complete, acknowledged.acknowledged) == (True, 1)
    assert world.drain("payment", "a", undo=True).complete
    until(lambda: world.answers() == {"a", "b"}, timeout_s=1)


def test_a_proxy_holds_what_its_program_calls(world: World) -> None:
    for number in range(4):
        # There is nobody at that address; what counts is that it is looked for there.
        world.by_proxy(f"service-{number}")
    assert world.by_proxy("payment").program in "ab"
    names = {
        each["name"]
        for each in json.loads(world.envoy.ask("clusters?format=json"))["cluster_statuses"]
    }
    assert names - {"discovery", "issuers", "tracing", "passthrough"} == {
        f"outbound|{world.calls[1]}||payment.default.svc.cluster.local",
        "payment",
        *(f"service-{number}" for number in range(4)),
    }


def test_a_document_changes_what_callers_get(world: World) -> None:
    document = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": "payment", "namespace": "default"},
        "spec": {"hosts": ["payment"], "http": [{"directResponse": {"status": 418}}]},
    }
    key = "/kvstore/mesh/virtualservice/default/payment"
    world.rpc.put(key, json.dumps(document))
    soon(lambda: ask(world.calls).status == 418, "a document is in force")
    world.rpc.delete(key)
    soon(lambda: ask(world.calls).status == 200, "… and not any more")


def test_what_a_proxy_refuses_is_told_beside_the_document(world: World) -> None:
    def findings() -> list[str]:
        answer = client.call(mesh.explain("payment", "order"))
        return [each.text for each in answer.findings if each.topic == "proxies"]

    spec = "{host: payment, trafficPolicy: {tls: {mode: SIMPLE, caCertificates: /no/such/file}}}"
    rule = (
        "{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {name: ca}, spec: "
    )
    with Client(world.servers[1].endpoint, timeout=30) as client:
        soon(lambda: findings() == ["1 of 1 callers have the latest configuration"], "all is well")
        assert client.call(mesh.apply({"ca.yaml": f"{rule}{spec}}}"})).accepted
        soon(lambda: len(findings()) > 1, "the proxy refuses it")
        # A cluster of its own for the program's address, and one if it has asked for the name.
        for text in findings()[1:]:
            assert "default/order/1 rejected " in text
            assert "generated from DestinationRule default/ca," in text
        assert world.answers() == {"a", "b"}
        client.call(mesh.delete([mesh.Name("dr", "ca")]))
        soon(lambda: len(findings()) == 1, "the cause is gone")


def test_a_member_that_dies_is_replaced_by_another_one(world: World) -> None:
    def member() -> str:
        found = world.envoy.ask("stats?filter=control_plane.identifier")
        return found.partition('"')[2].partition('"')[0]

    before = member()
    (server,) = (each for each in world.servers if each.name == before)
    server.kill()
    assert world.answers() == {"a", "b"}
    soon(lambda: member() not in ("", before), "another member steers the proxy")
    other = next(each for each in world.servers if each.running)
    rpc = Rpc(other.endpoint, timeout_s=20)
    rpc.delete("/kvstore/services/default/payment/a")
    soon(lambda: world.answers() == {"b"}, "it tells the proxy of changes")
    rpc.close()
