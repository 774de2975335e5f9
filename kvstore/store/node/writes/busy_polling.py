"""Busy-polls the event loop during a stream of consecutive writes.

A write passes through several members, each of which would otherwise be asleep, and waking an idle
CPU is slow, especially in a virtual machine. While the leader's log is written every millisecond or
two, its loop therefore polls for events instead of blocking, and yields the CPU before each poll.
Linux (haltpoll) and Seastar's reactor use the same technique. Followers do not poll: where members
share CPUs, they would cost the leader more than they save. Nor does the leader poll when
independent writes merely happen to be close, because it would mostly wait in vain.

The loop does block while the WAL thread is writing, because polling would compete with that thread
for the GIL. It also blocks when CPU time is scarce: under a cgroup CPU quota, and for a while after
another process kept the CPU that was yielded to it.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path

from kvstore.store.node.limits import (
    BUSY_POLL_BACKOFF_S,
    BUSY_POLL_PENALTY,
    BUSY_POLL_STREAK,
    BUSY_POLL_WINDOW_S,
    CPU_CONTENTION_S,
)


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Returns this process's CPU quota in CPUs (cgroup v2: cpu.max), or None if it has none."""
    try:
        own = (root / "proc/self/cgroup").read_text().split("::", 1)[1].strip()
        quota, period = (root / "sys/fs/cgroup" / own.lstrip("/") / "cpu.max").read_text().split()
        return None if quota == "max" else int(quota) / int(period)
    except (OSError, IndexError, ValueError):
        return None


def has_cpu_quota(root: Path = Path("/")) -> bool:
    """Returns whether this process has a CPU quota."""
    return cpu_quota(root) is not None


class BusyPolling:
    """Keeps an event loop polling for `BUSY_POLL_WINDOW_S` after closely spaced writes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wal_idle: Callable[[], bool]) -> None:
        """`wal_idle` returns whether the WAL writer is idle."""
        self._loop = loop
        self._wal_idle = wal_idle
        self._wrote_at = 0.0
        self._streak = 0
        self._backoff_until = 0.0
        self._polling = False

    def wrote(self) -> None:
        """Records a WAL write, and starts polling if the next one is likely to follow soon."""
        now = time.perf_counter()
        if now - self._wrote_at < BUSY_POLL_WINDOW_S:
            self._streak = min(self._streak + 1, 2 * BUSY_POLL_STREAK)
        else:
            self._streak = max(self._streak - BUSY_POLL_PENALTY, 0)
        self._wrote_at = now
        if self._streak >= BUSY_POLL_STREAK and not self._polling and now >= self._backoff_until:
            self._polling = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        # While a callback is scheduled, the loop polls for I/O without blocking.
        now = time.perf_counter()
        self._polling = now < self._wrote_at + BUSY_POLL_WINDOW_S and self._wal_idle()
        if self._polling:
            os.sched_yield()
            back_at = time.perf_counter()
            if back_at - now > CPU_CONTENTION_S:
                self._backoff_until = back_at + BUSY_POLL_BACKOFF_S
                self._polling = False
            else:
                self._loop.call_soon(self._poll)
