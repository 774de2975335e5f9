"""Tests that a seed produces an identical trace in processes with different hash seeds."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.sim.campaigns.counts import record
from tests.sim.run import run_seed
from tests.support.runner.nightly_seeds import fresh

pytestmark = pytest.mark.integration


ROOT = Path(__file__).resolve().parents[2]
PAIRS = int(os.environ.get("KVSTORE_SIM_PAIRS", "20"))
_TOGETHER = 5
"""The number of pairs per test. An interrupted nightly run resumes after the last completed
test."""


def _start(seed: int, profile: str, hash_seed: str, *more: str) -> subprocess.Popen[str]:
    """Starts a new interpreter that runs the seed."""
    module = [sys.executable, "-m", "tests.sim.run"]
    return subprocess.Popen(
        [*module, f"--seed={seed}", f"--profile={profile}", *more],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        stdout=subprocess.PIPE,
        text=True,
    )


def _digests(running: Iterable[subprocess.Popen[str]]) -> list[str]:
    """Waits for the processes and returns their trace digests."""
    running = list(running)
    try:
        outputs = [process.communicate()[0] for process in running]
    finally:
        for process in running:
            process.kill()
    return [output.rsplit("trace ", 1)[1].strip() for output in outputs]


def _same(seeds: range, profile: str) -> None:
    different = []
    for seed in seeds:
        first, second = _digests([_start(seed, profile, each) for each in ("1", "4242")])
        if first != second:
            different.append((seed, first, second))
    record("sim-determinism", pairs=len(seeds), different=len(different))
    assert not different


@pytest.mark.sim
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("profile", "ticks"),
    [
        ("edges", 700),
        pytest.param("short", 2000, marks=pytest.mark.nightly),
        pytest.param("edges", 1500, marks=pytest.mark.nightly),
        pytest.param("disasters", 2000, marks=pytest.mark.nightly),
        pytest.param("zookeeper", 2000, marks=pytest.mark.nightly),
        pytest.param("znodes", 2000, marks=pytest.mark.nightly),
    ],
)
def test_trace_is_identical_in_a_new_process(profile: str, ticks: int) -> None:
    """This process has a different hash seed and has already run other tests."""
    new = _start(9000, profile, "4242", f"--upto={ticks}")
    here = run_seed(9000, profile, until_tick=ticks)
    assert _digests([new]) == [here.trace_sha256]


@pytest.mark.slow
@pytest.mark.sim
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("profile", ["long", "short"])
@pytest.mark.parametrize("number", range(0, PAIRS // 2, _TOGETHER))
def test_many_seeds_do_not_depend_on_hashes(number: int, profile: str) -> None:
    _same(fresh(PAIRS // 2, 9100)[number : number + _TOGETHER], profile)
