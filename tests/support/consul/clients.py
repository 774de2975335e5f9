"""Clients that use one Consul address continuously, and record what they see and when."""

from __future__ import annotations

import json
import math
import threading
import time
import urllib.error
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.client import HTTPException
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import dns.exception
import dns.message
import dns.query

from tests.support.third_party import cached_go_build, started
from tests.support.time_limits import within_s

UNREACHABLE, EMPTY = "unreachable", "empty"
KEY, SERVICE = "config/limit", "release"
"""What the watchers watch. The key's value and the service's `version` are increasing numbers."""


class Response(NamedTuple):
    """`problem` is empty for status 200."""

    problem: str
    body: Any = None
    index: str = ""


class Request(NamedTuple):
    name: str
    started: float
    ended: float
    problem: str


def send(address: str, token: str, path: str, body: Any = None, method: str = "PUT") -> Response:
    """Sends a GET to `/v1/path`, or `method` if there is a body."""
    data, method = (None, "GET") if body is None else (json.dumps(body).encode(), method)
    headers = {"X-Consul-Token": token}
    request = urllib.request.Request(f"http://{address}/v1/{path}", data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=400) as response:
            index = response.headers.get("X-Consul-Index", "")
            return Response("", json.loads(response.read() or "null"), index)
    except urllib.error.HTTPError as error:
        with error:
            return Response(f"{error.code} {error.read().decode()}")
    except OSError, HTTPException:
        return Response(UNREACHABLE)


class Clients:
    """Lookups over HTTP and DNS, a prepared query, blocking queries, and Prometheus's discovery."""

    def __init__(self, address: str, dns_port: int, token: str, services: tuple[str, ...]) -> None:
        self.send = partial(send, address, token)
        self.requests: list[Request] = []
        self.seen: dict[str, list[tuple[float, int]]] = defaultdict(list)
        """By watcher, the times and the numbers that it had then."""
        self._address, self._dns_port, self._token = address, dns_port, token
        self._indexes: dict[str, str] = defaultdict(lambda: "0")
        self._stopped = threading.Event()
        self._work: dict[str, Callable[[], str]] = {
            **{x: partial(self._look_up, f"health/service/{x}?passing") for x in services},
            "query": partial(self._look_up, "query/nearest-web/execute"),
            "DNS": partial(self._resolve, "web.service.consul"),
            "DNS query": partial(self._resolve, "nearest-web.query.consul"),
            "key watcher": partial(self._watch, "key", f"kv/{KEY}?raw&", int),
            "service watcher": partial(
                self._watch,
                "service",
                f"health/service/{SERVICE}?",
                lambda rows: int(rows[0]["Service"]["Meta"]["version"]),
            ),
            "Prometheus": self._read_prometheus,
        }

    def record(self, name: str, request: Callable[[], str]) -> str:
        """Runs a request, and returns its problem."""
        begun = time.monotonic()
        problem = request()
        self.requests.append(Request(name, begun, time.monotonic(), problem))
        return problem

    def problems(self) -> dict[str, str]:
        """Returns the clients whose latest request has not succeeded."""
        latest = dict.fromkeys(self._work, "no response")
        latest |= {each.name: each.problem for each in list(self.requests)}
        return {name: problem for name, problem in latest.items() if problem}

    def delay_s(self, watcher: str, number: int, since: float) -> float:
        """Returns how long after `since` a watcher had this number or a later one."""
        return next((at for at, n in self.seen[watcher] if n >= number), math.inf) - since

    def _look_up(self, path: str) -> str:
        problem, body, _ = self.send(path)
        return problem or ("" if (body["Nodes"] if isinstance(body, dict) else body) else EMPTY)

    def _resolve(self, name: str) -> str:
        # Over TCP, a closed port is an error instead of a timeout.
        query = dns.message.make_query(name, "A")
        try:
            response = dns.query.tcp(query, "127.0.0.1", within_s(5), self._dns_port)
        except OSError, EOFError, dns.exception.Timeout:
            return UNREACHABLE
        return "" if response.answer else EMPTY

    def _watch(self, name: str, path: str, number_of: Callable[[Any], int]) -> str:
        """Like Consul's own clients, this keeps its index after an error."""
        problem, body, index = self.send(f"{path}index={self._indexes[name]}&wait=5m")
        if problem or not body:
            return problem or EMPTY
        self._indexes[name] = index
        self.seen[name].append((time.monotonic(), number_of(body)))
        return ""

    def _read_prometheus(self) -> str:
        """Reads the lists of targets that have been printed since the last call."""
        lines = [x for x in self._targets.read_text().split("\n")[:-1] if x.startswith("[")]
        lists, self._lists_read = [*map(json.loads, lines[self._lists_read :])], len(lines)
        for labels in chain.from_iterable(lists):
            version = int(labels["__meta_consul_service_metadata_version"])
            self.seen["Prometheus"].append((time.monotonic(), version))
        return "" if lines and all(lists) else EMPTY

    def _repeat(self, name: str) -> None:
        while not self._stopped.wait(0.25):
            self.record(name, self._work[name])

    @contextmanager
    def running(self, log: Path) -> Iterator[None]:
        """The server must stop before the block ends, which ends the blocking queries."""
        source = {"server": self._address, "token": self._token, "services": [SERVICE]}
        job = json.dumps({"consul_sd_configs": [{**source, "refresh_interval": "1s"}]})
        self._targets, self._lists_read = log, 0
        command = [cached_go_build("prometheus"), job]  # Debian's build lacks Consul discovery
        with started(command, log), ThreadPoolExecutor(len(self._work)) as pool:
            results = pool.map(self._repeat, self._work)
            try:
                yield
            finally:
                self._stopped.set()
            list(results)
