"""Compares three kvstore members with three Consul servers and with CoreDNS, using wrk and dnsperf.

Peers and tools that are not installed are skipped. A full run takes about seven minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from benchmarks.comparison.processes import Program
from benchmarks.comparison.results import Result, Run
from benchmarks.comparison.session import Session, add_options, run_session
from benchmarks.discovery import contenders, loads
from benchmarks.discovery.background import CHANGES_PER_S
from benchmarks.discovery.contenders import CONSUL, COREDNS, Contender
from benchmarks.discovery.tools import DNSPERF, WRK
from benchmarks.discovery.wake_up import QUERIES, wake_up
from benchmarks.sides import Kind, StoreError, kinds, version_of


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    title: str
    tool: Program | None
    peers: tuple[str, ...]
    churn: bool = False


_HTTP_PEERS = ("consul", "consul-cached")
_DNS_PEERS = (*_HTTP_PEERS, "coredns")
_SERVICES = 200
_CHURN = f"{{services:,}} services, {CHANGES_PER_S} changes/s"
ROWS = (
    Row("health", "Health lookups", WRK, _HTTP_PEERS),
    Row("dns", "DNS A and SRV", DNSPERF, _DNS_PEERS),
    Row("wake", f"A deregistration reaches {QUERIES} blocking queries", None, ("consul",)),
    Row("health-churn", f"Health lookups, {_CHURN}", WRK, _HTTP_PEERS, churn=True),
    Row("dns-churn", f"DNS A and SRV, {_CHURN}", DNSPERF, _DNS_PEERS, churn=True),
)


def _run_once(row: Row, contender: Contender, scratch: Path, seconds: int) -> Run:
    if row.name == "wake":
        return wake_up(contender)
    lookups = loads.dns_lookups if row.tool is DNSPERF else loads.health_lookups
    return lookups(contender, scratch, seconds, churn=row.churn)


def _installed(session: Session, program: Program, what: str) -> bool:
    """Records the program's version, or prints that `what` is skipped."""
    if program.find() is None:
        print(f"skipping {what}: {program.missing()}")
        return False
    session.document.versions[program.name] = ".".join(map(str, version_of(program.banner())))
    return True


def _etcd_for_coredns(session: Session) -> Kind | None:
    if not _installed(session, COREDNS, "the comparison with CoreDNS"):
        return None
    try:
        _, etcd = kinds()
    except StoreError as error:
        print(f"skipping the comparison with CoreDNS: {error}")
        return None
    session.document.versions["etcd"] = ".".join(map(str, version_of(etcd.version())))
    return etcd


def _measure(session: Session, rows: Sequence[Row], *, consul: bool, etcd: Kind | None) -> None:
    """Starts and loads new clusters, and measures rows that have the same number of services."""
    services = session.options.churn_services if rows[0].churn else _SERVICES
    with session.scratch() as scratch, contextlib.ExitStack() as stack:
        clusters = [
            contenders.kvstore(build, session.members(build, scratch), services)
            for build in session.builds
        ]
        if consul:
            clusters.append(contenders.consul(scratch, services))
        if etcd is not None and any("coredns" in row.peers for row in rows):
            clusters.append(contenders.coredns(scratch, services, etcd))
        # The pool is left last, so that an interrupt first stops the servers that it waits for.
        pool = stack.enter_context(ThreadPoolExecutor())
        started = [stack.enter_context(cluster) for cluster in clusters]
        list(pool.map(Contender.load, [sharing[0] for sharing in started]))
        running = [each for sharing in started for each in sharing]
        for each in running:
            each.wait_until_loaded()
        for each in running[: len(session.builds)]:
            leader, follower, _ = each.pids
            print(
                f"{each.name}: {services:,} services; until an election, writes and blocking "
                f"queries go to process {leader}, and lookups to {follower}",
                flush=True,
            )
        for row in rows:
            tool, unit = (row.tool.name, "/s") if row.tool else ("", "ms")
            result = Result(row.name, row.title.format(services=services), tool, unit)
            runs = {
                each.name: functools.partial(_run_once, row, each, scratch, session.seconds)
                for each in running
                if each.name in (*session.builds, *row.peers)
            }
            session.measure(result, runs, {each.name: each for each in running})


def run(session: Session) -> None:
    rows = [
        row
        for row in ROWS
        if row.name in session.rows
        and (row.tool is None or _installed(session, row.tool, f"the row {row.name}"))
    ]
    consul, etcd = False, None
    if not session.alone:
        consul = _installed(session, CONSUL, "the comparison with Consul")
        if any("coredns" in row.peers for row in rows):
            etcd = _etcd_for_coredns(session)
        rows = [row for row in rows if consul or (etcd and "coredns" in row.peers)]
    for churn in (False, True):
        if some := [row for row in rows if row.churn == churn]:
            _measure(session, some, consul=consul, etcd=etcd)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    add_options(parser, [row.name for row in ROWS], seconds=3)
    parser.add_argument(
        "--churn-services", type=int, choices=(200, 500, 1000, 2000, 5000), default=2000,
        help="number of services in the rows with churn (default: 2000)",
    )  # fmt: skip
    return run_session("discovery", parser.parse_args(arguments), run)
