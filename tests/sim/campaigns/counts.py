"""Campaign counters for the report, stored in one file per process and campaign.

`KVSTORE_COUNTS` names the directory. If it is unset, nothing is written. Each process replaces its
own files atomically, so concurrent runs are safe. `read` sums all files.
"""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from pathlib import Path

__all__ = ("VARIABLE", "read", "record")

VARIABLE = "KVSTORE_COUNTS"

_recorded: dict[str, Counter[str]] = {}


def record(name: str, **numbers: float) -> None:
    """Adds to this process's counters for the campaign `name`."""
    directory = os.environ.get(VARIABLE)
    if not directory:
        return
    assert re.fullmatch(r"[\w.-]+", name), name
    total = _recorded.setdefault(name, Counter())
    total.update(numbers)  # type: ignore[arg-type]  # a Counter adds floats just as well
    path = Path(directory) / f"{name}.{os.getpid()}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text(json.dumps(total, sort_keys=True, indent=1) + "\n")
    unfinished.replace(path)


def read(directory: Path) -> dict[str, dict[str, float]]:
    """Returns the counters under `directory` by campaign and name, summed over all processes."""
    sums: dict[str, Counter[str]] = {}
    for path in sorted(directory.rglob("*.json")):
        name = path.name.rsplit(".", 2)[0]
        sums.setdefault(name, Counter()).update(json.loads(path.read_text()))
    return {name: dict(numbers) for name, numbers in sums.items()}
