"""Measures how the cost of operations grows when the number of keys increases tenfold."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from benchmarks.generator.clocks import cpu_s
from benchmarks.operations.maintenance import backup, compact, idle_rate, page, put_again
from benchmarks.operations.sizes import Sizes
from benchmarks.sides import Side, StoreError

__all__ = ("growth",)

CHANGED: Final = 5_000
"""Puts before the measured compaction, regardless of the number of keys."""
_SNAPSHOT_MESSAGE: Final = "saved snapshot"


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
    compact(side, sizes, idle_rate(side))
    compaction_s = _compaction(side, sizes)
    page_ms = page(side, sizes)["CPU ms, median"]
    copy = backup(side, sizes)
    return {
        "page, ms": page_ms,
        f"compaction after {CHANGED:,} puts, s": compaction_s,
        "backup of a GB, s": copy["CPU s"] / copy["MB"] * 1000,
        "start after a kill, s": _restart(side),
    }


def _compaction(side: Side, sizes: Sizes) -> float:
    """Returns the CPU time of a compaction that no periodic snapshot overlapped.

    The load can leave one snapshot running and another due. Each copies the whole store.
    """
    for attempt in range(3):
        snapshots = side.leader.log().count(_SNAPSHOT_MESSAGE)
        idle = idle_rate(side)
        put_again(side, sizes, CHANGED, sizes.keys + attempt)
        used_s = compact(side, sizes, idle)
        if side.leader.log().count(_SNAPSHOT_MESSAGE) == snapshots:
            return used_s
    raise StoreError(f"{side.kind.name} took a snapshot during each of three compactions")


def _restart(side: Side) -> float:
    """Kills the leader and returns the CPU time that it uses until it accepts writes again."""
    side.disconnect()
    server = side.leader
    server.kill()
    server.start()
    side.settle()
    assert server.process is not None
    return cpu_s(server.process.pid)
