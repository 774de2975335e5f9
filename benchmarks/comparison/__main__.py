"""Runs all comparisons whose peers and tools are installed, as `make bench` does."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time

from benchmarks.comparison.session import RESULTS
from benchmarks.sides import StoreError, kinds
from tests.support.builds import ROOT


def main() -> int:
    argparse.ArgumentParser(
        prog="python -m benchmarks.comparison", description=__doc__
    ).parse_args()
    commands = {"discovery": "benchmarks.discovery", "etcd_tool": "benchmarks.etcd_tool"}
    try:
        kinds()
        commands["generator"] = "benchmarks"
    except StoreError as error:
        print(f"skipping the load generator's comparison with etcd: {error}")
    directory = RESULTS / time.strftime("%Y%m%d-%H%M%S")
    status = 0
    for name, module in commands.items():
        print(f"\npython -m {module}", flush=True)
        command = [sys.executable, "-m", module, "--json", str(directory / f"{name}.json")]
        status = subprocess.run(command, cwd=ROOT, check=False).returncode or status
    if any(directory.glob("*.json")):
        print(
            f"\nTo update the docs: python -m benchmarks.report {os.path.relpath(directory)}"
            "/*.json --docs benchmarks/README.md --readme benchmarks/README.md"
        )
    return status


if __name__ == "__main__":
    sys.exit(main())
