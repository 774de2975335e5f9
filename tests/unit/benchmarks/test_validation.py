"""Tests for the rules that invalidate a run."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.generator.jobs import Outcome
from benchmarks.scenarios.validation import reasons_void

GOOD = Outcome(
    count=900,
    seconds=1.0,
    writes=1000,
    failures={},
    latency_ms={},
    received_bytes=40_000,
    calls=1000,
    generator_cpu_s=0.2,
    server_cpu_s=[0.5, 0.1, 0.1],
)


def void(run: Outcome, revisions: int | None = 1000, response_bytes: int = 10) -> list[str]:
    return reasons_void(run, revisions=revisions, response_bytes=response_bytes)


def test_good_run_is_valid() -> None:
    assert void(GOOD) == []
    assert void(GOOD, revisions=None) == []


def test_error_invalidates_the_run() -> None:
    (reason,) = void(replace(GOOD, failures={"grpc-status 14: gone": 3}))
    assert reason == "3 × grpc-status 14: gone"


def test_revision_mismatch_invalidates_the_run() -> None:
    for revisions in (999, 1001):
        (reason,) = void(GOOD, revisions=revisions)
        assert "1,000 writes" in reason


def test_short_responses_invalidate_the_run() -> None:
    (reason,) = void(GOOD, response_bytes=100)
    assert "less than 100 each" in reason


def test_run_without_completed_requests_is_invalid() -> None:
    assert "no request completed in the measured time" in void(replace(GOOD, count=0))


def test_saturated_generator_invalidates_the_run_unless_a_member_is_saturated() -> None:
    busy = replace(GOOD, generator_cpu_s=0.96)
    (reason,) = void(busy)
    assert "bottleneck: 96% of a core, the busiest member 50%" in reason
    assert void(replace(busy, server_cpu_s=[0.1, 0.97, 0.1])) == []
