"""Tests that a gateway admits requests with a hot API key without blocking, and counts them all."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvstore.client import Client, gateway
from tests.support.agents import GatewayAgent
from tests.support.mesh.envoys import envoy
from tests.support.mesh.web_backends import EchoBackend
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")

FLAGS = ("--publish=payment", "--publish=order", "--drain=0s")


class Caller:
    """A client with a single connection, so that one Envoy worker thread handles all its
    requests."""

    def __init__(self, port: int, key: str, service: str = "payment") -> None:
        self.connection = HTTPConnection("127.0.0.1", port, timeout=10)
        self.headers = {"host": f"{service}.lb.kv.local", "x-api-key": key}
        self.remaining: list[int] = []

    def call(self) -> int:
        self.connection.request("GET", "/", headers=self.headers)
        response = self.connection.getresponse()
        body = response.read()
        if response.status == 200:
            assert b'"x-api-client": "alice"' in body
            assert b"x-api-key" not in body
            self.remaining.append(int(response.headers["ratelimit-remaining"]))
            assert (
                response.headers["ratelimit-limit"]
                == response.headers["ratelimit-policy"].split(";")[0]
            )
            assert int(response.headers["ratelimit-reset"]) <= 86_400
        return response.status


def succeeds_while_member_is_suspended(caller: Caller, member: Server) -> bool:
    """Returns whether a request with a hot key succeeds while the member process is suspended."""
    assert {caller.call() for _ in range(100)} == {200}
    assert member.process is not None
    os.kill(member.process.pid, signal.SIGSTOP)
    resume_timer = threading.Timer(0.5, os.kill, (member.process.pid, signal.SIGCONT))
    resume_timer.start()
    start = time.monotonic()
    assert caller.call() == 200
    took = time.monotonic() - start
    resume_timer.join()
    return took < 0.4


def remaining_during_slow_requests(caller: Caller, others: Sequence[Caller]) -> list[int]:
    """Returns the remaining quotas that `caller` sees while earlier, slower requests are in
    flight."""
    stop = threading.Event()

    def send_requests(other: Caller) -> None:
        while not stop.is_set():
            assert other.call() == 200

    with ThreadPoolExecutor(len(others)) as pool:
        futures = [pool.submit(send_requests, each) for each in others]
        assert {caller.call() for _ in range(500)} == {200}
        stop.set()
        for each in futures:
            each.result()
    return caller.remaining[-500:]


@pytest.mark.nightly
def test_hot_key_is_admitted_locally_and_counted(tmp_path: Path) -> None:
    envoy()
    payment, order, (port,) = EchoBackend("payment"), EchoBackend("order"), free_ports(1)
    order.wait_s = 0.05
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        for backend in (payment, order):
            client.registry.register(backend.name, port=backend.server_port, address="127.0.0.1")
        client.call(gateway.set_plan("gold", per_day=100_000))
        key = client.call(gateway.create_key("alice", "gold")).key
        agent = GatewayAgent(
            tmp_path / "gateway", cluster.endpoints, f"--listen=127.0.0.1:{port}", *FLAGS
        )
        try:
            until(lambda: client.registry.get_instances("gateway"), "a gateway", timeout_s=30.0)
            caller = Caller(port, key)
            for pause_s in [0.0, 0.015] * 10:
                # Test the key both when it is hot and when it is not.
                end = time.monotonic() + 0.11
                while time.monotonic() < end:
                    assert caller.call() == 200
                    time.sleep(pause_s)
            calls = len(caller.remaining)
            assert caller.remaining == list(range(99_999, 99_999 - calls, -1))
            until(
                lambda: client.call(gateway.usage()).usage[0].passed == calls,
                "all requests are counted",
            )
            # Some requests still wait for a check, and a loaded host lowers the request rate.
            until(
                lambda: succeeds_while_member_is_suspended(caller, cluster.servers[0]),
                "a request skips the blocking check",
            )

            used_up = len(caller.remaining) + 500
            client.call(gateway.set_plan("gold", per_day=used_up))
            assert Counter(caller.call() for _ in range(600)) == {200: 500, 429: 100}
            assert caller.remaining[-1] == 0

            client.call(gateway.set_plan("gold", per_day=100_000))
            assert {caller.call() for _ in range(100)} == {200}
            slow = [Caller(port, key, "order") for _ in range(8)]
            left = remaining_during_slow_requests(caller, slow)
            assert left == sorted(set(left), reverse=True)

            # If the plan has no limits, clients see the backend's own rate limit headers.
            client.call(gateway.set_plan("gold"))
            payment.headers = {
                "ratelimit-policy": "9;w=60",
                "ratelimit-limit": "9",
                "ratelimit-remaining": "7",
                "ratelimit-reset": "5",
            }
            until(lambda: caller.call() == 200 and caller.remaining[-1] == 7, "the new plan")
            assert {caller.call() for _ in range(500)} == {200}
            assert set(caller.remaining[-500:]) == {7}

            client.call(gateway.revoke_key("alice"))
            stop = time.monotonic()
            while caller.call() == 200:
                assert time.monotonic() < stop + 2.0
        finally:
            agent.close()
            payment.stop()
            order.stop()


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_quota_is_enforced_across_three_gateways(tmp_path: Path) -> None:
    """The key is hot at each gateway, and each receives more than a third of the per-minute
    quota."""
    envoy()
    payment, ports = EchoBackend("payment"), free_ports(3)
    with (
        make_cluster(tmp_path, size=3) as cluster,
        Client(cluster.endpoints) as client,
        ExitStack() as stack,
    ):
        stack.callback(payment.stop)
        client.registry.register("payment", port=payment.server_port, address="127.0.0.1")
        client.call(gateway.set_plan("gold", per_minute=1_000))
        key = client.call(gateway.create_key("alice", "gold")).key
        for port in ports:
            listen = f"--listen=127.0.0.1:{port}"
            home = tmp_path / f"gateway-{port}"
            stack.callback(GatewayAgent(home, cluster.endpoints, listen, *FLAGS).close)
        until(
            lambda: len(client.registry.get_instances("gateway")) == 3, "gateways", timeout_s=60.0
        )
        time.sleep(60.5 - time.time() % 60)
        end = time.time() + 58

        def passed(port: int) -> int:
            caller, count = Caller(port, key), 0
            while time.time() < end:
                count += caller.call() == 200
                time.sleep(0.005)
            return count

        with ThreadPoolExecutor(3) as callers:
            counts = list(callers.map(passed, ports))
        print(counts)
        assert 990 <= sum(counts) <= 1_000
