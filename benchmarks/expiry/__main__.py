"""Measures how long after its deadline a watcher on a follower learns of an expiry.

Every run has a new cluster of three members. etcd has no instances, so the rows for instances are
compared with kvstore's leases.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.expiry.measurement import Result, measure
from benchmarks.expiry.subjects import Instances, Leases, Subject
from benchmarks.sides import Kind, Side, StoreError, kinds


class Row(NamedTuple):
    """One measurement."""

    title: str
    subject: Subject
    count: int
    ttl_s: int
    spacing_s: float = 0.0
    """The mean time between deadlines. If 0, they are as close together as possible, and the row
    reports the longest delay instead of the median."""
    baseline: str = ""
    """The row of kvstore with which to compare this one."""


ROWS = {
    "lease": Row("One lease", Leases(), 21, 12, spacing_s=0.35),
    "leases-10k": Row("Last of 10,000 leases", Leases(), 10_000, 10),
    "leases-100k": Row("Last of 100,000 leases", Leases(), 100_000, 30, baseline="leases-10k"),
    "instance": Row("One instance is DOWN", Instances(), 21, 12, spacing_s=0.35, baseline="lease"),
    "instances-10k": Row(
        "Last of 10,000 instances is DOWN", Instances(), 10_000, 10, baseline="leases-10k"
    ),
}


def run(kind: Kind, row: Row) -> Result:
    """Measures a row on a new cluster. Raises StoreError."""
    with (
        tempfile.TemporaryDirectory() as directory,
        Side.running(kind, Path(directory), 3) as side,
        side.active(),
    ):
        try:
            return measure(side, row.subject, row.count, row.ttl_s, row.spacing_s)
        except StoreError as error:
            raise StoreError(f"{kind.name}, {row.title!r}: {error}") from error


def delay_s(row: Row, results: list[Result]) -> float:
    """Returns a row's figure: the median of its runs."""
    return median((median if row.spacing_s else max)(each.delays_s) for each in results)


def _milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:,.{int(seconds < 0.1)}f} ms"


def table_line(row: Row, ours: list[Result], theirs: list[Result], baseline_s: float | None) -> str:
    """Formats a row. `theirs` is empty if etcd was not measured."""
    own_s = delay_s(row, ours)
    cells = [row.title, _milliseconds(own_s), "", "", ""]
    if theirs:
        etcd_s = delay_s(row, theirs)
        cells[2:4] = _milliseconds(etcd_s), f"{own_s / etcd_s:.3f}"
    if baseline_s is not None:
        cells[4] = f"{own_s / baseline_s:.1f}x `{row.baseline}`"
    cells.append(_milliseconds(max(each.slowest_renewal_s for each in ours)))
    cells.append("" if row.spacing_s else f"{median(each.cpu_s for each in ours):.1f} s")
    return "| " + " | ".join(cells) + " |"


def main() -> None:
    """Prints a Markdown table, one row at a time."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.expiry", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="rows to run")
    parser.add_argument("--runs", type=int, default=1, help="runs per row and server")
    parser.add_argument("--alone", action="store_true", help="measure kvstore without etcd")
    flags = parser.parse_args()
    kvstore, etcd = kinds()
    print(f"{kvstore.version()}; {etcd.version()}\n")
    print("| Row | kvstore | etcd | Ratio to etcd | Ratio to row | Slowest renewal | CPU |")
    print("|---|--:|--:|--:|--:|--:|--:|", flush=True)
    measured_s: dict[str, float] = {}
    for name, row in ROWS.items():
        if name not in flags.only:
            continue
        ours, theirs = [], []
        for _ in range(flags.runs):
            ours.append(run(kvstore, row))
            if isinstance(row.subject, Leases) and not flags.alone:
                theirs.append(run(etcd, row))
        measured_s[name] = delay_s(row, ours)
        print(table_line(row, ours, theirs, measured_s.get(row.baseline)), flush=True)
    print("\nNothing expired early, the live client survived, and no leader changed.")


if __name__ == "__main__":
    try:
        main()
    except StoreError as error:
        sys.exit(f"the measurement failed: {error}")
