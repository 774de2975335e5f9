"""Measures the common requests of every API, and prints the worst rows first.

Consul's, etcd's and ZooKeeper's requests are compared with those servers, and the others with
themselves at the smallest size. benchmarks/README.md describes the method.
"""

from __future__ import annotations

import argparse
import itertools

from benchmarks.comparison.session import Session, add_options, run_session
from benchmarks.requests import consul, etcd, ranking, registry, zookeeper

APIS = {
    "consul": [row.name for row in consul.ROWS],
    "etcd": list(etcd.ROWS),
    "zookeeper": list(zookeeper.ROWS),
    "eureka": list(registry.EUREKA_ROWS),
    "native": list(registry.NATIVE_ROWS),
}


def run(session: Session) -> None:
    for rows, measure in (
        (APIS["consul"], consul.run),
        (etcd.ROWS, etcd.run),
        (zookeeper.ROWS, zookeeper.run),
        (registry.ROWS, registry.run),
    ):
        if any(name in rows for name in session.rows):
            measure(session)
    for build in session.builds:
        print(f"\n{build}, worst first:")
        for name, baseline, *cells in ranking.lines(session.document.results, build):
            print(f"{name:26}{baseline:21}", *(f"{cell:>12}" for cell in cells))


def _size(text: str) -> int:
    if not text.isdecimal() or int(text) % 1000 or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive multiple of 1000")
    return int(text)


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    add_options(parser, list(itertools.chain(*APIS.values())), seconds=1)
    add = parser.add_argument
    add(
        "--api", choices=APIS, nargs="+", default=list(APIS),
        help="APIs to measure; native is DNS and the APIs of the registry and the web UI",
    )  # fmt: skip
    add(
        "--sizes", type=_size, nargs="+", default=(5000, 50_000), metavar="SIZE",
        help="numbers of instances, keys or nodes (default: 5000 50000)",
    )  # fmt: skip
    add("--auth", choices=("off", "on"), nargs="+", default=("off", "on"), help="authentication")
    add("--follower", action="store_true", help="send to a follower, not the leader")
    add("--warmup", type=float, default=30, help="longest JVM warm-up per run (default: 30 s)")
    options = parser.parse_args(arguments)
    options.only = [name for api in options.api for name in APIS[api] if name in options.only]
    if not options.only:
        parser.error(f"--only selects no row of --api {' '.join(options.api)}; omit one of them")
    return run_session("requests", options, run)
