"""An open-loop unary load at a fixed rate, with latencies grouped by named phases.

Latency is measured from a call's scheduled time, which avoids coordinated omission when the server
stalls. A call belongs to the phase in which its response arrives; calls still open at the end
belong to the last phase.
"""

from __future__ import annotations

import os
import select
import sys
from array import array
from collections.abc import Iterator
from time import perf_counter

from benchmarks.generator.clocks import CpuWatch
from benchmarks.generator.connection import Connection, ConnectionLostError
from benchmarks.generator.jobs import Job, Outcome, latency_ms, outcome
from benchmarks.generator.requests import Method, Request, Space, draw

__all__ = ("END", "FixedRateLoad", "run")

END = "end"
DRAIN_S = 30.0
POLL_S = 0.05
"""The maximum polling interval."""


class FixedRateLoad:
    """Sends calls at a fixed rate on one connection and records latencies by phase."""

    def __init__(self, connection: Connection, requests: Iterator[Request], rate: float) -> None:
        self._connection = connection
        self._take = lambda: next(requests, None)
        self._interval = 1 / rate
        self._due = perf_counter()
        self._phase = ""
        self.phases: dict[str, array[float]] = {}

    def begin(self, phase: str) -> None:
        """Starts a phase. Responses received so far belong to the previous one."""
        self.collect()
        self._phase = phase

    def collect(self) -> None:
        latencies = self._connection.latencies
        self.phases.setdefault(self._phase, array("d")).extend(latencies)
        del latencies[:]

    def send_due(self) -> float:
        """Sends the calls that are due and returns the seconds until the next one."""
        connection = self._connection
        while (left := self._due - perf_counter()) <= 0:
            if not connection.submit(1, self._take):
                # Blocked by flow control. The call is sent later, but timed from its scheduled
                # time.
                return POLL_S
            connection.pending[next(reversed(connection.pending))] = self._due
            self._due += self._interval
        return left

    def pump(self, left: float, more: list[int]) -> bool:
        """Waits up to `left` seconds and processes input. Returns whether `more` is readable."""
        connection = self._connection
        blocked = [connection] if connection.blocked else []
        files: list[Connection | int] = [connection, *more]
        ready, writable, _ = select.select(files, blocked, [], min(left, POLL_S))
        if writable:
            connection.flush()
        if connection in ready:
            connection.receive()
        return any(each in more for each in ready)

    def drain(self) -> None:
        deadline = perf_counter() + DRAIN_S
        while self._connection.pending and (left := deadline - perf_counter()) > 0:
            self.pump(left, [])


def run(job: Job) -> Outcome:
    """Sends `options["rate"]` calls per second. Each line on stdin starts a phase, until `END`.

    For each phase, `extra` contains p99_<phase> in milliseconds and calls_<phase>.
    """
    methods = [Method.from_json(each) for each in job.methods]
    connection = Connection(job.ports[0])
    requests = draw(methods, Space(job.keys, job.seed, job.step))
    print("ready", flush=True)
    steady = FixedRateLoad(connection, requests, job.options["rate"])
    clock = CpuWatch(job.pids)
    lines = b""
    stdin_fd = sys.stdin.fileno()
    try:
        while True:
            if steady.pump(steady.send_due(), [stdin_fd]):
                lines += os.read(stdin_fd, 4096) or f"{END}\n".encode()
            *commands, lines = lines.split(b"\n")
            if END.encode() in commands:
                break
            for name in commands:
                steady.begin(name.decode())
        steady.drain()
    except ConnectionLostError as error:
        connection.failures[f"connection lost: {error}"] += 1
    finally:
        connection.close()
    clock.stop()
    steady.collect()
    total = array("d")
    extra = {}
    for phase, latencies in steady.phases.items():
        total.extend(latencies)
        if phase and latencies:
            extra[f"p99_{phase}"] = latency_ms(latencies)["p99"]
            extra[f"calls_{phase}"] = float(len(latencies))
    return outcome([connection], clock, len(total), total, **extra)
