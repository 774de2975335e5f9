"""Tests for when the event loop busy-polls."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest

from kvstore.store.node.limits import (
    BUSY_POLL_BACKOFF_S,
    BUSY_POLL_STREAK,
    BUSY_POLL_WINDOW_S,
    CPU_CONTENTION_S,
)
from kvstore.store.node.writes.busy_polling import BusyPolling, has_cpu_quota


class _Loop:
    """Records scheduled callbacks."""

    def __init__(self) -> None:
        self.calls: list[Callable[[], None]] = []

    def call_soon(self, call: Callable[[], None]) -> None:
        self.calls.append(call)


def test_loop_polls_briefly_after_consecutive_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_yield", lambda: None)  # concurrent tests would keep the CPU
    loop = _Loop()
    polling = BusyPolling(cast("asyncio.AbstractEventLoop", loop), lambda: True)
    polling.wrote()
    assert not loop.calls, "an isolated write"
    time.sleep(2 * BUSY_POLL_WINDOW_S)
    polling.wrote()
    assert not loop.calls, "another isolated write"

    while not loop.calls:  # the test may be descheduled between two writes
        polling.wrote()
    last = time.perf_counter()
    polling.wrote()
    while loop.calls:
        assert len(loop.calls) == 1, "one poll per iteration, regardless of the number of writes"
        loop.calls.pop()()
    assert time.perf_counter() - last >= BUSY_POLL_WINDOW_S


@pytest.mark.parametrize(("close_share", "low", "high"), [(0.4, 0, 0.01), (0.95, 0.95, 1)])
def test_loop_polls_only_if_most_writes_are_close(
    monkeypatch: pytest.MonkeyPatch, close_share: float, low: float, high: float
) -> None:
    now, polls, rng, loop = 100.0, 0, random.Random(1), _Loop()
    monkeypatch.setattr(time, "perf_counter", lambda: now)
    polling = BusyPolling(cast("asyncio.AbstractEventLoop", loop), lambda: False)
    for _ in range(1_000):
        now += BUSY_POLL_WINDOW_S * (0.5 if rng.random() < close_share else 2)
        polling.wrote()
        if loop.calls:
            polls += 1
            loop.calls.pop()()
    assert low <= polls / 1_000 <= high


def test_loop_does_not_poll_during_a_wal_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_yield", lambda: None)
    loop = _Loop()
    writing = True
    polling = BusyPolling(cast("asyncio.AbstractEventLoop", loop), lambda: not writing)
    while not loop.calls:
        polling.wrote()
    loop.calls.pop()()
    assert not loop.calls, "the WAL thread needs the GIL"
    writing = False
    while not loop.calls:
        polling.wrote()


def test_polling_backs_off_when_another_process_keeps_the_cpu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, taken_s = 100.0, 0.0

    def offer() -> None:
        nonlocal now
        now += taken_s

    monkeypatch.setattr(time, "perf_counter", lambda: now)
    monkeypatch.setattr(os, "sched_yield", offer)
    loop = _Loop()
    polling = BusyPolling(cast("asyncio.AbstractEventLoop", loop), lambda: True)

    def write_burst() -> bool:
        for _ in range(BUSY_POLL_STREAK + 1):
            polling.wrote()
        return bool(loop.calls)

    assert write_burst()
    taken_s = CPU_CONTENTION_S / 2
    loop.calls.pop()()
    assert loop.calls, "the CPU was returned quickly"
    taken_s = CPU_CONTENTION_S * 2
    loop.calls.pop()()
    assert not loop.calls
    assert not write_burst()
    now += BUSY_POLL_BACKOFF_S
    assert write_burst()


@pytest.mark.parametrize(
    ("cpu_max", "rationed"), [("max 100000\n", False), ("50000 100000\n", True), (None, False)]
)
def test_cpu_quota_is_detected(tmp_path: Path, cpu_max: str | None, rationed: bool) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/system.slice/kvstore.service\n")
    directory = tmp_path / "sys/fs/cgroup/system.slice/kvstore.service"
    directory.mkdir(parents=True)
    if cpu_max is not None:
        (directory / "cpu.max").write_text(cpu_max)
    assert has_cpu_quota(tmp_path) is rationed


def test_no_cpu_quota_without_cgroups(tmp_path: Path) -> None:
    assert not has_cpu_quota(tmp_path)
