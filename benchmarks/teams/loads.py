"""The flood of one team, and the occasional requests of its neighbor."""

from __future__ import annotations

import time
from array import array
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from typing import Final, NamedTuple

from benchmarks import calls
from benchmarks.generator.caller import Caller
from benchmarks.generator.jobs import Job, Outcome, latency_ms
from benchmarks.generator.transport import ConnectionSettings
from benchmarks.sides import StoreError, generate
from benchmarks.teams.cluster import FLOODER, NEIGHBOR, VALUE_BYTES, SharedCluster, prefix_of

_PAUSE_S: Final = 0.005
"""The neighbor's pause between a response and its next put."""
_WARMUP_S: Final = 2.0
_FLOOD_KEYS: Final = 10_000


class Result(NamedTuple):
    """The neighbor's put latency, and the flood's puts per second."""

    p50_ms: float
    p99_ms: float
    flood_rate: float


def flood(shared: SharedCluster, seconds: float) -> Outcome:
    """Keeps 256 puts in flight, on nine connections that are spread over the members."""
    job = Job(
        kind="unary",
        ports=shared.ports,
        connections=9,
        inflight=256,
        seconds=seconds,
        warmup_s=_WARMUP_S,
        pids=shared.side.pids(),
        methods=[calls.put(VALUE_BYTES, prefix_of(FLOODER)).to_json()],
        keys=_FLOOD_KEYS,
        token=shared.log_in(FLOODER),
    )
    done = generate(job)
    if done.failures:
        raise StoreError(f"the flood of {shared.side.kind.name} failed: {done.failures}")
    return done


def cpu_us_per_put(shared: SharedCluster, seconds: float) -> float:
    """Returns the CPU time of all members per put of a flood."""
    done = flood(shared, seconds)
    return sum(done.server_cpu_s) / done.count * 1e6


def when_quiet(shared: SharedCluster, seconds: float) -> Result:
    """Measures the neighbor alone."""
    latency = _neighbor_latency(shared, seconds)
    return Result(latency["p50"], latency["p99"], 0.0)


def during_flood(shared: SharedCluster, seconds: float) -> Result:
    """Measures the neighbor once the flood has started."""
    with ThreadPoolExecutor(1) as pool:
        flooding = pool.submit(flood, shared, seconds + _WARMUP_S)
        latency = _neighbor_latency(shared, seconds)
        done = flooding.result()
    return Result(latency["p50"], latency["p99"], done.count / done.seconds)


def _neighbor_latency(shared: SharedCluster, seconds: float) -> dict[str, float]:
    """Sends one put at a time to each member in turn. Raises CallError if one fails."""
    put = calls.put(VALUE_BYTES, prefix_of(NEIGHBOR))
    settings = ConnectionSettings(token=shared.log_in(NEIGHBOR))
    latencies = array("d")
    with ExitStack() as stack:
        callers = cycle([stack.enter_context(Caller(port, settings)) for port in shared.ports])
        measured_from = time.perf_counter() + _WARMUP_S
        while (start := time.perf_counter()) < measured_from + seconds:
            next(callers)(put.path, put.message(0))
            if start >= measured_from:
                latencies.append(time.perf_counter() - start)
            time.sleep(_PAUSE_S)
    return latency_ms(latencies)
