"""Each stage's last full run, as a table in docs/internals/reliability.md that the nightly
rewrites.

The table is the only record: what the page says and what was run cannot differ. A stage without a
row never came to its end.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

from tests.sim.stages import STAGES

__all__ = ("PAGE", "FullRun", "last_runs", "note")

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/internals/reliability.md"
_HEAD: Final = (
    "| stage | last full run | commit | minutes | what it tried |\n|---|---|---|---|---|\n"
)


class FullRun(NamedTuple):
    """A run in which every test of a stage came to its end, and held."""

    stage: str
    day: str
    """As 2026-12-22: the last one of a run in pieces."""
    commit: str
    """Or the first and the last one."""
    minutes: str
    tried: str


def _split(page: str) -> tuple[str, str, str]:
    """What is before the table's rows, the rows, and what is behind them."""
    before, head, rest = page.partition(_HEAD)
    assert head, f"{PAGE} has lost the table of last full runs"
    rows = re.match(r"(?:\|.*\n)*", rest)
    assert rows is not None
    return before + head, rows.group(), rest[rows.end() :]


def last_runs(page: Path = PAGE) -> dict[str, FullRun]:
    """By stage; one that is missing never came to its end."""
    rows = _split(page.read_text(encoding="utf-8"))[1].splitlines()
    runs = (FullRun(*(cell.strip() for cell in row.strip("|").split("|"))) for row in rows)
    return {run.stage: run for run in runs}


def note(run: FullRun, page: Path = PAGE) -> None:
    """Puts the run in the place of the stage's last one."""
    before, _, behind = _split(page.read_text(encoding="utf-8"))
    runs = {**last_runs(page), run.stage: run}
    in_order = (runs[stage.name] for stage in STAGES if stage.name in runs)
    rows = "".join(f"| {' | '.join(each)} |\n" for each in in_order)
    page.write_text(before + rows + behind, encoding="utf-8")
