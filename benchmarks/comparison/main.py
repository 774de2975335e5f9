"""Runs the comparisons of `make bench` with their default options.

They are `discovery`, `etcd-tool` and `scenarios` for both builds, and `expiry` for the compiled
build. Those whose peers or load tools are not installed are skipped.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys

from benchmarks.sides import StoreError, kinds
from tests.support.builds import ROOT


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    parser.parse_args(arguments)
    commands = [["discovery"], ["etcd-tool"]]
    try:
        kinds()
        commands += [["scenarios"], ["expiry", "--build=compiled"]]
    except StoreError as error:
        print(f"skipping scenarios and expiry: {error}")
    status = 0
    for words in commands:
        print(f"\npython -m benchmarks {shlex.join(words)}", flush=True)
        command = [sys.executable, "-m", "benchmarks", *words]
        status = subprocess.run(command, cwd=ROOT, check=False).returncode or status
    return status
