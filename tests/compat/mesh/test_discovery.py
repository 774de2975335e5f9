"""Tests that a real Envoy and a real gRPC client receive registry changes from a cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

import grpc

from kvstore.client import Client, mesh
from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from tests.support.mesh.envoys import Envoy, envoy
from tests.support.mesh.grpc_apps import ProxylessClient, Shop
from tests.support.mesh.web_backends import BackendResponse, EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.rpc import Rpc
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.process]

SERVICES = 100
"""The number of additional services that no client uses."""


class MeshSetup:
    """A cluster, two services with two instances each, an Envoy and a proxyless gRPC client."""

    def __init__(self, directory: Path, servers: list[Server]) -> None:
        self.servers = servers
        self.rpc = Rpc(servers[0].endpoint)
        self._registry = grpc.insecure_channel(servers[0].endpoint)
        self.programs = {name: EchoBackend(name) for name in "ab"}
        self.shops = {name: Shop(name) for name in "ab"}
        for name in "ab":
            self.put("payment", name, self.programs[name].server_port)
            self.put("shop", name, self.shops[name].port)
        unused = rpc_pb2.TxnRequest()
        for number in range(SERVICES):
            put = unused.success.add().request_put
            put.key = b"/kvstore/services/default/service-%d/1" % number
            put.value = b'{"address":"127.0.0.1","port":9,"status":"UP"}'
        self.rpc.call("KV", "Txn", unused)
        calls, proxy = free_ports(2)
        self.calls, self.proxy = ("127.0.0.1", calls), ("127.0.0.1", proxy)
        node_metadata = {"calls": {"payment": f"127.0.0.1:{calls}"}, "proxy": f"127.0.0.1:{proxy}"}
        ports = [each.client_port for each in servers]
        self.envoy = Envoy(
            directory, SimpleNamespace(ports=ports), node_metadata, node="default/order/1"
        )
        self.caller = ProxylessClient(servers[1].client_port, node="default/cart/1")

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
        """Drains an instance and waits until all of the service's clients have acknowledged it."""
        request = pb.DrainRequest(
            name=pb.InstanceName(service=service, id=name),
            wait=pb.WaitForSubscribers(timeout_ms=10_000),
            undo=undo,
        )
        call = self._registry.unary_unary("/kvstore.registry.v1.Registry/Drain")
        return pb.DrainResponse.FromString(call(request.SerializeToString())).acknowledged

    def responding_instances(self, count: int = 20) -> set[str]:
        """Returns the instances that respond. Random balancing misses one 1 time in 500,000."""
        return {http_request(self.calls).program for _ in range(count)}

    def request_via_proxy(self, host: str) -> BackendResponse:
        return http_request(self.proxy, f"http://{host}/", {"host": host})


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshSetup]:
    envoy()
    directory = tmp_path_factory.mktemp("mesh")
    with make_cluster(directory, size=3) as cluster:
        found = MeshSetup(directory, cluster.servers)
        yield found
        found.stop()


def test_drained_instance_receives_no_requests_after_ack(env: MeshSetup) -> None:
    assert env.responding_instances() == {"a", "b"}
    # gRPC uses only the first instance until it has connected to the second.
    until(lambda: set(env.caller.call("shop", 10)) == {"a", "b"}, "both instances respond")
    acknowledged = env.drain("payment", "a")
    # Envoy ACKs an update shortly before all its worker threads apply it.
    until(lambda: env.responding_instances() == {"b"}, timeout_s=1)
    assert (acknowledged.complete, acknowledged.acknowledged) == (True, 1)
    acknowledged = env.drain("shop", "a")
    # gRPC also ACKs before it applies the update.
    until(lambda: set(env.caller.call("shop", 10)) == {"b"}, timeout_s=1)
    assert (acknowledged.complete, acknowledged.acknowledged) == (True, 1)
    assert env.drain("payment", "a", undo=True).complete
    until(lambda: env.responding_instances() == {"a", "b"}, timeout_s=1)


def test_proxy_loads_only_clusters_that_its_application_uses(env: MeshSetup) -> None:
    for number in range(4):
        # The request fails, but it makes Envoy fetch the cluster on demand.
        env.request_via_proxy(f"service-{number}")
    assert env.request_via_proxy("payment").program in "ab"
    names = {
        each["name"]
        for each in json.loads(env.envoy.admin_get("clusters?format=json"))["cluster_statuses"]
    }
    assert names - {"discovery", "issuers", "tracing", "passthrough"} == {
        f"outbound|{env.calls[1]}||payment.default.svc.cluster.local",
        "payment",
        *(f"service-{number}" for number in range(4)),
    }


def test_resource_change_reaches_clients(env: MeshSetup) -> None:
    document = {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": "payment", "namespace": "default"},
        "spec": {"hosts": ["payment"], "http": [{"directResponse": {"status": 418}}]},
    }
    key = "/kvstore/mesh/virtualservice/default/payment"
    env.rpc.put(key, json.dumps(document))
    until(lambda: http_request(env.calls).status == 418, "the VirtualService is applied")
    env.rpc.delete(key)
    until(lambda: http_request(env.calls).status == 200, "the VirtualService is removed")


def test_explain_attributes_nack_to_its_resource(env: MeshSetup) -> None:
    def findings() -> list[str]:
        response = client.call(mesh.explain("payment", "order"))
        return [each.text for each in response.findings if each.topic == "proxies"]

    spec = "{host: payment, trafficPolicy: {tls: {mode: SIMPLE, caCertificates: /no/such/file}}}"
    rule = (
        "{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {name: ca}, spec: "
    )
    with Client(env.servers[1].endpoint, timeout=30) as client:
        until(
            lambda: findings() == ["1 of 1 callers have the latest configuration"],
            "the proxy is up to date",
        )
        assert client.call(mesh.apply({"ca.yaml": f"{rule}{spec}}}"})).accepted
        until(lambda: len(findings()) > 1, "the proxy NACKs the update")
        # One cluster for the service's local address, and another if it was requested by name.
        for text in findings()[1:]:
            assert "default/order/1 rejected " in text
            assert "generated from DestinationRule default/ca," in text
        assert env.responding_instances() == {"a", "b"}
        client.call(mesh.delete([mesh.Name("dr", "ca")]))
        until(lambda: len(findings()) == 1, "the NACK is cleared")


def test_proxy_fails_over_to_another_member(env: MeshSetup) -> None:
    def member() -> str:
        found = env.envoy.admin_get("stats?filter=control_plane.identifier")
        return found.partition('"')[2].partition('"')[0]

    before = member()
    (server,) = (each for each in env.servers if each.name == before)
    server.kill()
    assert env.responding_instances() == {"a", "b"}
    until(lambda: member() not in ("", before), "the proxy connects to another member")
    other = next(each for each in env.servers if each.running)
    rpc = Rpc(other.endpoint, timeout_s=20)
    rpc.delete("/kvstore/services/default/payment/a")
    until(lambda: env.responding_instances() == {"b"}, "the proxy receives updates from it")
    rpc.close()
