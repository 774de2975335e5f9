"""Tests a real Kubernetes API server that uses kvstore as its etcd, including a leader failover."""

from __future__ import annotations

import json
import shutil
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client
from kvstore.client.registry import Instance
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.kubernetes.real import Api, api_server, collection_path
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import cached_go_build, started
from tests.support.time_limits import until
from tests.unit.store.statemachine.etcd import running_etcd

pytestmark = [pytest.mark.compat, pytest.mark.slow]

MAPS = "/api/v1/namespaces/shop/configmaps"
CLIENTS = 8


def kill_the_leader(cluster: Cluster) -> None:
    with Rpc(cluster.servers[0].endpoint) as rpc:
        leader = rpc.status().leader
    for server in cluster.servers:
        with Rpc(server.endpoint) as rpc:
            if rpc.status().header.member_id == leader:
                server.kill()
                server.start()
                return


def pages(api: Api, limit: int) -> Iterator[list[Any]]:
    more = ""
    while True:
        status, page = api.request("GET", f"{MAPS}?limit={limit}&continue={more}")
        assert status == 200, page
        yield page["items"]
        more = page["metadata"].get("continue")
        if not more:
            return


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, int]]:
    """Yields a registry cluster and the port of an API server that is backed by a second
    cluster."""
    directory = tmp_path_factory.mktemp("kubernetes")
    with (
        make_cluster(directory / "objects") as objects,
        make_cluster(directory / "registry") as registry,
        api_server(objects.endpoints.split(","), directory) as port,
    ):
        yield registry, port


@pytest.mark.timeout(1_200)
def test_example_manifests_are_accepted(kubernetes: tuple[Cluster, int]) -> None:
    """The API server validates every field. Later manifests can depend on earlier ones."""
    api = Api(kubernetes[1])
    for file in sorted((ROOT / "examples" / "kubernetes").glob("*.yaml"), reverse=True):
        for document in yaml.safe_load_all(file.read_text()):
            status, result = api.request(
                "POST", collection_path(document) + "?fieldValidation=Strict", document
            )
            assert status in (200, 201), result


@pytest.mark.timeout(1_200)
def test_services_sync_in_both_directions(kubernetes: tuple[Cluster, int], tmp_path: Path) -> None:
    """EndpointSlices stand in for pods, because there is no kubelet."""
    registry, port = kubernetes
    api = Api(port)
    api.create("/api/v1/namespaces", {"metadata": {"name": "both"}})
    services = "/api/v1/namespaces/both/services"
    slices = "/apis/discovery.k8s.io/v1/namespaces/both/endpointslices"
    api.create(services, {"metadata": {"name": "cart"}, "spec": {"ports": [{"port": 80}]}})
    slice_ = {
        "metadata": {"name": "cart-1", "labels": {"kubernetes.io/service-name": "cart"}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.1.0.1"], "conditions": {"ready": True}}],
    }
    api.create(slices, slice_)
    config = tmp_path / "config"
    config.write_text(
        f"""
current-context: here
contexts: [{{name: here, context: {{cluster: c, user: u}}}}]
clusters:
- name: c
  cluster: {{server: "https://127.0.0.1:{port}", insecure-skip-tls-verify: true}}
users: [{{name: u, user: {{token: secret}}}}]
"""
    )
    command = [sys.executable, "-m", "kvstore.cli.main", "agent", "kubernetes"]
    command += [f"--endpoints={registry.endpoints}", f"--kubeconfig={config}"]
    command += ["--register=both", "--publish=both"]
    with started(command, tmp_path / "log") as agent, Client(registry.endpoints) as client:
        client.registry.create_namespace("both")

        def registered() -> list[str]:
            return [
                each.address for each in client.registry.get_instances("cart", namespace="both")
            ]

        until(lambda: registered() == ["10.1.0.1"], "the pod is registered", timeout_s=60)
        payment = Instance(
            service="payment",
            namespace="both",
            id="p",
            address="10.2.0.1",
            ports={"http": 8080},
            ttl_s=600,
        )
        client.registry.register_instance(payment)

        def endpoints() -> list[list[str]]:
            found = api.request("GET", slices)[1]["items"]
            return [
                endpoint["addresses"]
                for each in found
                if each["metadata"]["labels"]["kubernetes.io/service-name"] == "payment"
                for endpoint in each["endpoints"]
            ]

        until(
            lambda: endpoints() == [["10.2.0.1"]],
            "the instance is published to Kubernetes",
            timeout_s=60,
        )
        service = api.request("GET", f"{services}/payment")[1]
        assert service["spec"]["clusterIP"]
        client.registry.drain("payment", "p", namespace="both")
        until(lambda: not _ready(api, slices), "the endpoint is drained", timeout_s=60)
        assert api.request("DELETE", f"{slices}/cart-1")[0] == 200
        until(lambda: registered() == [], "the pod is deregistered", timeout_s=60)
        client.registry.deregister("payment", "p", namespace="both")
        until(lambda: api.request("GET", f"{services}/payment")[0] == 404, "the Service is deleted")
        assert api.request("GET", f"{services}/cart")[0] == 200
        assert agent.poll() is None


@pytest.mark.timeout(1_200)
def test_api_server_migrates_from_etcd_database(tmp_path: Path) -> None:
    """Resource versions are preserved, and clients can resume their watches."""
    etcd = cached_go_build("etcd", "go.etcd.io/etcd/server/v3")
    with running_etcd(binary=etcd) as old:
        with api_server([old.address], tmp_path) as port:
            api = Api(port)
            api.create("/api/v1/namespaces", {"metadata": {"name": "shop"}})
            for number in range(50):
                api.create(MAPS, {"metadata": {"name": f"map-{number}"}, "data": {"k": "v"}})
            before = api.request("GET", MAPS)[1]
        old.stop()
        file = old.data / "member" / "snap" / "db"
        with make_cluster(tmp_path / "new") as cluster:
            (server,) = cluster.servers
            args = (f"--data-dir={server.data_dir}", f"--name={server.name}")
            args += (f"--initial-cluster={server.cluster}", "--skip-hash-check")
            args += (f"--initial-advertise-peer-urls={server.peer_url}",)
            server.stop()
            shutil.rmtree(server.data_dir)
            kvstore("snapshot", "restore", str(file), "--continue-history", *args)
            server.start()
            with api_server([server.endpoint], tmp_path) as port:
                api = Api(port)
                after = api.request("GET", MAPS)[1]
                assert after["items"] == before["items"]
                version = before["metadata"]["resourceVersion"]
                assert int(after["metadata"]["resourceVersion"]) >= int(version)
                assert api.request("PATCH", f"{MAPS}/map-7", {"data": {"k": "new"}})[0] == 200
                watching = Api(port).open("GET", f"{MAPS}?watch=1&resourceVersion={version}")
                change = json.loads(next(iter(watching)))
                assert (change["type"], change["object"]["metadata"]["name"]) == (
                    "MODIFIED",
                    "map-7",
                )


def _ready(api: Api, slices: str) -> list[Any]:
    """Returns the ready endpoints in the EndpointSlices that the agent manages."""
    found = api.request("GET", f"{slices}?labelSelector=app.kubernetes.io/managed-by=kvstore")[1]
    return [
        endpoint
        for each in found["items"]
        for endpoint in each["endpoints"]
        if endpoint["conditions"]["ready"]
    ]


@pytest.mark.parametrize("objects", [400, 50_000])
@pytest.mark.timeout(3_600)
def test_a_kubernetes_api_server(objects: int, tmp_path: Path) -> None:
    names = [f"map-{number}" for number in range(objects)]
    seen: Counter[str] = Counter()

    def watch(port: int) -> None:
        # A long-running watch from the beginning, as an operator would use.
        for line in Api(port, 3_600).open("GET", f"{MAPS}?watch=1&resourceVersion=0"):
            seen[json.loads(line)["type"]] += 1

    with (
        make_cluster(tmp_path, size=3) as cluster,
        api_server(cluster.endpoints.split(","), tmp_path) as port,
    ):
        Api(port).create("/api/v1/namespaces", {"metadata": {"name": "shop"}})
        threading.Thread(target=watch, args=(port,), daemon=True).start()

        def fill(first: int) -> None:
            mine = Api(port)
            for name in names[first::CLIENTS]:
                mine.create(MAPS, {"metadata": {"name": name}, "data": {"k": "v"}})

        with ThreadPoolExecutor(CLIENTS) as pool:
            filling = [pool.submit(fill, first) for first in range(CLIENTS)]
            until(
                lambda: seen["ADDED"] > objects // 2,
                "half of the objects are created",
                timeout_s=1_200,
            )
            kill_the_leader(cluster)
            for each in filling:
                each.result()

        api = Api(port)
        listed = [item["metadata"]["name"] for page in pages(api, 500) for item in page]
        assert sorted(listed) == sorted(names)
        for name in names[:20]:
            assert api.request("PATCH", f"{MAPS}/{name}", {"data": {"k": "new"}})[0] == 200
            assert api.request("DELETE", f"{MAPS}/{name}")[0] == 200
        until(lambda: seen["DELETED"] == 20, "the watch receives all deletions")
        assert seen == {"ADDED": objects, "MODIFIED": 20, "DELETED": 20}
        assert sum(len(page) for page in pages(api, 500)) == objects - 20
