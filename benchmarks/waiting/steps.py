"""Breaks down the latency of a put across all three members.

Each member records when it passes each of its fault points. All processes on a host share a clock,
so these timestamps and the client's form a single timeline.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter, sleep
from typing import Final

from kvstore.base import faults

__all__ = ("INSTRUMENTED_COMMAND", "Timestamps", "timestamps_of", "steps_of", "switches")

INSTRUMENTED_COMMAND: Final = (sys.executable, "-m", "benchmarks.waiting.steps", "serve")
"""The command of an instrumented member, which writes its timestamps to a file on SIGUSR2."""

type Timestamps = Mapping[str, Sequence[float]]
"""The times at which a member passed each fault point."""

_TIMEOUT_S: Final = 30.0
_AT_FOLLOWERS: Final = {
    "peer.received": "follower receives it",
    "wal.before_write": "follower starts writing",
    "wal.after_sync": "follower has synced",
    "peer.before_send": "follower acknowledges",
}


def timestamps_of(directory: Path, pid: int) -> Timestamps:
    """Signals a member to write its timestamps, and returns them."""
    path = directory / f"passages-{pid}.json"
    os.kill(pid, signal.SIGUSR2)
    deadline = perf_counter() + _TIMEOUT_S
    while not path.exists() and perf_counter() < deadline:
        sleep(0.01)
    found: Timestamps = json.loads(path.read_text())
    return found


def switches(pid: int) -> int:
    """Returns the number of voluntary context switches of all threads of a process."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    lines = (line for task in tasks for line in (task / "status").read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt"))


def steps_of(
    puts: Sequence[tuple[float, float]], leader: Timestamps, followers: Sequence[Timestamps]
) -> dict[str, float]:
    """Returns the median time from sending a put to each of its steps, in seconds."""
    found: defaultdict[str, list[float]] = defaultdict(list)
    for began, ended in puts:
        sent = _next(leader, "peer.before_send", began)
        writes = _next(leader, "wal.before_write", began)
        first = min((_at_follower(each, sent) for each in followers), key=lambda times: times[-1])
        steps = {
            "leader replicates it": sent,
            "leader starts writing": writes,
            "leader has synced": _next(leader, "wal.after_sync", writes),
            **dict(zip(_AT_FOLLOWERS.values(), first, strict=True)),
            "leader receives the acknowledgment": _next(leader, "peer.received", first[-1]),
            "client receives the response": ended,
        }
        for name, at in steps.items():
            found[name].append(at - began)
    return dict(sorted(((name, median(times)) for name, times in found.items()), key=_by_time))


def _by_time(step: tuple[str, float]) -> float:
    return step[1]


def _at_follower(timestamps: Timestamps, since: float) -> list[float]:
    return [since := _next(timestamps, point, since) for point in _AT_FOLLOWERS]


def _next(timestamps: Timestamps, point: str, since: float) -> float:
    times = timestamps.get(point, ())
    at = bisect_left(times, since)
    return times[at] if at < len(times) else float("inf")


def main() -> None:
    from kvstore.cli.main import main as kvstore

    timestamps: defaultdict[str, list[float]] = defaultdict(list)

    def write(*_: object) -> None:
        unfinished = Path(f"passages-{os.getpid()}")
        unfinished.write_text(json.dumps(dict(timestamps)))
        unfinished.rename(f"{unfinished}.json")

    faults.install(lambda point: timestamps[point].append(perf_counter()))
    signal.signal(signal.SIGUSR2, write)
    kvstore()


if __name__ == "__main__":
    main()
