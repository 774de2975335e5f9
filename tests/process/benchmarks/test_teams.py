"""Runs the benchmark of shared clusters with a few teams."""

import sys

import pytest

from benchmarks.sides import Kind
from benchmarks.teams.cluster import SharedCluster
from benchmarks.teams.main import FLOODED, LIMITED, QUIET, measure_latency

pytestmark = pytest.mark.process


@pytest.mark.slow
def test_neighbor_is_measured_beside_a_limited_and_an_unlimited_flood(tmp_path):
    kvstore = Kind("kvstore", (sys.executable, "-m", "kvstore.cli.main", "serve"))
    with SharedCluster.running(kvstore, tmp_path, 3) as shared:
        results = measure_latency([shared], rounds=1, seconds=1, rate=150)
    quiet, limited, flooded = (results["kvstore", case][0] for case in (QUIET, LIMITED, FLOODED))
    assert quiet.flood_rate == 0
    assert 0 < limited.flood_rate < 3 * 150 * 1.5
    assert flooded.flood_rate > 0
    assert all(0 < each.p50_ms <= each.p99_ms for each in (quiet, limited, flooded))
