"""Measures one team's put latency while another team floods the cluster with puts.

The cases are a quiet cluster, a flood without any quota, and a flood under a rate limit. etcd has
only the first two. The tool then measures the CPU time per put without any quota and with one on
every namespace. Those clusters run at the same time, so that other load affects both.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.comparison.tables import describe_host
from benchmarks.host import describe_machine
from benchmarks.sides import Kind, kinds
from benchmarks.stats import ratios
from benchmarks.teams.cluster import SharedCluster
from benchmarks.teams.loads import Result, cpu_us_per_put, during_flood, when_quiet
from kvstore.client.quotas import UNLIMITED
from tests.support.builds import BUILDS, ROOT, choose, chosen

QUIET, FLOODED, LIMITED = "quiet", "flood without a quota", "flood with a rate limit"


def _add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--only", choices=("latency", "cpu"), help="the part to run (default: both)")
    add("--namespaces", type=int, nargs="+", default=[10, 1000], help="numbers of teams")
    add("--rounds", type=int, default=5, help="number of runs of each case")
    add("--seconds", type=float, default=8, help="duration of a run")
    add("--rate", type=int, default=100, help="the flooder's limit, per second and member")
    add("--build", choices=BUILDS, default=chosen(), help="kvstore build to measure")
    add("--before", type=Path, help="directory with a build without quotas, to compare CPU time")
    add("--directory", type=Path, default=ROOT / "build", help="directory for the servers' data")


def measure_latency(
    clusters: Sequence[SharedCluster], rounds: int, seconds: float, rate: int
) -> dict[tuple[str, str], list[Result]]:
    """Returns each round's result, by the name of the server and the case."""
    results = defaultdict(list)
    for number in range(rounds):
        for shared in reversed(clusters) if number % 2 else clusters:
            name = shared.side.kind.name
            with shared.side.active():
                results[name, QUIET].append(when_quiet(shared, seconds))
                if name == "kvstore":
                    shared.limit_rate(rate)
                    results[name, LIMITED].append(during_flood(shared, seconds))
                    shared.limit_rate(UNLIMITED)
                results[name, FLOODED].append(during_flood(shared, seconds))
    return results


def cpu_ratios(
    shared: SharedCluster, baseline: SharedCluster, rounds: int, seconds: float
) -> list[float]:
    """Returns each round's CPU time per put, as a multiple of the baseline's."""
    measure = partial(cpu_us_per_put, seconds=seconds)
    with shared.side.active(), baseline.side.active(), ThreadPoolExecutor(2) as pool:
        pairs = [list(pool.map(measure, (shared, baseline))) for _ in range(rounds)]
    return [ours / theirs for ours, theirs in pairs]


def _print_ratio(title: str, values: Sequence[float]) -> None:
    print(f"  {title}: {median(values):.2f} ({min(values):.2f} to {max(values):.2f})", flush=True)


def _report_latency(options: argparse.Namespace, home: Path, team_count: int) -> None:
    kvstore, etcd = kinds()
    with (
        SharedCluster.running(kvstore, home, team_count) as ours,
        SharedCluster.running(etcd, home, team_count) as theirs,
    ):
        results = measure_latency((ours, theirs), options.rounds, options.seconds, options.rate)
    for (name, case), runs in results.items():
        p50_ms, p99_ms, rate = map(median, zip(*runs, strict=True))
        print(f"  {name}, {case}: p50 {p50_ms:.1f} ms, p99 {p99_ms:.1f} ms, flood {rate:,.0f}/s")
    p99 = {case: [run.p99_ms for run in runs] for case, runs in results.items()}
    _print_ratio(
        "p99 without a quota, beside etcd", ratios(p99["kvstore", FLOODED], p99["etcd", FLOODED])
    )
    _print_ratio(
        "p99 with a rate limit, beside a quiet cluster",
        ratios(p99["kvstore", LIMITED], p99["kvstore", QUIET]),
    )


def _report_cpu(options: argparse.Namespace, home: Path, team_count: int) -> None:
    kvstore = kinds()[0]
    compare = partial(cpu_ratios, rounds=options.rounds, seconds=options.seconds)
    with SharedCluster.running(kvstore, home / "unlimited", team_count) as unlimited:
        if options.before is not None:
            path = f"PYTHONPATH={options.before.resolve()}"
            older = Kind("before", ("env", path, sys.executable, "-P", *kvstore.argv[1:]))
            with SharedCluster.running(older, home, team_count) as before:
                _print_ratio("CPU time without a quota, beside before", compare(unlimited, before))
        with SharedCluster.running(kvstore, home / "limited", team_count) as limited:
            with limited.side.active():
                limited.limit_all_namespaces()
            _print_ratio("CPU time with quotas, beside none", compare(limited, unlimited))


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Prints the medians of the rounds, and the range of each ratio."""
    _add_options(parser)
    options = parser.parse_args(arguments)
    if min(options.namespaces) < 2:
        parser.error(f"--namespaces {min(options.namespaces)}: at least two teams are needed")
    choose(options.build)
    options.directory.mkdir(parents=True, exist_ok=True)
    print(describe_host(describe_machine(options.directory)))
    for team_count in options.namespaces:
        print(f"{team_count:,} namespaces", flush=True)
        for part, report in (("latency", _report_latency), ("cpu", _report_cpu)):
            if options.only in (None, part):
                with tempfile.TemporaryDirectory(dir=options.directory) as home:
                    report(options, Path(home), team_count)
