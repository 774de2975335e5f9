"""Tests that no acknowledged write is lost in a crash after any disk operation."""

from __future__ import annotations

import os
from collections import Counter

import pytest

from tests.sim.campaigns import counts
from tests.sim.storage.disk import CrashPolicy
from tests.sim.storage.sweep import CRASHES, record_workload, sweep, sweep_recoveries
from tests.support.runner.nightly_seeds import fresh

pytestmark = [pytest.mark.integration, pytest.mark.sim]

OPERATIONS = 500
WORKLOADS = int(os.environ.get("KVSTORE_SWEEPS", "4"))
"""The number of workloads per nightly run. Each takes two minutes of CPU."""
KINDS = ("write", "sync", "sync dir", "create", "rename", "unlink", "store commit", "store sync")


def run_workload(seed: int, step: int = 1) -> None:
    """Sweeps one workload, crashing after every `step`-th operation."""
    print(f"workload {seed}")
    moments, whole = record_workload(seed, OPERATIONS)
    assert len(moments) >= OPERATIONS
    kinds = Counter(moment.kind for moment in moments)
    assert all(kinds[kind] for kind in KINDS), kinds
    assert whole.acknowledged == len(whole.states) - 1 > 50
    assert whole.states[-1].compacted > 1
    moments = moments[::step]
    seen = sweep(moments, whole)
    seen["crash points"] = len(moments)
    assert seen["recoveries"] == 2 * len(moments) * len(CRASHES)
    assert seen["second crashes"] == len(moments) * len(CRASHES)
    assert seen["crashes in a recovery"] > 100 // step
    assert seen["replays compared"] > 100 // step
    assert all(seen[f"fault power loss: {policy.value}"] > 500 // step for policy in CrashPolicy)
    within = sweep_recoveries(moments)["recoveries"]
    assert within > 1000 // step
    seen["recoveries"] += within
    seen["crashes in a recovery"] += within
    print(dict(seen))
    counts.record("sweep", **seen)


@pytest.mark.timeout(600)
def test_crashes_at_sampled_operations_of_a_workload() -> None:
    run_workload(1, step=47)


@pytest.mark.nightly
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("number", range(WORKLOADS))
def test_a_crash_after_every_operation_of_a_workload(number: int) -> None:
    run_workload(fresh(WORKLOADS)[number])
