"""End-to-end tests of `kvstore gateway run` with real Envoys and restarting backends."""

from __future__ import annotations

import json
import os
import random
import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, gateway
from kvstore.client.registry import Health, Selection, Status
from tests.support.agents import Agent, GatewayAgent
from tests.support.certificates import CertificateAuthority
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import EchoBackend, http_request
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.third_party import leader_of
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
HOST = "payment.lb.kv.local"
ALL = Selection(health=Health.ALL)
PAYMENT = """
import http.server, os, pathlib, sys, time
state = pathlib.Path(sys.argv[2])

class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 65_536  # write the response in one piece: a partial one cannot be retried
    def do_GET(self):
        is_check = self.path == "/health"
        time.sleep(0 if is_check else 0.01)
        self.send_response(503 if is_check and state.exists() else 200)
        self.send_header("content-length", "5")
        self.end_headers()
        self.wfile.write(b"paid\\n")
    def log_message(self, *_):
        pass

http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""
"""A backend with the arguments PORT and STATE. Only its health check fails while STATE exists."""


@pytest.mark.no_pauses("a member waits only 0.4 s for a quota grant")
def test_from_startup_to_exhausted_quota(tmp_path: Path) -> None:
    envoy()
    payment, redis = EchoBackend("payment"), free_ports(1)[0]
    issued = CertificateAuthority(tmp_path).issue(hosts=["localhost"])
    plain, secure = free_ports(2)
    flags = (f"--listen=http://127.0.0.1:{plain}", f"--listen=127.0.0.1:{secure}")
    flags += (
        f"--tls-cert={issued.cert}",
        f"--tls-key={issued.key}",
        "--drain=2s",
        "--publish=payment",
        "--tcp-ports=20000-20999",
        "--access-log=-",
    )
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:

        def kvstore(*args: str) -> Any:
            command = [sys.executable, "-m", "kvstore.cli.main", "gateway", *args, "-w=json"]
            command.append(f"--endpoints={cluster.endpoints}")
            return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

        client.registry.register("payment", port=payment.server_port, address="127.0.0.1")
        client.registry.register("redis", ports={"redis": redis}, address="127.0.0.1")
        agent = GatewayAgent(tmp_path / "gateway", cluster.endpoints, *flags)
        try:
            until(lambda: client.registry.get_instances("gateway"), "a gateway", timeout_s=30.0)
            until(
                lambda: f"is listening on http://127.0.0.1:{plain}/" in agent.log(),
                "the address is logged",
            )
            at, named = ("127.0.0.1", plain), {"host": HOST}
            rejected = http_request(at, headers=named)
            assert (rejected.status, rejected.payload["error"]) == (401, "no_key")
            kvstore("plan", "set", "gold", "--per-day", "2")
            named["x-api-key"] = kvstore("key", "create", "alice", "--plan", "gold")["key"]
            responses = [http_request(at, headers=named) for _ in range(3)]
            assert [each.status for each in responses] == [200, 200, 429]
            assert responses[0].payload["headers"]["x-api-client"] == "alice"
            shown = subprocess.run(
                ["openssl", "s_client", "-connect", f"127.0.0.1:{secure}"],
                capture_output=True,
                input=b"",
                check=False,
            )
            assert issued.cert.read_bytes().split(b"\n")[1] in shown.stdout, shown.stderr
            until(lambda: "default/redis on gateway port 20" in agent.log(), "a port for redis")
            assert agent.stop() == 0
            assert " error " not in agent.log()
            lines = [json.loads(line) for line in agent.output().splitlines()]
            calls = [(each["client"], each["status"]) for each in lines if each["host"] == HOST]
            assert calls == [(None, 401), ("alice", 200), ("alice", 200), ("alice", 429)]
            assert named["x-api-key"] not in agent.output()
        finally:
            agent.close()
            payment.stop()
        assert not client.registry.get_instances("gateway")


@pytest.mark.no_pauses("the election must finish within the 2.5 s that members wait for a leader")
def test_leader_failure_causes_no_client_errors(tmp_path: Path) -> None:
    envoy()
    payment, (port,) = EchoBackend("payment"), free_ports(1)
    # Members wait 2.5 s for a new leader. These timings leave half of that as margin for load.
    quick = ("--heartbeat-interval=50", "--election-timeout=500")
    with (
        make_cluster(tmp_path, size=3, extra=quick) as cluster,
        Client(cluster.endpoints) as client,
    ):
        client.registry.register("payment", port=payment.server_port, address="127.0.0.1")
        # With such a small quota, every request needs a grant from the leader.
        client.call(gateway.set_plan("few", per_day=90))
        key = client.call(gateway.create_key("alice", "few")).key
        agent = GatewayAgent(
            tmp_path / "gateway",
            cluster.endpoints,
            f"--listen=127.0.0.1:{port}",
            "--publish=payment",
            "--drain=0s",
        )
        try:
            until(lambda: client.registry.get_instances("gateway"), "a gateway", timeout_s=30.0)

            def call() -> tuple[int, int]:
                response = http_request(
                    ("127.0.0.1", port), headers={"host": HOST, "x-api-key": key}
                )
                return response.status, int(response.headers.get("ratelimit-remaining", -1))

            assert [call() for _ in range(3)] == [(200, 89), (200, 88), (200, 87)]
            with ThreadPoolExecutor(8) as callers:
                calls = [callers.submit(call) for _ in range(8)]
                leader_of(cluster).kill()
                calls += [callers.submit(call) for _ in range(32)]
                assert {each.result()[0] for each in calls} == {200}
            # A grant request that was in flight when the leader died may have been counted.
            assert 87 - 40 - 8 <= call()[1] + 1 <= 87 - 40
            assert agent.stop() == 0
        finally:
            agent.close()
            payment.stop()


# ---- nightly restart test -----------------------------------------------------------------------


class GatewaySetup:
    """Three gateways in front of three instances of `payment`."""

    def __init__(self, directory: Path, endpoints: str) -> None:
        self.client = Client(endpoints)
        self._directory = directory
        self._endpoints = endpoints
        self._ports = free_ports(6)
        self._starts = 0
        self.payments = [self.start_payment(at) for at in range(3)]
        self.gateways = [self.start_gateway(at) for at in range(3)]
        self.await_up()

    def _folder(self, name: str) -> Path:
        self._starts += 1
        return self._directory / f"{name}-{self._starts}"

    def state(self, at: int) -> Path:
        """Returns the path of the file whose existence makes an instance fail its health checks."""
        return self._directory / f"state-{at}"

    def start_payment(self, at: int) -> Agent:
        port = self._ports[at]
        self.state(at).unlink(missing_ok=True)
        flags = ("--service=payment", f"--id=payment-{at}", f"--port={port}", "--address=127.0.0.1")
        flags += ("--check=/health", "--check-interval=200ms", "--unhealthy-after=1")
        command = (sys.executable, "-c", PAYMENT, str(port), str(self.state(at)))
        return Agent(self._folder("payment"), self._endpoints, *flags, "--", *command)

    def start_gateway(self, at: int) -> GatewayAgent:
        listen = f"--listen=127.0.0.1:{self._ports[3 + at]}"
        flags = (listen, "--publish=payment", "--drain=10s")
        return GatewayAgent(self._folder("gateway"), self._endpoints, *flags)

    def statuses(self, service: str) -> list[Status]:
        return [each.status for each in self.client.registry.get_instances(service, selection=ALL)]

    def await_up(self) -> None:
        for service in ("payment", "gateway"):
            until(
                lambda service=service: self.statuses(service) == [Status.UP] * 3,  # type: ignore[misc]
                f"three instances of {service}",
                timeout_s=60.0,
            )

    def replace_instance(self, iteration: int) -> None:
        """Replaces an instance after a graceful stop, a crash or a failed check, and sometimes a
        gateway."""
        at = iteration % 3
        agent = self.payments[at]
        failure_mode = iteration // 3 % 3
        if failure_mode == 1:
            (pid,) = re.findall(r"started python\S*  pid=(\d+)", agent.log())
            os.kill(int(pid), signal.SIGKILL)
            agent.wait()
        else:
            if failure_mode == 2:
                self.state(at).touch()
                until(lambda: Status.DOWN in self.statuses("payment"), "a failed check")
            agent.stop()
        self.payments[at] = self.start_payment(at)
        if iteration % 10 == 9:
            at = iteration // 10 % 3
            assert self.gateways[at].stop() == 0
            self.gateways[at] = self.start_gateway(at)
        self.await_up()

    def stop(self) -> None:
        agents = (*self.payments, *self.gateways)
        for agent in agents:
            if agent.process.poll() is None:
                agent.send(signal.SIGTERM)
        for agent in agents:
            agent.wait(60.0)
        self.client.close()


class Caller:
    """Sends requests continuously, and reconnects to a random gateway when its connection
    closes."""

    def __init__(self, env: GatewaySetup, key: str) -> None:
        self.responses: Counter[str] = Counter()
        self._env = env
        self._headers = {"host": HOST, "x-api-key": key}
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _connect(self) -> HTTPConnection:
        found = random.choice(self._env.client.registry.get_instances("gateway").instances)
        return HTTPConnection(found.address, found.port, timeout=20)

    def _run(self) -> None:
        connection = self._connect()
        while not self._stop_event.wait(0.005):
            try:
                connection.request("GET", "/", headers=self._headers)
                response = connection.getresponse()
                self.responses[f"{response.status} {response.read().decode()}"] += 1
                is_over = response.will_close
            except (HTTPException, OSError) as error:
                self.responses[repr(error)] += 1
                is_over = True
            if is_over:
                connection.close()
                connection = self._connect()
        connection.close()

    def stop(self) -> None:
        self._stop_event.set()
        self._thread.join()


@pytest.fixture
def env(tmp_path: Path) -> Iterator[GatewaySetup]:
    envoy()
    with make_cluster(tmp_path, size=3) as cluster:
        found = GatewaySetup(tmp_path, cluster.endpoints)
        try:
            yield found
        finally:
            found.stop()


@pytest.mark.nightly
@pytest.mark.timeout(7_200)
def test_hundred_restarts_cause_no_client_errors(env: GatewaySetup) -> None:
    env.client.call(gateway.set_plan("own"))
    key = env.client.call(gateway.create_key("alice", "own")).key
    callers = [Caller(env, key) for _ in range(4)]
    try:
        for iteration in range(RESTARTS):
            env.replace_instance(iteration)
            responses = sum((each.responses for each in callers), Counter())
            assert set(responses) == {"200 paid\n"}, f"restart {iteration + 1}: {responses}"
    finally:
        for caller in callers:
            caller.stop()
