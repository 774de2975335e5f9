"""Formats a row's result for the terminal."""

from __future__ import annotations

from statistics import median
from typing import Any

from benchmarks.scenarios.rows import target_of
from benchmarks.scenarios.running import Result
from benchmarks.stats import Interval, median_interval, ratios

__all__ = ("HEAD", "line", "ratio_of", "unit_of")

OURS, THEIRS = "kvstore", "etcd"
HEAD = (
    f"{'load':44} {'kvstore':>12} {'etcd':>12}   ratio (interval)      "
    f"{'p99 ms':>15} {'CPU s/1000':>15}  target"
)


def unit_of(load: str) -> str:
    """Returns the unit of a load's values."""
    units = {
        "watch-latency": "ms p99", "failover": "s",
        "put-keys": "×", "snapshot-p99": "×", "snapshot-own-p99": "×", "leases": "lost",
    }  # fmt: skip
    return units.get(load, "/s")


def ratio_of(result: Result) -> Interval | None:
    """Returns the median kvstore/etcd ratio, or None without valid pairs or if etcd's is 0."""
    if not result.pairs or THEIRS not in result.row.sides or not all(result.values(THEIRS)):
        return None
    return median_interval(ratios(result.values(OURS), result.values(THEIRS)))


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _cells(result: Result, build: str) -> list[str]:
    """Returns the table cells: name, kvstore, etcd, ratio, p99, CPU time and target."""
    unit = unit_of(result.row.load)
    if not result.pairs:
        return [result.row.name, "void", "void", "", "", "", ""]
    ratio = ratio_of(result)

    def middle(side: str, *path: str) -> float | None:
        values: list[float] = []
        for pair in result.pairs:
            value: Any = pair.get(side, {})
            for name in path:
                value = value.get(name) if isinstance(value, dict) else None
            if isinstance(value, int | float):
                values.append(value)
        return median(values) if values else None

    def cpu(side: str) -> float | None:
        sums = [
            run["leader"] + sum(run["followers"])
            for pair in result.pairs
            if (run := pair.get(side, {}).get("cpu_s_per_1000"))
        ]
        return median(sums) if sums else None

    def both(one: float | None, other: float | None) -> str:
        return "" if one is None or other is None else f"{one:.3g} / {other:.3g}"

    ours = result.values(OURS)
    target = target_of(result.row, build)
    verdict = ""
    if target is not None and (target.own or ratio is not None):
        judged = median(ours) if target.own or ratio is None else ratio.median
        sign = "≤" if target.less else "≥"
        verdict = f"{target.verdict(judged)} ({sign} {target.must}, {target.goal})"
        if target.own:
            verdict += " for kvstore alone"
    return [
        result.row.name,
        f"{_number(median(ours))} {unit}",
        f"{_number(median(result.values(THEIRS)))} {unit}" if THEIRS in result.row.sides else "",
        f"{ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f})" if ratio else "",
        both(middle(OURS, "latency_ms", "p99"), middle(THEIRS, "latency_ms", "p99")),
        both(cpu(OURS), cpu(THEIRS)),
        verdict,
    ]


def line(result: Result, build: str = "compiled") -> str:
    """Formats a row for the terminal, followed by the reasons for any invalid runs."""
    name, ours, theirs, ratio, p99, cpu, target = _cells(result, build)
    text = f"{name:44} {ours:>12} {theirs:>12}   {ratio:21} {p99:>15} {cpu:>15}  {target}"
    return "\n".join((text.rstrip(), *(f"    void: {why}" for why in result.void)))
