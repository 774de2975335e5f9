"""Measures the server cost of 1,000 Eureka clients with default intervals.

    python -m benchmarks eureka                         # about five minutes
    python -m benchmarks eureka --clients 5000 --changes 10

Every 30 seconds, each client sends a heartbeat and fetches the delta. Half of the clients behave
like Spring's (JSON, two persistent connections), and half like py_eureka_client (XML, one
connection per request). `--changes` clients per second register with a new status. The load is
measured twice: just after startup, when the server has no history and returns all instances in each
delta, and again in the steady state.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster

INTERVAL_S = 30.0
SETTLED_S = 185.0
"""The time after startup at which the server's deltas contain only real changes."""
MY_OWN = "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"


def cpu_s(server: Server) -> float:
    assert server.process is not None
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def record_of(app: str, address: str, status: str, dirty_ms: int) -> dict[str, Any]:
    """Returns the record that a Spring application registers."""
    return {
        "instanceId": address,
        "hostName": address,
        "app": app,
        "ipAddr": address,
        "status": status,
        "port": {"$": 8080, "@enabled": "true"},
        "dataCenterInfo": {"@class": MY_OWN, "name": "MyOwn"},
        "metadata": {"management.port": "8080", "zone": "a"},
        "homePageUrl": f"http://{address}:8080/",
        "statusPageUrl": f"http://{address}:8080/actuator/info",
        "healthCheckUrl": f"http://{address}:8080/actuator/health",
        "vipAddress": app.lower(),
        "secureVipAddress": app.lower(),
        "lastDirtyTimestamp": dirty_ms,
    }


class Connection:
    """An HTTP connection that is either persistent or reopened for each request."""

    def __init__(self, port: int, *, persistent: bool) -> None:
        self._port = port
        self._persistent = persistent
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def request(self, method: str, path: str, body: bytes = b"") -> tuple[int, int]:
        """Sends a request and returns the response's status and body length."""
        if self._streams is None:
            self._streams = await asyncio.open_connection("127.0.0.1", self._port)
        reader, writer = self._streams
        lines = [f"{method} /eureka/{path} HTTP/1.1", "Host: 127.0.0.1", "Accept-Encoding: gzip"]
        lines.append("Accept: application/json" if self._persistent else "Connection: close")
        if body:
            lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
        writer.write("\r\n".join([*lines, "\r\n"]).encode() + body)
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        length = int(head.partition("content-length: ")[2].split("\r\n")[0] or 0)
        await reader.readexactly(length)
        if not self._persistent:
            self.close()
        return int(head.split()[1]), length

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


class Client:
    """A simulated application that registers itself and fetches the registry."""

    def __init__(self, port: int, number: int, load: Load) -> None:
        persistent = number % 2 == 0
        self._reads, self._writes = (Connection(port, persistent=persistent) for _ in range(2))
        self._app = f"APP{number % 50}"
        self._address = f"10.0.{number // 250}.{number % 250}"
        self._load = load
        self._dirty_ms = 0
        self._status = "UP"

    async def run(self) -> None:
        """Runs until it is canceled."""
        try:
            await asyncio.sleep(random.random() * INTERVAL_S)
            await self.register()
            await self._request(self._reads, "GET", "apps/")
            while True:
                await asyncio.sleep(INTERVAL_S)
                query = f"status={self._status}&lastDirtyTimestamp={self._dirty_ms}"
                await self._request(
                    self._writes, "PUT", f"apps/{self._app}/{self._address}?{query}"
                )
                await self._request(self._reads, "GET", "apps/delta")
        finally:
            self._reads.close()
            self._writes.close()

    async def register(self) -> None:
        self._dirty_ms = int(time.time() * 1000)
        record = record_of(self._app, self._address, self._status, self._dirty_ms)
        body = json.dumps({"instance": record}).encode()
        await self._request(self._writes, "POST", f"apps/{self._app}", body)

    async def change(self) -> None:
        """Registers again with the opposite status."""
        self._status = "DOWN" if self._status == "UP" else "UP"
        writes, self._writes = self._writes, Connection(self._writes._port, persistent=False)
        await self.register()
        self._writes = writes

    async def _request(
        self, connection: Connection, method: str, path: str, body: bytes = b""
    ) -> None:
        began = time.perf_counter()
        status, length = await connection.request(method, path, body)
        self._load.took_s.append(time.perf_counter() - began)
        self._load.statuses[f"{method} {status}"] += 1
        self._load.received += length


class Load:
    """Request statistics since the last `clear`."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.took_s: list[float] = []
        self.statuses: Counter[str] = Counter()
        self.received = 0


async def change_some(clients: list[Client], per_second: float) -> None:
    while per_second:
        await asyncio.sleep(1 / per_second)
        await random.choice(clients).change()


async def measure(server: Server, load: Load, seconds: float) -> str:
    load.clear()
    began, cpu_before = time.perf_counter(), cpu_s(server)
    await asyncio.sleep(seconds)
    took_s = time.perf_counter() - began
    cpu = 100 * (cpu_s(server) - cpu_before) / took_s
    times = sorted(load.took_s) or [0.0]
    return (
        f"{cpu:4.1f} % of a core; {len(times) / took_s:.0f} requests/s, "
        f"{load.received / took_s / 1e6:.2f} MB/s; median {1e3 * statistics.median(times):.1f} ms, "
        f"p99 {1e3 * times[int(0.99 * (len(times) - 1))]:.1f} ms; "
        + ", ".join(f"{kind}: {count}" for kind, count in sorted(load.statuses.items()))
    )


async def run(server: Server, port: int, options: argparse.Namespace) -> None:
    began, load = time.perf_counter(), Load()
    print(f"idle        {await measure(server, load, min(10.0, options.seconds))}", flush=True)
    clients = [Client(port, number, load) for number in range(options.clients)]
    tasks = [asyncio.create_task(client.run()) for client in clients]
    try:
        await asyncio.sleep(2 * INTERVAL_S)
        tasks.append(asyncio.create_task(change_some(clients, options.changes)))
        print(f"after start {await measure(server, load, options.seconds)}", flush=True)
        await asyncio.sleep(max(0.0, began + SETTLED_S - time.perf_counter()))
        print(f"later       {await measure(server, load, options.seconds)}", flush=True)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--clients", type=int, default=1_000)
    parser.add_argument("--changes", type=float, default=1.0, help="a second")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each measurement")
    options = parser.parse_args(arguments)
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        flags = [f"--listen-eureka=127.0.0.1:{port}"]
        with make_cluster(Path(directory), extra=flags) as cluster:
            asyncio.run(run(cluster.servers[0], port, options))
