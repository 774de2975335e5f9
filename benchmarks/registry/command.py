"""The command line shared by benchmarks that check results against targets."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.registry.harness import Report
from tests.support.builds import ROOT

__all__ = ("Work", "add_options", "run_measurements")

type Work = Callable[[Report, Path], Coroutine[Any, Any, None]]
"""A measurement that runs in a scratch directory and records its results."""


def add_options(parser: argparse.ArgumentParser, measurements: Iterable[str]) -> None:
    """Adds the common options."""
    names = list(measurements)
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--scale", type=float, default=1.0, help="factor applied to all sizes")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="also write the results to this file"
    )
    parser.add_argument(
        "--directory",
        type=Path,
        default=ROOT / "build",
        help="directory for the servers' data (not a tmpfs)",
    )


def run_measurements(options: argparse.Namespace, measurements: Mapping[str, Work]) -> int:
    """Runs each measurement in its own directory. Returns 1 if a target was missed."""
    options.directory.mkdir(parents=True, exist_ok=True)
    report = Report()
    # They share an event loop, because grpcio completes canceled calls on their loop later.
    with asyncio.Runner() as runner:
        for name, work in measurements.items():
            report.record(f"{name}: initial load average", round(os.getloadavg()[0], 1))
            with tempfile.TemporaryDirectory(dir=options.directory, prefix="measured-") as scratch:
                runner.run(work(report, Path(scratch)))
    if options.json:
        options.json.write_text(json.dumps(report.results, indent=1) + "\n")
    for name in report.missed:
        print(f"missed: {name}", file=sys.stderr)
    return 1 if report.missed else 0
