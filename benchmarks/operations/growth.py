"""Measures how the cost of operations grows when the number of keys increases tenfold."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from benchmarks.generator.clocks import cpu_s
from benchmarks.operations.maintenance import backup, compact, idle_rate, page, put_again
from benchmarks.operations.sizes import Sizes
from benchmarks.sides import Side

__all__ = ("growth",)

CHANGED: Final = 5_000
"""Puts before the measured compaction, regardless of the number of keys."""


def growth(side: Side, sizes: Sizes) -> dict[str, float]:
    """Returns each operation's CPU time with all keys, and its ratio to that with a tenth.

    A ratio of 1 means constant cost, and 10 means linear cost.
    """
    few = _costs(side, replace(sizes, keys=sizes.keys // 10))
    many = _costs(side, sizes)
    results = {}
    for what, cost in many.items():
        results[what] = cost
        results[f"{what}: times"] = cost / max(few[what], 1e-9)
    return results


def _costs(side: Side, sizes: Sizes) -> dict[str, float]:
    side.fill(sizes.keys, sizes.value_bytes)
    idle = idle_rate(side)
    compact(side, sizes, idle)
    put_again(side, sizes, CHANGED, sizes.keys)
    compaction_s = compact(side, sizes, idle)
    page_ms = page(side, sizes)["CPU ms, median"]
    copy = backup(side, sizes)
    return {
        "page, ms": page_ms,
        f"compaction after {CHANGED:,} puts, s": compaction_s,
        "backup of a GB, s": copy["CPU s"] / copy["MB"] * 1000,
        "start after a kill, s": _restart(side),
    }


def _restart(side: Side) -> float:
    """Kills the leader and returns the CPU time that it uses until it accepts writes again."""
    side.disconnect()
    server = side.leader
    server.kill()
    server.start()
    side.settle()
    assert server.process is not None
    return cpu_s(server.process.pid)
