"""`check perf`: a write benchmark with pass and fail thresholds."""

from __future__ import annotations

import math
import os
import statistics
import threading
import time
from typing import NamedTuple

import click

from kvstore import client
from kvstore.cli.check import check
from kvstore.cli.context import Session, as_bytes
from kvstore.cli.exits import BAD_FEATURE, ERROR, INVALID_INPUT, CliError
from kvstore.cli.options import DURATION, CleanUpCommand
from kvstore.cli.progress import progress_bar
from kvstore.errors import EtcdError


class _Load(NamedTuple):
    clients: int
    writes_per_s: int


_LOADS = {
    "s": _Load(50, 150),
    "m": _Load(200, 1_000),
    "l": _Load(500, 8_000),
    "xl": _Load(1_000, 15_000),
}
_ALIASES = {"small": "s", "medium": "m", "large": "l", "xlarge": "xl", "xLarge": "xl"}
_KEY_BYTES = 256
_VALUE_BYTES = 1024
_MIN_RATE_FRACTION = 0.9
_SLOWEST_S = 0.5
_STDDEV_S = 0.1


@check.command(
    cls=CleanUpCommand,
    examples=("kvstore check perf", "kvstore check perf --load=m --auto-compact"),
)
@click.option(
    "--load",
    default="s",
    show_default=True,
    help="Workload size: s(mall), m(edium), l(arge) or xl(arge).",
)
@click.option(
    "--prefix", default="/etcdctl-check-perf/", show_default=True, help="Prefix for the test keys."
)
@click.option(
    "--duration", default="60s", type=DURATION, show_default=True, help="Duration of the test."
)
@click.option("--auto-compact", is_flag=True, help="Compact the history after the test.")
@click.option("--auto-defrag", is_flag=True, help="Defragment the endpoints after the test.")
@click.pass_obj
def perf(
    session: Session,
    /,
    load: str,
    prefix: str,
    duration: float,
    auto_compact: bool,
    auto_defrag: bool,
) -> None:
    """Write at a fixed rate, check throughput and latency, and print PASS or FAIL.

    The four workloads send 150, 1000, 8000 and 15000 writes of 1 KiB per second from 50, 200, 500
    and 1000 clients. Run the larger ones from a dedicated host.
    """
    workload = _LOADS.get(_ALIASES.get(load, load))
    if workload is None:
        raise CliError(f"unknown load option {load}: use {', '.join(_LOADS)}", BAD_FEATURE)
    key_prefix = as_bytes(prefix)
    if session.call(client.operations.range(key_prefix, prefix=True, limit=1)).kvs:
        raise CliError(
            f'prefix "{prefix}" has keys. Delete with `kvstore del --prefix {prefix}` first.',
            INVALID_INPUT,
        )
    run = _Run(session, key_prefix, workload, duration)
    try:
        run.execute()
    finally:
        last = session.call(client.operations.delete(key_prefix, prefix=True), timeout_s=60.0)
    if auto_compact:
        session.call(client.operations.compact(last.header.revision, physical=True), timeout_s=60.0)
        click.echo(f"Compacted with revision {last.header.revision}")
    if auto_defrag:
        for endpoint in session.endpoints:
            session.call(client.operations.defragment(endpoint=endpoint), timeout_s=60.0)
            click.echo(f'Defragmented "{endpoint}"')
    if not run.report():
        raise SystemExit(ERROR)


class _Run:
    """One benchmark run: its writer threads and their measurements."""

    def __init__(self, session: Session, prefix: bytes, load: _Load, duration_s: float) -> None:
        self._session = session
        self._prefix = prefix
        self._load = load
        self._duration_s = duration_s
        self._lock = threading.Lock()
        self._next = 0
        self._stop = threading.Event()
        self._latencies: list[float] = []
        self._errors: dict[str, int] = {}
        self._started_at = self._finished_at = 0.0

    def execute(self) -> None:
        """Runs the writers for the full duration while showing a progress bar."""
        self._session.client  # noqa: B018 - made here, before threads would each make one
        self._started_at = time.monotonic()
        threads = [
            threading.Thread(target=self._write, daemon=True) for _ in range(self._load.clients)
        ]
        for thread in threads:
            thread.start()
        try:
            with progress_bar("Writing") as update:
                while (elapsed := time.monotonic() - self._started_at) < self._duration_s:
                    update(elapsed, self._duration_s)
                    self._stop.wait(min(0.2, self._duration_s - elapsed))
        finally:
            self._stop.set()
            for thread in threads:
                thread.join()
        self._finished_at = time.monotonic()

    def _next_due(self) -> float:
        """Reserves the next write and returns the time at which it is due."""
        with self._lock:
            due = self._started_at + self._next / self._load.writes_per_s
            # Skip writes missed during a stall, because catching up would cause a burst.
            late = time.monotonic() - due
            self._next += 1 + max(int(late * self._load.writes_per_s) - self._load.clients, 0)
            return due

    def _write(self) -> None:
        value = os.urandom(_VALUE_BYTES)
        while not self._stop.wait(max(self._next_due() - time.monotonic(), 0.0)):
            key = self._prefix + os.urandom(_KEY_BYTES)
            start = time.monotonic()
            try:
                self._session.client.put(key, value)
            except EtcdError as error:
                self._errors[error.message] = self._errors.get(error.message, 0) + 1
            else:
                self._latencies.append(time.monotonic() - start)

    def report(self) -> bool:
        """Prints the results and returns whether all checks passed."""
        for error, count in self._errors.items():
            click.echo(f"FAIL: {error} -> {count}")
        elapsed = max(self._finished_at - self._started_at, 1e-9)
        rate = int(len(self._latencies) / elapsed) + 1
        slowest = max(self._latencies, default=math.inf)
        stddev = statistics.pstdev(self._latencies) if self._latencies else math.inf
        verdicts = (
            (rate >= self._load.writes_per_s * _MIN_RATE_FRACTION,
             f"Throughput is {rate} writes/s", f"FAIL: Throughput too low: {rate} writes/s"),
            (slowest <= _SLOWEST_S,
             f"Slowest request took {slowest:f}s", f"Slowest request took too long: {slowest:f}s"),
            (stddev <= _STDDEV_S, f"Stddev is {stddev:f}s", f"Stddev too high: {stddev:f}s"),
        )  # fmt: skip
        for passes, pass_message, fail_message in verdicts:
            click.echo(f"PASS: {pass_message}" if passes else fail_message)
        passed = not self._errors and all(passes for passes, _, _ in verdicts)
        click.echo("PASS" if passed else "FAIL")
        return passed
