"""Tests that applications with real Envoy sidecars call each other and restart without errors."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client import users as accounts
from kvstore.client.registry import Health, Selection, Status
from kvstore.extensions.mesh.limits import VIEWER_LEASE_S
from kvstore.extensions.mesh.resources.common_types import TLS_MODE
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.external.collectors import OtlpCollector, ZipkinCollector
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import http_request
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

RESTARTS = int(os.environ.get("KVSTORE_RESTARTS", "100"))
"""The number of consecutive restarts in the nightly test."""
ALL = Selection(health=Health.ALL)
STRICT = {
    "apiVersion": "security.istio.io/v1",
    "kind": "PeerAuthentication",
    "metadata": {"name": "payment", "namespace": "default"},
    "spec": {
        "selector": {"matchLabels": {"app": "payment"}},
        "mtls": {"mode": "STRICT"},
    },
}


class MeshSetup:
    """A cluster, two instances of `payment`, and their client `order`."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory = directory
        self.cluster = cluster
        self.client = Client(cluster.endpoints)
        self.agents: list[Agent] = []
        # A sidecar prefers its application's port plus 10,000. That must be neither an ephemeral
        # port nor one of `free_ports`, which are even.
        self.ports = [10_001 + port % 10_000 for port in free_ports(4)]
        self.zipkin, self.otlp = ZipkinCollector(), OtlpCollector()

    def begin(self) -> None:
        self.log = self.directory / "payment.log"
        args = (f"--trace-to={self.otlp.url}", f"--access-log={self.log}")
        self.payments = [self.start(f"payment-{at}", self.ports[at], *args) for at in range(2)]
        self.await_up("payment", 2)
        self.order = self.start(
            "order-0",
            self.ports[2],
            "--upstreams=payment",
            f"--trace-to={self.zipkin.url}",
            f"--metrics-listen=127.0.0.1:{self.ports[3]}",
        )
        self.await_up("order", 1)

    def start(self, name: str, port: int, *flags: str, host: str = "127.0.0.1") -> Agent:
        service, _, version = name.partition("-")
        args = (f"--service={service}", f"--port={port}", f"--version={version}", "--mesh")
        command = (sys.executable, "-S", "-c", CALLING_SERVICE, name, host)
        endpoints = f"127.0.0.1:{free_ports(1)[0]},{self.cluster.endpoints}"
        agent = Agent(
            self.directory / f"{name}-{len(self.agents)}", endpoints, *args, *flags, "--", *command
        )
        self.agents.append(agent)
        return agent

    def await_up(self, service: str, count: int) -> None:
        def is_up() -> bool:
            found = self.client.registry.get_instances(service, selection=ALL)
            return [each.status for each in found] == [Status.UP] * count

        until(is_up, f"{count} instances of {service} are UP", timeout_s=30.0)

    def request(self, path: str) -> str:
        """Sends a request to `order` and returns the response body."""
        response = http_request(("127.0.0.1", self.ports[2]), f"/{path}")
        assert response.status == 200, response
        return response.text

    def payment(self) -> tuple[str, int]:
        """Returns the address at which `order` reaches `payment`."""
        ip, _, port = self.request("variable/PAYMENT_ADDRESS").partition(":")
        return ip, int(port)

    def stop(self) -> None:
        stop_all(self.agents)
        self.client.close()
        self.zipkin.stop()
        self.otlp.stop()


def stop_all(agents: list[Agent]) -> None:
    """Stops the agents concurrently."""
    for agent in agents:
        agent.send(signal.SIGTERM)
    for agent in agents:
        agent.wait()


def cluster_with_ca(directory: Path) -> Cluster:
    """Returns a cluster that can issue workload certificates. Skips the test if Envoy is
    missing."""
    envoy()
    keys = directory / "secrets.keys"
    keys.write_bytes(b64encode(b"k" * 32))
    keys.chmod(0o600)
    return make_cluster(directory, extra=(f"--secrets-key-file={keys}",))


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshSetup]:
    directory = tmp_path_factory.mktemp("sidecars")
    with cluster_with_ca(directory) as cluster:
        found = MeshSetup(directory, cluster)
        try:
            found.begin()
            yield found
        finally:
            found.stop()


class Load:
    """A steady stream of requests to an address, including slow ones."""

    def __init__(self, address: tuple[str, int], interval_s: float = 0.05) -> None:
        self.responses: Counter[str] = Counter()
        self._address = address
        self._interval_s = interval_s
        self._stop_event = threading.Event()
        self._threads = [
            threading.Thread(target=self._send_requests, args=(at,)) for at in range(4)
        ]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        for thread in self._threads:
            thread.join()

    def _send_requests(self, number: int) -> None:
        connection = HTTPConnection(*self._address, timeout=10)
        while not self._stop_event.wait(self._interval_s):
            try:
                connection.request("GET", "/slow" if number == 0 else "/")
                response = connection.getresponse()
                text = response.read().decode()
            except (HTTPException, OSError) as error:
                self.responses[repr(error)] += 1
                connection.close()
                continue
            self.responses[text if response.status == 200 else f"{response.status} {text}"] += 1
        connection.close()

    def await_more(self, count: int = 20) -> None:
        enough = self.responses.total() + count
        until(lambda: self.responses.total() >= enough, "more responses")

    def await_from(self, *names: str) -> None:
        until(lambda: all(self.responses[each] for each in names), f"responses from {names}")


def test_service_to_service_request(env: MeshSetup) -> None:
    both = {"payment-0", "payment-1"}
    url = env.request("variable/PAYMENT_URL")
    assert {env.request(f"call/{url}/") for _ in range(20)} == both
    assert {env.request("call/http://payment/") for _ in range(20)} == both
    caller = "URI=spiffe://cluster.local/ns/default/sa/order"
    assert caller in env.request("call/http://payment/caller")
    # The address that DNS returns, the first in the service's subnet, works with the same port.
    address = env.client.get("/kvstore/addresses/default/payment")
    assert address is not None
    ip, port = env.payment()
    assert ip == address.value.decode()[:-1] + "2"
    assert http_request((address.value.decode(), port)).text in both


def test_spans_are_sent_to_collectors(env: MeshSetup) -> None:
    assert http_request(env.payment()).status == 200

    called = "payment.default.svc.cluster.local"

    def names() -> set[tuple[str, str, str]]:
        return {
            (each["localEndpoint"]["serviceName"], each["kind"], each["name"].partition(":")[0])
            for each in env.zipkin.spans
        }

    until(lambda: ("order", "CLIENT", called) in names(), "a Zipkin span")
    until(lambda: called.encode() in b"".join(env.otlp.messages), "an OTLP span")


def test_requests_are_logged(env: MeshSetup) -> None:
    path = f"/logged/{os.getpid()}"
    assert env.request(f"call/http://payment{path}") in ("payment-0", "payment-1")
    until(lambda: path in env.log.read_text(), "a line")
    (line,) = (json.loads(each) for each in env.log.read_text().splitlines() if path in each)
    assert (line["client"], line["status"]) == ("spiffe://cluster.local/ns/default/sa/order", 200)


@pytest.mark.no_pauses("`mesh top` measures the request rate over half a second")
def test_mesh_top_and_traffic_metrics(env: MeshSetup) -> None:
    with Load(env.payment(), interval_s=0.02) as load:
        load.await_more()
        command = [sys.executable, "-m", "kvstore.cli.main", "mesh", "top", "--count=1", "-w=json"]
        done = subprocess.run(
            [*command, f"--endpoints={env.cluster.endpoints}"], capture_output=True, text=True
        )
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)
    assert (row["caller"], row["callee"], row["failed"]) == ("order", "payment.default", 0)
    assert row["per_second"] > 10
    assert row["half_within_ms"] <= row["99_percent_within_ms"]
    metrics_text = http_request(("127.0.0.1", env.ports[3]), "/metrics").text
    labels = r'answer="2xx",callee="payment.default",caller="order.default",port="\d+",subset=""'
    assert re.search(rf"^kvstore_mesh_requests_total{{{labels}}} \d+", metrics_text, re.M), (
        metrics_text
    )
    assert "kvstore_mesh_request_duration_seconds_bucket{" in metrics_text
    until(
        lambda: not env.client.get_prefix("/kvstore/figures/").kvs,
        "the keys expire after `mesh top` has exited",
        timeout_s=2 * VIEWER_LEASE_S,
    )


def test_instance_replacement_causes_no_errors(env: MeshSetup) -> None:
    with Load(env.payment()) as load:
        load.await_from("payment-0", "payment-1")
        agent = env.payments[1]
        agent.stop()
        load.await_more()
        load.responses.pop("payment-1")
        load.await_more()
        assert set(load.responses) == {"payment-0"}
        env.payments[1] = env.start("payment-1", env.ports[1])
        env.await_up("payment", 2)
        load.await_from("payment-1")
    assert set(load.responses) == {"payment-0", "payment-1"}, "no request may fail"
    log = agent.log()
    address_pattern = re.compile(r"accepts inbound traffic at (\S+)")
    assert address_pattern.findall(log) == address_pattern.findall(env.payments[1].log())
    order = (
        "accepts inbound traffic at",
        "started python",
        "registered default/payment",
        "is UP",
        "received SIGTERM",
        "deregistered default/payment",
        "subscribers acknowledged",
        "forwarding SIGTERM",
        "was killed by SIGTERM",
        "envoy stopped",
    )
    assert re.search(".*".join(order), log, re.DOTALL), log
    assert "envoy: " not in log


@pytest.mark.nightly
@pytest.mark.timeout(3_600)
def test_hundred_restarts_cause_no_errors(env: MeshSetup) -> None:
    with Load(env.payment(), interval_s=0.005) as load:
        for iteration in range(RESTARTS):
            at = iteration % 2
            env.payments[at].stop()
            env.payments[at] = env.start(f"payment-{at}", env.ports[at])
            env.await_up("payment", 2)
            assert set(load.responses) <= {"payment-0", "payment-1"}, f"restart {iteration + 1}"
            load.await_more()
    assert set(load.responses) == {"payment-0", "payment-1"}, "no request may fail"


def test_killed_envoy_is_restarted(env: MeshSetup) -> None:
    pids = re.findall(r"started envoy  pid=(\d+)", env.order.log())
    os.kill(int(pids[-1]), signal.SIGKILL)
    until(lambda: env.order.log().count("envoy is ready\n") > 2 * len(pids), "Envoy is restarted")
    assert env.request("call/http://payment/") in ("payment-0", "payment-1")
    assert http_request(env.payment()).status == 200


def test_traffic_continues_while_cluster_is_down(env: MeshSetup) -> None:
    (server,) = env.cluster.servers
    one, _ = sorted(each.id for each in env.client.registry.get_instances("payment"))

    def drained(*, undo: bool = False) -> int:
        """Drains an instance and returns the number of proxies that acknowledged it."""
        response = env.client.registry.drain("payment", one, wait=10.0, undo=undo)
        return response.acknowledged.acknowledged if response.acknowledged else 0

    with Load(env.payment(), interval_s=0.1) as load:
        server.kill()
        load.await_more()
        load.await_from("payment-0", "payment-1")
        server.start()
        until(drained, "order's sidecar has reconnected")
        load.await_more()
        before = set(load.responses)
        load.responses.clear()
        load.await_more()
        after = set(load.responses)
        assert drained(undo=True)
    assert before == {"payment-0", "payment-1"}, "no request may fail"
    assert len(after) == 1, "updates must be applied again"


def test_application_that_is_reachable_without_its_sidecar(env: MeshSetup) -> None:
    (port,) = free_ports(1)
    open_to_all = env.start("payment-2", port, host="0.0.0.0")
    env.await_up("payment", 3)
    warning = "payment is reachable at 0.0.0.0"
    until(lambda: warning in open_to_all.log(), "the agent warns")
    env.client.put("/kvstore/mesh/peerauthentication/default/payment", json.dumps(STRICT))
    assert open_to_all.wait() == 125
    env.await_up("payment", 2)
    assert env.request("call/http://payment/").startswith("payment-")
    refused = env.start("payment-2", port, host="0.0.0.0")
    assert refused.wait() == 125
    assert "cannot run payment: mutual TLS is required (STRICT)" in refused.log()


@pytest.mark.nightly
def test_certificate_issued_after_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A user restricted to one instance is granted the whole service while it runs.

    `order` has its own Envoy, and `cart` uses a shared one.
    """
    services = ("order", "cart")
    both = {"read": True, "write": True}
    with cluster_with_ca(tmp_path) as cluster, Client(cluster.endpoints) as client:
        for name in ("root", "order"):
            client.call(accounts.user_add(name, name))
            client.call(accounts.role_add(name))
            client.call(accounts.user_grant_role(name, name))
        for name in services:
            key = f"/kvstore/services/default/{name}/{name}-0"
            client.call(accounts.role_grant_permission("order", key, **both))
        client.call(accounts.auth_enable())
        monkeypatch.setenv("KVSTORE_USER", "order")
        monkeypatch.setenv("KVSTORE_PASSWORD", "order")
        port, other = free_ports(2)
        cart = {"service": "cart", "id": "cart-0", "port": other}
        cart["mesh"] = {"allow_plaintext": True}
        cart["command"] = [sys.executable, "-S", "-c", CALLING_SERVICE, "cart"]
        file = tmp_path / "services.yaml"
        file.write_text(json.dumps({"one_envoy": True, "services": [cart]}))
        sharing = Agent(tmp_path / "cart", cluster.endpoints, f"--config={file}")
        args = ("--service=order", "--id=order-0", f"--port={port}", "--mesh")
        args += ("--allow-plaintext", "--")
        command = (sys.executable, "-S", "-c", CALLING_SERVICE, "order")
        agent = Agent(tmp_path / "order", cluster.endpoints, *args, *command)
        try:
            until(lambda: "order-0 is UP" in agent.log(), "order is UP", timeout_s=30.0)
            until(lambda: "cart-0 is UP" in sharing.log(), "cart is UP", timeout_s=30.0)
            root = Client(cluster.endpoints, user="root", password="root")
            (one,) = root.registry.get_instances("order")
            assert TLS_MODE[0] not in one.metadata
            with Load((one.address, one.port)) as load:
                load.await_more()
                for name in services:
                    key = f"/kvstore/services/default/{name}/"
                    root.call(accounts.role_grant_permission("order", key, prefix=True, **both))

                def are_in_mesh() -> bool:
                    found = [
                        each for name in services for each in root.registry.get_instances(name)
                    ]
                    return [each.metadata.get(TLS_MODE[0]) for each in found] == [TLS_MODE[1]] * 2

                until(are_in_mesh, "both have joined the mesh", timeout_s=60.0)
                load.await_more(200)
                until(lambda: "envoy stopped" in agent.log(), "the first Envoy exits")
                load.await_more()
            assert set(load.responses) == {"order"}, "no request may fail"
            root.close()
        finally:
            agent.stop()
            sharing.stop()
    assert agent.log().count("envoy stopped") == 2
    assert sharing.log().count("envoy stopped") == 1, "the shared Envoy must not be restarted"
