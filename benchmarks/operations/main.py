"""Measures the time and memory of maintenance operations on kvstore and etcd."""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.comparison.tables import describe_host, wrapped, write_blocks
from benchmarks.host import describe_machine
from benchmarks.operations import transfers
from benchmarks.operations.rows import LEAST_MEMBERS, ROWS
from benchmarks.operations.sizes import Sizes
from benchmarks.sides import Kind, Side, kinds, version_of
from tests.support.builds import BUILDS, ROOT, choose

_TRANSFERS = "transfers"


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Prints one line per operation and server."""
    parser.add_argument(
        "rows",
        nargs="*",
        metavar="ROW",
        help=f"operations to run (default: all): {', '.join(ROWS)}; or {_TRANSFERS}, which "
        "compares backups and new members for several value sizes",
    )
    parser.add_argument(
        "--mb", type=int, default=300, help="data size in MB for join, restart-after and transfers"
    )
    parser.add_argument(
        "--keys",
        type=int,
        default=100_000,
        help="number of keys for the other operations, and their maximum for transfers",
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
    parser.add_argument(
        "--values",
        type=int,
        nargs="+",
        default=transfers.VALUE_BYTES,
        metavar="BYTES",
        help="value sizes for transfers",
    )
    parser.add_argument("--pairs", type=int, default=1, help="runs per server for transfers")
    parser.add_argument("--docs", type=Path, help="page whose `transfers` table is replaced")
    flags = parser.parse_args(arguments)
    unknown = set(flags.rows) - {*ROWS, _TRANSFERS}
    if unknown:
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    sizes = Sizes(flags.mb, flags.value, flags.rate, flags.timeout, flags.keys, flags.updates)
    choose(flags.build)
    for name in flags.rows or ROWS:
        if name == _TRANSFERS:
            _compare_transfers(flags, sizes)
            continue
        for kind in _chosen_kinds(flags):
            with _cluster(kind, max(flags.nodes, LEAST_MEMBERS.get(name, 1))) as side:
                results = ROWS[name](side, sizes)
            summary = ", ".join(f"{what} {value:.2f}" for what, value in results.items())
            print(f"{name:15} {kind.name:8} {summary}", flush=True)
    return 0


def _chosen_kinds(flags: argparse.Namespace) -> list[Kind]:
    return [kind for kind in kinds() if flags.side in (None, kind.name)]


@contextmanager
def _cluster(kind: Kind, members: int) -> Iterator[Side]:
    with (
        tempfile.TemporaryDirectory(dir=ROOT / "build", prefix="bench-") as scratch,
        Side.running(kind, Path(scratch), members) as side,
        side.active(),
    ):
        yield side


def _compare_transfers(flags: argparse.Namespace, sizes: Sizes) -> None:
    """Prints each run, and then a table if both servers were measured."""
    etcd = kinds()[1]
    etcdctl = Path(etcd.argv[0]).with_name("etcdctl")
    host = describe_host(describe_machine(ROOT / "build"))
    measured: dict[Sizes, tuple[list[transfers.Run], list[transfers.Run]]] = {
        transfers.shape(sizes, value_bytes): ([], []) for value_bytes in flags.values
    }
    for shape, runs in list(measured.items()) * flags.pairs:
        for kind in _chosen_kinds(flags):
            with _cluster(kind, flags.nodes) as side:
                run = transfers.measure(side, shape, etcdctl)
            runs[kind == etcd].append(run)
            summary = "; ".join(
                f"{title}: {timed.seconds:.2f} s, p99 {timed.p99_ms:.0f} ms"
                for title, timed in run.items()
            )
            print(f"{shape.value_bytes:9,} bytes {kind.name:8} {summary}", flush=True)
    if flags.side:
        return
    command = (
        f"python -m benchmarks operations {_TRANSFERS} --mb {flags.mb} --keys {flags.keys} "
        f"--rate {flags.rate} --nodes {flags.nodes} --build {flags.build} --pairs {flags.pairs}"
    )
    version = ".".join(map(str, version_of(etcd.version())))
    method = wrapped(f"`{command}` on {host}; etcd {version}.")
    block = f"{transfers.transfers_table(measured)}\n{method}"
    print(f"\n{block}")
    if flags.docs:
        write_blocks({_TRANSFERS: block}, flags.docs)
