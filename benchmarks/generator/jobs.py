"""The generator's jobs and results, which are exchanged as JSON."""

from __future__ import annotations

import json
from array import array
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Any

from benchmarks.generator.clocks import CpuWatch
from benchmarks.generator.connection import Connection
from benchmarks.generator.transport import ConnectionSettings

__all__ = ("Job", "Outcome", "latency_ms", "outcome")


@dataclass(frozen=True, slots=True)
class Job:
    """One run. `kind` selects the loop, and `options` are specific to that loop."""

    kind: str
    ports: list[int]
    """The server ports, which are assigned to connections round-robin."""
    connections: int
    inflight: int
    seconds: float
    warmup_s: float
    pids: list[int] = field(default_factory=list)
    """The server processes whose CPU time is measured."""
    methods: list[dict[str, Any]] = field(default_factory=list)
    keys: int = 1
    seed: int = 1
    step: int = 0
    options: dict[str, Any] = field(default_factory=dict)
    authority: str = ""
    token: str = ""
    """See `ConnectionSettings`. Only unary loads use `authority` and `token`."""

    def dumps(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def loads(cls, text: str) -> Job:
        return cls(**json.loads(text))

    def connect(self) -> list[Connection]:
        settings = ConnectionSettings(self.authority, self.token)
        return [
            Connection(self.ports[number % len(self.ports)], settings=settings)
            for number in range(self.connections)
        ]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. Counts cover the measured period unless noted otherwise."""

    count: int
    """The number of completed calls, events or renewals."""
    seconds: float
    writes: int
    """The revisions created by all calls, including the warm-up."""
    failures: dict[str, int]
    latency_ms: dict[str, float]
    received_bytes: int
    """The DATA bytes received for all calls, including the warm-up."""
    calls: int
    """The number of calls sent, including the warm-up."""
    generator_cpu_s: float
    server_cpu_s: list[float]
    extra: dict[str, float] = field(default_factory=dict)

    def dumps(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def loads(cls, text: str) -> Outcome:
        return cls(**json.loads(text))


def latency_ms(seconds: array[float]) -> dict[str, float]:
    """Returns latency percentiles in milliseconds, or an empty dict if there are no samples."""
    ordered = sorted(seconds)
    if not ordered:
        return {}
    last = len(ordered) - 1
    return {
        name: round(ordered[min(last, int(share * len(ordered)))] * 1000, 4)
        for name, share in (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p999", 0.999), ("max", 1))
    }


def outcome(
    connections: list[Connection],
    clock: CpuWatch,
    count: int,
    latencies: array[float],
    **extra: float,
) -> Outcome:
    """Aggregates the results of the connections. Calls that are still open count as failures."""
    failures: Counter[str] = Counter()
    for each in connections:
        failures += each.failures
        if each.pending:
            failures["no response"] += len(each.pending)
    return Outcome(
        count=count,
        seconds=clock.seconds,
        writes=sum(each.writes for each in connections),
        failures=dict(failures),
        latency_ms=latency_ms(latencies),
        received_bytes=sum(each.received_bytes for each in connections),
        calls=sum(each.sent for each in connections),
        generator_cpu_s=clock.own_s,
        server_cpu_s=clock.servers_s,
        extra=extra,
    )
