"""Rolling restarts under steady SDK load: no request fails and watchers are notified promptly.

KVSTORE_RESTARTS sets the number of restarts (by default 6, and 100 in the long test).
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from kvstore.client import Client
from kvstore.client.registry import Change, Instance, LeastRequests, Resolver
from tests.process.client.client_cluster import Cluster, cluster_fixture
from tests.support.builds import ROOT, environment
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.process, pytest.mark.nightly]
cluster = cluster_fixture(3)

INSTANCES = 3
CALLERS = 4
PAUSE_S = 0.02
WATCHERS = 20
NOTIFY_P99_S = 0.1
"""Time from SIGTERM until the last watcher is notified, on an idle host."""
TTL_S = 5
"""Time after its last heartbeat at which an instance is considered unresponsive."""


class Fleet:
    """The processes of one service, each on its own port."""

    def __init__(self, endpoints: list[str], service: str) -> None:
        self._endpoints = ",".join(endpoints)
        self._service = service
        self._ports = free_ports(INSTANCES)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._generation = 0

    def start(self, slot: int) -> str:
        """Starts an instance with a new ID and returns the ID."""
        self._generation += 1
        id = f"{slot}-{self._generation}"
        module = "tests.process.registry.registered_http"
        argv = [self._endpoints, self._service, id, str(self._ports[slot])]
        self._processes[slot] = subprocess.Popen(
            [sys.executable, "-m", module, *argv],
            cwd=ROOT,
            env=environment(),
        )
        return id

    def stop(self, slot: int) -> float:
        """Sends SIGTERM, waits for the exit, and returns the time of the signal."""
        sent = time.monotonic()
        self._processes[slot].send_signal(signal.SIGTERM)
        assert self._processes[slot].wait(15) == 0
        return sent

    def kill(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()


class Load:
    """Threads that send requests continuously and record the failures."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._stopped = threading.Event()
        self.responses: Counter[str] = Counter()
        self.failures: list[BaseException] = []
        self._threads = [threading.Thread(target=self._run) for _ in range(CALLERS)]

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                # Not marked idempotent, so it is retried only if it was certainly not sent.
                self.responses[self._resolver.call(fetch, timeout=10)] += 1
            except Exception as error:
                self.failures.append(error)
            self._stopped.wait(PAUSE_S)

    @contextmanager
    def running(self) -> Iterator[None]:
        for thread in self._threads:
            thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            for thread in self._threads:
                thread.join()


def fetch(instance: Instance) -> str:
    with urllib.request.urlopen(instance.url(), timeout=10) as response:
        body: bytes = response.read()
    return body.decode()


class Watchers:
    """Records when each of many resolvers is notified that an instance left."""

    def __init__(self, client: Client, service: str) -> None:
        self._notified: dict[str, list[float]] = {}
        self._lock = threading.Lock()
        self._resolvers = [client.registry.resolver(service) for _ in range(WATCHERS)]
        for each in self._resolvers:
            each.wait_ready(10).on_change(self._on_change)

    def _on_change(self, change: Change) -> None:
        now = time.monotonic()
        with self._lock:
            for instance in change.left:
                self._notified.setdefault(instance.id, []).append(now)

    def last_notified(self, id: str) -> float:
        until(lambda: len(self._notified.get(id, ())) == WATCHERS)
        return max(self._notified[id])


def roll(cluster: Cluster, service: str, restarts: int) -> float:
    """Restarts instances without a failed request. Returns the p99 notification delay."""
    fleet = Fleet(cluster.endpoints, service)
    try:
        with (
            Client(cluster.endpoints) as client,
            client.registry.resolver(service, balancer=LeastRequests()) as resolver,
        ):
            ids = [fleet.start(slot) for slot in range(INSTANCES)]
            until(lambda: {each.id for each in resolver.instances()} == set(ids), timeout_s=20)
            watchers, load = Watchers(client, service), Load(resolver)
            known_s = []
            with load.running():
                until(lambda: len(load.responses) == INSTANCES)
                for restart in range(restarts):
                    slot = restart % INSTANCES
                    sent = fleet.stop(slot)
                    known_s.append(watchers.last_notified(ids[slot]) - sent)
                    ids[slot] = fleet.start(slot)
                    until(lambda i=ids[slot]: load.responses[i], timeout_s=20)
            known_s.sort()
            p99_s = known_s[math.ceil(len(known_s) * 0.99) - 1]
            print(
                f"\n{restarts} restarts, {load.responses.total()} requests, {len(load.failures)} "
                f"failed; {WATCHERS} watchers notified after "
                f"{known_s[len(known_s) // 2] * 1000:.1f} ms (median), {p99_s * 1000:.1f} ms "
                f"(p99), {known_s[-1] * 1000:.1f} ms (max)"
            )
            assert not load.failures, load.failures[0]
            assert len(load.responses) == INSTANCES + restarts
            return p99_s
    finally:
        fleet.kill()


def test_rolling_restarts(cluster: Cluster) -> None:
    """Watchers are notified by the deregistration, well before the TTL would expire."""
    assert roll(cluster, "payment", int(os.environ.get("KVSTORE_RESTARTS", "6"))) < TTL_S / 2


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_hundred_rolling_restarts(cluster: Cluster) -> None:
    assert roll(cluster, "invoice", int(os.environ.get("KVSTORE_RESTARTS", "100"))) < NOTIFY_P99_S
