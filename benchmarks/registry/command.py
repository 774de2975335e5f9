"""The command line shared by benchmarks that check results against targets."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Any

from benchmarks.registry.harness import Report
from tests.support.builds import ROOT

__all__ = ("Work", "run_measurements", "parser")

type Work = Callable[[Report, Path], Coroutine[Any, Any, None]]
"""A measurement that runs in a scratch directory and records its results."""


def parser(package: str, about: str | None, measurements: Iterable[str]) -> argparse.ArgumentParser:
    """Returns a parser with the common options."""
    names = list(measurements)
    argument_parser = argparse.ArgumentParser(
        prog=f"python -m {package}",
        description=about,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    argument_parser.add_argument("--only", nargs="+", choices=names, default=names)
    argument_parser.add_argument(
        "--scale", type=float, default=1.0, help="factor applied to all sizes"
    )
    argument_parser.add_argument(
        "--json", type=Path, metavar="FILE", help="also write the results to this file"
    )
    argument_parser.add_argument(
        "--directory",
        type=Path,
        default=ROOT / "build",
        help="directory for the servers' data (not a tmpfs)",
    )
    return argument_parser


def run_measurements(options: argparse.Namespace, measurements: Mapping[str, Work]) -> int:
    """Runs each measurement in its own directory. Returns 1 if a target was missed."""
    # Exit through SystemExit on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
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
