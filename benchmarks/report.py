"""Formats benchmark results for the terminal, as Markdown, or into the documentation.

    python -m benchmarks.report benchmarks/results/….json               # prints the Markdown
    python -m benchmarks.report benchmarks/results/….json … --docs docs/reference/performance.md

With --docs, the text between the markers in that file is replaced and the plots are written to its
directory. Each run gets its own table, with the command that produced it.
"""

from __future__ import annotations

import argparse
import json
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.plots import ratio_plot, scaling_plot
from benchmarks.rows import WITHOUT_CONCURRENCY, Row, target_of
from benchmarks.running import Result
from benchmarks.stats import Interval, median_interval, ratios

__all__ = ("HEAD", "line", "main", "markdown", "ratio_of", "unit_of", "write_docs")

OURS, THEIRS = "kvstore", "etcd"
BUILDS = {"compiled": "Compiled build", "source": "Pure Python build"}
BEGIN, END = "<!-- results: begin -->", "<!-- results: end -->"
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
    """Returns a table per run, preceded by a description of the host whenever that changes."""
    parts: list[str] = []
    before = None
    for document in documents:
        where = _describe_host(document)
        if where != before:
            parts.append(where)
        before = where
        parts.append(_table(document))
    return "\n".join(parts)


def _describe_host(document: dict[str, Any]) -> str:
    """Describes the host and the software versions."""
    machine = document["machine"]
    packages = ", ".join(f"{name} {version}" for name, version in machine["packages"].items())
    kernel = ".".join(machine["kernel"].split(".")[:2])
    return _wrapped(
        f"{machine['date'][:10]}, commit {machine['commit']}; {machine['cores']} cores "
        f"({machine['cpu']}), {machine['memory_gb']} GB, Linux {kernel}. "
        f"{machine['versions'][THEIRS]}; Python {machine['python']}, {packages}.\n"
    )


def _wrapped(text: str) -> str:
    """Wraps a paragraph to the line length of the documentation."""
    lines = textwrap.wrap(text, 120, break_long_words=False, break_on_hyphens=False)
    return "\n".join((*lines, ""))


def _table(document: dict[str, Any]) -> str:
    results = [Result.from_json(each) for each in document["results"]]
    machine, plan = document["machine"], document["plan"]
    ratios = [ratio for each in results if (ratio := ratio_of(each))]
    coverage = [each.coverage for each in ratios if each.count >= max(2, plan["pairs"])]
    how = [f"medians of {plan['pairs']} paired runs"] if plan["pairs"] > 1 else ["one pair of runs"]
    if any(each.row.load not in WITHOUT_CONCURRENCY for each in results):
        how.append(f"{plan['seconds']:g} s each after a warm-up of {plan['warmup_s']:g} s")
    if coverage:
        how.append(f"intervals contain the median ratio with {min(coverage):.0%} confidence")
    how.append(
        f"fdatasync of 4 KiB takes {machine['fdatasync_ms']} ms, initial load average "
        f"{machine['load_before']:.1f}"
    )
    if document["ceilings"]:
        how.append(
            "generator limit against a no-op server: "
            + ", ".join(
                f"{rate:,.0f}/s with {inflight} in flight"
                for inflight, rate in document["ceilings"].items()
            )
        )
    out = [
        _wrapped(
            f"**{BUILDS[machine.get('build', 'source')]}.** `{plan['command']}`: {'; '.join(how)}."
        ),
        (
            "| load | kvstore | etcd | ratio (interval) | p99 ms | CPU s per 1,000, all members | "
            "target: must, goal |"
        ),
        "|---|--:|--:|--:|--:|--:|---|",
    ]
    build = machine.get("build", "source")
    out += ["| " + " | ".join(_cells(each, build)) + " |" for each in results]
    void = [f"* {each.row.name}: {why}" for each in results for why in dict.fromkeys(each.void)]
    if void:
        out += ["", "Invalid runs that were repeated:", "", *void]
    return "\n".join(out) + "\n"


def write_docs(documents: Sequence[dict[str, Any]], page: Path) -> None:
    """Replaces the text between the page's markers, and writes the plots to its directory."""
    before, begin, rest = page.read_text().partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise SystemExit(f"{page}: the markers {BEGIN} and {END} are missing")
    results = _plotted_results(documents)
    plots = {
        "ratios": ratio_plot([(r.row.name, ratio) for r in results if (ratio := _faster(r))]),
        "scaling": scaling_plot(
            [
                (r.row.load, r.row.nodes, r.row.inflight, side, median(r.values(side)))
                for r in results
                if r.row.load in {"put", "range"} and r.pairs
                if (r.row.value_bytes, r.row.keys) == (100, 1000)
                for side in (OURS, THEIRS)
            ]
        ),
    }
    images = []
    for name, drawing in plots.items():
        path = page.with_name(f"{page.stem}-{name}.svg")
        path.write_text(drawing)
        images.append(f"![{name}]({path.name})\n")
    text = "\n".join((BEGIN, markdown(documents), *images, END))
    page.write_text(before + text + after)


def _plotted_results(documents: Sequence[dict[str, Any]]) -> list[Result]:
    """Returns the results to plot: the first one of each row."""
    results: dict[Row, Result] = {}
    for document in documents:
        for each in map(Result.from_json, document["results"]):
            results.setdefault(each.row, each)
    return list(results.values())


def _faster(result: Result) -> Interval | None:
    """Returns the ratio, inverted if lower is better, so that above 1 always favors kvstore."""
    ratio = ratio_of(result)
    if ratio is None or unit_of(result.row.load) == "/s" or result.row.load == "put-keys":
        return ratio
    return Interval(1 / ratio.median, 1 / ratio.high, 1 / ratio.low, ratio.coverage, ratio.count)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument(
        "--docs", type=Path, help="documentation page in which to replace the marked section"
    )
    options = parser.parse_args()
    documents = [json.loads(path.read_text()) for path in options.results]
    if options.docs:
        write_docs(documents, options.docs)
    else:
        sys.stdout.write(markdown(documents))


if __name__ == "__main__":
    main()
