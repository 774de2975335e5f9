"""Combines results into one line per row, worst first."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.comparison.results import Result

PEERS = {"consul": "Consul", "etcd": "etcd", "zookeeper": "ZooKeeper"}
_MISSING = "–"


class _Column(NamedTuple):
    size: int
    auth: bool

    @classmethod
    def of(cls, result: Result) -> _Column:
        """Parses a title such as "5,000 keys" or "5,000 instances, ACL token"."""
        return cls(int(result.title.split()[0].replace(",", "")), ", " in result.title)


def figure(result: Result, contender: str) -> str:
    value = result.median(contender)
    if value is None:
        return _MISSING
    return f"{value:,.0f}/s" if result.unit == "/s" else f"{value:,.1f} ms"


def _growth(results: Mapping[_Column, Result], build: str) -> list[float]:
    """Returns the speed at each larger size relative to the smallest, per byte of response."""
    speeds = {
        column: (value if each.unit == "/s" else 1 / value)
        * (each.median(build, "response_bytes") or 1)
        for column, each in results.items()
        if (value := each.median(build))
    }
    return [
        speed / speeds[smallest]
        for column, speed in speeds.items()
        if (smallest := min(each for each in speeds if each.auth == column.auth)) != column
    ]


def _line(
    name: str, results: Mapping[_Column, Result], columns: Sequence[_Column], build: str
) -> tuple[tuple[bool, float], list[str]]:
    """Returns a row's sort key and its cells."""
    peer = next((p for p in PEERS for each in results.values() if each.median(p)), "")
    if peer:
        ratios = {at: median(r) for at, each in results.items() if (r := each.ratios(build, peer))}
        cells = {column: f"{ratio:.2f}x" for column, ratio in ratios.items()}
        worst = min(ratios.values(), default=0.0)
        baseline = f"{PEERS[peer]}, {figure(results[min(results)], peer)}"
    else:
        cells = {column: figure(each, build) for column, each in results.items()}
        worst = min(_growth(results, build), default=0.0)
        baseline = "Smallest size"
    waits = [each.median(build, "p99_ms") or 0 for each in results.values() if each.unit == "ms"]
    return (not peer, worst), [
        name,
        baseline,
        f"{worst:.2f}x" if worst else _MISSING,
        *(cells.get(column, _MISSING) for column in columns),
        f"{max(waits):,.0f} ms" if waits else "",
    ]


def _has(result: Result, build: str) -> bool:
    """Returns whether the build took part, even if none of its runs was valid."""
    failed = any(reason.startswith(f"{build}:") for reason in result.invalid)
    return failed or result.median(build) is not None


def lines(measured: Sequence[Result], build: str) -> list[list[str]]:
    """Returns the head, the rows with a peer, and the others."""
    rows: dict[str, dict[_Column, Result]] = {}
    for result in measured:
        if _has(result, build):
            rows.setdefault(result.name, {})[_Column.of(result)] = result
    columns = sorted({column for results in rows.values() for column in results})
    titles = [f"{size:,}{', auth' if auth else ''}" for size, auth in columns]
    ranked = sorted(_line(name, results, columns, build) for name, results in rows.items())
    head = ["Row", "Compared with", "Worst", *titles, "Longest wait"]
    return [head, *(cells for _, cells in ranked)]
