"""Paces the sweep that removes compacted revisions from the store."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvstore.base import faults
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.store_growth import StoreGrowth
from kvstore.store.member.limits import (
    SWEEP_IDLE_S,
    SWEEP_QUOTA_BYTES,
    SWEEP_SCAN_FACTOR,
    SWEEP_SLICE_REVISIONS,
    SWEEP_SLICES,
)
from kvstore.store.member.loop import MemberLoop


class SweepPacer:
    """Decides in which turns of the member's loop the sweep runs, and for how long."""

    def __init__(
        self, config: MemberConfig, core: MemberCore, loop: MemberLoop, growth: StoreGrowth
    ) -> None:
        self._config = config
        self._core = core
        self._loop = loop
        self._growth = growth
        self._is_delayed = False
        self._slices = 0
        """The number of slices since the last delay."""
        self._activity = (0, 0.0)
        """The last index and read confirmation time, which change while clients are active."""
        self._active_at = 0.0
        self._waiters: list[Callable[[], None]] = []

    def run_slice(self) -> bool:
        """Runs one slice, followed by the same delay as in etcd. Returns whether more is due now.

        While the member is idle, several slices run back to back, because a delay evicts the
        sweep's data from the CPU caches. There is no delay while the store is nearly full.
        """
        config, core, machine = self._config, self._core, self._core.machine
        if not (machine.swept or self._growth.may_sweep):
            return False
        revisions = SWEEP_SLICE_REVISIONS
        if config.quota_bytes > 0:
            revisions = min(revisions, config.quota_bytes // SWEEP_QUOTA_BYTES + 1)
        if machine.is_sweep_behind(2):
            machine.sweep(revisions)
            return True
        if machine.swept or self._is_delayed:
            self._notify_if_swept()
            return False
        now, activity = core.clock(), (core.raft.last_index, core.rounds.confirmed_at)
        if activity != self._activity:
            self._activity, self._active_at = activity, now
        if not self._slices or self._active_at < now:
            machine.sweep(1 if faults.maybe("sweep.one_revision") else revisions)
            self._notify_if_swept()
            self._slices += 1
            idle = now - self._active_at >= SWEEP_IDLE_S
            if idle and self._slices < SWEEP_SLICES and not machine.swept:
                return True
        scanned = self._slices * revisions * SWEEP_SCAN_FACTOR
        delay_s = config.compaction_sleep_ms / 1000 * scanned / config.compaction_batch_limit
        self._slices = 0
        self._is_delayed = True
        asyncio.get_running_loop().call_later(delay_s, self._resume)
        return False

    def _resume(self) -> None:
        self._is_delayed = False
        if not self._core.machine.swept:
            self._loop.wake()

    def call_after_sweep(self, done: Callable[[], None]) -> None:
        """Calls `done` once all compacted revisions have been removed from the store."""
        self._waiters.append(done)
        self._loop.background_awaited = True
        self._loop.wake()

    def _notify_if_swept(self) -> None:
        if self._waiters and self._core.machine.swept:
            waiters, self._waiters = self._waiters, []
            self._loop.background_awaited = False
            for done in waiters:
                done()
