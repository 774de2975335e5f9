"""Eureka's API, DNS, the registry's gRPC API and the web UI's API, measured for their growth.

All of them serve one catalog, with ten instances per service. Writes replace instances, so that
the catalog keeps its size.
"""

from __future__ import annotations

import base64
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from benchmarks.comparison.processes import InvalidRunError
from benchmarks.comparison.results import Run
from benchmarks.comparison.session import Session
from benchmarks.eureka import record_of
from benchmarks.requests.loads import (
    CLIENTS,
    HOT,
    NUMBERS,
    TIMEOUT_S,
    Http,
    Rpc,
    after_change,
    counted,
    stream,
    validate,
)
from benchmarks.requests.targets import FLAGS, Members, Row, Target, measure
from benchmarks.security import CREDENTIALS
from kvstore.pb import registry_pb2 as pb
from tests.support.ports import free_ports
from tests.support.servers import Cluster

_TTL_S = 86400
_SERVE = """
import runpy
from kvstore.extensions.eureka import registry_view
registry_view.WINDOW_S = 2.0
runpy.run_module("kvstore.cli.main", run_name="__main__")
"""
"""Starts a member whose Eureka delta covers two seconds. Otherwise it would contain the whole
catalog for three minutes after each load."""


class Registry(Members, Target):
    def __init__(self, session: Session, cluster: Cluster, stack: ExitStack) -> None:
        ports = {server.name: free_ports(2) for server in cluster.servers}
        for server in cluster.servers:
            server.argv = (sys.executable, "-c", _SERVE, "serve")
            server.extra += (
                f"--listen-eureka=127.0.0.1:{ports[server.name][0]}",
                f"--listen-dns=127.0.0.1:{ports[server.name][1]}",
                f"--dns-user={CREDENTIALS.partition(':')[0]}",
            )
        super().__init__(session, stack.enter_context(cluster), b"/kvstore/")
        self._ports = ports

    @property
    def dns_port(self) -> int:
        return self._ports[self.server.name][1]

    def grow(self, size: int) -> None:
        load = _rpc("Register", _registration, lambda r, _: r.created)
        load.send_all(self, iter(range(self.size, size)), _TTL_S, clients=512)

    def change(self) -> None:
        self.call(_REGISTER.path, _REGISTER.message(next(NUMBERS)))

    def http(self, path: str) -> tuple[int, dict[str, str]]:
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        port, credentials = self.port + 2, f"Bearer {self.token}"
        if path.startswith("/eureka/"):
            headers["Accept-Encoding"] = "gzip"
            port = self._ports[self.server.name][0]
            credentials = f"Basic {base64.b64encode(CREDENTIALS.encode()).decode()}"
        return port, {**headers, "Authorization": credentials} if self.token else headers


# ---- the registry's gRPC API ---------------------------------------------------------------------


def _service(number: int) -> dict[str, str]:
    return {"namespace": "default", "service": f"service-{number % HOT}"}


def _name(number: int) -> dict[str, str]:
    """Returns the name of an instance that no row modifies."""
    return {**_service(number), "id": f"i-{number % HOT}-1"}


def _registration(number: int, change: int = 0) -> dict[str, Any]:
    service, instance = divmod(number, 10)
    fields = {
        "name": {"service": f"service-{service}", "id": f"i-{service}-{instance}"},
        "address": f"10.{service // 250}.{service % 250}.{instance + 1}",
        "ports": [{"name": "http", "number": 8080}],
        "tags": ["v1", "blue"],
        "zone": "a",
        "metadata": {"change": str(change)},
        "ttl_s": _TTL_S,
    }
    return {"instance": fields}


def _rpc(
    method: str,
    fields: Callable[[int], dict[str, Any]],
    check: Callable[[Any, int], object],
    kind: type[Rpc] = Rpc,
) -> Rpc:
    request, response = getattr(pb, f"{method}Request"), getattr(pb, f"{method}Response")
    path = f"/kvstore.registry.v1.Registry/{method}"
    return kind(path, lambda number: request(**fields(number)), response, check)


class _FirstResponse(Rpc):
    @contextmanager
    def connect(self, target: Members) -> Iterator[Callable[[int], bytes]]:
        def send(number: int) -> bytes:
            with stream(target, self.path, self.message(number), last=True) as receive:
                return receive()

        yield send


_REGISTER = _rpc(
    "Register", lambda n: _registration(n % HOT * 10, n), lambda r, _: r.instance.lease
)
_HEARTBEAT = _rpc("Heartbeat", lambda n: {"instances": [_name(n)]}, lambda r, _: any(r.ttl_s))
_LOOKUP = _rpc(
    "GetInstances", lambda n: {"service": _service(n)}, lambda r, _: len(r.instances) == 10
)
_SERVICES = _rpc("ListServices", lambda _: {}, lambda r, size: len(r.services) == size // 10)
_BY_PREFIX = _rpc(
    "ListServices", lambda _: {"prefix": "service-0"}, lambda r, _: len(r.services) == 1
)
_EXPLAIN = _rpc("Explain", lambda n: {"name": _name(n)}, lambda r, _: r.routable)
_WATCH = _rpc(
    "Watch", lambda n: {"service": _service(n)}, lambda r, _: len(r.snapshot) == 10, _FirstResponse
)
_WATCH_ALL = _rpc(
    "Watch",
    lambda _: {"service": {"namespace": "default"}},
    lambda r, size: len(r.snapshot) == size,
    _FirstResponse,
)


# ---- DNS -----------------------------------------------------------------------------------------

_A, _PTR, _SRV = 1, 12, 33
_NXDOMAIN = 3


@dataclass(frozen=True)
class _Query:
    """A query over UDP with EDNS, which must return `answers` records, or NXDOMAIN for 0."""

    name: str
    record_type: int
    answers: int

    def _packet(self, number: int) -> bytes:
        name = self.name.replace("$i", str(number % HOT)).replace("$n", str(number))
        labels = b"".join(b"%c%b" % (len(each), each) for each in name.encode().split(b"."))
        head = struct.pack(">6H", number % 65536, 0, 1, 0, 0, 1)
        return head + labels + struct.pack(">xHHxHH6x", self.record_type, 1, 41, 4096)

    def _socket(self, target: Registry) -> socket.socket:
        client = socket.socket(type=socket.SOCK_DGRAM)
        client.settimeout(5)
        client.connect(("127.0.0.1", target.dns_port))
        return client

    @contextmanager
    def connect(self, target: Registry) -> Iterator[Callable[[int], bytes]]:
        def send(number: int) -> bytes:
            client.send(self._packet(number))
            return client.recv(4096)

        with self._socket(target) as client:
            yield send

    def is_valid(self, _target: Registry, response: bytes) -> bool:
        code, answers = response[3] & 15, int.from_bytes(response[6:8])
        return (code, answers) == (0 if self.answers else _NXDOMAIN, self.answers)

    def rate(self, target: Registry, seconds: int) -> Run:
        def load() -> int:
            first, sent, end = next(NUMBERS), 0, time.perf_counter() + seconds
            while sent < CLIENTS or time.perf_counter() < end:
                if sent >= CLIENTS:
                    validate(self, target, client.recv(4096))
                client.send(self._packet(first + sent))
                sent += 1
            for _ in range(CLIENTS):
                validate(self, target, client.recv(4096))
            return sent

        with self._socket(target) as client:
            return counted(target, load)


# ---- Eureka --------------------------------------------------------------------------------------


def _fetch(path: str, instances: int | Callable[[int], int]) -> Http:
    return Http(f"/eureka/{path}", b'"instanceId"', instances)


def _record(service: int) -> object:
    record = record_of(f"SERVICE-{service}", f"10.0.{service}.10", "UP", 1)
    record.update(instanceId=f"i-{service}-9", leaseInfo={"durationInSecs": _TTL_S})
    record["metadata"]["change"] = "$n"
    return {"instance": record}


def _settled(row: Row) -> Row:
    """Returns a row that first waits until earlier changes have left the delta."""

    def run_settled(target: Registry, seconds: int) -> Run:
        deadline = time.monotonic() + TIMEOUT_S
        with _EMPTY_DELTA.connect(target) as send:
            while not _EMPTY_DELTA.is_valid(target, send(0)):
                if time.monotonic() > deadline:
                    raise InvalidRunError(f"the delta is not empty after {TIMEOUT_S} s")
                time.sleep(0.5)
        return row.run(target, seconds)

    return Row(run_settled, row.unit)


_FULL, _EMPTY_DELTA = _fetch("apps/", lambda size: size), _fetch("apps/delta", 0)
_APPLICATION = _fetch("apps/SERVICE-$i", 10)
EUREKA_ROWS = {
    "eureka-full-changed": after_change(_FULL),
    "eureka-full": _settled(Row(_FULL.rate)),
    "eureka-delta": _settled(Row(_EMPTY_DELTA.rate)),
    "eureka-app": Row(_APPLICATION.rate),
    "eureka-delta-changed": _settled(after_change(_fetch("apps/delta", 1))),
    "eureka-app-changed": after_change(_APPLICATION),
    "eureka-vip": after_change(_fetch("vips/service-$i", 10)),
    "eureka-heartbeat": Row(Http("/eureka/apps/SERVICE-$i/i-$i-1?status=UP", method="PUT").rate),
    "eureka-register": Row(Http("/eureka/apps/SERVICE-$i", method="POST", body=_record).rate),
}


def _page(path: str, marker: bytes, count: int = 1) -> Row:
    return after_change(Http(f"/api/v1/{path}", marker, count))


NATIVE_ROWS = {
    "dns-a": Row(_Query("service-$i.default.svc.kv.local", _A, 10).rate),
    "dns-srv-changed": after_change(_Query("service-$i.service.consul", _SRV, 10)),
    "dns-ptr-changed": after_change(_Query("1.$i.0.10.in-addr.arpa", _PTR, 1)),
    # A resolver's search list produces such names.
    "dns-unknown": Row(_Query("host-$n.svc.kv.local", _A, 0).rate),
    "registry-lookup": Row(_LOOKUP.rate),
    "registry-lookup-changed": after_change(_LOOKUP),
    "registry-services": after_change(_SERVICES),
    "registry-services-prefix": after_change(_BY_PREFIX),
    "registry-explain": after_change(_EXPLAIN),
    "registry-watch": after_change(_WATCH),
    "registry-watch-all": after_change(_WATCH_ALL),
    "ui-find": Row(Http("/api/v1/find/service-$i", b'"address"', 10).rate),
    "ui-overview": _page("overview", b'"unhealthy":0,'),
    "ui-services": _page("services?limit=100", b'"health"', 100),
    "ui-search": _page("services?filter=service-0", b'"health"'),
    "ui-service": _page("services/service-$i", b'"why"', 10),
    "ui-history": _page("services/service-99/history", b'"event"', 10),
    "ui-keys": _page("keys?prefix=/kvstore/services/default/&limit=100", b'"count":10,', 100),
    "registry-heartbeat": Row(_HEARTBEAT.rate),
    "registry-register": Row(_REGISTER.rate),
}
ROWS = EUREKA_ROWS | NATIVE_ROWS


def run(session: Session) -> None:
    with session.scratch() as scratch, ExitStack() as stack:
        targets = {
            build: Registry(session, session.members(build, scratch, FLAGS), stack)
            for build in session.builds
        }
        measure(session, ROWS, targets, "instances")
