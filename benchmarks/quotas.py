"""Measures how many API key and quota checks (ext_authz) one member handles.

    python -m benchmarks quotas                                # compiled build, about 20 seconds
    python -m benchmarks quotas --build source --calls 20000

The requests match those that Envoy sends for a browser, with 64 in flight. `per core` is the number
of responses per second of the member's CPU time.

`one key` uses a plan of a million requests per minute. `many keys` uses 1,000 keys with 1,000
requests per minute each, which needs a quota grant from the leader every few requests. `over quota`
uses a key whose quota is exhausted.
"""

from __future__ import annotations

import argparse
import select
import tempfile
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from time import perf_counter

from benchmarks.generator.caller import Caller
from benchmarks.generator.clocks import cpu_s
from benchmarks.generator.connection import Connection
from benchmarks.generator.requests import framed, request
from benchmarks.registry.harness import percentile
from kvstore.pb import authorization_pb2, gateway_pb2
from tests.support.builds import BUILDS, ROOT, choose
from tests.support.servers import Server, make_cluster

CHECK = "/envoy.service.auth.v3.Authorization/Check"
GATEWAY = "/kvstore.gateway.v1.Gateway/"
IN_FLIGHT = 64
HEADERS = {
    ":authority": "api.example.com",
    ":method": "GET",
    ":path": "/orders/4711?with=lines",
    ":scheme": "https",
    "accept": "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8",
    "accept-encoding": "gzip, deflate, br, zstd",
    "accept-language": "en-GB,en;q=0.7,de;q=0.3",
    "cookie": "session=5f0c6f3e7d0a4b1f9b2c; theme=dark; consent=1",
    "referer": "https://shop.example.com/orders",
    "sec-fetch-dest": "document",
    "sec-fetch-mode": "navigate",
    "sec-fetch-site": "same-site",
    "user-agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "x-forwarded-for": "192.0.2.17",
    "x-forwarded-proto": "https",
    "x-request-id": "4b6c6f4c-8f0e-4f53-a6a4-0a4bd7a1d0c1",
}


def check_request(key: str) -> bytes:
    """Returns a serialized CheckRequest with the API key `key`."""
    message = authorization_pb2.CheckRequest()
    headers = message.attributes.request.http.headers
    for name, value in {**HEADERS, "x-api-key": key}.items():
        headers[name] = value.encode()
    message.attributes.context_extensions["service"] = b"default/order"
    encoded: bytes = message.SerializeToString()
    return encoded


def new_keys(server: Server, plan: str, count: int, **calls: int) -> list[str]:
    """Creates a plan and `count` API clients that use it, and returns their keys."""
    keys = []
    with Caller(server.client_port) as call:
        plan_request = gateway_pb2.SetPlanRequest(plan=gateway_pb2.Plan(name=plan, **calls))
        call(GATEWAY + "SetPlan", plan_request.SerializeToString())
        for number in range(count):
            key_request = gateway_pb2.CreateKeyRequest(client=f"{plan}-{number}", plan=plan)
            response = call(GATEWAY + "CreateKey", key_request.SerializeToString())
            keys.append(gateway_pb2.CreateKeyResponse.FromString(response).key)
    return keys


def measure(name: str, server: Server, keys: Sequence[str], calls: int) -> None:
    """Sends `calls` requests and prints the throughput and latency."""
    assert server.process is not None
    requests = cycle([request(CHECK, framed(check_request(key))) for key in keys])
    connection = Connection(server.client_port)

    def run(count: int) -> None:
        left, done = count, 0
        while done < count:
            left -= connection.submit(
                min(left, IN_FLIGHT - len(connection.pending)), lambda: next(requests)
            )
            waiting = [connection] if connection.blocked else []
            if select.select([connection], waiting, [], 10)[1]:
                connection.flush()
            done += connection.receive()

    run(max(len(keys), calls // 10))
    connection.latencies = connection.latencies[:0]
    before, began = cpu_s(server.process.pid), perf_counter()
    run(calls)
    seconds, cpu = perf_counter() - began, cpu_s(server.process.pid) - before
    connection.close()
    assert not connection.failures, connection.failures
    times = sorted(connection.latencies)
    print(
        f"{name:<10} {calls / cpu:>7,.0f}/s per core, {calls / seconds:>7,.0f}/s, p50 "
        f"{percentile(times, 50) * 1000:.1f} ms, p99 {percentile(times, 99) * 1000:.1f} ms",
        flush=True,
    )


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--build", default="compiled", choices=BUILDS)
    parser.add_argument("--calls", type=int, default=100_000)
    parser.add_argument(
        "--clients", type=int, default=1_000, help="number of API clients for `many keys`"
    )
    options = parser.parse_args(arguments)
    choose(options.build)
    (ROOT / "build").mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=ROOT / "build") as directory,
        make_cluster(Path(directory)) as cluster,
    ):
        (server,) = cluster.servers
        measure("one key", server, new_keys(server, "big", 1, per_minute=1_000_000), options.calls)
        measure("over quota", server, new_keys(server, "none", 1, per_day=1), options.calls)
        many = new_keys(server, "many", options.clients, per_minute=1000)
        measure("many keys", server, many, options.calls)
