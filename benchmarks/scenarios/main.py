"""Compares watches, failover, leases and puts during snapshots with etcd, in alternating runs.

    python -m benchmarks scenarios                         # watches and failover, on both builds
    python -m benchmarks scenarios --only failover --build source --pairs 5

benchmarks/README.md describes the loads and the method.
"""

from __future__ import annotations

import argparse
import json
import shlex
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.comparison.session import RESULTS
from benchmarks.host import describe
from benchmarks.scenarios import report
from benchmarks.scenarios.loads import Timing
from benchmarks.scenarios.rows import (
    LOADS,
    SPECIALS,
    Row,
    Selection,
    default_rows,
    select,
    target_of,
)
from benchmarks.scenarios.running import Plan, Result, measure
from benchmarks.sides import FLAGS, kinds
from tests.support.builds import BUILDS, ROOT, choose


def _list_of[T](one: Callable[[str], T]) -> Callable[[str], list[T]]:
    def read(text: str) -> list[T]:
        return [one(part) for part in text.split(",")]

    read.__name__ = "comma-separated list"
    return read


def _add_options(parser: argparse.ArgumentParser) -> None:
    numbers = _list_of(int)
    parser.add_argument(
        "--only", type=_list_of(str), default=[], metavar="LOAD,…",
        help=", ".join((*LOADS, *SPECIALS)),
    )  # fmt: skip
    parser.add_argument("--nodes", type=numbers, default=[], metavar="1,3")
    parser.add_argument("--inflight", type=numbers, default=[], metavar="1,8,128,1024")
    parser.add_argument("--value", type=numbers, default=[], metavar="BYTES,…")
    parser.add_argument("--keys", type=numbers, default=[], metavar="1000,100000,1000000")
    parser.add_argument("--all", action="store_true", help="run every standard row")
    parser.add_argument("--pairs", type=int, default=3, help="number of paired runs per row")
    parser.add_argument("--seconds", type=float, default=2.0, help="measured duration of each run")
    parser.add_argument(
        "--warmup", type=float, default=0.5, help="warm-up before each run, in seconds"
    )
    parser.add_argument(
        "--lease-ttl", type=int, default=300, metavar="SECONDS",
        help="lease TTL of the `leases` load, which runs 10 percent longer (default: 300)",
    )  # fmt: skip
    parser.add_argument(
        "--build", type=_list_of(str), default=[], metavar=",".join(BUILDS),
        help="kvstore builds to measure: the output of `make compiled`, pure Python, or both",
    )  # fmt: skip
    parser.add_argument(
        "--fresh", action="store_true",
        help="restart the servers for every run instead of suspending the idle one with SIGSTOP",
    )  # fmt: skip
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
        "--json", type=Path, help="result file (default: benchmarks/results/scenarios-<time>.json)"
    )


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    _add_options(parser)
    options = parser.parse_args(arguments)
    selection = Selection(
        options.only, options.nodes, options.inflight, options.value, options.keys
    )
    has_filters = any((options.only, options.nodes, options.inflight, options.value, options.keys))
    is_default = not (has_filters or options.all or options.targets)
    rows = default_rows() if is_default else select(selection)
    if options.targets:
        rows = [row for row in rows if target_of(row) is not None]
    if options.list:
        print("\n".join(row.name for row in rows))
        return 0
    path = options.json or RESULTS / time.strftime("scenarios-%Y%m%d-%H%M%S.json")
    path.parent.mkdir(parents=True, exist_ok=True)
    builds = options.build or (BUILDS if is_default else ("compiled",))
    paths = [path.with_stem(f"{path.stem}-{build}") for build in builds]
    complete = True
    for build, each in zip(builds, paths if len(builds) > 1 else [path], strict=True):
        choose(build)
        complete = _run(options, arguments, rows, build, each) and complete
    return 0 if complete else 2


def _run(
    options: argparse.Namespace, arguments: list[str], rows: list[Row], build: str, path: Path
) -> bool:
    """Measures the rows with one kvstore build. Returns False if a row has no valid result."""
    both = kinds()
    timing = Timing(options.seconds, options.warmup, options.lease_ttl)
    options.directory.mkdir(parents=True, exist_ok=True)
    plan = Plan(both, options.pairs, timing, options.directory, options.fresh)
    machine = describe(both, options.directory)
    print(f"{build} build, {machine['versions']['etcd']}\n{report.HEAD}", flush=True)
    results: list[Result] = []

    def on_result(result: Result) -> None:
        print(report.line(result, build), flush=True)
        results.append(result)
        document = {
            "machine": machine,
            "plan": {
                "command": _command(arguments),
                "pairs": options.pairs,
                "seconds": options.seconds,
                "warmup_s": options.warmup,
                "lease_ttl_s": options.lease_ttl,
                "flags": FLAGS,
                "turns": "fresh" if options.fresh else "stopped",
            },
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
    return shlex.join(["python", "-m", "benchmarks", "scenarios", *arguments])
