"""Measures the latency that the gateway adds to a request.

    python -m benchmarks gateway                              # about 90 seconds

Small HTTP/1.1 requests are sent at a fixed rate on one connection: directly to the application,
through a gateway without API keys, and through one that has a member check the key of each request.
The three alternate, so that background load affects them equally.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.mesh import PROGRAM, Caller, await_up
from benchmarks.registry.harness import percentile
from kvstore.client import Client, gateway
from tests.support.agents import GatewayAgent
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

ROUNDS = 10
PER_SECOND = 500
TARGET_MS = 1.0
"""The target for the median latency that the gateway adds."""


def start_backend(stack: ExitStack, directory: Path, port: int) -> None:
    """Starts a backend that responds immediately. `stack` stops it."""
    environment = {**os.environ, "HOST": "127.0.0.1", "PORT": str(port)}
    command = [sys.executable, "-c", PROGRAM, str(directory / "address")]
    backend = subprocess.Popen(command, env=environment)
    stack.callback(backend.wait)
    stack.callback(backend.terminate)


def start_gateway(stack: ExitStack, directory: Path, endpoints: str, port: int, *more: str) -> None:
    """Starts a gateway. `stack` stops it."""
    listen = f"--listen=127.0.0.1:{port}"
    agent = GatewayAgent(directory / f"gateway-{port}", endpoints, listen, "--drain=0s", *more)
    stack.callback(agent.stop)


def compare(callers: dict[str, Caller], count: int, per_second: int) -> float:
    """Prints the latencies, and returns the median overhead of a gateway with keys in ms."""
    for each in callers.values():
        each.send_nowait(200)  # open connections and warm up
        each.times_s.clear()
    for _ in range(ROUNDS):
        for each in callers.values():
            each.send_nowait(count // ROUNDS, per_second)
    print(f"{'':20}{'median':>10}{'99%':>10}")
    medians = []
    for name, each in callers.items():
        p50, p99 = (1000 * percentile(each.times_s, share) for share in (50, 99))
        print(f"{name:20}{p50:7.2f} ms{p99:7.2f} ms")
        medians.append(p50)
        each.close()
    return medians[-1] - medians[0]


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--count", type=int, default=10_000, help="number of requests per path")
    parser.add_argument("--rate", type=int, default=PER_SECOND, help="requests per second")
    parser.add_argument("--members", type=int, default=1, help="cluster size: 1, 3 or 5")
    options = parser.parse_args(arguments)
    with (
        tempfile.TemporaryDirectory() as name,
        make_cluster(Path(name), size=options.members) as cluster,
        ExitStack() as stack,
        Client(cluster.endpoints) as client,
    ):
        directory, endpoints = Path(name), cluster.endpoints
        backend, is_open, keyed = free_ports(3)
        start_backend(stack, directory, backend)
        client.registry.register("payment", port=backend, address="127.0.0.1")
        start_gateway(stack, directory, endpoints, is_open, "--open")
        start_gateway(stack, directory, endpoints, keyed, "--publish=payment")
        client.call(gateway.set_plan("gold", per_day=10**9))
        key = client.call(gateway.create_key("alice", "gold")).key
        await_up(endpoints, "gateway")
        until(lambda: len(client.registry.get_instances("gateway")) == 2, "two gateways")
        request = (
            f"GET / HTTP/1.1\r\nhost: payment.lb.kv.local\r\nx-api-key: {key}\r\n\r\n".encode()
        )
        callers = {
            "direct": Caller("127.0.0.1", backend, request),
            "open gateway": Caller("127.0.0.1", is_open, request),
            "gateway with keys": Caller("127.0.0.1", keyed, request),
        }
        more_ms = compare(callers, options.count, options.rate)
        print(
            f"the gateway adds {more_ms:.2f} ms to the median latency; the target is "
            f"{TARGET_MS:g} ms"
        )
