"""Tests that workloads that share one Envoy keep separate identities and fail independently."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.client import Client, mesh
from kvstore.client.registry import Health, Selection, Status
from kvstore.extensions.mesh.agent.sidecar.outbound import offset_port
from tests.compat.mesh.test_sidecars import STRICT, Load, cluster_with_ca
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.mesh.web_backends import BackendResponse, EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import Cluster
from tests.support.time_limits import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.compat,
    pytest.mark.process,
    pytest.mark.timeout(180),
]
NAMES = ("payment", "order", "cart")
ONLY_ORDER = {
    "apiVersion": "security.istio.io/v1",
    "kind": "AuthorizationPolicy",
    "metadata": {"name": "payment"},
    "spec": {
        "selector": {"matchLabels": {"app": "payment"}},
        "rules": [
            {"from": [{"source": {"principals": ["cluster.local/ns/default/sa/order"]}}]},
        ],
    },
}
NOT_FOR_CART = """
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: payment}
spec:
  hosts: [payment]
  http:
  - match: [{sourceLabels: {app: cart}}]
    directResponse: {status: 418}
  - route: [{destination: {host: payment}}]
"""


class SharedEnvoySetup:
    """One agent that runs `payment` and its two clients, `order` and `cart`."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.cluster = cluster
        self.client = Client(cluster.endpoints)
        *ports, self.metrics = free_ports(4)
        self.ports = dict(zip(NAMES, ports, strict=True))
        services = [
            {
                "service": name,
                "port": port,
                "mesh": {"calls": [] if name == "payment" else ["payment"]},
                "command": [sys.executable, "-S", "-c", CALLING_SERVICE, name],
            }
            for name, port in self.ports.items()
        ]
        file = directory / "services.yaml"
        options = {
            "one_envoy": True,
            "restart": True,
            "metrics_listen": f"127.0.0.1:{self.metrics}",
        }
        file.write_text(json.dumps({**options, "services": services}))
        self.agent = Agent(directory / "agent", cluster.endpoints, f"--config={file}")

    def status(self, name: str) -> Status:
        (found,) = self.client.registry.get_instances(name, selection=Selection(health=Health.ALL))
        return found.status

    def await_up(self) -> None:
        def are_up() -> bool:
            return all(len(self.client.registry.get_instances(name)) == 1 for name in NAMES)

        until(are_up, "all are UP", timeout_s=40.0)

    def payment_address(self, caller: str, variable: str = "PAYMENT_URL") -> tuple[str, int]:
        """Returns the address at which a workload reaches `payment`."""
        value = http_request(("127.0.0.1", self.ports[caller]), f"/variable/{variable}").text
        url = urlsplit(value)
        assert url.hostname and url.port
        return url.hostname, url.port

    def call(self, caller: str, path: str = "/caller") -> BackendResponse:
        """Sends a request to `payment` on behalf of a workload."""
        return http_request(self.payment_address(caller), path)

    def try_call(self, caller: str) -> str:
        """Returns the response body, or "" if the workload or Envoy is not listening yet."""
        with suppress(ConnectionError):
            return self.call(caller).text
        return ""

    def pids(self, what: str) -> list[int]:
        return [int(pid) for pid in re.findall(rf"started {what}\S*  pid=(\d+)", self.agent.log())]

    def stop(self) -> None:
        self.agent.stop()
        self.client.close()


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedEnvoySetup]:
    directory = tmp_path_factory.mktemp("shared")
    with cluster_with_ca(directory) as cluster:
        found = SharedEnvoySetup(directory, cluster)
        try:
            found.await_up()
            until(
                lambda: all(found.call(name).status == 200 for name in ("order", "cart")),
                "Envoy has the endpoints",
                timeout_s=10.0,
            )
            yield found
        finally:
            found.stop()


def test_each_workload_uses_its_own_identity(env: SharedEnvoySetup) -> None:
    assert len(env.pids("envoy")) == 1
    targets = [env.payment_address(name) for name in ("order", "cart")]
    usual = offset_port(env.ports["payment"])
    addresses = {ip for ip, _ in targets}
    assert len(addresses) == 2
    networks = {each.rpartition(".")[0] for each in addresses}
    assert len(networks) == 1, "concurrent allocations must agree on a service's subnet"
    by_dns = f"{networks.pop()}.1"
    for name, (ip, port) in zip(("order", "cart"), targets, strict=True):
        for address in ((ip, port), (ip, usual), (by_dns, port)):
            caller = http_request(address, "/caller").text
            assert caller.endswith(f"URI=spiffe://cluster.local/ns/default/sa/{name}"), address
        proxied = http_request(env.payment_address(name, "http_proxy"), "http://payment/caller")
        assert proxied.text.endswith(f"/sa/{name}"), proxied


def test_a_request_selects_no_static_cluster_and_none_of_another_workload(
    env: SharedEnvoySetup,
) -> None:
    arguments = Path(f"/proc/{env.pids('envoy')[-1]}/cmdline").read_text().split("\0")
    bootstrap = json.loads(Path(arguments[arguments.index("-c") + 1]).read_text())
    static = [each["name"] for each in bootstrap["static_resources"]["clusters"]]
    hosts = {name.rpartition("@")[2] for name in static}
    assert {"discovery", "issuers"} <= hosts
    program = EchoBackend("service")
    try:
        for host in hosts:
            env.client.registry.register(host, port=program.server_port, address="127.0.0.1")
        for caller in NAMES:
            for host in hosts:
                response = http_request(
                    env.payment_address(caller, "http_proxy"), f"http://{host}/"
                )
                assert response.program == "service", (caller, host, response)
    finally:
        program.stop()
    for name in (*static, f"cart-{env.ports['cart']}@payment"):
        for address in (env.payment_address("order"), env.payment_address("order", "http_proxy")):
            response = http_request(
                address, "/caller", {"host": "payment", "x-kvstore-called": name}
            )
            assert response.text.endswith("/sa/order"), (name, response)


def test_requests_are_counted_per_caller(env: SharedEnvoySetup) -> None:
    def counted(caller: str) -> int:
        metrics_text = http_request(("127.0.0.1", env.metrics), "/metrics").text
        labels = rf'answer="2xx",callee="payment.default",caller="{caller}.default"'
        return sum(map(int, re.findall(rf"requests_total{{{labels}[^}}]*}} (\d+)", metrics_text)))

    before = {name: counted(name) for name in ("order", "cart")}
    for _ in range(7):
        assert env.call("order").status == 200
    until(lambda: counted("order") == before["order"] + 7, "order's requests are counted")
    assert counted("cart") == before["cart"]


def test_policies_apply_per_workload(env: SharedEnvoySetup) -> None:
    documents = {"a.json": json.dumps(ONLY_ORDER), "b.json": json.dumps(STRICT)}
    env.client.call(mesh.apply(documents))
    until(lambda: env.call("cart").status == 403, "cart is denied")
    assert env.call("order").status == 200
    env.client.call(mesh.apply({"c.yaml": NOT_FOR_CART}))
    until(lambda: env.call("cart").status == 418, "cart has its own route")
    assert env.call("order").status == 200
    for kind in ("authorizationpolicy", "virtualservice"):
        env.client.delete(f"/kvstore/mesh/{kind}/default/payment")
    until(lambda: env.call("cart").status == 200, "cart is allowed again")


def test_traffic_continues_while_cluster_is_down(env: SharedEnvoySetup) -> None:
    (server,) = env.cluster.servers
    with Load(env.payment_address("order"), interval_s=0.1) as load:
        server.kill()
        load.await_more()
        server.start()
        until(lambda: env.status("order") is Status.UP, "the cluster is back")
        env.client.call(mesh.apply({"c.yaml": NOT_FOR_CART}))
        until(lambda: env.call("cart").status == 418, "updates are applied again")
        load.await_more()
    env.client.delete("/kvstore/mesh/virtualservice/default/payment")
    assert set(load.responses) == {"payment"}, "no request may fail"


def test_workload_crash_does_not_affect_others(env: SharedEnvoySetup) -> None:
    cart = env.pids("python")[NAMES.index("cart")]
    with Load(env.payment_address("order"), interval_s=0.1) as load:
        load.await_more()
        os.kill(cart, signal.SIGKILL)
        until(lambda: len(env.pids("python")) == 4, "cart is restarted")
        until(lambda: env.status("cart") is Status.UP, "cart is UP again")
        load.await_more()
    assert set(load.responses) == {"payment"}
    assert "was killed by SIGKILL; restarting" in env.agent.log()
    # Its status may still be that of the killed process.
    until(lambda: env.try_call("cart").endswith("/sa/cart"), "the new process calls through Envoy")


def test_killed_envoy_is_restarted_for_all_workloads(env: SharedEnvoySetup) -> None:
    os.kill(env.pids("envoy")[-1], signal.SIGKILL)
    until(lambda: len(env.pids("envoy")) == 2, "Envoy is restarted")
    env.await_up()
    for name in ("order", "cart"):
        until(lambda name=name: env.try_call(name).endswith(f"/sa/{name}"), f"{name} calls")
