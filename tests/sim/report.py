"""Renders the recorded campaign counters as text and HTML.

`python -m tests.sim.report COUNTS [--html PAGE] [--title …]` reads the directory that a campaign
wrote (`KVSTORE_COUNTS`, see `counts`). The report starts with each nightly stage's progress. It
shows only recorded data, and puts the amount of testing next to each failure count. The page
is self-contained, with inline SVG plots.

Each campaign gets a summary table. Three kinds are plotted instead: `faults.…` (faults fired, by
kind), `points…` (hits per fault point) and `mutants…` (seeds needed to detect an injected bug).
"""

from __future__ import annotations

import argparse
import html
import math
import os
import platform
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from tests.sim.campaigns import counts
from tests.sim.campaigns.stages import PROGRESS, STAGES
from tests.support.runner.pieces import Progress

__all__ = ("Counts", "bars", "main", "page", "stages", "text")

Counts = Mapping[str, Mapping[str, float]]

_PLOTTED = {
    "faults": "Faults that fired, by kind",
    "points": "Fault points, by number of hits",
    "mutants": "Injected bugs, by number of seeds until detection",
}
_ROW_PX = 18
_LABEL_PX = 230
_BAR_PX = 420


def _format_number(value: float) -> str:
    """Formats a number with thousands separators, and with two decimals unless it is whole."""
    return f"{value:,.0f}" if value == int(value) else f"{value:,.2f}"


def _plotted(name: str) -> str | None:
    """Returns the plot that a campaign belongs to, if any."""
    return next((kind for kind in _PLOTTED if name.split(".")[0] == kind), None)


def _merged(recorded: Counts, kind: str) -> dict[str, float]:
    sums: dict[str, float] = {}
    for name in sorted(recorded):
        if _plotted(name) == kind:
            for label, value in recorded[name].items():
                sums[label] = sums.get(label, 0) + value
    return sums


def _tables(recorded: Counts) -> Iterable[tuple[str, list[tuple[str, str]]]]:
    """Yields (title, rows) for each campaign and then each plot, in report order."""
    for name in sorted(recorded):
        if _plotted(name) is None:
            numbers = recorded[name]
            yield name, [(label, _format_number(numbers[label])) for label in sorted(numbers)]
    for kind, title in _PLOTTED.items():
        sums = _merged(recorded, kind)
        if sums:
            yield title, [(label, _format_number(sums[label])) for label in sorted(sums)]


def stages(directory: Path) -> list[tuple[str, str]]:
    """Returns each nightly stage's name and progress."""
    return [(each.name, str(Progress.read(directory / each.name / PROGRESS))) for each in STAGES]


def environment() -> list[str]:
    """Describes the commit and platform."""
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False
    ).stdout.strip()
    return [
        f"commit {commit or 'unknown'}",
        f"Python {platform.python_version()} on {platform.system()} {platform.machine()}",
        f"{os.cpu_count()} processors",
    ]


def text(recorded: Counts, title: str, stages: Iterable[tuple[str, str]] = ()) -> str:
    """Renders the report as plain text."""
    lines = [title, "=" * len(title), *environment(), ""]
    lines += [f"{name}: {state}" for name, state in stages]
    lines.append("")
    for name, rows in _tables(recorded):
        lines += [name, "-" * len(name)]
        width = max(len(label) for label, _ in rows)
        lines += [f"  {label.ljust(width)}  {value:>14}" for label, value in rows]
        lines.append("")
    return "\n".join(lines)


def bars(sums: Mapping[str, float]) -> str:
    """Renders an SVG bar chart, longest first. The scale is logarithmic to keep rare events
    visible."""
    rows = sorted(sums.items(), key=lambda item: (-item[1], item[0]))
    most = max((value for _, value in rows), default=0)
    scale = _BAR_PX / math.log10(most + 1) if most > 0 else 0.0
    parts = []
    for number, (label, value) in enumerate(rows):
        y = number * _ROW_PX
        length = scale * math.log10(value + 1)
        color = "#3b6ea5" if value > 0 else "#b03a2e"
        parts.append(
            f'<text x="{_LABEL_PX - 6}" y="{y + 13}" text-anchor="end">{html.escape(label)}</text>'
            f'<rect x="{_LABEL_PX}" y="{y + 3}" width="{max(length, 1):.1f}" height="12" '
            f'fill="{color}"/>'
            f'<text x="{_LABEL_PX + length + 6:.1f}" y="{y + 13}">{_format_number(value)}</text>'
        )
    height = len(rows) * _ROW_PX + 4
    width = _LABEL_PX + _BAR_PX + 110
    return f'<svg viewBox="0 0 {width} {height}" width="{width}">{"".join(parts)}</svg>'


def page(recorded: Counts, title: str, stages: Iterable[tuple[str, str]] = ()) -> str:
    """Renders the report as one HTML page."""
    parts = [f"<h1>{html.escape(title)}</h1><p>{html.escape('; '.join(environment()))}</p>"]
    parts += [f"<p><b>{html.escape(name)}</b>: {html.escape(state)}</p>" for name, state in stages]
    for kind, name in _PLOTTED.items():
        sums = _merged(recorded, kind)
        if sums:
            parts.append(f"<h2>{html.escape(name)}</h2>{bars(sums)}")
    for name, rows in _tables(recorded):
        if name in _PLOTTED.values():
            continue
        cells = "".join(
            f"<tr><td>{html.escape(label)}</td><td class=n>{value}</td></tr>"
            for label, value in rows
        )
        parts.append(f"<h2>{html.escape(name)}</h2><table>{cells}</table>")
    style = (
        "body{font:14px/1.5 sans-serif;max-width:60em;margin:2em auto;color:#222}"
        "svg text{font:12px sans-serif}td{padding:0 1.5em 0 0}td.n{text-align:right}"
    )
    head = f"<meta charset=utf-8><title>{html.escape(title)}</title><style>{style}</style>"
    return f"<!doctype html><html lang=en>{head}<body>{''.join(parts)}</body></html>\n"


def main(arguments: list[str] | None = None) -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description="Report the counters that campaigns recorded.")
    parser.add_argument("counts", type=Path, help="directory that KVSTORE_COUNTS named")
    parser.add_argument("--html", type=Path, help="also write an HTML report to this file")
    parser.add_argument("--title", default="Test campaign report")
    options = parser.parse_args(arguments)
    recorded = counts.read(options.counts)
    if not recorded:
        parser.error(f"no counters found in {options.counts}")
    states = stages(options.counts)
    print(text(recorded, options.title, states))
    if options.html is not None:
        options.html.write_text(page(recorded, options.title, states), encoding="utf-8")
        print(f"Wrote the HTML report to {options.html}")


if __name__ == "__main__":
    main()
