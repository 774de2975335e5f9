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
    directory = RESULTS / time.strftime("%Y%m%d-%H%M%S")
    commands = {
        "benchmarks.discovery": f"--json={directory / 'discovery.json'}",
        "benchmarks.etcd_tool": f"--json={directory / 'etcd_tool.json'}",
    }
    try:
        kinds()
        commands["benchmarks"] = f"--json={directory / 'generator.json'}"
        commands["benchmarks.expiry"] = "--build=compiled"
    except StoreError as error:
        print(f"skipping the comparisons with etcd by the load generator and of expiry: {error}")
    status = 0
    for module, option in commands.items():
        print(f"\npython -m {module}", flush=True)
        command = [sys.executable, "-m", module, option]
        status = subprocess.run(command, cwd=ROOT, check=False).returncode or status
    if any(directory.glob("*.json")):
        print(
            f"\nTo update the docs: python -m benchmarks.report {os.path.relpath(directory)}"
            "/*.json --docs benchmarks/README.md --readme benchmarks/README.md"
        )
    return status


if __name__ == "__main__":
    sys.exit(main())
