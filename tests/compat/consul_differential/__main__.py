"""Runs the differential test and prints the number of operations of each kind."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.compat.consul_differential.pair import DifferenceError
from tests.compat.consul_differential.runner import WORKLOADS, run


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--operations", type=int, default=2000, help="Operations per workload.")
    parser.add_argument("--seed", type=int, default=1, help="Seed of the random operations.")
    parser.add_argument(
        "--workload", action="append", choices=WORKLOADS, help="Workload to run (default: all)."
    )
    parser.add_argument("--acls", action="store_true", help="Enable ACLs in every workload.")
    options = parser.parse_args()
    binary = shutil.which("consul")
    if binary is None:
        parser.error("cannot find consul; install it and add it to PATH")
    # Durability is not under test, so avoid waiting for a disk.
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    total = 0
    for workload in options.workload or WORKLOADS:
        with tempfile.TemporaryDirectory(prefix="consul-differential-", dir=memory) as directory:
            try:
                counts = run(
                    binary,
                    Path(directory),
                    workload,
                    options.operations,
                    options.seed,
                    acls=options.acls,
                )
            except DifferenceError as error:
                print(error, file=sys.stderr)
                return 1
        for kind, count in sorted(counts.items()):
            print(f"{workload:8} {kind:32} {count:8}")
        total += counts.total()
    print(f"{total} operations, no differences (seed {options.seed})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
