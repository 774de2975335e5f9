"""Tests proxyless gRPC clients in Python, Go and Java that are configured by `mesh bootstrap`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.client import Client, UnavailableError, mesh
from tests.process.security.test_tls import https
from tests.support.certificates import CertificateAuthority
from tests.support.faults.cluster import FaultCluster
from tests.support.faults.nemesis import partition
from tests.support.faults.proxy import Cut
from tests.support.mesh.grpc_apps import Shop
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import SOURCES, build, cached_build, cached_go_build
from tests.support.time_limits import until
from tests.support.tools import require
from tests.support.traffic import metric

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(900),
]

VERSIONS = {"a": "v1", "b": "v2"}
CANARY = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: {host}}}
spec:
  hosts: [{host}]
  http:
  - route:
    - {{destination: {{host: {host}, subset: v1}}, weight: {old}}}
    - {{destination: {{host: {host}, subset: v2}}, weight: {new}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: {host}}}
spec:
  host: {host}
  subsets: [{{name: v1, labels: {{version: v1}}}}, {{name: v2, labels: {{version: v2}}}}]
"""


def python() -> list[str]:
    return [sys.executable, str(SOURCES / "use_xds.py")]


def go() -> list[str]:
    return [cached_go_build("xds-go")]


def java() -> list[str]:
    def make(source_dir: Path) -> None:
        build(source_dir, "mvn", "-q", "-B", "package", "dependency:copy-dependencies")

    target = cached_build("xds-java", make) / "target"
    return [require("java"), "-cp", f"{target}/classes:{target}/dependency/*", "UseXds"]


def node() -> list[str]:
    def make(source_dir: Path) -> None:
        build(source_dir, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")

    return [require("node"), str(cached_build("xds-node", make) / "use_xds.js")]


class GrpcClient:
    """A gRPC client process that is controlled through stdin."""

    def __init__(self, command: list[str], bootstrap: Path, log: Path) -> None:
        self.log = log
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log.open("w"),
            env={"PATH": "/usr/bin:/bin", "GRPC_XDS_BOOTSTRAP": str(bootstrap)},
            text=True,
        )

    def call(self, target: str, times: int = 10) -> set[str]:
        """Calls `target` and returns the names of the servers that responded, and any error
        statuses."""
        assert self._process.stdin and self._process.stdout
        self._process.stdin.write(f"{target} {times}\n")
        self._process.stdin.flush()
        return set(self._process.stdout.readline().split())

    def stop(self) -> None:
        self._process.kill()
        self._process.communicate()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with make_cluster(tmp_path_factory.mktemp("members"), size=3) as found:
        yield found


@pytest.fixture(scope="module")
def shops() -> Iterator[dict[str, Shop]]:
    found = {name: Shop(name) for name in VERSIONS}
    yield found
    for each in found.values():
        each.stop()


def bootstrap(endpoints: str, *more: str) -> str:
    """Returns the bootstrap file that `kvstore mesh bootstrap` prints."""
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={endpoints}"]
    command += ["mesh", "bootstrap", "--service=order", "--id=1", *more]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


class ProxylessSetup:
    """A gRPC client and the two services that it calls, each with two instances."""

    def __init__(
        self,
        cluster: Cluster,
        shops: dict[str, Shop],
        command: list[str],
        directory: Path,
        *more: str,
    ) -> None:
        name = directory.name.replace("_", "-")
        self.service, self.late = f"{name}-a", f"{name}-b"
        path = directory / "xds.json"
        path.write_text(bootstrap(cluster.endpoints, *more))
        servers = [each["server_uri"] for each in json.loads(path.read_text())["xds_servers"]]
        first = servers[0].partition(",")[0]
        self.member = next(each for each in cluster.servers if each.endpoint in first)
        self.others = [each for each in cluster.servers if each is not self.member]
        # It sends the instances' heartbeats, so it avoids the member that the tests make fail.
        self.client = Client([each.endpoint for each in self.others], timeout=30)
        for service in (self.service, self.late):
            for id, shop in shops.items():
                self.client.registry.register(
                    service, id=id, address="127.0.0.1", port=shop.port, version=VERSIONS[id]
                )
        self.grpc_client = GrpcClient(command, path, directory / "program.log")

    def shift_traffic(self, new: int) -> None:
        """Routes `new` percent of the calls to the new version."""
        text = CANARY.format(host=self.service, old=100 - new, new=new)

        def is_applied() -> bool:
            try:
                return bool(self.client.call(mesh.apply({"canary.yaml": text})).accepted)
            except UnavailableError:  # a leader election may be in progress
                return False

        until(is_applied, "the resources are applied")

    def drain(self, service: str, id: str, *, undo: bool = False) -> int:
        """Drains an instance and returns the number of clients that acknowledged it."""
        summary = self.client.registry.drain(service, id, undo=undo, wait=10).acknowledged
        assert summary and not summary.laggards
        return summary.acknowledged

    def served_by(self, *names: str, late: bool = False) -> Callable[[], bool]:
        """Returns a predicate that checks whether exactly these instances respond."""
        return lambda: self.grpc_client.call(self.late if late else self.service) == {*names}

    def stop(self) -> None:
        self.grpc_client.stop()
        self.client.close()
        if not self.member.running:
            self.member.start()


LANGUAGES = (
    python,
    pytest.param(go, marks=pytest.mark.slow),
    pytest.param(java, marks=pytest.mark.slow),
)


@pytest.mark.parametrize("language", LANGUAGES)
def test_client_applies_registry_changes(
    language: Callable[[], list[str]], cluster: Cluster, shops: dict[str, Shop], tmp_path: Path
) -> None:
    env = ProxylessSetup(cluster, shops, language(), tmp_path)
    served_by = env.served_by
    try:
        # gRPC uses only the first instance until it has connected to the second.
        until(served_by("a", "b"), "both instances respond")

        # Drain an instance. The Java client ACKs shortly before it applies the update.
        assert env.drain(env.service, "a") == 1
        until(served_by("b"), "the drained instance receives no calls")
        env.drain(env.service, "a", undo=True)

        # Shift traffic between versions.
        env.shift_traffic(0)
        until(served_by("a"), "all calls go to the old version")
        env.shift_traffic(100)
        until(served_by("b"), "all calls go to the new version")

        # Kill the client's xDS server. The client keeps using its cached configuration.
        env.member.kill()
        assert served_by("b")()
        until(served_by("a", "b", late=True), "another member provides a new service")
        until(
            lambda: env.drain(env.late, "a") == 1,
            "the client acknowledges an update from that member",
        )
        until(served_by("b", late=True), "the client applies that update")
        env.member.start()
        env.shift_traffic(0)
        until(served_by("a"), "the client catches up on the missed change")
    except AssertionError:
        print(env.grpc_client.log.read_text())
        raise
    finally:
        env.stop()


@pytest.mark.parametrize("language", [*LANGUAGES, pytest.param(node, marks=pytest.mark.slow)])
def test_instances_have_addresses_or_host_names(
    language: Callable[[], list[str]], cluster: Cluster, shops: dict[str, Shop], tmp_path: Path
) -> None:
    """After a switch back to IP addresses, the Node.js client subscribes to endpoints from
    scratch."""
    env = ProxylessSetup(cluster, shops, language(), tmp_path, f"--language={language.__name__}")
    named = f"{env.service}-named"
    try:
        for address in ("127.0.0.1", "localhost", "127.0.0.1"):
            for id, shop in shops.items():
                value = {"address": address, "port": shop.port, "status": "UP", "reported": "UP"}
                env.client.put(f"/kvstore/services/default/{named}/{id}", json.dumps(value))
            # Each call picks an instance at random.
            until(
                lambda: env.grpc_client.call(named, 30) == {*shops},
                f"all instances at {address} respond",
            )
        value = {"address": "127.0.0.1", "port": shops["b"].port, "status": "DOWN"}
        env.client.put(f"/kvstore/services/default/{named}/b", json.dumps(value))
        until(lambda: env.grpc_client.call(named) == {"a"}, "the client receives the update")
    except AssertionError:
        print(env.grpc_client.log.read_text())
        raise
    finally:
        env.stop()


def test_a_client_leaves_a_member_that_is_partitioned_or_down(
    shops: dict[str, Shop], tmp_path: Path
) -> None:
    with FaultCluster(tmp_path, size=3, seed=1) as field:
        env = ProxylessSetup(field.cluster, shops, python(), tmp_path, "--language=python")
        others = env.others
        try:
            until(env.served_by("a", "b"), "both instances respond")
            with field.proxy.injecting_faults():
                partition(field, [env.member], others, Cut.REFUSE)
                env.shift_traffic(0)
                until(env.served_by("a"), "a member with a leader sends the update")
            until(env.member.healthy, "the member has rejoined")
            (second,) = (each for each in others if metric(each.http, "kvstore_xds_clients"))
            second.kill()
            env.shift_traffic(100)
            until(env.served_by("b"), "a running member sends the update")
        finally:
            env.stop()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields the URL of a member that requires client certificates, and valid credential files."""
    directory = tmp_path_factory.mktemp("secured")
    authority = CertificateAuthority(directory)
    own, user = authority.issue("server"), authority.issue("order")
    cluster = make_cluster(directory)
    (server,) = cluster.servers
    server.extra = (*https(server, authority, own), "--client-cert-auth")
    with cluster:
        files = {"ca": str(authority.file), "cert": str(user.cert), "key": str(user.key)}
        yield f"https://{server.endpoint}", files


@pytest.mark.parametrize("language", LANGUAGES[:2])  # the Java client ignores the certificate files
def test_members_that_require_client_certificates(
    language: Callable[[], list[str]],
    secured: tuple[str, dict[str, str]],
    shops: dict[str, Shop],
    tmp_path: Path,
) -> None:
    endpoint, files = secured
    path = tmp_path / "xds.json"
    flags = (f"--cacert={files['ca']}", f"--cert={files['cert']}", f"--key={files['key']}")
    path.write_text(bootstrap(endpoint, *flags))
    with Client(endpoint, **files) as client:
        client.registry.register("payment", id="a", address="127.0.0.1", port=shops["a"].port)
        grpc_client = GrpcClient(language(), path, tmp_path / "program.log")
        try:
            assert grpc_client.call("payment") == {"a"}, grpc_client.log.read_text()
        finally:
            grpc_client.stop()
