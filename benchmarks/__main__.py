"""Compares kvstore with the newest local etcd, in alternating runs under the same load.

Without options, this produces the load generator's table in benchmarks/README.md for both
builds, which takes about ten minutes.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import sys
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks import report
from benchmarks.host import describe
from benchmarks.loads import Timing
from benchmarks.rows import LOADS, SPECIALS, UNARY, Row, Selection, select, table, target_of
from benchmarks.running import Plan, Result, ceilings, measure
from benchmarks.sides import FLAGS, StoreError, kinds
from tests.support.builds import BUILDS, ROOT, choose


def _list_of[T](one: Callable[[str], T]) -> Callable[[str], list[T]]:
    def read(text: str) -> list[T]:
        return [one(part) for part in text.split(",")]

    read.__name__ = "comma-separated list"
    return read


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=(__doc__ or "").replace("\n\n", " "),
        epilog=f"Loads: {', '.join((*LOADS, *SPECIALS))}.",
    )
    numbers = _list_of(int)
    parser.add_argument("--only", type=_list_of(str), default=[], metavar="LOAD,…")
    parser.add_argument("--nodes", type=numbers, default=[], metavar="1,3")
    parser.add_argument("--inflight", type=numbers, default=[], metavar="1,8,128,1024")
    parser.add_argument("--value", type=numbers, default=[], metavar="BYTES,…")
    parser.add_argument("--keys", type=numbers, default=[], metavar="1000,100000,1000000")
    parser.add_argument("--all", action="store_true", help="run every standard row (takes hours)")
    parser.add_argument("--pairs", type=int, default=3, help="number of paired runs per row")
    parser.add_argument("--seconds", type=float, default=2.0, help="measured duration of each run")
    parser.add_argument(
        "--warmup", type=float, default=0.5, help="warm-up before each run, in seconds"
    )
    parser.add_argument(
        "--lease-ttl", type=int, default=300, metavar="SECONDS",
        help="lease TTL of the `leases` load, which runs 10 percent longer (default: 300)",
    )  # fmt: skip
    parser.add_argument("--transport", help="ignored; accepted for compatibility")
    parser.add_argument(
        "--build", type=_list_of(str), default=[], metavar=",".join(BUILDS),
        help="kvstore builds to measure: the output of `make compiled`, pure Python, or both",
    )  # fmt: skip
    parser.add_argument(
        "--fresh", action="store_true",
        help="restart the servers for every run instead of suspending the idle one with SIGSTOP",
    )  # fmt: skip
    parser.add_argument(
        "--tls", action="store_true", help="use TLS for client and peer connections"
    )
    parser.add_argument(
        "--auth",
        action="store_true",
        help="enable authentication, with a user that may access only the benchmark's keys",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        default=ROOT / "build",
        help="directory for the servers' data (not a tmpfs)",
    )
    parser.add_argument(
        "--targets", action="store_true", help="run only the selected rows that have a target"
    )
    parser.add_argument("--list", action="store_true", help="print the selected rows and exit")
    parser.add_argument(
        "--json", type=Path, help="result file (default: benchmarks/results/<time>.json)"
    )
    return parser


def main() -> int:
    options = _parser().parse_args()
    selection = Selection(
        options.only, options.nodes, options.inflight, options.value, options.keys
    )
    has_filters = any((options.only, options.nodes, options.inflight, options.value, options.keys))
    full_table = not (has_filters or options.all or options.targets)
    try:
        rows = table() if full_table else select(selection)
        if options.targets:
            rows = [row for row in rows if target_of(row) is not None]
        if options.tls or options.auth:
            rows = [row for row in rows if row.load in UNARY]
        if options.list:
            print("\n".join(row.name for row in rows))
            return 0
        path = options.json or ROOT / time.strftime("benchmarks/results/%Y%m%d-%H%M%S.json")
        path.parent.mkdir(parents=True, exist_ok=True)
        builds = options.build or (BUILDS if full_table else ("compiled",))
        paths = [path.with_stem(f"{path.stem}-{build}") for build in builds]
        complete = True
        for build, each in zip(builds, paths if len(builds) > 1 else [path], strict=True):
            choose(build)
            complete = _run(options, rows, build, each) and complete
    except (StoreError, ValueError) as error:
        print(f"benchmarks: {error}", file=sys.stderr)
        return 1
    if full_table:
        files = " ".join(os.path.relpath(each) for each in paths)
        print(f"docs:  python -m benchmarks.report {files} --docs benchmarks/README.md")
    return 0 if complete else 2


def _run(options: argparse.Namespace, rows: list[Row], build: str, path: Path) -> bool:
    """Measures the rows with one kvstore build. Returns False if a row has no valid result."""
    both = kinds()
    timing = Timing(options.seconds, options.warmup, options.lease_ttl)
    options.directory.mkdir(parents=True, exist_ok=True)
    plan = Plan(
        both, options.pairs, timing, options.directory, options.fresh, options.tls, options.auth
    )
    machine = describe(both, options.directory)
    # The no-op server does not support TLS.
    empty = {} if options.tls else ceilings(rows, Timing(1.0, 0.3))
    for inflight, rate in empty.items():
        print(f"generator limit with {inflight:,} in flight against a no-op server: {rate:,.0f}/s")
    print(f"{build} build, {machine['versions']['etcd']}\n{report.HEAD}", flush=True)
    results: list[Result] = []

    def on_result(result: Result) -> None:
        print(report.line(result, build), flush=True)
        results.append(result)
        document = {
            "machine": machine,
            "plan": {
                "command": _command(sys.argv[1:]),
                "pairs": options.pairs,
                "seconds": options.seconds,
                "warmup_s": options.warmup,
                "lease_ttl_s": options.lease_ttl,
                "flags": FLAGS,
                "turns": "fresh" if options.fresh else "stopped",
            },
            "ceilings": empty,
            "results": [each.to_json() for each in results],
        }
        # Write after every row, so that an interrupted run keeps its results.
        path.write_text(json.dumps(document, indent=1) + "\n")

    measure(rows, plan, on_result)
    print(f"written to {path}")
    return all(each.pairs for each in results)


def _command(arguments: list[str]) -> str:
    """Returns the command that reproduces this run, without the path of its result file."""
    if "--json" in arguments:
        at = arguments.index("--json")
        arguments = arguments[:at] + arguments[at + 2 :]
    return shlex.join(["python", "-m", "benchmarks", *arguments])


if __name__ == "__main__":
    sys.exit(main())
