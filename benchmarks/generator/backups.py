"""Downloads backups back to back, as fast as possible, and discards them."""

from __future__ import annotations

import select
import sys
from array import array
from time import perf_counter

from benchmarks.generator.clocks import CpuWatch
from benchmarks.generator.connection import STREAM_WINDOW, Connection, ConnectionLostError
from benchmarks.generator.jobs import Job, Outcome, outcome
from benchmarks.generator.requests import framed, request

__all__ = ("run",)

PATH = "/etcdserverpb.Maintenance/Snapshot"
LONGEST_S = 300.0
"""The timeout of one backup."""
WIDENED_BYTES = STREAM_WINDOW // 4
"""Bytes between stream window updates. A backup can be larger than the maximum window."""


def run(job: Job) -> Outcome:
    """Waits for a line on stdin, then downloads backups for `job.seconds`, at least one."""
    connection = Connection(job.ports[0])
    ready = request(PATH, framed(b""))
    print("ready", flush=True)
    sys.stdin.readline()
    clock = CpuWatch(job.pids)
    began = perf_counter()
    try:
        while connection.done == 0 or perf_counter() - began < job.seconds:
            connection.submit(1, lambda: ready)
            deadline, given_back = perf_counter() + LONGEST_S, connection.received_bytes
            while connection.pending and perf_counter() < deadline:
                select.select([connection], [], [], 1.0)
                connection.receive()
                if connection.received_bytes - given_back >= WIDENED_BYTES:
                    connection.widen(connection.received_bytes - given_back)
                    given_back = connection.received_bytes
            if connection.pending or connection.failures:
                break
    except ConnectionLostError as error:
        connection.failures[f"connection lost: {error}"] += 1
    finally:
        connection.close()
    clock.stop()
    return outcome([connection], clock, connection.done, array("d", connection.latencies))
