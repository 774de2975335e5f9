"""Clients that keep writing during a disruption and record each write's outcome."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.client import Client
from kvstore.client.errors import KvError
from tests.support.servers import Cluster
from tests.support.time_limits import QUIET, until

__all__ = ("ELECTION_S", "Writers")

PAUSE_S = 0.04 if os.environ.get(QUIET) else 0.1
ELECTION_S = 5
"""Election timeout of the clusters under test. It is long, so that a write that waited for an
election stands out and heartbeats survive a busy host."""


class Writers:
    """Clients that write one new key after another."""

    def __init__(self, cluster: Cluster, count: int) -> None:
        self.failures: list[str] = []
        self.seconds: dict[str, float] = {}
        """Write latency by key."""
        self._endpoints = cluster.endpoints
        self._count = count
        self._over = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        threads = [threading.Thread(target=self._write, args=(n,)) for n in range(self._count)]
        for thread in threads:
            thread.start()
        try:
            self.wait_for_writes()
            yield
            self.wait_for_writes()
        finally:
            self._over.set()
            for thread in threads:
                thread.join()

    def wait_for_writes(self) -> None:
        """Waits for two more writes per client, on average."""
        goal = len(self.seconds) + 2 * self._count
        until(lambda: len(self.seconds) >= goal or self.failures, "more writes")

    def _write(self, writer: int) -> None:
        with Client(self._endpoints, timeout=10) as client:
            number = 0
            while not self._over.wait(PAUSE_S):
                number += 1
                key = f"w{writer}-{number}"
                began = time.monotonic()
                try:
                    client.put(key, "value")
                except KvError as error:
                    took_s = time.monotonic() - began
                    self.failures.append(f"{key} at {error.endpoint}, {took_s:.2f} s: {error!r}")
                else:
                    self.seconds[key] = time.monotonic() - began

    def verify(self, cluster: Cluster) -> None:
        """Asserts that every write succeeded exactly once without waiting for an election.

        Also prints the worst latency, which is about 0.2 s on an idle host.
        """
        with Client(cluster.endpoints) as client:
            versions = {kv.key.decode(): kv.version for kv in client.get_prefix("w").kvs}
        worst_s = max(self.seconds.values())
        print(f"\n{len(self.seconds)} writes, {len(self.failures)} failed, worst {worst_s:.2f} s")
        assert not self.failures, "\n".join(self.failures)
        assert versions == dict.fromkeys(self.seconds, 1)
        assert worst_s < ELECTION_S, "a write waited for an election"
