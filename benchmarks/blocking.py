"""Measures the memory and wake-up latency of thousands of Consul blocking queries.

    python -m benchmarks blocking                          # 5,000 queries, 100 services
    python -m benchmarks blocking --queries 1000 --rounds 5

One server process and one client process are used. Each query has its own connection and waits for
the next change to one service. Each round changes one service, which must wake only its queries. In
the last round, all queries wait for the same service. Latency is measured from the response to the
change, and memory is the server's resident set.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import resource
import statistics
import tempfile
import time
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.servers import READY, Server, make_cluster

CONNECT_BATCH = 100
"""The number of connections opened concurrently."""
QUIET_S = 0.3
"""How long to wait for spurious wake-ups after the last expected response."""


class Query:
    """A client that repeatedly sends a blocking query on one connection."""

    def __init__(self, port: int, service: str) -> None:
        self._port = port
        self.service = service
        self.index = 0
        self.woken_at = 0.0
        self.succeeded: asyncio.Future[None]

    async def open(self) -> None:
        self._reader, self._writer = await asyncio.open_connection("127.0.0.1", self._port)

    def request(self) -> None:
        """Sends a query that blocks until the index passes the last one seen."""
        path = f"/v1/health/service/{self.service}?index={self.index}&stale=&wait=600000ms"
        self._writer.write(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        self.succeeded = asyncio.ensure_future(self._read_response())

    async def _read_response(self) -> None:
        head = await self._reader.readuntil(b"\r\n\r\n")
        lines = dict(line.lower().split(": ", 1) for line in head.decode().split("\r\n")[1:-2])
        await self._reader.readexactly(int(lines["content-length"]))
        self.woken_at = time.perf_counter()
        self.index = int(lines["x-consul-index"])

    def close(self) -> None:
        self.succeeded.cancel()
        self._writer.close()


async def register(port: int, service: str, instance: int, number: int) -> None:
    body = {
        "ID": f"{service}-{instance}",
        "Name": service,
        "Address": f"10.0.0.{instance + 1}",
        "Port": number,
        "Tags": ["v1", "blue"],
        "Meta": {"zone": "a"},
    }
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    data = json.dumps(body).encode()
    head = f"PUT /v1/agent/service/register HTTP/1.1\r\nHost: a\r\nContent-Length: {len(data)}"
    writer.write(f"{head}\r\n\r\n".encode() + data)
    response = await reader.readuntil(b"\r\n\r\n")
    assert b" 200 " in response, response
    writer.close()


def resident_mb(server: Server) -> float:
    assert server.process is not None
    for line in Path(f"/proc/{server.process.pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise RuntimeError("no VmRSS")


async def start_queries(port: int, services: list[str]) -> list[Query]:
    """Opens a query per entry of `services`, reads the current state, and starts blocking."""
    queries = [Query(port, service) for service in services]
    for start in range(0, len(queries), CONNECT_BATCH):
        some = queries[start : start + CONNECT_BATCH]
        await asyncio.gather(*(query.open() for query in some))
        for query in some:
            query.request()
        await asyncio.gather(*(query.succeeded for query in some))
        for query in some:
            query.request()
    await asyncio.sleep(1)
    return queries


async def change(port: int, service: str, number: int, queries: list[Query]) -> list[float]:
    """Changes a service and returns the wake-up latency of each of its queries in ms."""
    affected = [query for query in queries if query.service == service]
    await register(port, service, 0, number)
    changed_at = time.perf_counter()
    await asyncio.gather(*(query.succeeded for query in affected))
    await asyncio.sleep(QUIET_S)
    woken = sum(query.succeeded.done() for query in queries) - len(affected)
    assert not woken, f"{woken} queries were woken by a change to another service"
    for query in affected:
        query.request()
    return [1000 * max(query.woken_at - changed_at, 0.0) for query in affected]


def format_latencies(waits_ms: list[float]) -> str:
    return f"median {statistics.median(waits_ms):.1f} ms, slowest {max(waits_ms):.1f} ms"


async def measure(server: Server, port: int, count: int, services: int, rounds: int) -> None:
    names = [f"service-{number}" for number in range(services)]
    for name in names:
        for instance in range(3):
            await register(port, name, instance, 80)
    before_mb = resident_mb(server)
    queries = await start_queries(port, [names[number % services] for number in range(count)])
    cost_mb = resident_mb(server) - before_mb
    print(f"{count} blocked queries: {cost_mb:.0f} MB, {1024 * cost_mb / count:.1f} KB each")
    gc.freeze()  # avoids long garbage collection pauses in this process
    waits_ms: list[float] = []
    for number in range(rounds):
        waits_ms += await change(port, names[number % services], 81 + number, queries)
    print(
        f"{rounds} changes with {count // services} queries each: {format_latencies(waits_ms)}; "
        "no spurious wake-ups"
    )
    for query in queries:
        query.close()
    queries = await start_queries(port, [names[0]] * count)
    print(
        f"1 change with all {count} queries: "
        f"{format_latencies(await change(port, names[0], 1, queries))}"
    )
    for query in queries:
        query.close()


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--queries", type=int, default=5_000)
    parser.add_argument("--services", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=20)
    options = parser.parse_args(arguments)
    _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    if file_limit < options.queries + 100:
        raise SystemExit(f"the open file limit is {file_limit}; use fewer --queries")
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="blocking-") as directory:
        flags = [f"--listen-consul=127.0.0.1:{port}"]
        with make_cluster(Path(directory), extra=flags) as cluster:
            (server,) = cluster.servers
            while READY not in server.log():
                time.sleep(0.05)
            asyncio.run(measure(server, port, options.queries, options.services, options.rounds))
