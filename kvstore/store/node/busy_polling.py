"""Waits without sleeping while one write follows the other.

A write passes from member to member, and finds every one of them asleep. Waking an idle CPU takes
time, above all on a virtual machine. So while a leader's log is written to every millisecond or
two, its loop asks for news instead of sleeping until there is some. Before each question it offers
its CPU to everybody else. This is a bet that one write will be followed by the next. Linux makes
the same bet (haltpoll), and so does Seastar's reactor. Followers do not: where members share CPUs,
they would take from the leader more than they save.

While the log's thread writes, the loop does sleep, because asking would take the interpreter away
from that thread. It also sleeps where CPU time is short, because time that is spent on waiting is
missed later. That is so where a control group rations it, and for a while after other programs took
the CPU that they were offered and kept it.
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
    """Whether this process may use only a part of its CPUs' time (cgroup v2: cpu.max)."""
    try:
        own = (root / "proc/self/cgroup").read_text().split("::", 1)[1].strip()
        quota = (root / "sys/fs/cgroup" / own.lstrip("/") / "cpu.max").read_text()
    except (OSError, IndexError):
        return False
    return not quota.startswith("max")


class BusyPolling:
    """Keeps an event loop from sleeping for WRITES_FOLLOW_S after a write that followed another."""

    def __init__(self, loop: asyncio.AbstractEventLoop, log_rests: Callable[[], bool]) -> None:
        """`log_rests` says whether nothing is being written."""
        self._loop = loop
        self._log_rests = log_rests
        self._wrote_at = 0.0
        self._rests_until = 0.0
        self._polls = False

    def wrote(self) -> None:
        """The log was written to, so another write may follow."""
        now = time.perf_counter()
        follows = now - self._wrote_at < WRITES_FOLLOW_S
        self._wrote_at = now
        if follows and not self._polls and now >= self._rests_until:
            self._polls = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        # As long as there is something to be called, the loop looks for news
        # without waiting for it.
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
