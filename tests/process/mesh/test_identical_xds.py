"""Tests that all members generate the same bytes for an xDS resource.

Envoy drains the connections of a listener or cluster whose bytes change, so any difference would
turn a failover into an outage for long-lived connections. A version is a hash of the bytes.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from types import SimpleNamespace

import grpc
import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.service.discovery.v3.ads_pb2_grpc import AggregatedDiscoveryServiceStub
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

from kvstore.client import Client, mesh
from kvstore.extensions.mesh.envoy.resources import ResourceType
from tests.support.builds import ROOT, environment
from tests.support.mesh.envoys import Envoy, envoy, identity
from tests.support.mesh.xds_versions import SIDECAR
from tests.support.policies.generator import Generator
from tests.support.policies.layout import Layout
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

NODE = "shop/payment/1"


def differing(first: dict[str, str], *others: dict[str, str]) -> list[str]:
    return sorted({name for each in others for name, _ in each.items() ^ first.items()})


@pytest.mark.parametrize(
    ("processes", "manifests"), [(2, "few"), pytest.param(12, "all", marks=pytest.mark.nightly)]
)
def test_bytes_depend_on_neither_hash_seed_nor_order(processes: int, manifests: str) -> None:
    def versions(seed: str) -> dict[str, str]:
        command = [sys.executable, "-m", "tests.support.mesh.xds_versions", seed, manifests]
        variables = environment(PYTHONHASHSEED=seed)
        return dict(json.loads(subprocess.check_output(command, env=variables, cwd=ROOT)))

    first, *others = (versions(str(seed)) for seed in range(1, processes + 1))
    for client in ("sidecar", "gateway"):
        for kind in ResourceType:
            assert any(f", {client}, {kind.name} " in name for name in first)
    assert differing(first, *others) == []


@contextmanager
def subscription(server: Server) -> Iterator[dict[str, str]]:
    """Subscribes like an Envoy, and yields a live view of the resources' bytes."""
    received: dict[str, str] = {}
    requests: SimpleQueue[DeltaDiscoveryRequest | None] = SimpleQueue()
    calls = {"cart": "127.1.0.1:8080", "stock": "127.1.0.2:8080"}
    first = DeltaDiscoveryRequest(type_url=ResourceType.CLUSTER, node={"id": NODE})
    first.node.metadata.update({"kvstore": {**SIDECAR, "calls": calls}})
    requests.put(first)
    requests.put(DeltaDiscoveryRequest(type_url=ResourceType.LISTENER))
    hosts = [f"{name}.shop.svc.cluster.local" for name in calls]
    for kind, names in (
        (ResourceType.ENDPOINTS, [f"outbound|8080||{host}" for host in hosts]),
        (ResourceType.ROUTES, ["proxy", "inbound|8080", *(f"outbound|8080|{it}" for it in hosts)]),
    ):
        requests.put(DeltaDiscoveryRequest(type_url=kind, resource_names_subscribe=names))

    def receive() -> None:
        try:
            for response in call:
                kind = ResourceType(response.type_url).name
                for each in response.resources:
                    received[f"{kind} {each.name}"] = each.resource.value.hex()
                for name in response.removed_resources:
                    received.pop(f"{kind} {name}", None)
                ack = DeltaDiscoveryRequest(
                    type_url=response.type_url, response_nonce=response.nonce
                )
                requests.put(ack)
        except grpc.RpcError:
            pass  # canceled

    with grpc.insecure_channel(server.endpoint) as channel:
        stub = AggregatedDiscoveryServiceStub(channel)
        call = stub.DeltaAggregatedResources(iter(requests.get, None), wait_for_ready=True)
        thread = Thread(target=receive)
        thread.start()
        try:
            yield received
        finally:
            call.cancel()
            requests.put(None)
            thread.join()


def register(client: Client, service: str, number: int, port_name: str, year: int = 2000) -> None:
    value = {"address": f"10.0.0.{number}", "port": 8080, "ports": {port_name: 8080}}
    value["registered_at"] = f"{year}-01-01T00:00:00Z"
    client.put(f"/kvstore/services/shop/{service}/{number}", json.dumps(value))


def apply_policies(client: Client) -> None:
    items = Generator(2, Layout(8080, 9090, 7000, 7001, 7002)).resources
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    assert client.call(mesh.apply({"policies.json": text})).accepted


def test_a_restarted_member_agrees_with_one_that_saw_every_change(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, size=2)
    running, restarted = cluster.servers
    with cluster, Client(running.endpoint) as client, subscription(running) as expected:
        for number in (9, 2, 7, 1):
            register(client, "stock", number, "http")
        for number, name in enumerate(("tcp", "grpc", "tcp"), 1):
            register(client, "cart", 9 - number, name, year=2000 + number)
            address = f"10.0.0.{9 - number}".encode().hex()
            until(lambda it=address: it in str(expected.copy()), "the endpoint is sent")
        apply_policies(client)
        until(lambda: b"policy-".hex() in str(expected.copy()), "the policies are sent")
        # The same port names remain, but the oldest instance now has the other one.
        client.delete("/kvstore/services/shop/cart/8")
        restarted.stop()
        restarted.variables["PYTHONHASHSEED"] = "2"  # a new interpreter, which hashes differently
        restarted.start()
        with subscription(restarted) as actual:
            try:
                until(lambda: actual == expected, "the members agree", timeout_s=3)
            finally:
                assert differing(expected.copy(), actual.copy()) == []
            assert {name.split()[0] for name in actual} == {kind.name for kind in ResourceType}


@pytest.mark.slow
def test_a_failover_changes_nothing_in_envoy(tmp_path: Path) -> None:
    envoy()
    cluster = make_cluster(tmp_path, size=3)
    inbound, outbound, proxy = (f"127.0.0.1:{port}" for port in free_ports(3))
    metadata = {
        "identity": str(identity(tmp_path, "payment")),
        "calls": {"cart": outbound},
        "proxy": proxy,
        "inbound": {"8080": {"listen": inbound, "to": "127.0.0.1:8080"}},
    }
    with cluster, Client(cluster.endpoints) as client, ExitStack() as stack:
        for number, name in ((9, "http"), (1, "tcp")):
            register(client, "cart", number, name, year=2010 - number)
        apply_policies(client)
        members = SimpleNamespace(ports=[each.client_port for each in cluster.servers])
        sidecar = Envoy(tmp_path, members, metadata, NODE)
        stack.callback(sidecar.stop)
        changes = "stats?filter=(listener|cluster)_(modified|removed|added|in_place_updated)"
        before = sidecar.admin_get(changes)

        def updates() -> str:
            return sidecar.admin_get(r"stats?filter=listener_manager\.lds\.update_success")

        # Envoy loses its member at least once, and ends up with a restarted one.
        initial = updates()
        for server in cluster.servers:
            server.kill()
            server.start()
        until(lambda: updates() != initial, "Envoy has reconnected", timeout_s=60)
        assert sidecar.admin_get(changes) == before
