"""Runs the differential test and prints the number of operations of each kind."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

from tests.compat.zookeeper_differential.runner import compare, kvstore, zookeeper
from tests.support.zookeeper.security import Security


def main() -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--operations", type=int, default=5000, help="Random operations to send.")
    parser.add_argument("--seed", type=int, default=1, help="Seed of the random operations.")
    parser.add_argument("--members", type=int, default=1, help="Size of the tested cluster.")
    parser.add_argument("--no-scenarios", action="store_true", help="Skip the scripted scenarios.")
    parser.add_argument(
        "--self-test", action="store_true", help="Test a second ZooKeeper instead of kvstore."
    )
    parser.add_argument(
        "--security",
        choices=("optional", "required"),
        help="Use SASL, client certificates and super users, with SASL optional or required.",
    )
    options = parser.parse_args()
    start_subject = zookeeper if options.self_test else kvstore
    # Durability is not under test, so avoid waiting for a disk.
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="zookeeper-differential-", dir=memory) as directory:
        security = None
        if options.security:
            security = Security(Path(directory), require_sasl=options.security == "required")
        with (
            zookeeper(Path(directory, "reference"), 1, security) as reference,
            start_subject(Path(directory, "subject"), options.members, security) as subject,
        ):
            report = compare(
                reference,
                subject,
                options.operations,
                options.seed,
                scenarios=not options.no_scenarios,
                security=security,
            )
    for name in sorted({name for name, _ in report.counts}):
        results = {result: n for (each, result), n in report.counts.most_common() if each == name}
        details = ", ".join(f"{result} {count}" for result, count in results.items())
        print(f"{name:22}{sum(results.values()):7}  {details}")
    for name, difference in report.differences.items():
        print(f"\n{name} differs:\n{difference}", file=sys.stderr)
    print(
        f"{report.operations} identical operations,"
        f" {len(report.differences)} differences (seed {options.seed})"
    )
    if report.interrupted:
        print("interrupted before the last round", file=sys.stderr)
    return 1 if report.differences or report.interrupted else 0


if __name__ == "__main__":
    sys.exit(main())
