"""Builds the generator job for a row, and validates its result."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from benchmarks import calls
from benchmarks.generator.jobs import Job, Outcome
from benchmarks.generator.requests import Method
from benchmarks.rows import STREAMS, Row
from benchmarks.sides import Side, generate
from benchmarks.validation import reasons_void
from kvstore.pb import rpc_pb2

__all__ = ("Run", "Timing", "run_load")

CONNECTIONS = 8
DELETES_PER_S = 25_000
"""Keys to load per second of a delete run. If they run out, the run stops early."""
LEASE_TTL_S = 3600
KEPT_ALIVE = 64
"""The number of leases and streams, each with one renewal in flight."""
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


def _methods(row: Row) -> list[Method]:
    value = row.value_bytes
    match row.load:
        case "put":
            return [calls.put(value)]
        case "range" | "range-follower":
            return [calls.range_keys()]
        case "serializable":
            return [calls.range_keys(serializable=True)]
        case "range-1000":
            return [calls.range_keys(1000)]
        case "txn":
            return [calls.compare_and_put(value)]
        case "mixed":
            put = calls.put(value)
            return [calls.range_keys().weighted(9), put]
        case "delete":
            return [calls.delete()]
        case "lease-grant":
            return [calls.grant(LEASE_TTL_S)]
    raise ValueError(f"unknown load: {row.load}")


def _response_bytes(row: Row) -> int:
    """Returns the minimum size of a response: the requested values, or a header."""
    if row.load in {"range", "range-follower", "serializable"}:
        return row.value_bytes
    if row.load in STREAMS:
        return 0
    return 1000 * row.value_bytes if row.load == "range-1000" else 10


def run_load(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    """Runs a row once on an active cluster. Raises StoreError."""
    if row.load in STREAMS:
        job = _keepalive(side, timing) if row.load == "keepalive" else _watch(side, row, timing)
    else:
        job = _unary(side, row, timing)
    job = replace(job, seed=seed, pids=side.pids())
    before = side.revision()
    done = generate(job)
    revisions = side.revision() - before
    value = done.count / done.seconds if done.seconds else 0.0
    if row.load == "watch-latency":
        value = done.latency_ms.get("p99", 0.0)
    return Run(
        value, done, reasons_void(done, revisions=revisions, response_bytes=_response_bytes(row))
    )


def _unary(side: Side, row: Row, timing: Timing) -> Job:
    keys, step = row.keys, 0
    if row.load == "delete":
        keys, step = int((timing.seconds + timing.warmup_s) * DELETES_PER_S), 1
    if row.load != "lease-grant":
        side.fill(keys, row.value_bytes)
    if row.load == "delete":
        side.loaded = (0, 0)
    elif row.load == "range-1000":
        keys = max(1, keys - 999)
    server = side.followers()[0] if row.load == "range-follower" else side.leader
    settings = side.connection_settings()
    return Job(
        kind="unary",
        ports=[server.client_port],
        connections=min(CONNECTIONS, row.inflight),
        inflight=row.inflight,
        seconds=timing.seconds,
        warmup_s=timing.warmup_s,
        methods=[method.to_json() for method in _methods(row)],
        keys=keys,
        step=step,
        authority=settings.authority,
        token=settings.token,
    )


def _keepalive(side: Side, timing: Timing) -> Job:
    grant = rpc_pb2.LeaseGrantRequest(TTL=LEASE_TTL_S).SerializeToString()
    leases = [
        rpc_pb2.LeaseGrantResponse.FromString(
            side.call(side.leader, "/etcdserverpb.Lease/LeaseGrant", grant)
        ).ID
        for _ in range(KEPT_ALIVE)
    ]
    return Job(
        kind="keepalive",
        ports=[side.leader.client_port],
        connections=CONNECTIONS,
        inflight=KEPT_ALIVE,
        seconds=timing.seconds,
        warmup_s=timing.warmup_s,
        options={"leases": leases},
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
