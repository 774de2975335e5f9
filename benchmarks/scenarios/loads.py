"""Builds the generator job for a row, and validates its result."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from benchmarks import calls
from benchmarks.generator.jobs import Job, Outcome
from benchmarks.scenarios.rows import Row
from benchmarks.scenarios.validation import reasons_void
from benchmarks.sides import Side, generate

__all__ = ("Run", "Timing", "run_load")

CONNECTIONS = 8
HEADER_BYTES = 10
"""The minimum size of the response to a put."""
WATCHERS, WATCH_CONNECTIONS = 1000, 10
WATCH_WINDOW, WATCH_WINDOW_KEYS = 16, 128
"""How far puts may run ahead of their events, with 1,000 watchers per key and with one."""
WATCH_RATE = 1000
"""Puts, and therefore events, per second when watch latency is measured."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The durations of one run, in seconds."""

    seconds: float
    warmup_s: float
    lease_ttl_s: int = 300
    """The lease TTL of the `leases` load, which runs for 1.1 times as long."""


@dataclass(frozen=True, slots=True)
class Run:
    """The result of one run on one server."""

    value: float
    """The compared value: a rate per second, unless the row has another unit."""
    outcome: Outcome | None
    void: list[str]
    extra: dict[str, float] = field(default_factory=dict)
    """The measurements behind `value`, if `outcome` does not contain them."""


def run_load(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Runs a row once on an active cluster. Raises StoreError."""
    job = _puts(side, row, timing) if row.load == "put" else _watch(side, row, timing)
    job = replace(job, seed=seed, pids=side.pids())
    before = side.revision()
    done = generate(job)
    revisions = side.revision() - before
    value = done.count / done.seconds if done.seconds else 0.0
    if row.load == "watch-latency":
        value = done.latency_ms.get("p99", 0.0)
    response_bytes = HEADER_BYTES if row.load == "put" else 0
    return Run(value, done, reasons_void(done, revisions=revisions, response_bytes=response_bytes))


def _puts(side: Side, row: Row, timing: Timing) -> Job:
    """Returns the load that `put-keys` runs on a large and on a small store."""
    side.fill(row.keys, row.value_bytes)
    return Job(
        kind="unary",
        ports=[side.leader.client_port],
        connections=min(CONNECTIONS, row.inflight),
        inflight=row.inflight,
        seconds=timing.seconds,
        warmup_s=timing.warmup_s,
        methods=[calls.put(row.value_bytes).to_json()],
        keys=row.keys,
    )


def _watch(side: Side, row: Row, timing: Timing) -> Job:
    one_key = row.load in {"watch-fanout", "watch-shared"}
    return Job(
        kind="watch",
        ports=[side.leader.client_port],
        connections=WATCH_CONNECTIONS,
        inflight=WATCH_WINDOW,
        seconds=timing.seconds,
        warmup_s=timing.warmup_s,
        methods=[calls.watch().to_json(), calls.numbered_put(row.value_bytes).to_json()],
        keys=1 if one_key else WATCHERS,
        options={
            "watchers": WATCHERS,
            "shared": row.load == "watch-shared",
            "window": WATCH_WINDOW if one_key else WATCH_WINDOW_KEYS,
            "rate": WATCH_RATE if row.load == "watch-latency" else 0,
            "put_port": side.leader.client_port,
        },
    )
