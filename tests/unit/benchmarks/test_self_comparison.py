"""Tests for the p99 ratio of the snapshot benchmarks."""

from __future__ import annotations

import pytest

from benchmarks.generator.jobs import Outcome
from benchmarks.scenarios.self_comparison import p99_ratio


def outcome(**extra: float) -> Outcome:
    return Outcome(
        count=1, seconds=1.0, writes=0, failures={}, latency_ms={}, received_bytes=0, calls=1,
        generator_cpu_s=0.0, server_cpu_s=[0.0], extra=extra,
    )  # fmt: skip


def test_ratio_is_p99_with_snapshot_divided_by_p99_without() -> None:
    void: list[str] = []
    run = outcome(p99_with=6.0, calls_with=2000, p99_without=2.0, calls_without=1000)
    assert p99_ratio(run, void) == 3.0
    assert void == []


@pytest.mark.parametrize("phase", ["with", "without"])
def test_too_few_calls_invalidate_the_run(phase: str) -> None:
    extra = {"p99_with": 6.0, "calls_with": 2000, "p99_without": 2.0, "calls_without": 1000}
    void: list[str] = []
    p99_ratio(outcome(**{**extra, f"calls_{phase}": 99}), void)
    assert void == [f"99 calls {phase} a snapshot are too few for a p99"]
    void.clear()
    p99_ratio(outcome(), void)
    assert len(void) == 1
