"""Measures xDS propagation latency and Envoy startup time.

    python -m benchmarks xds                                  # everything, about two minutes
    python -m benchmarks xds --only changes --streams 100 --rounds 500

`changes` connects simulated Envoys to one member, each for an instance that calls five services. It
drains and restores an instance of a service that all of them call, then changes that service's
routes, and measures the time until the last stream has each change. The streams run in this
process, which uses about as much CPU as the member.

`ready` starts a real Envoy sidecar with 1,000 services of 10 instances each in the registry, and
measures the time until it has the configuration for all services that it calls.
"""

from __future__ import annotations

import argparse
import gc
import json
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import perf_counter, sleep
from types import SimpleNamespace

from benchmarks.company.client_pool import ClientPool, called_services
from benchmarks.company.topology import HOT, route_revision, routes
from benchmarks.company.xds_clients import Proxy
from benchmarks.generator.connection import Connection
from benchmarks.generator.requests import Request, framed, request
from benchmarks.registry.harness import Report, cpu_s, memory_mb, milliseconds, percentile
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.pb import mesh_pb2, registry_pb2, rpc_pb2
from tests.support.mesh.envoys import Envoy
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster

HOT_ENDPOINTS = f"|{HOT}.default".encode()
CALLS = 5
PUTS_PER_TXN = 100
SETTLING_S = 0.3
APPLY = "/kvstore.mesh.v1.Mesh/Apply"
Change = Callable[[int], tuple[Request, bytes]]


def connect_proxies(server: Server, streams: int, services: int) -> ClientPool:
    """Connects simulated proxies and waits until they are initialized."""
    pool = ClientPool(
        [server.client_port],
        (
            Proxy(number, f"order-{number % 10}", called_services(number, services))
            for number in range(streams)
        ),
    )
    pool.until(lambda: pool.all_complete, "all streams are initialized")
    return pool


def changes(notes: Report, server: Server, options: argparse.Namespace) -> None:
    """Measures the time from a change until every stream has received it."""
    assert server.process is not None
    pid = server.process.pid
    connect_proxies(server, 1, options.services).close()  # makes the member import its xDS code
    before_s, before_mb = cpu_s(pid), memory_mb(pid)
    pool = connect_proxies(server, options.streams, options.services)
    new_ms = 1000 * (cpu_s(pid) - before_s) / options.streams
    new_kb = 1024 * (memory_mb(pid) - before_mb) / options.streams
    notes.record("connect: member CPU per stream, ms", round(new_ms, 2))
    notes.record("connect: member memory per stream, KB", round(new_kb))
    connection = Connection(server.client_port)
    pool.watch_fd(connection.fileno())

    def rounds(what: str, count: int, kind: str, change: Change) -> None:
        last, every = [], []
        before_s = cpu_s(pid)
        for number in range(count):
            call, marker = change(number)
            streams = pool.expect(kind, marker)
            began = perf_counter()
            connection.submit(1, lambda call=call: call)
            while not pool.all_notified or connection.pending:
                pool.step()
                connection.receive()
            delays = [stream.notified_at - began for stream in streams]
            every += delays
            last.append(max(delays))
        spent_s = settled_cpu_s(pid) - before_s
        which = f"{what}: latency of the last of {options.streams} streams, ms"
        notes.record(f"{what}: latency per stream, ms, median", milliseconds(percentile(every, 50)))
        notes.record(f"{which}, median", milliseconds(percentile(last, 50)))
        notes.check_at_most(f"{which}, p99", milliseconds(percentile(last, 99)), 50)
        cost_us = round(1e6 * spent_s / len(every))
        notes.record(f"{what}: member CPU per stream, µs", cost_us)

    # Make the member import its code for mesh resources.
    change = mesh_pb2.ApplyRequest(files=[mesh_pb2.File(content=routes("other", 1).encode())])
    connection.submit(1, lambda: request(APPLY, framed(change.SerializeToString())))
    while connection.pending:
        pool.step()
        connection.receive()
    # Keep this process's garbage collection out of the latencies.
    gc.disable()
    rounds("changes", options.rounds, ResourceType.ENDPOINTS, drain)
    rounds("first policy", 1, "", lambda _: new_routes(-1))
    rounds("policies", max(2, options.rounds // 10), "", new_routes)
    waited = partial(drain, wait_ms=30_000)
    rounds(
        "changes with acknowledgment", max(2, options.rounds // 10), ResourceType.ENDPOINTS, waited
    )
    gc.enable()
    assert not connection.failures, connection.failures
    connection.close()
    pool.close()


def drain(number: int, wait_ms: int = 0) -> tuple[Request, bytes]:
    """Returns a request that drains or restores a hot instance, and its marker in xDS responses.

    With `wait_ms`, the member waits for all streams to acknowledge the change.
    """
    change = registry_pb2.DrainRequest(
        name=registry_pb2.InstanceName(service=HOT, id="0"), undo=bool(number % 2)
    )
    if wait_ms:
        change.wait.timeout_ms = wait_ms
    path = "/kvstore.registry.v1.Registry/Drain"
    return request(path, framed(change.SerializeToString())), HOT_ENDPOINTS


def new_routes(number: int) -> tuple[Request, bytes]:
    """Returns a request that changes the hot service's timeout, and its marker in xDS responses."""
    text, marker = route_revision(number + 1)
    files = [mesh_pb2.File(name="routes.yaml", content=text.encode())]
    change = mesh_pb2.ApplyRequest(files=files)
    return request(APPLY, framed(change.SerializeToString())), marker


def settled_cpu_s(pid: int) -> float:
    """Waits until a process is nearly idle and returns its CPU time."""
    used_s = cpu_s(pid)
    while True:
        sleep(SETTLING_S)
        before_s, used_s = used_s, cpu_s(pid)
        if used_s - before_s < SETTLING_S / 5:
            return used_s


def ready(notes: Report, server: Server, options: argparse.Namespace) -> None:
    """Measures a new Envoy's time to readiness, and checks its number of clusters."""
    for which, calls in (
        ("first Envoy", CALLS),
        ("Envoy", CALLS),
        ("Envoy", 20 * CALLS),
        ("Envoy", options.services),
    ):
        took, held = start_envoy(server, calls)
        what = f"ready: {which} that calls {calls} services"
        if calls < options.services:
            notes.check_at_most(f"{what}, s", round(took, 2), 1.5)
        else:
            notes.record(f"{what}, s", round(took, 2))
        notes.check(f"{what}, clusters", held, held == calls, f"{calls}")


def start_envoy(server: Server, calls: int) -> tuple[float, int]:
    """Returns the seconds until an Envoy is ready, and its number of outbound clusters."""
    addresses = {f"service-{n}": f"127.1.{n // 250}.{n % 250 + 1}:18080" for n in range(calls)}
    (proxy,) = free_ports(1)
    member = SimpleNamespace(port=server.client_port)
    metadata = {"calls": addresses, "proxy": f"127.0.0.1:{proxy}"}
    with tempfile.TemporaryDirectory() as directory:
        began = perf_counter()
        envoy = Envoy(Path(directory), member, metadata, node="default/order/1")
        took = perf_counter() - began
        clusters = json.loads(envoy.admin_get("clusters?format=json"))["cluster_statuses"]
        envoy.stop()
    return took, sum(each["name"].startswith("outbound") for each in clusters)


@contextmanager
def filled(options: argparse.Namespace) -> Iterator[Server]:
    """Runs one member with a populated registry."""
    with tempfile.TemporaryDirectory() as directory, make_cluster(Path(directory)) as cluster:
        server = cluster.servers[0]
        connection = Connection(server.client_port)
        pairs = [(s, i) for s in range(options.services) for i in range(options.instances)]
        for start in range(0, len(pairs), PUTS_PER_TXN):
            message = rpc_pb2.TxnRequest()
            for service, number in pairs[start : start + PUTS_PER_TXN]:
                value = {
                    "address": f"10.{number}.{service // 250}.{service % 250 + 1}",
                    "port": 8080,
                    "zone": "abc"[number % 3],
                    "status": "UP",
                }
                put = message.success.add().request_put
                put.key = f"/kvstore/services/default/service-{service}/{number}".encode()
                put.value = json.dumps(value).encode()
            call = request("/etcdserverpb.KV/Txn", framed(message.SerializeToString()))
            while not connection.submit(1, lambda call=call: call):
                connection.receive()
            while connection.pending:
                connection.receive()
        assert not connection.failures, connection.failures
        connection.close()
        yield server


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    parser.add_argument("--only", choices=("changes", "ready"))
    parser.add_argument("--streams", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--services", type=int, default=1_000)
    parser.add_argument("--instances", type=int, default=10, help="number of instances per service")
    options = parser.parse_args(arguments)
    notes = Report()
    with filled(options) as server:
        for measure in (changes, ready):
            if options.only in (None, measure.__name__):
                measure(notes, server, options)
    return 1 if notes.missed else 0
