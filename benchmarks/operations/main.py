"""Measures the time and memory of maintenance operations on kvstore and etcd."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.operations.rows import LEAST_MEMBERS, ROWS
from benchmarks.operations.sizes import Sizes
from benchmarks.sides import Side, kinds
from tests.support.builds import BUILDS, ROOT, choose


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Prints one line per operation and server."""
    parser.add_argument(
        "rows",
        nargs="*",
        metavar="ROW",
        help=f"operations to run (default: all): {', '.join(ROWS)}",
    )
    parser.add_argument(
        "--mb", type=int, default=300, help="data size in MB for join and restart-after"
    )
    parser.add_argument(
        "--keys", type=int, default=100_000, help="number of keys for the other operations"
    )
    parser.add_argument(
        "--updates", type=int, default=4, help="updates per key before a compaction"
    )
    parser.add_argument("--value", type=int, default=1024, metavar="BYTES", help="value size")
    parser.add_argument("--rate", type=int, default=100, help="background puts per second")
    parser.add_argument("--nodes", type=int, default=1, help="cluster size before the operation")
    parser.add_argument(
        "--timeout",
        type=float,
        default=180,
        metavar="SECONDS",
        help="timeout of each operation",
    )
    parser.add_argument("--side", choices=("kvstore", "etcd"), help="measure only this server")
    parser.add_argument(
        "--build", default="source", choices=BUILDS, help="kvstore build to measure"
    )
    flags = parser.parse_args(arguments)
    unknown = set(flags.rows) - ROWS.keys()
    if unknown:
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    sizes = Sizes(flags.mb, flags.value, flags.rate, flags.timeout, flags.keys, flags.updates)
    choose(flags.build)
    for name in flags.rows or ROWS:
        members = max(flags.nodes, LEAST_MEMBERS.get(name, 1))
        for kind in kinds():
            if flags.side in (None, kind.name):
                with (
                    tempfile.TemporaryDirectory(dir=ROOT / "build", prefix="bench-") as scratch,
                    Side.running(kind, Path(scratch), members) as side,
                    side.active(),
                ):
                    results = ROWS[name](side, sizes)
                    summary = ", ".join(f"{what} {value:.2f}" for what, value in results.items())
                    print(f"{name:15} {kind.name:8} {summary}", flush=True)
    return 0
