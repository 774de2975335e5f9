"""Compares the time of a backup and of a new member's catch-up, for several value sizes."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks.background import Background
from benchmarks.calls import value_of
from benchmarks.comparison.tables import table
from benchmarks.generator.requests import key_of
from benchmarks.generator.steady import END
from benchmarks.operations.rows import catch_up
from benchmarks.operations.sizes import Sizes, steady_puts
from benchmarks.sides import Side, StoreError
from kvstore.client import Client
from tests.support.builds import ROOT, environment

__all__ = ("VALUE_BYTES", "Run", "Timed", "measure", "shape", "transfers_table")

VALUE_BYTES: Final = (128, 4096, 100_000, 1_000_000)
_PUT_BYTES: Final = 256
"""The value size of the background puts, which must not add much data."""
_GENERATED_BYTES_MAX: Final = 60_000
"""The load generator's requests must fit the initial window of an HTTP/2 stream."""
_LOADING_THREADS: Final = 8
_SETTLE_S: Final = 1.0
_HEAD: Final = ("Operation", "Data", "kvstore", "etcd", "Ratio", "p99 of puts", "etcd's p99")


class Timed(NamedTuple):
    """The duration of an operation, and the 99th percentile of the puts' latency meanwhile."""

    seconds: float
    p99_ms: float


type Run = dict[str, Timed]
"""The results of one cluster, by the title of the operation."""


def shape(sizes: Sizes, value_bytes: int) -> Sizes:
    """Returns the sizes for one value size: `data_mb` of values, in at most `keys` keys."""
    sizes = replace(sizes, value_bytes=value_bytes)
    return replace(sizes, keys=min(sizes.keys, sizes.keys_of_data))


def measure(side: Side, sizes: Sizes, etcdctl: Path) -> Run:
    """Loads the keys, and runs each operation once under write load."""
    _fill(side, sizes)
    operations: dict[str, Callable[[], float]] = {
        "Backup with `etcdctl`": partial(_save, side, sizes, [str(etcdctl)]),
        "Backup with `kvstore`": partial(
            _save, side, sizes, [sys.executable, "-m", "kvstore.cli.main"]
        ),
        "New member": lambda: catch_up(side, sizes)["seconds"],
    }
    if side.kind.name == "etcd":
        del operations["Backup with `kvstore`"]
    run = {}
    puts = steady_puts(side, replace(sizes, value_bytes=_PUT_BYTES), max(sizes.keys // 10, 1))
    for title, operation in operations.items():
        subprocess.run(["sync"], check=True)  # Earlier writes must not delay this operation.
        with Background(puts) as writer:
            time.sleep(_SETTLE_S)
            writer.send("during")
            seconds = operation()
            outcome = writer.finish(END)
        if outcome.failures:
            raise StoreError(f"{side.kind.name}: some puts failed: {outcome.failures}")
        run[title] = Timed(seconds, outcome.extra["p99_during"])
        _backup_path(side).unlink(missing_ok=True)
    run.setdefault("Backup with `kvstore`", run["Backup with `etcdctl`"])
    return run


def _fill(side: Side, sizes: Sizes) -> None:
    if sizes.value_bytes <= _GENERATED_BYTES_MAX:
        side.fill(sizes.keys, sizes.value_bytes)
        return
    value = value_of(sizes.value_bytes)
    with (
        Client(f"127.0.0.1:{side.leader.client_port}", timeout=sizes.timeout_s) as client,
        ThreadPoolExecutor(_LOADING_THREADS) as threads,
    ):
        list(threads.map(lambda number: client.put(key_of(number), value), range(sizes.keys)))


def _backup_path(side: Side) -> Path:
    return side.leader.directory / "backup.db"


def _save(side: Side, sizes: Sizes, client: Sequence[str]) -> float:
    """Returns how long `snapshot save` takes, including the start of the client."""
    path = _backup_path(side)
    endpoint = f"--endpoints=127.0.0.1:{side.leader.client_port}"
    began = time.monotonic()
    done = subprocess.run(
        [*client, endpoint, "snapshot", "save", str(path)],
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=environment(),
        check=False,
        timeout=sizes.timeout_s,
    )
    seconds = time.monotonic() - began
    if done.returncode or path.stat().st_size < sizes.keys * sizes.value_bytes:
        raise StoreError(f"{side.kind.name}: the backup is incomplete:\n{done.stderr[-2000:]}")
    return seconds


def transfers_table(measured: Mapping[Sizes, tuple[Sequence[Run], Sequence[Run]]]) -> str:
    """Returns a Markdown table of the medians of kvstore's runs and etcd's."""
    rows = []
    for title in next(iter(measured.values()))[0][0]:
        for sizes, sides in measured.items():
            own, peer = (
                Timed(*map(median, zip(*(run[title] for run in runs), strict=True)))
                for runs in sides
            )
            rows.append(
                (
                    title,
                    f"{sizes.keys:,} values of {sizes.value_bytes:,} bytes",
                    f"{own.seconds:.1f} s",
                    f"{peer.seconds:.1f} s",
                    f"{own.seconds / peer.seconds:.2f}",
                    f"{own.p99_ms:.0f} ms",
                    f"{peer.p99_ms:.0f} ms",
                )
            )
    return table(_HEAD, rows, text_columns=2)
