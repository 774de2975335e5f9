"""Measures the latency, CPU and memory overhead of sidecars.

    python -m benchmarks mesh                                 # about 30 seconds
    python -m benchmarks mesh --transparent                   # also with traffic interception
    python -m benchmarks mesh --programs 1,5,20               # memory and idle CPU instead

`order` calls `payment` on the same host, with small sequential HTTP/1.1 requests on one connection
and mutual TLS between the Envoys. Direct requests are compared with one Envoy per application and
with a shared Envoy. The variants alternate, so that background load affects them equally.

All Envoys on a host share the pages of their binary, so file-backed memory is counted once and only
anonymous memory is summed.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import math
import re
import signal
import socket
import sys
import tempfile
from base64 import b64encode
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from time import perf_counter, sleep
from typing import Any

from benchmarks.registry.harness import cpu_s, percentile
from kvstore.client import Client
from kvstore.extensions.mesh.agent.transparent.enter import CLONE_NEWNET
from tests.support.agents import Agent
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

ROUNDS = 10
PLAIN, SHARED, TRANSPARENT = "two Envoys", "one Envoy", "transparent"
IDLE_S = 10.0
REQUEST = b"GET / HTTP/1.1\r\nhost: payment\r\n\r\n"
PROGRAM = """
import asyncio, os, pathlib, sys

class Connection(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport
    def data_received(self, data):
        for _ in range(data.count(b"\\r\\n\\r\\n")):
            self.transport.write(b"HTTP/1.1 200 OK\\r\\ncontent-length: 5\\r\\n\\r\\npaid\\n")

async def main():
    values = [os.environ.get(name, "") for name in sys.argv[2:]]
    pathlib.Path(sys.argv[1]).write_text("".join(values))
    loop = asyncio.get_running_loop()
    server = await loop.create_server(Connection, os.environ["HOST"], int(os.environ["PORT"]))
    await server.serve_forever()

asyncio.run(main())
"""


def program(directory: Path, service: str) -> tuple[str, ...]:
    """Returns the command of a backend that writes its address for `payment` to a file."""
    address = service.replace("order", "payment").replace("-", "_").upper() + "_ADDRESS"
    return (sys.executable, "-c", PROGRAM, str(directory / f"{service}.address"), address)


def start(directory: Path, endpoints: str, service: str, port: int, *flags: str) -> Agent:
    """Starts an application with a sidecar."""
    arguments = (f"--service={service}", f"--port={port}", "--address=127.0.0.1", "--mesh", *flags)
    return Agent(directory / service, endpoints, *arguments, "--", *program(directory, service))


def start_together(
    directory: Path, endpoints: str, services: Iterable[Mapping[str, Any]], *, one_envoy: bool
) -> Agent:
    """Starts several applications with sidecars under one agent."""
    directory.mkdir()
    file = directory / "services.yaml"
    entries = [{"address": "127.0.0.1", **each} for each in services]
    file.write_text(json.dumps({"one_envoy": one_envoy, "services": entries}))
    return Agent(directory / "agent", endpoints, f"--config={file}")


def envoys_of(agent: Agent) -> list[int]:
    """Returns the process IDs of the agent's Envoys."""
    return [int(pid) for pid in re.findall(r"started envoy  pid=(\d+)", agent.log())]


def await_up(endpoints: str, service: str) -> None:
    """Waits until the service has a healthy instance."""
    with Client(endpoints) as client:
        until(lambda: client.registry.get_instances(service), f"{service} is UP", timeout_s=30.0)


def connect_from_namespace(agent: Agent, target: tuple[str, int]) -> socket.socket:
    """Opens a connection from the network namespace of the agent's application."""
    pid = re.findall(r"started python\S*  pid=(\d+)", agent.log())[-1]

    def connect() -> socket.socket:
        with open(f"/proc/{pid}/ns/net") as network:
            # Network namespaces are per thread, and a socket stays in the one it was created in.
            assert not ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET)
        return socket.create_connection(target)

    with ThreadPoolExecutor(1) as threads:
        return threads.submit(connect).result()


class Caller:
    """An HTTP client with one connection that records latencies."""

    def __init__(
        self,
        host: str,
        port: int,
        request: bytes = REQUEST,
        connect: Callable[[tuple[str, int]], socket.socket] = socket.create_connection,
    ) -> None:
        self._request = request
        self._socket = connect((host, port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.times_s: list[float] = []

    def send_nowait(self, count: int, per_second: float = math.inf) -> None:
        """Sends `count` sequential requests, at most `per_second` per second."""
        start = perf_counter()
        for number in range(count):
            if (early_s := start + number / per_second - perf_counter()) > 0:
                sleep(early_s)
            began = perf_counter()
            self._socket.sendall(self._request)
            response = b""
            while not response.endswith(b"paid\n"):
                more = self._socket.recv(4096)
                assert more, response
                response += more
            self.times_s.append(perf_counter() - began)
            assert response.startswith(b"HTTP/1.1 200"), response

    def close(self) -> None:
        self._socket.close()


class Pair:
    """The services `order` and `payment`, each with its own sidecar."""

    def __init__(self, directory: Path, endpoints: str, suffix: str, *flags: str) -> None:
        """Prepares the services. `suffix` is a suffix for their names."""
        self._start = partial(start, directory, endpoints)
        self._names, self._flags = (f"payment{suffix}", f"order{suffix}"), flags
        self._endpoints = endpoints
        self._directory = directory
        self._address = directory / f"order{suffix}.address"
        self.ports = free_ports(2)
        self.agents: list[Agent] = []

    def begin(self) -> None:
        """Starts `payment` and then `order`."""
        calls = ((), (f"--upstreams={self._names[0]}",))
        for name, port, more in zip(self._names, self.ports, calls, strict=True):
            self.agents.append(self._start(name, port, *more, *self._flags))
            await_up(self._endpoints, name)

    @property
    def address(self) -> tuple[str, int]:
        """The address at which `order` reaches `payment`."""
        host, _, port = self._address.read_text().rpartition(":")
        return host, int(port)

    @property
    def cpu_s(self) -> float:
        """The total CPU time of the Envoys."""
        return sum(cpu_s(envoys_of(each)[-1]) for each in self.agents)


class SharingPair(Pair):
    """The services `order` and `payment` with a shared Envoy."""

    def begin(self) -> None:
        payment, order = self._names
        services = [
            {
                "service": name,
                "port": port,
                "mesh": {"calls": calls},
                "command": program(self._directory, name),
            }
            for name, port, calls in zip(self._names, self.ports, ([], [payment]), strict=True)
        ]
        together = self._directory / "together"
        agent = start_together(together, self._endpoints, services, one_envoy=True)
        self.agents.append(agent)
        await_up(self._endpoints, payment)
        await_up(self._endpoints, order)


def compare(pairs: dict[str, Pair], count: int) -> None:
    """Measures and prints the latency and CPU time of each variant."""
    callers = {"direct": Caller("127.0.0.1", pairs[PLAIN].ports[0])}
    for name, pair in pairs.items():
        connect = partial(connect_from_namespace, pair.agents[-1])
        connect_options = {"connect": connect} if name == TRANSPARENT else {}
        callers[name] = Caller(*pair.address, **connect_options)
    spent_s = dict.fromkeys(pairs, 0.0)
    for each in callers.values():
        each.send_nowait(200)  # open connections and warm up
        each.times_s.clear()
    for _ in range(ROUNDS):
        for name, each in callers.items():
            before = pairs[name].cpu_s if name in pairs else 0.0
            each.send_nowait(count // ROUNDS)
            if name in pairs:
                spent_s[name] += pairs[name].cpu_s - before
    print(f"{'':16}{'median':>10}{'99%':>10}{'Envoy CPU per 1,000 requests':>32}")
    for name, each in callers.items():
        p50, p99 = (1000 * percentile(each.times_s, share) for share in (50, 99))
        spent = f"{1e6 * spent_s[name] / count:29.0f} ms" if name in pairs else ""
        print(f"{name:16}{p50:7.2f} ms{p99:7.2f} ms{spent}")
        each.close()


# ---- memory -------------------------------------------------------------------------------------


def memory_mb(pid: int, part: str) -> float:
    """Returns a process's anonymous (`RssAnon`) or file-backed (`RssFile`) memory in MB."""
    found = re.search(rf"{part}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found
    return int(found[1]) / 1024


def measure_memory(directory: Path, endpoints: str, count: int, *, one_envoy: bool) -> None:
    """Prints the Envoy memory and CPU use for `count` idle applications that call the first."""
    word = "shared" if one_envoy else "own"
    names = [f"{word}-{count}-{number}" for number in range(count)]
    services = [
        {
            "service": name,
            "port": port,
            "mesh": {"calls": names[:1]},
            "command": ["sleep", "600"],
            "checks": [{"cmd": ["true"]}],
        }
        for name, port in zip(names, free_ports(count), strict=True)
    ]
    agent = start_together(directory / names[0], endpoints, services, one_envoy=one_envoy)
    try:
        for name in names:
            await_up(endpoints, name)
        pids = envoys_of(agent)
        assert len(pids) == (1 if one_envoy else count)
        sleep(IDLE_S)  # agents poll more often just after startup
        before_s = sum(map(cpu_s, pids))
        sleep(IDLE_S)
        idle = 100 * (sum(map(cpu_s, pids)) - before_s) / IDLE_S
        file = max(memory_mb(pid, "RssFile") for pid in pids)
        own = sum(memory_mb(pid, "RssAnon") for pid in pids)
        agent_mb = memory_mb(agent.process.pid, "RssAnon")
    finally:
        agent.stop()
    print(
        f"{count:8}  {len(pids):6}{file + own:8.0f} MB{(file + own) / count:10.1f} MB"
        f"{agent_mb:10.0f} MB{idle:10.2f}%",
        flush=True,
    )


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--count", type=int, default=10_000, help="number of requests per variant")
    parser.add_argument(
        "--transparent", action="store_true", help="also measure transparent traffic interception"
    )
    parser.add_argument(
        "--programs", help="measure memory for these numbers of applications, such as 1,5,20"
    )
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        keys = directory / "secrets.keys"
        keys.write_bytes(b64encode(b"k" * 32))
        keys.chmod(0o600)
        with make_cluster(directory, extra=(f"--secrets-key-file={keys}",)) as cluster:
            if options.programs:
                print("    apps  Envoys    memory    per app     agent   idle CPU")
                for count in map(int, options.programs.split(",")):
                    for one_envoy in (False, True):
                        measure_memory(directory, cluster.endpoints, count, one_envoy=one_envoy)
                return
            pairs = {
                PLAIN: Pair(directory, cluster.endpoints, ""),
                SHARED: SharingPair(directory, cluster.endpoints, "-shared"),
            }
            if options.transparent:
                flags = ("-enclosed", "--transparent", "--run-as=root")
                pairs[TRANSPARENT] = Pair(directory, cluster.endpoints, *flags)
            try:
                for pair in pairs.values():
                    pair.begin()
                compare(pairs, options.count)
            finally:
                agents = [agent for pair in pairs.values() for agent in pair.agents]
                for each in agents:
                    each.send(signal.SIGTERM)
                for each in agents:
                    each.wait()
