"""Runs rows in rounds: one run of every contender, so that a slow moment affects them alike.

All clusters stay up, because suspending one would cause an election. A run starts once all of them
are idle, and counts only if its cluster has no election during it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Protocol

from benchmarks.comparison.processes import InvalidRunError, wait_until_idle
from benchmarks.comparison.results import Document, Result, Run
from benchmarks.host import describe_machine
from benchmarks.sides import Leader
from tests.support.builds import BUILDS, COMPILED, ROOT, choose
from tests.support.servers import Cluster, make_cluster

__all__ = ("RESULTS", "Servers", "Session", "add_options", "pids_of", "run_session")

RESULTS = ROOT / "benchmarks" / "results"
_ATTEMPTS = 2


def pids_of(cluster: Cluster) -> list[int]:
    return [server.process.pid for server in cluster.servers if server.process is not None]


class Servers(Protocol):
    """A contender's running cluster."""

    @property
    def pids(self) -> Sequence[int]: ...

    def find_leader(self) -> Leader:
        """Waits for a leader, and directs later runs to a server with the role that they measure.

        Raises StoreError on timeout, and InvalidRunError if no such server can be used.
        """


def _in_one_term(run_once: Callable[[], Run], servers: Servers, pids: Sequence[int]) -> Run:
    """Raises InvalidRunError after an election, which stalls requests and changes roles."""
    before = servers.find_leader()
    os.sync()
    wait_until_idle(pids)
    run = run_once()
    if (after := servers.find_leader()) != before:
        raise InvalidRunError(
            f"an election changed the term from {before.term} to {after.term}; use an idle host"
        )
    return run


class Session:
    """One invocation of a comparison: its options and its results so far."""

    def __init__(self, suite: str, options: argparse.Namespace) -> None:
        self.options = options
        self.rows: list[str] = options.only
        self.builds: list[str] = [build for build in BUILDS if build in options.build]
        self.seconds: int = options.seconds
        self.alone: bool = options.alone
        self.complete = True
        """Whether every contender has a valid run in every row that was measured."""
        self._directory: Path = options.directory.resolve()
        self._compiled: Path = (options.compiled or COMPILED).resolve()
        if "compiled" in self.builds:
            if options.compiled is None:
                choose("compiled")
            elif not any(self._compiled.glob("kvstore/**/*.so")):
                raise ValueError(
                    f"--compiled={options.compiled} has no compiled modules; "
                    "pass a copy of build/compiled"
                )
        self._directory.mkdir(parents=True, exist_ok=True)
        self.path: Path = options.json or RESULTS / time.strftime(f"{suite}-%Y%m%d-%H%M%S.json")
        self.document = Document(
            suite,
            describe_machine(self._directory),
            {},
            options.pairs,
            options.seconds,
        )

    @contextlib.contextmanager
    def scratch(self) -> Iterator[Path]:
        """Returns a temporary directory, on the same disk for all servers."""
        with tempfile.TemporaryDirectory(dir=self._directory, prefix="bench-") as directory:
            yield Path(directory)

    def members(self, build: str, directory: Path, flags: Sequence[str] = ()) -> Cluster:
        """Returns three kvstore members of one build, not yet started."""
        argv = (sys.executable, "-m", "kvstore.cli.main", "serve")
        cluster = make_cluster(directory / build, size=3, argv=argv, extra=flags)
        for server in cluster.servers:
            server.variables["PYTHONPATH"] = str(self._compiled if build == "compiled" else ROOT)
        return cluster

    def measure(
        self,
        result: Result,
        contenders: Mapping[str, Callable[[], Run]],
        clusters: Mapping[str, Servers],
    ) -> None:
        """Measures one row, prints it and saves it. `clusters` includes those without this row."""
        pids = list({pid for servers in clusters.values() for pid in servers.pids})
        # The peers run between the two builds, and every other round is reversed.
        order = sorted(contenders, key=lambda name: {"compiled": 0, "source": 2}.get(name, 1))
        for _ in range(self.document.pairs):
            runs: dict[str, Run] = {}
            for name in order:
                for _ in range(_ATTEMPTS):
                    try:
                        runs[name] = _in_one_term(contenders[name], clusters[name], pids)
                        break
                    except InvalidRunError as error:
                        result.invalid.append(f"{name}: {error}")
                        print(f"{result.name}: invalid run of {name}: {error}", flush=True)
            result.rounds.append(runs)
            order.reverse()
        self.complete &= all(result.median(name) is not None for name in contenders)
        print(f"{result.name}: {result.title}")
        for name in contenders:
            print(_line(result, name, [peer for peer in contenders if peer not in BUILDS]))
        sys.stdout.flush()
        self.document.results.append(result)
        self.document.write(self.path)


def _line(result: Result, name: str, peers: Sequence[str]) -> str:
    value = result.median(name)
    if value is None:
        return f"  {name:14} no valid run"
    parts = [f"{value:9,.0f}/s" if result.unit == "/s" else f"{value:8.1f} ms"]
    parts.append(f"server CPU {result.median(name, 'cpu_us'):7.1f} us/op")
    if p99 := result.median(name, "p99_ms"):
        parts.append(f"{'p99' if result.unit == '/s' else 'longest wait'} {p99:5.1f} ms")
    if size := result.median(name, "response_bytes"):
        parts.append(f"{size:,.0f} B")
    parts += [
        f"{median(ratios):.2f} x {peer} ({min(ratios):.2f}-{max(ratios):.2f})"
        for peer in peers
        if name in BUILDS and (ratios := result.ratios(name, peer))
    ]
    return f"  {name:14} " + "  ".join(parts)


def _some_of(known: Sequence[str]) -> Callable[[str], list[str]]:
    def read(text: str) -> list[str]:
        for name in text.split(","):
            if name not in known:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(known)}")
        return text.split(",")

    return read


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def add_options(parser: argparse.ArgumentParser, rows: Sequence[str], seconds: int) -> None:
    """Adds the options that every comparison has."""
    add = parser.add_argument
    add("--only", type=_some_of(rows), default=list(rows), metavar="ROW,…", help=", ".join(rows))
    add(
        "--build", type=_some_of(BUILDS), default=BUILDS, metavar=",".join(BUILDS),
        help="kvstore builds to measure: the output of `make compiled`, pure Python, or both",
    )  # fmt: skip
    add("--compiled", type=Path, metavar="DIRECTORY", help="use this copy of build/compiled")
    add("--pairs", type=_positive, default=3, help="runs of each server per row (default: 3)")
    add("--seconds", type=_positive, default=seconds, help=f"length of a run (default: {seconds})")
    add("--alone", action="store_true", help="measure kvstore only, for tuning")
    add("--directory", type=Path, default=ROOT / "build", help="for servers' data (not a tmpfs)")
    add("--json", type=Path, help="result file (default: a new file in benchmarks/results/)")


def run_session(suite: str, options: argparse.Namespace, run: Callable[[Session], None]) -> int:
    """Calls `run`, and returns the exit code, which is 2 if a figure is missing."""
    session = Session(suite, options)
    run(session)
    if session.document.results:
        print(f"written to {session.path}")
    return 0 if session.complete else 2
