"""Formats results as Markdown, and writes them into the pages of the manual."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.comparison.results import Result

__all__ = ("describe_host", "ratio_cell", "table", "wrapped", "write_blocks")


def wrapped(text: str) -> str:
    """Wraps a paragraph to the line length of the documentation."""
    lines = textwrap.wrap(text, 120, break_long_words=False, break_on_hyphens=False)
    return "\n".join((*lines, ""))


def table(head: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """Returns a Markdown table in which all but the first columns are aligned to the right."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    lines.insert(1, "|" + "---|" * text_columns + "--:|" * (len(head) - text_columns))
    return "\n".join((*lines, ""))


def describe_host(machine: Mapping[str, Any]) -> str:
    kernel = ".".join(machine["kernel"].split(".")[:2])
    return (
        f"{machine['date'][:10]}, commit {machine['commit']}; {machine['cores']} cores "
        f"({machine['cpu']}), {machine['memory_gb']} GB, Linux {kernel}; Python {machine['python']}"
    )


def ratio_cell(result: Result, build: str, contender: str) -> str:
    ratios = result.ratios(build, contender)
    if not ratios:
        return "–"
    cell = f"{median(ratios):.2f}x"
    return f"{cell} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios[1:] else cell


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
