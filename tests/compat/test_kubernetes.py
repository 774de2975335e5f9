"""Tests a real Kubernetes API server that uses kvstore as its etcd, including a leader failover."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client
from kvstore.client.registry import Instance
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.rpc import Rpc
from tests.support.servers import Cluster, free_ports, make_cluster
from tests.support.third_party import cached_go_build, started
from tests.support.time_limits import until
from tests.support.tools import require
from tests.unit.store.statemachine.etcd import running_etcd

pytestmark = [pytest.mark.compat, pytest.mark.slow]

VERSION = "1.37.3"
LIBRARIES = "v0.37.3"
"""The version of Kubernetes' staging modules, which its go.mod lists without one."""
PACKAGE = "k8s.io/kubernetes/cmd/kube-apiserver"
MAPS = "/api/v1/namespaces/shop/configmaps"
CLIENTS = 8


def kube_apiserver() -> str:
    """Returns the binary from KUBE_APISERVER or PATH, or builds it once (about ten minutes)."""
    if found := os.environ.get("KUBE_APISERVER") or shutil.which("kube-apiserver"):
        return found
    directory = ROOT / "build" / "kubernetes" / VERSION
    binary = directory / "kube-apiserver"
    if not binary.exists():
        build(require("go"), directory)
    return str(binary)


def build(go: str, directory: Path) -> None:
    def run(*args: str) -> str:
        variables = {**os.environ, "GOFLAGS": "-mod=mod"}
        command = [go, *args]
        return subprocess.run(
            command, cwd=directory, env=variables, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    directory.mkdir(parents=True, exist_ok=True)
    (directory / "go.mod").write_text("module apiserver\n")
    source = json.loads(run("mod", "download", "-json", f"k8s.io/kubernetes@v{VERSION}"))["GoMod"]
    unversioned = re.findall(r"^\s+(k8s\.io/\S+) v0\.0\.0$", Path(source).read_text(), re.MULTILINE)
    replacements = [f"replace {name} => {name} {LIBRARIES}" for name in unversioned]
    lines = ["module apiserver", f"require k8s.io/kubernetes v{VERSION}", *replacements]
    (directory / "go.mod").write_text("\n".join(lines) + "\n")
    run("build", "-o", "kube-apiserver", PACKAGE)


class Api:
    """One client's connection to the API server."""

    def __init__(self, port: int, timeout_s: float = 60.0) -> None:
        # the server generates its certificate at startup
        context = ssl._create_unverified_context()
        self._connection = http.client.HTTPSConnection(
            "127.0.0.1", port, timeout=timeout_s, context=context
        )

    def open(self, method: str, path: str, body: Any = None) -> http.client.HTTPResponse:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Content-Type": kind, "Authorization": "Bearer secret"}
        self._connection.request(method, path, body and json.dumps(body), headers)
        return self._connection.getresponse()

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Sends a request and returns the status and the decoded body."""
        try:
            response = self.open(method, path, body)
            text = response.read()
        except OSError:
            self._connection.close()
            raise
        return response.status, json.loads(text) if text.startswith(b"{") else text

    def create(self, path: str, document: Any) -> None:
        """Creates an object, retrying as a controller would."""

        def created() -> bool:
            status, result = self.request("POST", path, document)
            assert status < 500 or status in (500, 503, 504), result
            return status in (200, 201, 409)  # 409: an earlier attempt succeeded

        until(created, f"{document['metadata']['name']} is created", timeout_s=60)


@contextmanager
def api_server(endpoints: Sequence[str], directory: Path) -> Iterator[int]:
    """Runs an API server and yields its port once it is ready."""
    binary, openssl = kube_apiserver(), require("openssl")
    (port,) = free_ports(1)
    key, public = directory / "sa.key", directory / "sa.pub"
    for args in (["genrsa", "-out", key, "2048"], ["rsa", "-in", key, "-pubout", "-out", public]):
        subprocess.run([openssl, *args], check=True, capture_output=True)
    (directory / "tokens").write_text('secret,admin,1,"system:masters"\n')
    flags = {
        "etcd-servers": ",".join(f"http://{each}" for each in endpoints),
        "secure-port": port,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "cert-dir": directory / "certificates",
        "service-account-issuer": "https://kubernetes.test",
        "service-account-key-file": public,
        "service-account-signing-key-file": key,
        "authorization-mode": "AlwaysAllow",
        "token-auth-file": directory / "tokens",
        "service-cluster-ip-range": "10.0.0.0/24",
        "disable-admission-plugins": "ServiceAccount",
        "endpoint-reconciler-type": "none",
    }
    path = directory / "apiserver.log"
    with path.open("wb") as log:
        process = subprocess.Popen(
            [binary, *(f"--{name}={value}" for name, value in flags.items())],
            stdout=log,
            stderr=log,
        )
    api = Api(port)

    def ready() -> bool:
        assert process.poll() is None, path.read_text()[-4_000:]
        try:
            return api.request("GET", "/readyz")[0] == 200
        except OSError:
            return False

    try:
        until(ready, "the API server is ready", timeout_s=120)
        yield port
    finally:
        process.kill()
        process.wait()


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


def collection_path(document: Any) -> str:
    """Returns the collection path for objects of this kind."""
    version, kind = document["apiVersion"], document["kind"].lower()
    start = f"/apis/{version}" if "/" in version else f"/api/{version}"
    plural = kind[:-1] + "ies" if kind.endswith("y") else kind + "s"
    within = document["metadata"].get("namespace")
    return f"{start}/namespaces/{within}/{plural}" if within else f"{start}/{plural}"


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
            kvstore("snapshot", "restore", str(file), *args)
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
