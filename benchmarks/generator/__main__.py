"""Reads one job from stdin, runs it, and prints the result."""

from __future__ import annotations

import gc
import sys

from benchmarks.generator import backups, leases, steady, unary, watching
from benchmarks.generator.jobs import Job

LOOPS = {
    "unary": unary.run,
    "watch": watching.run,
    "leases": leases.run,
    "steady": steady.run,
    "reading": backups.run,
}


def main() -> None:
    job = Job.loads(sys.stdin.readline())
    # Runs are short and create no cycles, so garbage collection would only add latency.
    gc.disable()
    print(LOOPS[job.kind](job).dumps())


if __name__ == "__main__":
    main()
