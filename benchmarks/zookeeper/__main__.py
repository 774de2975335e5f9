"""Compares three members with a three-server ZooKeeper ensemble, and prints Markdown tables.

    python -m benchmarks.zookeeper                        # about three minutes
    KVSTORE_BUILD=compiled python -m benchmarks.zookeeper --only set,lock --pairs 5

benchmarks/README.md describes the method.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.comparison.processes import InvalidRunError
from benchmarks.sides import FLAGS
from benchmarks.stats import ratios
from benchmarks.zookeeper.workloads import JVM, WORKLOADS, Load, fill
from tests.support import builds
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.zookeeper.real import four_letter_command, real_zookeeper

_RAMP_UP_S = 0.3
_OUR_WARMUP_S = 1.0
_IDLE_CORES = 0.3
_IDLE_TIMEOUT_S = 2.0


class Servers(NamedTuple):
    """One of the compared clusters."""

    name: str
    ports: Sequence[int]
    pids: Sequence[int]

    def cpu_s(self) -> float:
        """Returns the CPU time of all servers together."""
        stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2] for pid in self.pids)
        ticks = sum(int(field) for stat in stats for field in stat.split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")

    def memory_mb(self, field: str) -> float:
        """Returns the mean of a field of /proc/PID/status."""
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        total_kb = sum(int(status.partition(f"{field}:")[2].split()[0]) for status in statuses)
        return total_kb / 1024 / len(self.pids)

    def wait_until_idle(self) -> None:
        """Lets background work finish, so that it does not slow down the other cluster."""
        deadline = time.monotonic() + _IDLE_TIMEOUT_S
        while time.monotonic() < deadline:
            before = self.cpu_s()
            time.sleep(0.1)
            if self.cpu_s() - before < 0.1 * _IDLE_CORES:
                return


class Run(NamedTuple):
    per_second: float
    server_us: float
    """The CPU time of all three servers per operation."""
    client_cores: float


@contextmanager
def _members(directory: Path) -> Iterator[Servers]:
    cluster, ports = make_cluster(directory, size=3, extra=FLAGS), free_ports(3)
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra += (f"--listen-zookeeper=127.0.0.1:{port}",)
    with cluster:
        yield Servers("kvstore", ports, [s.process.pid for s in cluster.servers if s.process])


def _measure(servers: Servers, workload: str, seconds: float) -> Run:
    os.sync()
    with Load(servers.ports) as load:
        WORKLOADS[workload](load)
        load.run(_RAMP_UP_S)
        before = time.perf_counter(), servers.cpu_s(), time.process_time()
        count = load.run(seconds)
        after = time.perf_counter(), servers.cpu_s(), time.process_time()
    if not count:
        raise InvalidRunError(f"{servers.name} completed no {workload} operation in {seconds} s")
    servers.wait_until_idle()
    wall_s, server_s, client_s = (end - start for start, end in zip(before, after, strict=True))
    return Run(count / wall_s, 1e6 * server_s / count, client_s / wall_s)


def _compare(ours: Servers, theirs: Servers, workload: str, options: argparse.Namespace) -> str:
    """Runs one workload in pairs and returns its table row."""
    _measure(ours, workload, min(_OUR_WARMUP_S, options.warmup))
    _measure(theirs, workload, options.warmup)
    pairs = [
        [_measure(side, workload, options.seconds) for side in (ours, theirs)]
        for _ in range(options.pairs)
    ]
    sides = list(zip(*pairs, strict=True))
    rates = [[run.per_second for run in runs] for runs in sides]
    if options.verbose:
        print(workload, [[round(rate) for rate in side] for side in rates], file=sys.stderr)
    each = ratios(*rates)
    a, b = (Run(*map(median, zip(*runs, strict=True))) for runs in sides)
    return (
        f"| {workload} | {a.per_second:,.0f} | {b.per_second:,.0f} "
        f"| {median(each):.2f} ({min(each):.2f} to {max(each):.2f}) "
        f"| {a.server_us:,.0f}; {b.server_us:,.0f} | {a.client_cores:.0%}; {b.client_cores:.0%} |"
    )


def _memory_rows(ours: Servers, theirs: Servers, state: str) -> Iterator[str]:
    for kind, field in (("anonymous", "RssAnon"), ("resident", "VmRSS")):
        a, b = ours.memory_mb(field), theirs.memory_mb(field)
        yield f"| {state}, {kind} | {a:.0f} | {b:.0f} | {a / b:.2f} |"


def _report(ours: Servers, theirs: Servers, options: argparse.Namespace) -> None:
    version = four_letter_command(theirs.ports[0], "srvr").partition(": ")[2].partition("-")[0]
    print(f"kvstore ({builds.chosen()}) and ZooKeeper {version} on {os.cpu_count()} cores\n")
    memory = [*_memory_rows(ours, theirs, "Empty")]
    for side in (ours, theirs):
        fill(side.ports[0], options.nodes)
        side.wait_until_idle()
    memory += _memory_rows(ours, theirs, f"{options.nodes:,} nodes")
    print(
        "| Workload | kvstore, per second | ZooKeeper, per second | Ratio (range) "
        "| Server CPU per operation, µs (kvstore; ZooKeeper) | Client's share of a core |\n"
        "|---|--:|--:|--:|--:|--:|"
    )
    for workload in options.only:
        print(_compare(ours, theirs, workload, options), flush=True)
    memory += _memory_rows(ours, theirs, "After the workloads")
    print("\n| Memory per server, MB | kvstore | ZooKeeper | Ratio |\n|---|--:|--:|--:|")
    print("\n".join(memory))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", default=",".join(WORKLOADS), help="workloads (%(default)s)")
    parser.add_argument("--pairs", type=int, default=3, help="paired runs per workload")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each run")
    parser.add_argument("--warmup", type=float, default=8.0, help="JVM warm-up per workload")
    parser.add_argument("--nodes", type=int, default=100_000, help="nodes to load first")
    parser.add_argument("--verbose", action="store_true", help="print the rate of every run")
    options = parser.parse_args()
    options.only = options.only.split(",")
    if unknown := sorted({*options.only} - {*WORKLOADS}):
        parser.error(f"unknown workload {', '.join(unknown)}; choose from {', '.join(WORKLOADS)}")
    if min(options.pairs, options.seconds, options.warmup, options.nodes) <= 0:
        parser.error("--pairs, --seconds, --warmup and --nodes must be positive")
    try:
        builds.choose(builds.chosen())
    except ValueError as error:
        parser.error(str(error))
    with (
        tempfile.TemporaryDirectory() as directory,
        real_zookeeper(Path(directory), 3, jvm_options=JVM) as ensemble,
        _members(Path(directory)) as ours,
    ):
        theirs = Servers("ZooKeeper", ensemble.ports, [each.pid for each in ensemble.processes])
        try:
            _report(ours, theirs, options)
        except (InvalidRunError, OSError) as error:
            sys.exit(f"invalid run: {error}")


if __name__ == "__main__":
    main()
