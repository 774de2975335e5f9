"""Busy-polls the event loop during a stream of consecutive writes.

A write passes through several members, each of which would otherwise be asleep, and waking an idle
CPU is slow, especially in a virtual machine. While the leader's log is written every millisecond or
two, its loop therefore polls for events instead of blocking, and yields the CPU before each poll.
Linux (haltpoll) and Seastar's reactor use the same technique. Followers do not poll: where members
share CPUs, they would cost the leader more than they save.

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

from kvstore.store.node.limits import CPU_KEPT_S, CPU_WANTED_S, WRITES_FOLLOW_S

__all__ = ("BusyPolling", "is_rationed")


def is_rationed(root: Path = Path("/")) -> bool:
    """Returns whether this process has a CPU quota (cgroup v2: cpu.max)."""
    try:
        own = (root / "proc/self/cgroup").read_text().split("::", 1)[1].strip()
        quota = (root / "sys/fs/cgroup" / own.lstrip("/") / "cpu.max").read_text()
    except (OSError, IndexError):
        return False
    return not quota.startswith("max")


class BusyPolling:
    """Keeps an event loop polling for `WRITES_FOLLOW_S` after closely spaced writes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, log_rests: Callable[[], bool]) -> None:
        """`log_rests` returns whether the WAL writer is idle."""
        self._loop = loop
        self._log_rests = log_rests
        self._wrote_at = 0.0
        self._rests_until = 0.0
        self._polls = False

    def wrote(self) -> None:
        """Records a WAL write, and starts polling if it closely followed the previous one."""
        now = time.perf_counter()
        follows = now - self._wrote_at < WRITES_FOLLOW_S
        self._wrote_at = now
        if follows and not self._polls and now >= self._rests_until:
            self._polls = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        # While a callback is scheduled, the loop polls for I/O without blocking.
        now = time.perf_counter()
        self._polls = now < self._wrote_at + WRITES_FOLLOW_S and self._log_rests()
        if self._polls:
            os.sched_yield()
            back_at = time.perf_counter()
            if back_at - now > CPU_KEPT_S:
                self._rests_until = back_at + CPU_WANTED_S
                self._polls = False
            else:
                self._loop.call_soon(self._poll)
