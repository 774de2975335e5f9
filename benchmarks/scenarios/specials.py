"""The measurements that have their own procedure, such as failover and lost leases."""

from __future__ import annotations

import select
import time

from benchmarks import calls
from benchmarks.generator.connection import Connection, ConnectionLostError
from benchmarks.generator.jobs import Job
from benchmarks.generator.requests import framed, request
from benchmarks.scenarios.loads import Run, Timing
from benchmarks.scenarios.rows import Row
from benchmarks.scenarios.self_comparison import own_snapshot_p99, put_keys, snapshot_p99
from benchmarks.scenarios.validation import reasons_void
from benchmarks.sides import Side, StoreError, generate

__all__ = ("run_special",)

PROBE_S = 0.01
"""The interval between probe puts to a member while waiting for it to accept writes."""
AWAIT_S = 30.0
LEASE_CONNECTIONS = 10


def run_special(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Runs a measurement once on an active cluster. Raises StoreError."""
    match row.load:
        case "failover":
            return Run(_failover(side), None, [])
        case "put-keys":
            return put_keys(side, row, timing, seed)
        case "snapshot-p99":
            return snapshot_p99(side, row, timing, seed)
        case "snapshot-own-p99":
            return own_snapshot_p99(side, row, timing, seed)
        case "leases":
            return _leases(side, row, timing)
    raise ValueError(f"unknown measurement: {row.load}")


def _failover(side: Side) -> float:
    """Returns the seconds from killing the leader to the first acknowledged put.

    New puts are sent continuously to every survivor, because a put sent during the election may
    take much longer to fail than the election takes.
    """
    put = calls.put(100)
    probe = request(put.path, framed(put.message(0)), 1)
    victim, survivors = side.leader, side.followers()
    side.disconnect()
    probes = [Connection(server.client_port) for server in survivors]
    try:
        for each in probes:
            each.receive()
        victim.kill()
        killed = time.perf_counter()
        while not any(each.latencies for each in probes):
            if time.perf_counter() - killed > AWAIT_S:
                raise StoreError(f"no put succeeded within {AWAIT_S:.0f} s of killing the leader")
            for each in probes:
                each.submit(1, lambda: probe)
            deadline = time.perf_counter() + PROBE_S
            while not any(each.latencies for each in probes):
                left = deadline - time.perf_counter()
                if left <= 0:
                    break
                for each in select.select(probes, [], [], left)[0]:
                    each.receive()
        took = time.perf_counter() - killed
    except ConnectionLostError as error:
        raise StoreError(
            f"a surviving member closed its connection during failover: {error}"
        ) from error
    finally:
        for each in probes:
            each.close()
    victim.start()
    side.settle()
    return took


def _leases(side: Side, row: Row, timing: Timing) -> Run:
    """Counts how many of `row.keys` leases are lost while each is renewed three times per TTL."""
    job = Job(
        kind="leases",
        ports=[side.leader.client_port],
        connections=LEASE_CONNECTIONS,
        inflight=row.inflight,
        seconds=timing.lease_ttl_s * 1.1,
        warmup_s=0,
        pids=side.pids(),
        keys=row.keys,
        options={"ttl_s": timing.lease_ttl_s},
    )
    before = side.revision()
    done = generate(job)
    void = reasons_void(done, revisions=side.revision() - before, response_bytes=0)
    return Run(done.extra["lost"], done, void)
