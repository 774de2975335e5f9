"""Runs the rows as alternating pairs of kvstore and etcd runs, and reports invalid pairs."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from benchmarks.scenarios.loads import Run, Timing, run_load
from benchmarks.scenarios.rows import ONCE, SPECIALS, Row
from benchmarks.scenarios.specials import run_special
from benchmarks.sides import Kind, Side

__all__ = ("Plan", "Result", "measure", "summary")


@dataclass(frozen=True, slots=True)
class Plan:
    """The settings for running the rows."""

    kinds: tuple[Kind, Kind]
    """The servers to compare, with kvstore first."""
    pairs: int
    timing: Timing
    directory: Path
    """The parent directory of both servers' data, so that they use the same disk."""
    fresh: bool = False


@dataclass
class Result:
    """The measurements of one row."""

    row: Row
    pairs: list[dict[str, dict[str, Any]]] = field(default_factory=list)
    """The valid pairs of runs, each keyed by server."""
    void: list[str] = field(default_factory=list)
    """The server and reason of each invalid run."""

    def values(self, side: str) -> list[float]:
        return [pair[side]["value"] for pair in self.pairs]

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def measure(rows: list[Row], plan: Plan, on_result: Callable[[Result], None]) -> list[Result]:
    """Measures all rows, calling `on_result` with each result. Raises StoreError."""
    results = []
    for scenario, group in groupby(rows, key=lambda row: row.scenario):
        with _both(plan, scenario[0]) as sides:
            for row in group:
                result = _pairs(row, sides, plan)
                results.append(result)
                on_result(result)
    return results


@contextlib.contextmanager
def _both(plan: Plan, nodes: int) -> Iterator[list[Side]]:
    with (
        tempfile.TemporaryDirectory(dir=plan.directory, prefix="bench-") as scratch,
        contextlib.ExitStack() as stack,
    ):
        yield [
            stack.enter_context(Side.running(kind, Path(scratch), nodes, fresh=plan.fresh))
            for kind in plan.kinds
        ]


def _pairs(row: Row, sides: list[Side], plan: Plan) -> Result:
    result = Result(row)
    pairs = 1 if row.load in ONCE else plan.pairs
    for attempt in range(pairs + 2):
        if len(result.pairs) == pairs:
            break
        runs = {}
        for side in sides:
            if side.kind.name not in row.sides:
                continue
            with side.active():
                runs[side.kind.name] = _one(side, row, plan.timing, seed=attempt + 1)
        reasons = [f"{name}: {reason}" for name, run in runs.items() for reason in run.void]
        if reasons:
            result.void += reasons
        else:
            result.pairs.append({name: summary(run) for name, run in runs.items()})
    return result


def _one(side: Side, row: Row, timing: Timing, seed: int) -> Run:
    if row.load in SPECIALS:
        return run_special(side, row, timing, seed)
    return run_load(side, row, timing, seed)


def summary(run: Run) -> dict[str, Any]:
    """Returns the data to store for a run: its value, latencies, and CPU seconds per 1,000
    calls."""
    done = run.outcome
    if done is None:
        return {"value": run.value, **run.extra}
    per_thousand = [round(1000 * used / done.count, 4) for used in done.server_cpu_s]
    return {
        "value": run.value,
        "count": done.count,
        "latency_ms": done.latency_ms,
        "cpu_s_per_1000": {
            "leader": per_thousand[0],
            "followers": per_thousand[1:],
            "generator": round(1000 * done.generator_cpu_s / done.count, 4),
        },
        "generator_share": round(done.generator_cpu_s / done.seconds, 3),
        **done.extra,
        **run.extra,
    }
