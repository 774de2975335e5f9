"""Checks safety under faults and liveness after them, over many seeds."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.props.example_counts import TIMES
from tests.props.raft_cluster import Cluster

pytestmark = pytest.mark.integration


SEEDS = 48 * TIMES
CHOSEN = range(1, SEEDS, 2) if TIMES == 1 else range(SEEDS)
"""A regular run takes every second seed, which is enough to inject every fault."""
STEPS = 400
HEAL_STEPS = 600
FAULTS = (
    "ambush",
    "compact",
    "conf",
    "crash",
    "dropped",
    "partition",
    "pause",
    "power loss",
    "rejected",
    "snapshot",
    "transfer",
)


def run(seed: int) -> Cluster:
    cluster = Cluster(seed, size=(1, 2, 3, 3, 3, 4, 5)[seed % 7])
    for _ in range(STEPS):
        cluster.disturb()
        cluster.step()
    cluster.heal()
    for _ in range(HEAL_STEPS):
        cluster.step()
        if cluster.converged():
            break
    else:
        raise AssertionError("no leader or no convergence long after the last fault")
    # A delayed membership change may still remove the leader, in which case another is elected.
    for _ in range(300):
        cluster.step()
    leader = cluster.leader()
    assert leader is not None
    assert leader.transferee == 0, "a leadership transfer was never aborted"
    last = leader.last_index
    leader.propose([b"after"])
    for _ in range(100):
        cluster.step()
    assert cluster.converged()
    assert leader.commit_index == last + 1, "the leader was not stable"
    return cluster


def test_safety_under_faults_and_recovery_after_them() -> None:
    counts: Counter[str] = Counter()
    for seed in CHOSEN:
        try:
            counts += run(seed).counts
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    # Verify that every fault was actually injected.
    for name in FAULTS:
        assert counts[name] >= 2 * TIMES, f"{name} occurred too rarely: {counts}"
    assert counts["applied"] > 4_000 * TIMES, counts
    assert counts["read"] > 400 * TIMES, counts
    assert counts["passed on"] > 20 * TIMES, counts
    assert counts["fetched"] > 40 * TIMES, counts
    assert counts["fetched for itself"] > 40 * TIMES, counts


@pytest.mark.slow
def test_many_more_seeds() -> None:
    for seed in range(SEEDS, 50 * SEEDS):
        try:
            run(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
