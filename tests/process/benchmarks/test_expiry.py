"""Runs the expiry benchmark with a few leases and instances."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from benchmarks.expiry.main import run
from benchmarks.expiry.measurement import Result
from benchmarks.expiry.report import ROWS, Runs, expiry_table
from benchmarks.sides import Kind

pytestmark = pytest.mark.process


@pytest.mark.slow
@pytest.mark.parametrize(("name", "number"), [("lease", 3), ("instances-10k", 200)])
def test_every_expiry_reaches_the_watcher(tmp_path: Path, name: str, number: int) -> None:
    kvstore = Kind("kvstore", (sys.executable, "-m", "kvstore.cli.main", "serve"))
    result = run(kvstore, ROWS[name]._replace(number=number, ttl_s=4), tmp_path)
    assert len(result.delays_s) == number
    assert 0 < result.slowest_renewal_s < 4


def test_the_table_has_the_median_of_single_delays_and_the_longest_of_a_mass_expiry() -> None:
    ours, etcd = Result([0.001, 0.005, 0.5], 0.02, 1.5), Result([0.1, 0.25, 10.0], 0.3, 9.0)
    measured = {
        "lease": Runs([ours], [etcd]),
        "leases-10k": Runs([ours], [etcd]),
        "leases-100k": Runs([ours._replace(delays_s=[4.0])], []),
    }
    assert expiry_table(measured).splitlines()[2:] == [
        "| One lease | 5.0 ms | 250 ms | etcd: 0.020 | 20.0 ms |  |",
        "| 10,000 leases | 500 ms | 10.00 s | etcd: 0.050 | 20.0 ms | 1.50 s |",
        "| 100,000 leases | 4.00 s |  | 10,000 leases: 8.0 | 20.0 ms | 1.50 s |",
    ]
