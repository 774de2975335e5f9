"""Measures put latency during scheduled backups and between them.

    python -m benchmarks scheduled-backups --megabytes 100

Three members share this host and back up to a directory. One client writes sequentially.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from kvstore.client import Client
from tests.support.servers import Cluster, make_cluster

_VALUE_BYTES = 100_000


def _backup_periods(cluster: Cluster) -> Iterator[tuple[float, float]]:
    for server in cluster.servers:
        for line in server.log().splitlines():
            if "scheduled backup saved" in line:
                record = json.loads(line)
                end = datetime.fromisoformat(record["ts"]).timestamp()
                yield end - record["took_s"], end


def main(parser: argparse.ArgumentParser, arguments: list[str]) -> None:
    parser.add_argument("--megabytes", type=int, default=100, help="size of the stored values")
    parser.add_argument("--interval", type=int, default=15, help="seconds between backups")
    parser.add_argument("--seconds", type=int, default=60, help="duration of the measurement")
    options = parser.parse_args(arguments)
    # A canceled backup can outlive its member by a moment.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        flags = (f"--backup-destination={directory}/b", f"--backup-interval={options.interval}s")
        with (
            make_cluster(Path(directory), size=3, extra=flags) as cluster,
            Client(cluster.endpoints) as client,
        ):
            for number in range(options.megabytes * 1_000_000 // _VALUE_BYTES):
                client.put(f"data/{number}", os.urandom(_VALUE_BYTES // 2).hex())
            samples, deadline = [], time.time() + options.seconds
            while (start := time.time()) < deadline:
                client.put("probe", "x" * 256)
                samples.append((start, time.time() - start))
                time.sleep(0.002)
            periods = list(_backup_periods(cluster))
    print("backup durations (s):", *(f"{end - start:.1f}" for start, end in sorted(periods)))
    last_end = max(end for _, end in periods)  # a later backup may be in progress
    for label, during in (("between backups", False), ("during a backup", True)):
        ms = sorted(
            1000 * latency_s
            for at, latency_s in samples
            if at < last_end and any(start <= at < end for start, end in periods) == during
        )
        if ms:
            p50, p99 = ms[len(ms) // 2], ms[len(ms) * 99 // 100]
            print(f"{label}: {len(ms)} puts, p50 {p50:.1f}, p99 {p99:.1f}, max {ms[-1]:.0f} ms")
