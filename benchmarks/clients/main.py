"""Compares kvstore's Python clients with `etcd3` and `aetcd`, in alternating runs on one server.

    pip install '.[bench]'
    python -m benchmarks clients                                   # about three minutes
    python -m benchmarks clients --server etcd --only put,watch --pairs 5

`put` and `get` send one request at a time. The `-pipelined` loads keep `--inflight` requests in
flight, with one thread or coroutine each. `watch` counts the events that one watch receives while
another process writes. Each run uses a separate process.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import calls
from benchmarks.clients.worker import EVENTS_EACH, LOADS, Task, WorkerResult
from benchmarks.generator.jobs import Job, Outcome
from benchmarks.host import describe
from benchmarks.sides import Side, environment, generate, kinds
from benchmarks.stats import median_interval, ratios
from tests.support.builds import ROOT

__all__ = ("Comparison", "metrics", "last_line", "line", "main", "missing", "start")

INSTALL = "pip install '.[bench]'"
MATCHES = {"etcd3": "Client", "aetcd": "AsyncClient"}
"""The kvstore client to compare with each third-party package."""
PURE = "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"
WRITERS = 4
"""Transactions in flight while a watch is measured."""
WRITER_LIMITED = 0.95
"""A watch that receives this fraction of the generated events is limited by the writer."""
HEAD = f"{'load':36} {'ours/s':>8} {'theirs/s':>8}   ratio (interval)      CPU s per 1,000"


@dataclass
class Comparison:
    """The paired runs of two clients under one load."""

    load: str
    ours: str
    theirs: str
    pairs: list[dict[str, dict[str, float]]] = field(default_factory=list)
    void: list[str] = field(default_factory=list)
    kept_up: bool = False
    """Whether the kvstore client received all events, so that its rate is a lower limit."""

    def values(self, client: str, name: str = "per_s") -> list[float]:
        return [pair[client][name] for pair in self.pairs]

    def measure(self, pairs: int, run: Callable[[str, list[str]], dict[str, float]]) -> None:
        """Runs both clients alternately, repeating up to two invalid pairs.

        `run` marks a pair as invalid by appending a reason to the list that it is passed.
        """
        for _ in range(pairs + 2):
            if len(self.pairs) == pairs:
                break
            void: list[str] = []
            pair = {}
            for client in (self.ours, self.theirs):
                pair[client] = run(client, void)
            if void:
                self.void += void
            else:
                self.pairs.append(pair)


def metrics(result: WorkerResult) -> dict[str, float]:
    """Returns the throughput and CPU cost of a run."""
    cpu = 1000 * result.cpu_s / result.count if result.count else 0.0
    return {"per_s": result.count / result.seconds, "cpu_s_per_1000": cpu}


def line(one: Comparison) -> str:
    """Formats a row for the terminal, followed by the reasons for any invalid runs."""
    name = f"{one.load}: {one.ours}, {one.theirs}"
    text = f"{name:36} void"
    if one.pairs:
        ours, theirs = one.values(one.ours), one.values(one.theirs)
        ratio = median_interval(ratios(ours, theirs))
        ours_cpu, theirs_cpu = (
            median(one.values(each, "cpu_s_per_1000")) for each in (one.ours, one.theirs)
        )
        text = (
            f"{name:36} {median(ours):>8,.0f} {median(theirs):>8,.0f}   "
            f"{ratio.median:.2f} ({ratio.low:.2f} to {ratio.high:.2f})   "
            f"{ours_cpu:.3g} / {theirs_cpu:.3g}"
        )
        if one.kept_up:
            text += "   (limited by the writer)"
    return "\n".join((text, *(f"    void: {reason}" for reason in dict.fromkeys(one.void))))


def missing(package: str, python: str, variables: Mapping[str, str]) -> str:
    """Returns an error message if `package` cannot be imported, otherwise an empty string."""
    done = subprocess.run(
        [python, "-c", f"import {package}"],
        capture_output=True, text=True, check=False, env=variables,
    )  # fmt: skip
    if done.returncode == 0:
        return ""
    return f"cannot measure {package} ({last_line(done.stderr)}); run: {INSTALL}"


def last_line(errors: str) -> str:
    """Returns the last line of a process's error output."""
    return (errors.strip().splitlines() or ["no output"])[-1]


def start(
    python: str, module: str, task: Any, variables: Mapping[str, str]
) -> subprocess.Popen[str]:
    """Starts a worker and sends it its task."""
    process = subprocess.Popen(
        [python, "-m", module],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        cwd=ROOT, env=variables,
    )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(json.dumps(asdict(task)) + "\n")
    process.stdin.flush()
    return process


def reasons_void(
    task: Task, result: WorkerResult, revisions: int, writer: Outcome | None
) -> list[str]:
    """Returns the reasons why a run is invalid."""
    void = list(result.void)
    if not result.count:
        void.append("no request completed in the measured time")
    if writer is not None:
        void += [f"writer: {count} × {reason}" for reason, count in writer.failures.items()]
    written = result.writes if writer is None else writer.writes
    if revisions != written:
        void.append(f"the revision advanced by {revisions:,}, but there were {written:,} writes")
    return [f"{task.client}: {reason}" for reason in void]


def variables(client: str, *, same_protobuf: bool) -> dict[str, str]:
    """Returns a client's environment. `etcd3`'s generated code needs pure Python protobuf."""
    pure = client == "etcd3" or (same_protobuf and client == MATCHES["etcd3"])
    return {**environment(), **({PURE: "python"} if pure else {})}


class Bench:
    """Runs clients one at a time against a server."""

    def __init__(self, side: Side, options: argparse.Namespace) -> None:
        self._side = side
        self._options = options

    def compare(self, load: str, package: str) -> Comparison:
        comparison = Comparison(load, MATCHES[package], package)

        def run(client: str, void: list[str]) -> dict[str, float]:
            result, kept_up = self._run(client, load, void)
            comparison.kept_up |= kept_up and client == comparison.ours
            return result

        comparison.measure(self._options.pairs, run)
        return comparison

    def _run(self, client: str, load: str, void: list[str]) -> tuple[dict[str, float], bool]:
        options, side = self._options, self._side
        task = Task(
            client, load, side.leader.client_port, options.inflight, options.seconds,
            options.warmup, options.keys, options.value,
        )  # fmt: skip
        side.fill(task.keys, task.value_bytes)
        before = side.revision()
        os.sync()
        writer: Outcome | None = None
        environ = variables(client, same_protobuf=options.same_protobuf)
        with start(options.python, "benchmarks.clients.worker", task, environ) as process:
            assert process.stdout is not None
            try:
                if load == "watch" and process.stdout.readline() == "ready\n":
                    writer = generate(self._writes(task))
                output, errors = process.communicate(timeout=task.seconds + task.warmup_s + 60)
            except subprocess.TimeoutExpired:
                output, errors = "", "the worker did not exit in time"
            finally:
                process.kill()
        try:
            result = WorkerResult(**json.loads(output))
        except ValueError:
            void.append(f"{client} failed: {last_line(errors)}")
            return {}, False
        void += reasons_void(task, result, side.revision() - before, writer)
        run_metrics = metrics(result)
        if writer is None:
            return run_metrics, False
        events_per_s = run_metrics["events_made_per_s"] = (
            writer.writes * EVENTS_EACH / writer.seconds
        )
        return run_metrics, run_metrics["per_s"] >= WRITER_LIMITED * events_per_s

    def _writes(self, task: Task) -> Job:
        """Returns the writer's job, which outlasts the worker because that starts at the first
        event."""
        return Job(
            kind="unary",
            ports=[task.port],
            connections=1,
            inflight=WRITERS,
            seconds=task.seconds + task.warmup_s + 1.5,
            warmup_s=0,
            methods=[calls.load(task.value_bytes, EVENTS_EACH).to_json()],
            keys=max(1, task.keys - EVENTS_EACH),
        )


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default=",".join(LOADS), metavar="LOAD,…")
    parser.add_argument("--against", default=",".join(MATCHES), metavar=",".join(MATCHES))
    parser.add_argument(
        "--inflight",
        type=int,
        default=64,
        help="requests in flight for the pipelined loads (default: 64)",
    )
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--warmup", type=float, default=0.5)
    parser.add_argument("--keys", type=int, default=1000)
    parser.add_argument("--value", type=int, default=100, help="bytes: 100")
    parser.add_argument(
        "--python",
        default=sys.executable,
        help="Python interpreter that has the packages installed",
    )
    parser.add_argument("--directory", type=Path, default=ROOT / "build")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="also write the results to this file"
    )
    parser.add_argument("--server", choices=("kvstore", "etcd"), default="kvstore")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument(
        "--same-protobuf", action="store_true",
        help="make Client use pure Python protobuf, as etcd3 must",
    )  # fmt: skip


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    _add_options(parser)
    options = parser.parse_args(arguments)
    loads = options.only.split(",")
    packages = options.against.split(",")
    unknown = {*loads} - {*LOADS} | {*packages} - {*MATCHES}
    if unknown:
        parser.error(f"unknown load or package: {', '.join(sorted(unknown))}")
    options.directory.mkdir(parents=True, exist_ok=True)
    document: dict[str, Any] = {"command": arguments, "results": []}
    both = kinds()
    document["machine"] = describe(both, options.directory)
    kind = both[0] if options.server == "kvstore" else both[1]
    present = []
    for package in packages:
        reason = missing(package, options.python, variables(package, same_protobuf=False))
        print(reason or f"{package}: compared with {MATCHES[package]}")
        present += [] if reason else [package]
    print(HEAD, flush=True)
    with (
        tempfile.TemporaryDirectory(dir=options.directory, prefix="clients-") as scratch,
        Side.running(kind, Path(scratch), options.nodes) as side,
        side.active(),
    ):
        bench = Bench(side, options)
        for package in present:
            for load in loads:
                one = bench.compare(load, package)
                print(line(one), flush=True)
                document["results"].append(asdict(one))
    if options.json:
        options.json.write_text(json.dumps(document, indent=1) + "\n")
    return 0 if present and all(each["pairs"] for each in document["results"]) else 2
