"""A client of every listener, for a member that measures its event loop's iterations."""

from __future__ import annotations

import ctypes
import http.client
import json
import mmap
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

import grpc

from kvstore.frontends.grpc.service import message_types
from tests.contract.members import Member, running
from tests.contract.metered_server import Meter, open_meter
from tests.support.servers import STABLE_LEADER, make_cluster
from tests.support.time_limits import until, within_s
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper

BUDGET_S = 0.05
BUDGET_CALLS = 200_000
"""The calls that fit into the budget, at a quarter of a microsecond each."""
REQUEST_TIMEOUT_S = 120
"""Counting the calls slows the largest request to about 30 s. The budget applies to each step."""
CONSUL, EUREKA, ZOOKEEPER = "listen-consul", "listen-eureka", "listen-zookeeper"
REGISTRY, MESH = "/kvstore.registry.v1.Registry/", "/kvstore.mesh.v1.Mesh/"
GATEWAY, KV = "/kvstore.gateway.v1.Gateway/", "/etcdserverpb.KV/"
WATCH, KEEP_ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
XDS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
ROOT = {"name": "root", "password": "secret"}
_BACKED_BYTES = 256 * 2**20


def _back_free_memory() -> None:
    """Uses and frees the pages that Linux will allocate next, so that the hypervisor backs them.

    A virtual machine may return its free memory to the host. The next thread to use such a page
    waits for the host, and that counts as its CPU time: 10 µs or more, where an ordinary page fault
    takes 1 µs. Heaps take single pages and the page cache large blocks, so both kinds are used.
    """
    for advice in (mmap.MADV_NOHUGEPAGE, mmap.MADV_HUGEPAGE):
        with mmap.mmap(-1, _BACKED_BYTES, mmap.MAP_PRIVATE) as memory:
            with suppress(OSError):  # a kernel without transparent huge pages
                memory.madvise(advice)
            memory[:: mmap.PAGESIZE] = bytes(_BACKED_BYTES // mmap.PAGESIZE)


class Client:
    """Sends requests to a metered member. The methods return whether it accepted them, and fail
    if it rejected one without blaming the client."""

    def __init__(self, member: Member, meter: Meter) -> None:
        self.member, self.meter = member, meter
        self.body = b""
        self.token = ""

    @contextmanager
    def within_budget(self, *, counts: bool) -> Iterator[None]:
        if not counts:
            _back_free_memory()
        meter = self.meter
        meter.counts = counts
        self._next_samples()
        meter.cpu_s = meter.calls = 0
        yield
        self._next_samples()
        meter.counts = False
        assert meter.calls < BUDGET_CALLS, meter.calls
        assert meter.cpu_s < (10 * BUDGET_S if counts else within_s(BUDGET_S)), meter.cpu_s

    def _next_samples(self) -> None:
        samples = self.meter.samples
        until(lambda: self.meter.samples > samples + 2, "the loop runs its timers")

    def http(self, listener: str, method: str, path: str, body: Any = None, **headers: str) -> bool:
        status = self.status(listener, method, path, body, **headers)
        assert status < 500, self.body[:200]
        return status < 300

    def status(
        self, listener: str, method: str, path: str, body: Any = None, **headers: str
    ) -> int:
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body, separators=(",", ":")).encode()
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        port = self.member.ports[listener]
        with closing(
            http.client.HTTPConnection("127.0.0.1", port, within_s(REQUEST_TIMEOUT_S))
        ) as connection:
            with suppress(ConnectionError):  # the response may precede the end of the body
                connection.request(
                    method, path, body, {"Content-Type": "application/json", **headers}
                )
            response = connection.getresponse()
            self.body = response.read()
        return response.status

    def consul(self, path: str, body: Any = None) -> bool:
        token = {"X_Consul_Token": self.token} if self.token else {}
        return self.http(CONSUL, "GET" if body is None else "PUT", f"/v1/{path}", body, **token)

    def rpc(self, path: str, /, **fields: Any) -> bool:
        request, response = message_types(path)
        call = self.member.channel().unary_unary(path, None, response.FromString)
        try:
            result = call(
                request(**fields).SerializeToString(), timeout=within_s(REQUEST_TIMEOUT_S)
            )
        except grpc.RpcError as error:
            if error.code().name != "INVALID_ARGUMENT":
                raise
            return False
        return bool(getattr(result, "accepted", True))

    def stream(self, path: str, requests: list[Any], responses: int = 1) -> bool:
        """Sends messages on one stream, and keeps the last of a number of responses."""
        payloads = iter([each.SerializeToString() for each in requests])
        done = threading.Event()
        open_until_done = chain(payloads, iter(lambda: done.wait() and None, None))
        call = self.member.channel().stream_stream(path)(
            open_until_done, timeout=within_s(REQUEST_TIMEOUT_S)
        )
        try:
            (self.body,) = islice(call, responses - 1, responses)
        except grpc.RpcError as error:
            if error.code().name not in ("RESOURCE_EXHAUSTED", "INVALID_ARGUMENT"):
                raise
            return False
        finally:
            call.cancel()
            done.set()
        return True

    def zookeeper(self, request: bytes) -> bool:
        with RawZooKeeper(self.member.ports[ZOOKEEPER]) as session:
            session.socket.settimeout(within_s(REQUEST_TIMEOUT_S))
            try:
                reply = session.call(request)
            except ConnectionError:  # as in ZooKeeper
                return False
        is_multi = request.startswith(zk.multi([])[:4])
        return not (reply.error or (is_multi and any(code for code, _ in reply.results())))


@contextmanager
def metered(directory: Path) -> Iterator[Client]:
    (file := directory / "meter").write_bytes(bytes(ctypes.sizeof(Meter)))
    argv = sys.executable, "-m", "tests.contract.metered_server", "serve"
    flags = *STABLE_LEADER, "--enable-agentless-checks", "--audit-log=audit.log"
    cluster = make_cluster(directory, argv=argv, extra=flags)
    cluster.servers[0].variables = {"METER": str(file)}
    with running(cluster) as (member,):
        yield Client(member, open_meter(file))
