"""The rows of the expiry benchmark, and their table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from benchmarks.comparison.tables import table
from benchmarks.expiry.measurement import Result
from benchmarks.expiry.subjects import Instances, Leases, Subject

__all__ = ("ROWS", "Row", "Runs", "expiry_table")


class Row(NamedTuple):
    """One measurement."""

    title: str
    subject: Subject
    number: int
    """How many leases or instances expire."""
    ttl_s: int
    spacing_s: float = 0.0
    """The mean time between deadlines. If 0, they are as close together as possible, and the row
    reports the longest delay instead of the median."""
    baseline: str = ""
    """The row of kvstore with which to compare this one, in place of etcd."""

    def delay_s(self, results: Sequence[Result]) -> float:
        """Returns the row's figure: the median of its runs."""
        return median(
            median(each.delays_s) if self.spacing_s else max(each.delays_s) for each in results
        )


class Runs(NamedTuple):
    """The results of one row. `etcd` is empty if etcd was not measured."""

    kvstore: list[Result]
    etcd: list[Result]


ROWS = {
    "lease": Row("One lease", Leases(), 21, 12, spacing_s=0.35),
    "leases-10k": Row("10,000 leases", Leases(), 10_000, 10),
    "leases-100k": Row("100,000 leases", Leases(), 100_000, 30, baseline="leases-10k"),
    "instance": Row("One instance", Instances(), 21, 12, spacing_s=0.35, baseline="lease"),
    "instances-10k": Row("10,000 instances", Instances(), 10_000, 30, baseline="leases-10k"),
}

_HEAD = ("What expires", "kvstore", "etcd", "Ratio to", "Slowest renewal", "CPU")


def _duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1000:.{int(seconds < 0.1)}f} ms"


def _cells(name: str, measured: Mapping[str, Runs]) -> list[str]:
    row, runs = ROWS[name], measured[name]
    own_s = row.delay_s(runs.kvstore)
    ratios = []
    if runs.etcd:
        ratios.append(f"etcd: {own_s / row.delay_s(runs.etcd):.3f}")
    if row.baseline in measured:
        baseline = ROWS[row.baseline]
        baseline_s = baseline.delay_s(measured[row.baseline].kvstore)
        ratios.append(f"{baseline.title.lower()}: {own_s / baseline_s:.1f}")
    return [
        row.title,
        _duration(own_s),
        _duration(row.delay_s(runs.etcd)) if runs.etcd else "",
        "; ".join(ratios),
        _duration(max(each.slowest_renewal_s for each in runs.kvstore)),
        "" if row.spacing_s else _duration(median(each.cpu_s for each in runs.kvstore)),
    ]


def expiry_table(measured: Mapping[str, Runs]) -> str:
    """Returns a Markdown table of the results, which are keyed like `ROWS`."""
    return table(_HEAD, (_cells(name, measured) for name in measured))
