"""The requests of Consul's common clients, compared with Consul."""

from __future__ import annotations

import base64
import contextlib
import http.client
import itertools
import json
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.comparison.processes import InvalidRunError, cpu_s
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.session import Session
from benchmarks.discovery import contenders
from benchmarks.discovery.catalog import INSTANCES, Catalog, call
from benchmarks.discovery.contenders import CONSUL, Contender
from benchmarks.discovery.tools import Summary, wrk
from benchmarks.sides import Leader, version_of
from tests.support.command import kvstore


class Row(NamedTuple):
    """A request. See `discovery/template.lua` for `$i` and `$n`; `$s` is a session."""

    name: str
    path: str
    body: object = None
    method: str = ""
    after_change: bool = False
    """Whether to time single requests, each after a change to a node, an instance and a key."""
    all_servers: bool = False
    """Whether to spread the connections over the servers."""


_NODE = {"Node": "node-$i", "Address": "172.16.0.1", "SkipNodeUpdate": True}
_INSTANCE = {**_NODE, "Service": {"Service": "new-$i", "ID": "n$n"}}
_TXN = [{"KV": {"Verb": "set", "Key": f"txn/$n/{each}", "Value": "dg=="}} for each in range(3)]
_READS = [{"KV": {"Verb": "get", "Key": f"config/$i/{each}"}} for each in range(3)]
ROWS = (
    Row("kv-get", "kv/config/$i/0"),
    Row("kv-get-uncached", "kv/config/$i/0?n=$n"),
    Row("kv-get-raw", "kv/config/$i/0?raw"),
    Row("kv-recurse", "kv/config/$i/?recurse"),
    Row("kv-recurse-uncached", "kv/config/$i/?recurse&n=$n"),
    Row("kv-keys-uncached", "kv/config/?keys&separator=/&n=$n"),
    Row("health", "health/service/service-$i?passing"),
    Row("health-consistent", "health/service/service-$i?passing&consistent"),
    Row("health-filter", "health/service/service-$i?filter=Service.Meta.zone!%3Dz$n"),
    Row("health-checks", "health/checks/service-$i"),
    Row("health-node", "health/node/node-$i"),
    Row("catalog-service", "catalog/service/service-$i"),
    Row("catalog-node", "catalog/node/node-$i"),
    Row("query", "query/query-0/execute"),
    Row("agent-self", "agent/self"),
    Row("agent-services", "agent/services"),
    Row("agent-checks", "agent/checks"),
    Row("leader", "status/leader"),
    Row("session-info", "session/info/$s"),
    Row("state-critical", "health/state/critical", after_change=True),
    Row("state-any", "health/state/any", after_change=True),
    Row("catalog-nodes", "catalog/nodes", after_change=True),
    Row("catalog-services", "catalog/services", after_change=True),
    Row("kv-recurse-all", "kv/config/?recurse", after_change=True),
    Row("session-renew", "session/renew/$s", method="PUT"),
    Row("check-pass", "agent/check/pass/service:local-0", method="PUT"),
    Row("kv-put", "kv/data/$i", "$n"),
    Row("kv-cas", "kv/cas/$n?cas=0", "v"),
    Row("kv-acquire", "kv/lock/$n?acquire=$s", "v"),
    Row("txn", "txn", _TXN),
    Row("txn-get", "txn", _READS),
    Row("session-create", "session/create", {"TTL": "24h"}),
    Row("register", "catalog/register", _INSTANCE),
    Row("register-all-servers", "catalog/register", _INSTANCE, all_servers=True),
    Row("agent-register", "agent/service/register", {"Name": "own-$i", "Meta": {"n": "$n"}}),
)
_RESOURCES = ("agent", "key", "node", "query", "service", "session")
_RULES = "".join(f'{each}_prefix "" {{ policy = "write" }}\n' for each in _RESOURCES)
_NUMBERS = itertools.count(10**7, 10**7)


@dataclass
class Target:
    """A loaded cluster, and the server that gets the requests."""

    servers: Contender
    catalog: Catalog
    follower: bool
    port: int = 0
    session: str = ""

    @property
    def pids(self) -> Sequence[int]:
        return self.servers.pids

    def load(self) -> None:
        port = self.servers.find_leader().port
        put = partial(call, port, "PUT", token=self.catalog.token)
        self.catalog.load(port)
        value = base64.b64encode(bytes(100)).decode()
        for group in range(self.catalog.nodes):
            keys = (f"config/{group}/{each}" for each in range(10))
            put("/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys])

    def choose_server(self) -> None:
        """Adds the agent's services and a few other records. Call it after `load`, which can cause
        an election."""
        leader = self.servers.find_leader()
        self.port = self.servers.http_port if self.follower else leader.port
        put = partial(call, self.port, "PUT", token=self.catalog.token)
        for each in range(5):
            put("/v1/agent/service/register", {"Name": f"local-{each}", "Check": {"TTL": "24h"}})
            failing = {"Name": "failing", "Status": "critical"}
            put(
                "/v1/catalog/register",
                {"Node": f"failing-{each}", "Address": "172.31.0.1", "Check": failing},
            )
            query = {"Name": f"query-{each}", "Service": {"Service": f"service-{each}"}}
            call(self.port, "POST", "/v1/query", query, self.catalog.token)
        self.session = put("/v1/session/create", {"TTL": "24h"})[0]["ID"]

    def find_leader(self) -> Leader:
        """Raises InvalidRunError if an election has changed the server's role. Another server
        cannot take its place, because the agent's services are local."""
        leader = self.servers.leader()
        if (leader.port == self.port) == self.follower:
            raise InvalidRunError(
                f"an election changed the role of the server on port {self.port}; use an idle host"
            )
        return leader

    def rate(self, row: Row, seconds: int) -> Run:
        body = "" if row.body is None else json.dumps(row.body)
        path = "/v1/" + row.path.replace("$s", self.session)
        request = row.method or ("PUT" if body else "GET"), path, body, self.catalog.token
        ports = [*self.servers.ports] if row.all_servers else [self.port]

        def send(port: int) -> Summary:
            arguments = *request, self.catalog.nodes, next(_NUMBERS)
            return wrk(port, "template.lua", arguments, round(32 / len(ports)), seconds)

        before = cpu_s(self.pids)
        with ThreadPoolExecutor() as pool:
            found = list(pool.map(send, ports))
        cpu_us = (cpu_s(self.pids) - before) * 1e6 / sum(each.count for each in found)
        rate, p99_ms = sum(each.rate for each in found), max(each.p99_ms for each in found)
        return Run(rate, cpu_us, p99_ms, found[0].response_bytes)

    def after_change(self, row: Row, seconds: int) -> Run:
        """Returns the median of at least five requests. `p99_ms` is the longest wait of another
        request during the one before them, which in the first round finds nothing cached."""

        def timed() -> tuple[float, float]:
            body = self.catalog.registration(0, 0)
            body["NodeMeta"] = body["Service"]["Meta"] = {"change": str(next(_NUMBERS))}
            call(self.port, "PUT", "/v1/catalog/register", body, self.catalog.token)
            call(self.port, "PUT", "/v1/kv/config/0/0", next(_NUMBERS), self.catalog.token)
            before = cpu_s(self.pids)
            return self._time_ms(row.path), (cpu_s(self.pids) - before) * 1e6

        with ThreadPoolExecutor() as pool:
            first, longest_ms = pool.submit(timed), 0.0
            while not first.done():
                longest_ms = max(longest_ms, self._time_ms("status/leader"))
                time.sleep(0.002)
            first.result()
        samples: list[tuple[float, float]] = []
        deadline = time.monotonic() + seconds / 2
        while len(samples) < 5 or time.monotonic() < deadline:
            samples.append(timed())
        times, cpu = zip(*samples, strict=True)
        return Run(median(times), median(cpu), longest_ms)

    def _time_ms(self, path: str) -> float:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, 60)) as client:
            client.connect()
            started = time.perf_counter()
            client.request("GET", f"/v1/{path}", headers={"X-Consul-Token": self.catalog.token})
            response = client.getresponse()
            if not response.read() or response.status != 200:
                raise InvalidRunError(f"GET {path} returned {response.status}")
            return (time.perf_counter() - started) * 1000


@contextlib.contextmanager
def _started(
    session: Session, name: str, scratch: Path, acl: bool
) -> Iterator[tuple[Contender, str]]:
    """Runs three servers, and yields them with a management token or ""."""
    token = str(uuid.uuid4()) if acl else ""
    if name == "consul":
        with contenders.consul(scratch, 0, token) as running:
            yield running[0], token
        return
    cluster = session.members(name, scratch)
    with contenders.kvstore(name, cluster, 0) as running:
        if acl:
            command = partial(kvstore, f"--endpoints={cluster.endpoints}")
            command("user", "add", f"root:{token}")
            command("auth", "enable")
            token = command(f"--user=root:{token}", "user", "token", "create", "root").strip()
        yield running[0], token


def _measure(session: Session, instances: int, acl: bool) -> None:
    with session.scratch() as scratch, contextlib.ExitStack() as stack:
        targets = {}
        for name in (*session.builds, *([] if session.alone else ["consul"])):
            servers, token = stack.enter_context(_started(session, name, scratch, acl))
            if acl:
                port = servers.find_leader().port
                call(port, "PUT", "/v1/acl/policy", {"Name": "p", "Rules": _RULES}, token)
                created, _ = call(
                    port, "PUT", "/v1/acl/token", {"Policies": [{"Name": "p"}]}, token
                )
                token = created["SecretID"]
            catalog = Catalog(instances // INSTANCES, max(1, instances // 20), token)
            targets[name] = Target(servers, catalog, session.options.follower)
        with ThreadPoolExecutor() as pool:
            list(pool.map(Target.load, targets.values()))
        for each in targets.values():
            each.choose_server()
        title = f"{instances:,} instances{', ACL token' if acl else ''}"
        for row in (each for each in ROWS if each.name in session.rows):
            run_once = Target.after_change if row.after_change else Target.rate
            runs = {n: partial(run_once, each, row, session.seconds) for n, each in targets.items()}
            result = Result(row.name, title, *(("", "ms") if row.after_change else ("wrk", "/s")))
            session.measure(result, runs, targets)


def run(session: Session) -> None:
    if not session.alone:
        session.document.versions["consul"] = ".".join(map(str, version_of(CONSUL.banner())))
    for instances, acl in itertools.product(session.options.sizes, session.options.auth):
        _measure(session, instances, acl == "on")
