"""Kills the leader under load: no acknowledged write is lost and writes resume in time."""

from __future__ import annotations

import os
import statistics
import time
from pathlib import Path

import pytest

from tests.support.rpc import Rpc
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s
from tests.support.traffic import Writers, leader_of, settled_hashes

KILLS = int(os.environ.get("KVSTORE_KILLS", "3"))
WRITES = 30
"""Minimum writes between two kills, so that there is data to lose."""
MEDIAN_S, WORST_S = within_s(1.0), within_s(4.0)

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120 + 12 * KILLS)]


@pytest.mark.parametrize("kills", [1, pytest.param(KILLS, marks=pytest.mark.nightly)])
def test_killed_leaders_lose_no_acknowledged_write(tmp_path: Path, kills: int) -> None:
    gaps = []
    with make_cluster(tmp_path, size=3) as cluster:
        with Writers(cluster) as writers:
            until(lambda: len(writers.acked) >= WRITES, "the first writes")
            for _ in range(kills):
                writers.wait_success_after(time.monotonic())
                leader = leader_of(cluster)
                leader.kill()
                killed = time.monotonic()
                # Ignore the first 50 ms, in which in-flight responses may still arrive.
                gaps.append(writers.wait_success_after(killed + 0.05) + 0.05)
                leader.start()
                enough = len(writers.acked) + WRITES
                until(lambda enough=enough: len(writers.acked) >= enough, "writes continue")
        hashes = settled_hashes(cluster)
        assert len(set(hashes)) == 1, hashes
        with Rpc(cluster.servers[0].endpoint, timeout_s=20) as rpc:
            found = {kv.key.decode(): kv.value.decode() for kv in rpc.range("w", "x").kvs}
    lost = {key for key, value in writers.acked.items() if found.get(key) != value}
    assert not lost, f"{len(lost)} of {len(writers.acked)} acknowledged writes are missing"
    median, worst = statistics.median(gaps), max(gaps)
    print(
        f"\n{kills} kills, {len(writers.acked)} writes acknowledged, none lost; "
        f"writes succeed again after {median:.2f} s (median), {worst:.2f} s (worst)"
    )
    assert median <= MEDIAN_S, gaps
    assert worst <= WORST_S, gaps
