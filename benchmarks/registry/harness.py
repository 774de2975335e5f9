"""The cluster under test, a raw client for it, and the result report."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from kvstore.pb import registry_pb2 as pb
from kvstore.pb import rpc_pb2
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server, make_cluster

__all__ = (
    "REGISTRY",
    "Api",
    "Report",
    "BenchCluster",
    "cpu_s",
    "memory_mb",
    "milliseconds",
    "percentile",
    "start",
)

REGISTRY = "/kvstore.registry.v1.Registry"
_TIMEOUT_S = 60.0
_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5000),
    ("grpc.max_reconnect_backoff_ms", 200),
]


def percentile(values: Sequence[float], percent: float) -> float:
    """Returns a percentile of `values`, or 0 if there are none."""
    ordered = sorted(values) or [0.0]
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def milliseconds(seconds: float) -> float:
    return round(1000 * seconds, 1)


def memory_mb(pid: int) -> float:
    """Returns a process's anonymous resident memory in MB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    (size,) = (line.split()[1] for line in lines if line.startswith("RssAnon:"))
    return round(int(size) / 1024, 1)


def cpu_s(pid: int) -> float:
    """Returns the CPU time that a process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Report:
    """Prints and collects results, and records the targets that were missed."""

    def __init__(self) -> None:
        self.results: dict[str, object] = {}
        self.missed: list[str] = []

    def record(self, name: str, value: object) -> None:
        """Reports a result that has no target."""
        self.results[name] = value
        print(f"{name:62} {value}", flush=True)

    def check_at_most(self, name: str, value: float, at_most: float) -> None:
        """Reports a result with an upper limit."""
        self.check(name, value, value <= at_most, f"at most {at_most:g}")

    def check(self, name: str, value: object, holds: bool, target: str) -> None:
        """Reports a result and whether it meets its target."""
        self.results[name] = value
        if not holds:
            self.missed.append(name)
        print(f"{name:62} {value!s:>10}  {target}: {'pass' if holds else 'MISS'}", flush=True)


class Api:
    """A connection to one member that sends and returns protobuf messages."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._channel = grpc.aio.insecure_channel(endpoint, options=_OPTIONS)
        self._methods: dict[str, Any] = {}

    async def __call__(self, method: str, request: Any, timeout_s: float = _TIMEOUT_S) -> Any:
        """Calls a registry method."""
        response = await self.send(f"{REGISTRY}/{method}", request, timeout_s)
        return getattr(pb, f"{method}Response").FromString(response)

    async def etcd(self, path: str, request: Any, timeout_s: float = _TIMEOUT_S) -> Any:
        """Calls an etcd method, such as KV/Put."""
        name = path.rpartition("/")[2]
        response = await self.send(f"/etcdserverpb.{path}", request, timeout_s)
        return getattr(rpc_pb2, f"{name}Response").FromString(response)

    async def send(self, path: str, request: Any, timeout_s: float = _TIMEOUT_S) -> bytes:
        """Calls a method by its full path and returns the serialized response."""
        response: bytes = await self._method(path)(request.SerializeToString(), timeout=timeout_s)
        return response

    def watch(self, request: Any) -> Any:
        """Opens a watch that yields serialized responses, so that parsing can follow timing."""
        call = self._channel.unary_stream(f"{REGISTRY}/Watch")
        return call(request.SerializeToString())

    def _method(self, path: str) -> Any:
        if path not in self._methods:
            self._methods[path] = self._channel.unary_unary(path)
        return self._methods[path]

    async def close(self) -> None:
        await self._channel.close()


@dataclass
class BenchCluster:
    """A running three-member cluster, with a connection to each member."""

    cluster: Cluster
    apis: list[Api]
    dns_ports: list[int]
    directory: Path

    @property
    def servers(self) -> list[Server]:
        return self.cluster.servers

    async def leader(self, timeout_s: float = 30.0) -> int:
        """Waits for a leader and returns its index in `servers`."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            for index, server in enumerate(self.servers):
                if server.running and await self._leads(index):
                    return index
            await asyncio.sleep(0.01)
        raise RuntimeError(f"no leader within {timeout_s:g} s")

    async def _leads(self, index: int) -> bool:
        try:
            status = await self.apis[index].etcd("Maintenance/Status", rpc_pb2.StatusRequest(), 2)
        except grpc.aio.AioRpcError:
            return False
        return bool(status.leader) and status.leader == status.header.member_id

    def pid(self, index: int) -> int:
        process = self.servers[index].process
        assert process is not None
        return process.pid


@asynccontextmanager
async def start(directory: Path, *, dns: bool = False) -> AsyncIterator[BenchCluster]:
    """Runs a new, empty cluster for the duration of the block."""
    cluster = make_cluster(directory, size=3)
    ports = free_ports(len(cluster.servers)) if dns else []
    for server, port in zip(cluster.servers, ports, strict=False):
        server.extra = (f"--listen-dns=127.0.0.1:{port}",)
    with cluster:
        apis = [Api(server.endpoint) for server in cluster.servers]
        stage = BenchCluster(cluster, apis, ports, directory)
        try:
            await stage.leader()
            yield stage
        finally:
            await asyncio.gather(*(api.close() for api in apis))
