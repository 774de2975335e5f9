"""Measures the run time of short CLI commands with hyperfine, against one member.

    python -m benchmarks.cli [--runs 10] [--rounds 3]

Each time is a median, and is also shown as a multiple of `python -c "import click, socket"`, the
minimum for any Python CLI that uses both. The commands take turns in each round. etcdctl is
included if it is on the PATH.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.certificates import CertificateAuthority
from tests.support.ports import free_ports
from tests.support.servers import make_cluster

BASELINE = "import click, socket"
COMMANDS = ("put greeting hello", "get greeting", "del greeting", "service get payment")
INSTANCES = 10


def measure(commands: dict[str, list[str]], runs: int, rounds: int, report: Path) -> list[float]:
    """Returns the median time of each command in seconds. The warm-up run caches the bytecode."""
    variables = {
        name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"
    }
    times: list[list[float]] = [[] for _ in commands]
    hyperfine = ["hyperfine", "-N", "--warmup=1", f"--runs={runs}", f"--export-json={report}"]
    for _ in range(rounds):
        argv = [*hyperfine, *map(shlex.join, commands.values())]
        done = subprocess.run(argv, env=variables, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SystemExit(done.stderr)
        for each, result in zip(times, json.loads(report.read_text())["results"], strict=True):
            each += result["times"]
    return [statistics.median(each) for each in times]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=10, help="runs of each command per round")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    if shutil.which("hyperfine") is None:
        raise SystemExit("hyperfine is not on the PATH; install it with your package manager")
    kvstore = str(Path(sys.executable).with_name("kvstore"))
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        authority = CertificateAuthority(directory)
        issued = authority.issue("member")
        cluster = make_cluster(directory)
        plain, secure = f"http://{cluster.endpoints}", f"https://127.0.0.1:{free_ports(1)[0]}"
        cluster.servers[0].extra = (
            f"--listen-client-urls={plain},{secure}",
            f"--cert-file={issued.cert}",
            f"--key-file={issued.key}",
        )
        commands = {BASELINE: [sys.executable, "-c", BASELINE]}
        for suffix, flags in (
            ("", [f"--endpoints={plain}"]),
            (" (TLS)", [f"--endpoints={secure}", f"--cacert={authority.file}"]),
        ):
            for command in COMMANDS:
                commands[f"kvstore {command}{suffix}"] = [kvstore, *flags, *command.split()]
            if etcdctl := shutil.which("etcdctl"):
                commands[f"etcdctl {COMMANDS[0]}{suffix}"] = [etcdctl, *flags, *COMMANDS[0].split()]
        with cluster:
            register = [kvstore, f"--endpoints={plain}", "service", "register", "payment"]
            for port in range(8000, 8000 + INSTANCES):
                subprocess.run([*register, f"--port={port}"], capture_output=True, check=True)
            times = measure(commands, arguments.runs, arguments.rounds, directory / "times.json")
    for label, seconds in zip(commands, times, strict=True):
        print(f"{label:<36}{seconds * 1000:6.1f} ms {seconds / times[0]:6.2f}")


if __name__ == "__main__":
    main()
