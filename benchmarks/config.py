"""Times each `kvstore config` command, beside `consul kv import` and `consul kv export`.

Every time is that of a whole process. kvstore has three members that sync their logs. Consul is one
server in development mode, which keeps its data in memory.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median

from benchmarks.comparison.tables import describe_host
from benchmarks.host import describe_machine
from benchmarks.stats import ratios
from kvstore.extensions.config.files import formats
from tests.support.builds import BUILDS, ROOT, choose, chosen, environment
from tests.support.consul.real import real_consul
from tests.support.servers import make_cluster

_VALUE_CHARS = 60
_IMPORT = "apply Consul's export"
_CONSUL_IMPORT = "consul kv import"

type Step = tuple[str, Sequence[str]]
"""The name of a measurement, and its command line."""


def _write_files(directory: Path, prefix: str, count: int) -> None:
    """Writes Consul's export of some keys, and YAML files in which all values or one differ."""
    generator = random.Random(count)

    def configuration() -> dict[str, bytes]:
        return {
            f"service-{at // 20}/setting-{at}": generator.randbytes(_VALUE_CHARS // 2)
            .hex()
            .encode()
            for at in range(count)
        }

    entries = [
        {"key": prefix + name, "flags": 0, "value": base64.b64encode(value).decode()}
        for name, value in configuration().items()
    ]
    (directory / "consul.json").write_text(json.dumps(entries, indent="\t"))
    changed = configuration()
    (directory / "all.yaml").write_bytes(formats.render(changed, "yaml"))
    (directory / "one.yaml").write_bytes(formats.render(changed | {"new": b"1"}, "yaml"))


def _steps(kvstore: Sequence[str], consul: str, prefix: str) -> Iterator[Step]:
    yield _CONSUL_IMPORT, (consul, "kv", "import", "@consul.json")
    yield "consul kv export", (consul, "kv", "export", prefix)
    for name, command, *flags in (
        (_IMPORT, "apply", "-f", "consul.json"),
        ("diff, all values differ", "diff", "-f", "all.yaml"),
        ("apply, all values differ", "apply", "-f", "all.yaml"),
        ("show", "show"),
        ("apply, one key differs", "apply", "-f", "one.yaml"),
        ("rollback of all values", "rollback", "1"),
        ("history", "history"),
        ("export as YAML", "export"),
        ("export as .env", "export", "--format", "env"),
        ("export as a directory", "export", "-o", "keys/"),
        ("diff of that directory", "diff", "-f", "keys/"),
    ):
        yield name, (*kvstore, "config", command, prefix, *flags)


def _time_s(command: Sequence[str], directory: Path, variables: Mapping[str, str]) -> float:
    began = time.perf_counter()
    done = subprocess.run(command, cwd=directory, env=variables, capture_output=True, check=False)
    took_s = time.perf_counter() - began
    if done.returncode > ("diff" in command):
        raise SystemExit(f"{' '.join(command)} failed: {done.stderr.decode()}")
    return took_s


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    """Prints the median time of each command."""
    add = parser.add_argument
    add("--keys", type=int, nargs="+", default=[100, 10_000], help="numbers of keys")
    add("--rounds", type=int, default=3, help="number of runs of each command")
    add("--build", choices=BUILDS, default=chosen(), help="kvstore build to measure")
    add("--directory", type=Path, default=ROOT / "build", help="directory for the servers' data")
    options = parser.parse_args(arguments)
    if (consul := shutil.which("consul")) is None:
        parser.error("consul is not on PATH; scripts/install-test-tools installs it")
    choose(options.build)
    options.directory.mkdir(parents=True, exist_ok=True)
    print(describe_host(describe_machine(options.directory)))
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as home,
        make_cluster(Path(home, "kvstore"), size=3) as cluster,
        real_consul(os.path.abspath(consul), Path(home, "consul")) as peer,
    ):
        kvstore = sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}"
        variables = environment(CONSUL_HTTP_ADDR=f"127.0.0.1:{peer.http_port}")
        for count in options.keys:
            times: defaultdict[str, list[float]] = defaultdict(list)
            for number in range(options.rounds):
                prefix = f"app-{count}-{number}/"
                (directory := Path(home, prefix)).mkdir()
                _write_files(directory, prefix, count)
                for name, command in _steps(kvstore, os.path.abspath(consul), prefix):
                    times[name].append(_time_s(command, directory, variables))
            print(f"{count:,} keys")
            for name, seconds in times.items():
                print(f"  {name}: {median(seconds):.2f} s")
            speedup = median(ratios(times[_CONSUL_IMPORT], times[_IMPORT]))
            print(f"  the import is {speedup:.1f} times as fast as Consul's", flush=True)
