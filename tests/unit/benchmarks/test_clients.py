"""Tests for the client benchmark: counting, validation and reporting."""

from __future__ import annotations

import asyncio
import time

import pytest

from benchmarks.clients.adapters import ADAPTERS, Adapter, AsyncAdapter
from benchmarks.clients.main import MATCHES, PURE, Comparison, line, reasons_void, variables
from benchmarks.clients.worker import (
    EVENTS_EACH,
    EventChecker,
    Task,
    WorkerResult,
    awaited_calls,
    blocking_calls,
    value_of,
)
from tests.support.event_loops import run_simulated

SIZE = 10


def task(load: str = "put", inflight: int = 8) -> Task:
    # Long enough for some requests to complete even if the host stalls.
    return Task("Client", load, 1, inflight, 1.0, 0.02, 100, SIZE)


class FakeAdapter(Adapter):
    """A fake client that records its peak concurrency."""

    def __init__(self) -> None:
        self.puts = self.inside = self.peak = 0

    def put(self, key: bytes, value: bytes) -> None:
        self.inside += 1
        self.peak = max(self.peak, self.inside)
        time.sleep(0.005)
        self.inside -= 1
        self.puts += 1

    def get(self, key: bytes) -> bytes:
        time.sleep(0.001)
        return value_of(SIZE - 1)


class AsyncFakeAdapter(AsyncAdapter):
    def __init__(self) -> None:
        self.puts = self.inside = self.peak = 0

    async def put(self, key: bytes, value: bytes) -> None:
        self.inside += 1
        self.peak = max(self.peak, self.inside)
        await asyncio.sleep(0.005)
        self.inside -= 1
        self.puts += 1

    async def get(self, key: bytes) -> bytes:
        await asyncio.sleep(0.001)
        return value_of(SIZE - 1)


@pytest.mark.no_pauses("calls must complete within a measurement of 1 s")
@pytest.mark.parametrize(("load", "width"), [("put", 1), ("put-pipelined", 8)])
def test_worker_keeps_requested_concurrency_and_counts_all_calls(load: str, width: int) -> None:
    blocking, awaited = FakeAdapter(), AsyncFakeAdapter()
    runs: list[tuple[WorkerResult, FakeAdapter | AsyncFakeAdapter]] = [
        (blocking_calls(task(load), blocking), blocking),
        (run_simulated(awaited_calls(task(load), awaited)), awaited),
    ]
    for result, adapter in runs:
        assert adapter.peak == width
        assert result.writes == adapter.puts > result.count > 0
        assert result.void == ()


def test_wrong_value_invalidates_the_run() -> None:
    blocking = blocking_calls(task("get"), FakeAdapter())
    awaited = run_simulated(awaited_calls(task("get"), AsyncFakeAdapter()))
    for result in (blocking, awaited):
        (reason,) = result.void
        assert "a value of 9 bytes, expected 10" in reason


def test_checker_detects_missing_and_duplicate_events() -> None:
    whole = [revision for revision in (5, 6, 7) for _ in range(EVENTS_EACH)]
    good = EventChecker()
    for at in range(0, len(whole), 7):
        good.take(whole[at : at + 7])
    assert (good.count, good.void()) == (len(whole), ())
    for wrong in (whole[:3] + whole[4:], whole[:3] + whole[2:], whole[:10] + whole[20:]):
        found = EventChecker()
        found.take(wrong)
        assert found.void()


def test_wrong_revision_count_or_no_progress_invalidates_the_run() -> None:
    good = WorkerResult(10, 0.1, 0.01, writes=12)
    assert reasons_void(task(), good, 12, None) == []
    (reason,) = reasons_void(task(), good, 11, None)
    assert reason == "Client: the revision advanced by 11, but there were 12 writes"
    nothing = reasons_void(task(), WorkerResult(0, 0.1, 0.0, 0, ("a call failed",)), 0, None)
    assert nothing == [
        "Client: a call failed",
        "Client: no request completed in the measured time",
    ]


def test_line_shows_rates_ratio_and_cpu() -> None:
    def run(per_s: float, cpu: float) -> dict[str, float]:
        return {"per_s": per_s, "cpu_s_per_1000": cpu}

    pairs = [{"Client": run(3000 * n, 0.2), "etcd3": run(2000 * n, 0.4)} for n in (1, 2, 3)]
    one = Comparison("put", "Client", "etcd3", pairs, ["etcd3 failed: no output"])
    text = line(one)
    assert "put: Client, etcd3" in text
    assert "6,000" in text
    assert "1.50 (1.50 to 1.50)" in text
    assert "0.2 / 0.4" in text
    assert text.endswith("void: etcd3 failed: no output")
    assert line(Comparison("put", "Client", "etcd3")).endswith("void")


def test_pure_python_protobuf_is_used_only_where_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(PURE, raising=False)
    assert [each for each in ADAPTERS if PURE in variables(each, same_protobuf=False)] == ["etcd3"]
    assert variables("etcd3", same_protobuf=False)[PURE] == "python"
    assert variables("Client", same_protobuf=True)[PURE] == "python"
    assert {*MATCHES, *MATCHES.values()} == {*ADAPTERS}
