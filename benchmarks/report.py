"""Formats benchmark results for the terminal, as Markdown, or into the documentation.

    python -m benchmarks.report FILE…               # prints the Markdown
    python -m benchmarks.report FILE… --docs benchmarks/README.md --readme benchmarks/README.md

The files are results of `benchmarks.discovery`, `benchmarks.etcd_tool`, `benchmarks.requests` or
the load generator. A row in a later file replaces the same row in an earlier one. In a page, each
table replaces the text between its markers, and tables for which no file was given are left alone.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.comparison.results import Document
from benchmarks.comparison.tables import describe_host, headline, peer_tables, table, wrapped
from benchmarks.requests import ranking
from benchmarks.rows import Row, target_of
from benchmarks.running import Result
from benchmarks.stats import Interval, median_interval, ratios
from tests.support.builds import BUILDS

__all__ = ("HEAD", "line", "main", "markdown", "ratio_of", "unit_of", "write_blocks")

OURS, THEIRS = "kvstore", "etcd"
HEAD = (
    f"{'load':44} {'kvstore':>12} {'etcd':>12}   ratio (interval)      "
    f"{'p99 ms':>15} {'CPU s/1000':>15}  target"
)


def unit_of(load: str) -> str:
    """Returns the unit of a load's values."""
    units = {
        "watch-latency": "ms p99", "failover": "s", "restart": "s", "memory": "MB",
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


def markdown(documents: Sequence[dict[str, Any]]) -> str:
    """Returns the load generator's results as one table, with the builds side by side."""
    rows: dict[Row, dict[str, Result]] = {}
    captions = []
    for document in documents:
        machine, plan = document["machine"], document["plan"]
        for result in map(Result.from_json, document["results"]):
            rows.setdefault(result.row, {})[machine.get("build", "source")] = result
        captions.append(
            wrapped(
                f"`{plan['command']}` on {describe_host(machine)}; "
                f"{machine['versions'][THEIRS].replace(' Version:', '')}. "
                f"Pairs of {plan['seconds']:g} s runs: {plan['pairs']}."
            )
        )
    head = ("Workload", "etcd", "Compiled", "Pure Python")
    body = [_row(row, results) for row, results in rows.items()]
    return "\n".join((table(head, body), *dict.fromkeys(captions)))


def _row(row: Row, results: dict[str, Result]) -> list[str]:
    """Returns etcd's value and each build's ratio, or its own value if there is no ratio."""
    cells = {build: _cells(result, build) for build, result in results.items()}
    theirs = next(iter(cells.values()))[2]
    ours = [cells[build][3] or cells[build][1] if build in cells else "" for build in BUILDS]
    return [row.name, theirs, *ours]


def write_blocks(blocks: Mapping[str, str], page: Path) -> None:
    """Replaces the text between each block's markers. If one is missing, nothing is written."""
    text = page.read_text()
    for name, block in blocks.items():
        begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
        before, _, rest = text.partition(begin)
        _, found, after = rest.partition(end)
        if not found:
            raise SystemExit(f"{page}: the markers {begin} and {end} are missing")
        text = f"{before}{begin}\n\n{block}\n{end}{after}"
    page.write_text(text)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--docs", type=Path, help="page in which to replace the marked tables")
    parser.add_argument("--readme", type=Path, help="page in which to replace the headline table")
    options = parser.parse_args(arguments)
    comparisons, requests, generated = [], [], []
    for path in options.results:
        try:
            fields = json.loads(path.read_bytes())
            if "plan" in fields:
                generated.append(fields)
            elif fields["suite"] == "requests":
                requests.append(Document.from_json(fields))
            else:
                comparisons.append(Document.from_json(fields))
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise SystemExit(f"{path} is not a benchmark's result file: {error!r}") from None
    blocks = peer_tables(comparisons)
    if requests:
        blocks["requests"] = ranking.markdown(requests)
    if generated:
        blocks["results"] = markdown(generated)
    if not blocks:
        raise SystemExit("the files have no results of a peer; measure again without --alone")
    if options.docs:
        write_blocks(blocks, options.docs)
    if options.readme and (summary := headline(comparisons)):
        write_blocks({"headline": summary}, options.readme)
    if not (options.docs or options.readme):
        sys.stdout.write("\n".join(blocks.values()))


if __name__ == "__main__":
    main()
