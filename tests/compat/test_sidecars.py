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

from kvstore.agent.envoy.binary import find_envoy
from kvstore.agent.exits import StartError
from kvstore.client import Client
from kvstore.client import users as accounts
from kvstore.client.registry import Health, Selection, Status
from kvstore.mesh.shapes import TLS_MODE
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.collectors import OtlpCollector, ZipkinCollector
from tests.support.quiet import until
from tests.support.servers import Cluster, free_ports, make_cluster
from tests.support.web_programs import ask

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(180)]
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


class World:
    """A cluster, two instances of `payment`, and their client `order`."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory = directory
        self.cluster = cluster
        self.client = Client(cluster.endpoints)
        self.agents: list[Agent] = []
        self.ports = free_ports(4)
        self.zipkin, self.otlp = ZipkinCollector(), OtlpCollector()

    def begin(self) -> None:
        self.log = self.directory / "payment.log"
        told = (f"--trace-to={self.otlp.url}", f"--access-log={self.log}")
        self.payments = [self.start(f"payment-{at}", self.ports[at], *told) for at in range(2)]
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
        told = (f"--service={service}", f"--port={port}", f"--version={version}", "--mesh")
        command = (sys.executable, "-c", CALLING_SERVICE, name, host)
        endpoints = f"127.0.0.1:{free_ports(1)[0]},{self.cluster.endpoints}"
        agent = Agent(
            self.directory / f"{name}-{len(self.agents)}", endpoints, *told, *flags, "--", *command
        )
        self.agents.append(agent)
        return agent

    def await_up(self, service: str, count: int) -> None:
        def is_up() -> bool:
            found = self.client.registry.get_instances(service, selection=ALL)
            return [each.status for each in found] == [Status.UP] * count

        until(is_up, f"{count} instances of {service} are UP", timeout_s=30.0)

    def ask(self, path: str) -> str:
        """Sends a request to `order` and returns the response body."""
        answer = ask(("127.0.0.1", self.ports[2]), f"/{path}")
        assert answer.status == 200, answer
        return answer.text

    def payment(self) -> tuple[str, int]:
        """Returns the address at which `order` reaches `payment`."""
        ip, _, port = self.ask("variable/PAYMENT_ADDRESS").partition(":")
        return ip, int(port)

    def stop(self) -> None:
        for agent in self.agents:
            if agent.process.poll() is None:
                agent.send(signal.SIGTERM)
        for agent in self.agents:
            agent.wait()
        self.client.close()
        self.zipkin.stop()
        self.otlp.stop()


def with_identities(directory: Path) -> Cluster:
    """Returns a cluster that can issue workload certificates. Skips the test if Envoy is
    missing."""
    try:
        find_envoy()
    except StartError as error:
        if os.environ.get("KVSTORE_REQUIRE_ALL") == "1":
            raise
        pytest.skip(error.sentence)
    keys = directory / "secrets.keys"
    keys.write_bytes(b64encode(b"k" * 32))
    keys.chmod(0o600)
    return make_cluster(directory, extra=(f"--secrets-key-file={keys}",))


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    directory = tmp_path_factory.mktemp("sidecars")
    with with_identities(directory) as cluster:
        found = World(directory, cluster)
        try:
            found.begin()
            yield found
        finally:
            found.stop()


class Load:
    """A steady stream of requests to an address, including slow ones."""

    def __init__(self, place: tuple[str, int], pause_s: float = 0.02) -> None:
        self.answers: Counter[str] = Counter()
        self._place = place
        self._pause_s = pause_s
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._ask, args=(at,)) for at in range(4)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _ask(self, number: int) -> None:
        connection = HTTPConnection(*self._place, timeout=10)
        while not self._over.wait(self._pause_s):
            try:
                connection.request("GET", "/slow" if number == 0 else "/")
                answer = connection.getresponse()
                text = answer.read().decode()
            except (HTTPException, OSError) as error:
                self.answers[repr(error)] += 1
                connection.close()
                continue
            self.answers[text if answer.status == 200 else f"{answer.status} {text}"] += 1
        connection.close()

    def await_more(self, count: int = 50) -> None:
        enough = self.answers.total() + count
        until(lambda: self.answers.total() >= enough, "more responses")


def test_service_to_service_request(world: World) -> None:
    both = {"payment-0", "payment-1"}
    url = world.ask("variable/PAYMENT_URL")
    assert {world.ask(f"call/{url}/") for _ in range(20)} == both
    assert {world.ask("call/http://payment/") for _ in range(20)} == both
    caller = "URI=spiffe://cluster.local/ns/default/sa/order"
    assert caller in world.ask("call/http://payment/caller")
    # The address that DNS returns, the first in the service's subnet, works with the same port.
    address = world.client.get("/kvstore/addresses/default/payment")
    assert address is not None
    ip, port = world.payment()
    assert ip == address.value.decode()[:-1] + "2"
    assert ask((address.value.decode(), port)).text in both


def test_spans_are_sent_to_collectors(world: World) -> None:
    assert ask(world.payment()).status == 200

    called = "payment.default.svc.cluster.local"

    def names() -> set[tuple[str, str, str]]:
        return {
            (each["localEndpoint"]["serviceName"], each["kind"], each["name"].partition(":")[0])
            for each in world.zipkin.spans
        }

    until(lambda: ("order", "CLIENT", called) in names(), "a Zipkin span")
    until(lambda: called.encode() in b"".join(world.otlp.messages), "an OTLP span")


def test_requests_are_logged(world: World) -> None:
    path = f"/logged/{os.getpid()}"
    assert world.ask(f"call/http://payment{path}") in ("payment-0", "payment-1")
    until(lambda: path in world.log.read_text(), "a line")
    (line,) = (json.loads(each) for each in world.log.read_text().splitlines() if path in each)
    assert (line["client"], line["status"]) == ("spiffe://cluster.local/ns/default/sa/order", 200)


def test_mesh_top_and_traffic_metrics(world: World) -> None:
    with Load(world.payment()) as load:
        load.await_more()
        command = [sys.executable, "-m", "kvstore.cli.main", "mesh", "top", "--count=1", "-w=json"]
        done = subprocess.run(
            [*command, f"--endpoints={world.cluster.endpoints}"], capture_output=True, text=True
        )
    assert done.returncode == 0, done.stderr
    (way,) = json.loads(done.stdout)
    assert (way["caller"], way["callee"], way["failed"]) == ("order", "payment.default", 0)
    assert way["per_second"] > 10
    assert way["half_within_ms"] <= way["99_percent_within_ms"]
    figures = ask(("127.0.0.1", world.ports[3]), "/metrics").text
    labels = r'answer="2xx",callee="payment.default",caller="order.default",port="\d+",subset=""'
    assert re.search(rf"^kvstore_mesh_requests_total{{{labels}}} \d+", figures, re.M), figures
    assert "kvstore_mesh_request_duration_seconds_bucket{" in figures
    assert not world.client.get_prefix("/kvstore/figures/").kvs, (
        "the keys must be removed when `mesh top` exits"
    )


def test_instance_replacement_causes_no_errors(world: World) -> None:
    with Load(world.payment()) as load:
        load.await_more()
        agent = world.payments[1]
        agent.stop()
        load.await_more()
        load.answers.pop("payment-1")
        load.await_more()
        assert set(load.answers) == {"payment-0"}
        world.payments[1] = world.start("payment-1", world.ports[1])
        world.await_up("payment", 2)
        until(lambda: "payment-1" in load.answers, "the new instance receives requests")
    assert set(load.answers) == {"payment-0", "payment-1"}, "no request may fail"
    log = agent.log()
    place = re.compile(r"accepts inbound traffic at (\S+)")
    assert place.findall(log) == place.findall(world.payments[1].log())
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
def test_hundred_restarts_cause_no_errors(world: World) -> None:
    with Load(world.payment(), pause_s=0.005) as load:
        for turn in range(RESTARTS):
            at = turn % 2
            world.payments[at].stop()
            world.payments[at] = world.start(f"payment-{at}", world.ports[at])
            world.await_up("payment", 2)
            assert set(load.answers) <= {"payment-0", "payment-1"}, f"restart {turn + 1}"
            load.await_more()
    assert set(load.answers) == {"payment-0", "payment-1"}, "no request may fail"


def test_killed_envoy_is_restarted(world: World) -> None:
    pids = re.findall(r"started envoy  pid=(\d+)", world.order.log())
    os.kill(int(pids[-1]), signal.SIGKILL)
    until(lambda: world.order.log().count("envoy is ready\n") > 2 * len(pids), "Envoy is restarted")
    assert world.ask("call/http://payment/") in ("payment-0", "payment-1")
    assert ask(world.payment()).status == 200


def test_traffic_continues_while_cluster_is_down(world: World) -> None:
    (server,) = world.cluster.servers
    one, _ = sorted(each.id for each in world.client.registry.get_instances("payment"))

    def drained(*, undo: bool = False) -> int:
        """Drains an instance and returns the number of proxies that acknowledged it."""
        answer = world.client.registry.drain("payment", one, wait=10.0, undo=undo)
        return answer.acknowledged.acknowledged if answer.acknowledged else 0

    with Load(world.payment()) as load:
        server.kill()
        load.await_more(100)
        server.start()
        until(drained, "order's sidecar has reconnected")
        load.await_more(100)
        before = set(load.answers)
        load.answers.clear()
        load.await_more()
        after = set(load.answers)
        assert drained(undo=True)
    assert before == {"payment-0", "payment-1"}, "no request may fail"
    assert len(after) == 1, "updates must be applied again"


def test_application_that_is_reachable_without_its_sidecar(world: World) -> None:
    (port,) = free_ports(1)
    open_to_all = world.start("payment-2", port, host="0.0.0.0")
    world.await_up("payment", 3)
    warning = "payment is reachable at 0.0.0.0"
    until(lambda: warning in open_to_all.log(), "the agent warns")
    world.client.put("/kvstore/mesh/peerauthentication/default/payment", json.dumps(STRICT))

    def statuses() -> Counter[Status]:
        return Counter(
            each.status for each in world.client.registry.get_instances("payment", selection=ALL)
        )

    until(lambda: statuses()[Status.DEGRADED] == 1, "only the exposed instance is DEGRADED")
    assert statuses()[Status.UP] == 2
    assert world.ask("call/http://payment/").startswith("payment-")
    open_to_all.stop()
    refused = world.start("payment-2", port, host="0.0.0.0")
    assert refused.wait() == 125
    assert "cannot register payment: mutual TLS is required (STRICT)" in refused.log()


@pytest.mark.nightly
def test_certificate_issued_after_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A user restricted to one instance is granted the whole service while it runs.

    `order` has its own Envoy, and `cart` uses a shared one.
    """
    services = ("order", "cart")
    both = {"read": True, "write": True}
    with with_identities(tmp_path) as cluster, Client(cluster.endpoints) as client:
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
        cart = {"service": "cart", "id": "cart-0", "port": other, "mesh": {}}
        cart["command"] = [sys.executable, "-c", CALLING_SERVICE, "cart"]
        file = tmp_path / "services.yaml"
        file.write_text(json.dumps({"one_envoy": True, "services": [cart]}))
        sharing = Agent(tmp_path / "cart", cluster.endpoints, f"--config={file}")
        told = ("--service=order", "--id=order-0", f"--port={port}", "--mesh", "--")
        command = (sys.executable, "-c", CALLING_SERVICE, "order")
        agent = Agent(tmp_path / "order", cluster.endpoints, *told, *command)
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
            assert set(load.answers) == {"order"}, "no request may fail"
            root.close()
        finally:
            agent.stop()
            sharing.stop()
    assert agent.log().count("envoy stopped") == 2
    assert sharing.log().count("envoy stopped") == 1, "the shared Envoy must not be restarted"
