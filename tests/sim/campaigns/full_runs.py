"""Reads and updates the table of last full runs in tests/sim/NIGHTLY.md.

The table is the only record, so the documentation always matches what was run. A stage without a
row has never completed.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

from tests.sim.campaigns.stages import STAGES

__all__ = ("PAGE", "FullRun", "last_runs", "record")

PAGE: Final = Path(__file__).resolve().parents[1] / "NIGHTLY.md"
_HEAD: Final = (
    "| stage | last full run | commit | minutes | what it tried |\n|---|---|---|---|---|\n"
)


class FullRun(NamedTuple):
    """A run in which every test of a stage completed and passed."""

    stage: str
    day: str
    """The ISO date of the run, or of its last part if it was resumed."""
    commit: str
    """The commit, or the first and last commits of a resumed run."""
    minutes: str
    tried: str


def _split(page: str) -> tuple[str, str, str]:
    """Splits the page into the text before the table's rows, the rows, and the text after them."""
    before, head, rest = page.partition(_HEAD)
    assert head, f"cannot find the table of last full runs in {PAGE}"
    rows = re.match(r"(?:\|.*\n)*", rest)
    assert rows is not None
    return before + head, rows.group(), rest[rows.end() :]


def last_runs(page: Path = PAGE) -> dict[str, FullRun]:
    """Returns the last full run of each stage that has one."""
    rows = _split(page.read_text(encoding="utf-8"))[1].splitlines()
    runs = (FullRun(*(cell.strip() for cell in row.strip("|").split("|"))) for row in rows)
    return {run.stage: run for run in runs}


def record(run: FullRun, page: Path = PAGE) -> None:
    """Replaces the stage's row with this run."""
    before, _, after = _split(page.read_text(encoding="utf-8"))
    runs = {**last_runs(page), run.stage: run}
    in_order = (runs[stage.name] for stage in STAGES if stage.name in runs)
    rows = "".join(f"| {' | '.join(each)} |\n" for each in in_order)
    page.write_text(before + rows + after, encoding="utf-8")
