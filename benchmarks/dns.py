"""Measures one member's DNS throughput, and what a flood of queries costs other clients.

    python -m benchmarks.dns                        # all measurements
    python -m benchmarks.dns hot --seconds 10

This process keeps a fixed window of queries in flight against a server process. A query without a
response after half a second counts as lost. The CPU time is the server's, and is the figure to
compare: this client is slower than the server. `cold` queries each name once; `names` cycles
through all of them; `flood` overflows the server's queue.

`isolation` floods the leader of three members from another process, with each kind of query in
`FLOODS`, and reports the latency of puts and lease renewals and the number of elections.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import selectors
import socket
import statistics
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import dns.message
import grpc

from kvstore.client import Client
from kvstore.pb import rpc_pb2
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster

NAMES = 10_000
WINDOW = 64
LOST_S = 0.5
HOT_INSTANCES = 5
LARGE_INSTANCES = 500
PUTS_PER_TXN = 64
FLOODS = {
    "none": "",
    "cached": "hot.default.svc.kv.local",
    "unknown names": "########.default.svc.kv.local",
    "scans of 500 instances": "########.large.service.consul",
    "scans of all services": "########.svc.kv.local",
}
"""The name that each flood queries. `########` is different every time, which defeats the cache."""


def cpu_s(server: Server) -> float:
    assert server.process is not None
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def fill(server: Server) -> None:
    """Writes a small service, a large one and many with one instance, through the etcd API."""
    instances = [("hot", number) for number in range(HOT_INSTANCES)]
    instances += [("large", number) for number in range(LARGE_INSTANCES)]
    instances += [(f"service-{number}", 0) for number in range(NAMES)]
    with grpc.insecure_channel(server.endpoint) as channel, ThreadPoolExecutor(8) as pool:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Txn",
            request_serializer=rpc_pb2.TxnRequest.SerializeToString,
            response_deserializer=rpc_pb2.TxnResponse.FromString,
        )

        def write(some: Sequence[tuple[str, int]]) -> None:
            request = rpc_pb2.TxnRequest()
            for service, number in some:
                address = f"10.0.{number // 250}.{number % 250 + 1}"
                value = {"address": address, "port": 8080, "ttl_s": 30}
                one = request.success.add().request_put
                one.key = f"/kvstore/services/default/{service}/{service}-{number}".encode()
                one.value = json.dumps(value).encode()
            put(request, timeout=30)

        chunks = [
            instances[at : at + PUTS_PER_TXN] for at in range(0, len(instances), PUTS_PER_TXN)
        ]
        list(pool.map(write, chunks))


def build_query(name: str) -> bytes:
    return dns.message.make_query(f"{name}.default.svc.kv.local", "A", use_edns=0).to_wire()


class Result:
    def __init__(self) -> None:
        self.responses = 0
        self.lost = 0
        self.empty = 0
        self.latencies_s: list[float] = []
        self.took_s = 0.0
        self.cpu_s = 0.0

    def line(self) -> str:
        latencies = sorted(self.latencies_s) or [0.0]
        p99 = latencies[min(len(latencies) - 1, int(0.99 * len(latencies)))]
        return (
            f"{self.responses / self.took_s:8.0f} queries/s, lost {self.lost}, without records "
            f"{self.empty}; latency median {1000 * statistics.median(latencies):.2f} ms, p99 "
            f"{1000 * p99:.2f} ms; server {100 * self.cpu_s / self.took_s:.0f} % of a core, "
            f"{1000000.0 * self.cpu_s / max(self.responses, 1):.1f} us/query"
        )


def send_queries(
    server: Server, port: int, queries: Iterator[bytes], window: int, until: Callable[[], bool]
) -> Result:
    """Sends queries until `until` returns true or there are no more."""
    result = Result()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, selectors.DefaultSelector() as s:
        sock.connect(("127.0.0.1", port))
        sock.setblocking(False)
        s.register(sock, selectors.EVENT_READ)
        open_: dict[int, float] = {}
        next_id = 0
        began, cpu_before = time.perf_counter(), cpu_s(server)
        more = True
        while more or open_:
            while more and len(open_) < window:
                message = next(queries, None)
                if message is None:
                    more = False
                    break
                next_id = next_id + 1 & 0xFFFF
                open_[next_id] = time.perf_counter()
                sock.send(next_id.to_bytes(2, "big") + message[2:])
            if not s.select(0.05):
                late = [each for each, at in open_.items() if time.perf_counter() - at > LOST_S]
                for each in late:
                    del open_[each]
                result.lost += len(late)
            while True:
                try:
                    response = sock.recv(4096)
                except BlockingIOError:
                    break
                sent = open_.pop(response[0] << 8 | response[1], None)
                if sent is not None:
                    result.latencies_s.append(time.perf_counter() - sent)
                    result.responses += 1
                    result.empty += not response[7]
            more = more and not until()
        result.took_s = time.perf_counter() - began
        result.cpu_s = cpu_s(server) - cpu_before
    return result


def after(seconds: float) -> Callable[[], bool]:
    end = time.perf_counter() + seconds
    return lambda: time.perf_counter() > end


def forever(messages: Sequence[bytes]) -> Iterator[bytes]:
    while True:
        yield from messages


def send_flood(port: int, name: str) -> None:
    """Sends up to 200,000 queries per second and ignores the responses."""
    before, marker, rest = dns.message.make_query(name, "A").to_wire().partition(b"########")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.1", port))
        for number in range(10**8):
            sock.send(before + b"%08d" % number + rest if marker else before)
            if not number % 200:
                time.sleep(0.001)


@contextmanager
def flooding(port: int, name: str) -> Iterator[None]:
    if not name:
        yield
        return
    sender = multiprocessing.get_context("spawn").Process(target=send_flood, args=(port, name))
    sender.start()
    try:
        yield
    finally:
        sender.kill()
        sender.join()


def metric(server: Server, name: str) -> float:
    """Returns the sum of a metric's samples."""
    with urllib.request.urlopen(f"{server.http}/metrics", timeout=10) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def latencies(calls: dict[str, Callable[[], object]], seconds: float) -> str:
    """Makes each call in turn, 5 ms apart, and describes their latencies."""
    took_ms: dict[str, list[float]] = {name: [] for name in calls}
    is_over = after(seconds)
    while not is_over():
        for name, call in calls.items():
            began = time.perf_counter()
            call()
            took_ms[name].append(1000 * (time.perf_counter() - began))
            time.sleep(0.005)
    return "; ".join(
        f"{name} median {statistics.median(each):.1f} ms, "
        f"p99 {sorted(each)[int(0.99 * len(each))]:.1f} ms"
        for name, each in took_ms.items()
    )


def measure_isolation(directory: Path, seconds: float) -> None:
    cluster, ports = make_cluster(directory, size=3), free_ports(3)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra = (f"--listen-dns=127.0.0.1:{port}",)
    with cluster:
        fill(cluster.servers[0])
        (leader,) = [each for each in cluster.servers if metric(each, "etcd_server_is_leader")]
        port = ports[cluster.servers.index(leader)]
        answers = partial(metric, leader, "kvstore_dns_answers_total")
        with Client(leader.endpoint) as client:
            lease = client.lease_grant(600)
            calls: dict[str, Callable[[], object]] = {
                "put": partial(client.put, "key", "value"),
                "renewal": partial(client.keep_alive_once, lease.id),
            }
            for label, name in FLOODS.items():
                term, idle = client.status().raft_term, answers()
                with flooding(port, name):
                    while name and answers() == idle:
                        time.sleep(0.1)
                    before = answers()
                    line = latencies(calls, seconds)
                    rate = (answers() - before) / seconds
                elections = client.status().raft_term - term
                print(
                    f"{label:22} {rate:6.0f} queries/s; {line}; {elections} elections", flush=True
                )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("what", nargs="*", default=["hot", "cold", "names", "flood", "isolation"])
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--window", type=int, default=WINDOW)
    options = parser.parse_args()
    if "isolation" in options.what:
        options.what.remove("isolation")
        with tempfile.TemporaryDirectory() as directory:
            measure_isolation(Path(directory), options.seconds)
    if not options.what:
        return
    with tempfile.TemporaryDirectory() as directory:
        port = random.randrange(32_100, 32_700)
        flags = [f"--listen-dns=127.0.0.1:{port}", "--unsafe-no-fsync"]
        with make_cluster(Path(directory), extra=flags) as cluster:
            server = cluster.servers[0]
            fill(server)
            many = [build_query(f"service-{number}") for number in range(NAMES)]
            random.shuffle(many)
            hot = build_query("hot")
            for what in options.what:
                window = options.window * 16 if what == "flood" else options.window
                if what == "cold":
                    result = send_queries(server, port, iter(many), window, lambda: False)
                else:
                    messages = many if what == "names" else [hot]
                    result = send_queries(
                        server, port, forever(messages), window, after(options.seconds)
                    )
                print(f"{what:6} {result.line()}", flush=True)


if __name__ == "__main__":
    main()
