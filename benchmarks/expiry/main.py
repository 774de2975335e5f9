"""Measures how long after its deadline a watcher on a follower learns of an expiry.

Every run has a new cluster of three members. One lease and 10,000 leases are compared with etcd,
and the other rows with those two.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.comparison.tables import describe_host, wrapped, write_blocks
from benchmarks.expiry.measurement import Result, measure
from benchmarks.expiry.report import ROWS, Row, Runs, expiry_table
from benchmarks.host import describe_machine
from benchmarks.sides import Kind, Side, StoreError, kinds, version_of
from tests.support.builds import BUILDS, ROOT, choose, chosen


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="rows to run")
    parser.add_argument("--pairs", type=int, default=1, help="number of runs per row and server")
    parser.add_argument("--alone", action="store_true", help="measure kvstore without etcd")
    parser.add_argument(
        "--build", choices=BUILDS, default=chosen(), help="kvstore build to measure"
    )
    parser.add_argument(
        "--directory",
        type=Path,
        default=ROOT / "build",
        help="directory for the servers' data (not a tmpfs)",
    )
    parser.add_argument("--docs", type=Path, help="page whose `expiry` table is replaced")


def run(kind: Kind, row: Row, directory: Path) -> Result:
    """Measures a row on a new cluster. Raises StoreError."""
    with (
        tempfile.TemporaryDirectory(dir=directory) as home,
        Side.running(kind, Path(home), 3) as side,
        side.active(),
    ):
        try:
            result = measure(side, row.subject, row.number, row.ttl_s, row.spacing_s)
        except StoreError as error:
            raise StoreError(f"{kind.name}, {row.title.lower()}: {error}") from error
    print(f"{kind.name}, {row.title.lower()}: {row.delay_s([result]):.4f} s", flush=True)
    return result


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Measures the rows, and prints their table."""
    _add_options(parser)
    options = parser.parse_args(arguments)
    choose(options.build)
    kvstore, etcd = kinds()
    options.directory.mkdir(parents=True, exist_ok=True)
    host = describe_host(describe_machine(options.directory))
    measured = {name: Runs([], []) for name in ROWS if name in options.only}
    for _ in range(options.pairs):
        for name, runs in measured.items():
            row = ROWS[name]
            runs.kvstore.append(run(kvstore, row, options.directory))
            if not (row.baseline or options.alone):
                runs.etcd.append(run(etcd, row, options.directory))
    command = f"python -m benchmarks expiry --build {options.build} --pairs {options.pairs}"
    peer = "" if options.alone else f"; etcd {'.'.join(map(str, version_of(etcd.version())))}"
    block = expiry_table(measured) + "\n" + wrapped(f"`{command}` on {host}{peer}.")
    print(f"\n{block}")
    if options.docs:
        write_blocks({"expiry": block}, options.docs)
