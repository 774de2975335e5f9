"""Keeps writes in flight from exceeding the quota and using up the health reserve.

The quota is checked when a write arrives, against a size that excludes unapplied writes. Rejecting
a write because of those would be premature, because they may fail or reuse free pages. Instead,
each member limits the data that it has in flight to a share of the remaining space. Further writes
wait in the proposal queue. The NOSPACE alarm overtakes them, and rejects them when they are
applied.

With compaction by size, a store above its quota may only have to discard history, which takes a
moment to find out. Writes go on meanwhile, but wait once they have added a sixteenth of the quota.

A write can take more space than its size suggests, and older members do not limit their writes. The
reserve therefore starts at the size that the store had when the alarm took effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kvstore.errors import NO_SPACE
from kvstore.pb.rpc_pb2 import NOSPACE, AlarmType
from kvstore.store.member.core import MemberCore
from kvstore.store.member.writes.proposals import UNLIMITED_WINDOW_BYTES
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES, reserve_bytes

_MEASUREMENT_S: Final = 1.0
_OVERDRAFT_DIVISOR: Final = 16
_OVERDRAFT_WAIT_S: Final = 1.0
"""How long a write waits for room or the alarm. The history must cause no timeout."""
_MIN_SPACE_DIVISOR: Final = 8
"""The remaining space counts as at least this fraction of the reserve. A compacted store reuses its
pages, and can stay just below its quota for long."""


class QuotaTracker:
    """One member's accounting of the space near its quota."""

    def __init__(self, core: MemberCore, raise_alarm: Callable[[AlarmType], None]) -> None:
        self._core = core
        core.proposals.window_bytes = self._window_bytes
        self._raise_alarm = raise_alarm
        self._may_raise_alarm = True
        """A full queue rejects the alarm too, so it is attempted only once per tick."""
        self._reserve_bytes = reserve_bytes(core.machine.config.quota_bytes)
        self._overshoot_bytes = 0
        """How far the store exceeded its quota when the alarm took effect."""
        self._filling = not core.machine.over_quota(0)
        """Whether no alarm has taken effect since the store was last below its quota. Neither a
        restart nor clearing the alarm may extend the reserve."""
        self._reserved_bytes = 0
        """The cost of this member's health updates in flight."""
        self._live = (0, 0, 0.0)
        """With compaction by size: a lower bound on what it cannot free, and the compact revision
        and the time until which that holds (see `space_manager`)."""
        self._overdraft_bytes = 0
        """The used bytes at which writes wait, while the store is above its quota."""
        self.history_bytes = 0
        """With compaction by size: how much history it is known to be able to free."""
        self.live_bytes = 0
        """With compaction by size: an estimate of the rest, or 0 until it has been measured."""
        self.space_needed = asyncio.Event()
        """Set when a write finds the store full, and cleared by compaction by size."""

    def measured(self, live_bytes: int) -> None:
        """Records a new lower bound on the live data, and raises the alarm if that is too much."""
        core = self._core
        self._live = live_bytes, core.machine.compact_revision, core.clock() + _MEASUREMENT_S
        if self.is_full(0):
            self._raise_alarm(NOSPACE)

    def is_full(self, cost_bytes: int) -> bool:
        """Returns whether a write of this cost must be rejected."""
        machine = self._core.machine
        is_over = machine.over_quota(cost_bytes)
        if cost_bytes and (is_over or (machine.alarms and self._has_alarm)):
            self.space_needed.set()
        if not (is_over and machine.config.quota_counts_use):
            return is_over
        if self._core.proposals.is_overdrawn is None:
            self._core.proposals.is_overdrawn = self._is_overdrawn
            quota_bytes = machine.config.quota_bytes or DEFAULT_QUOTA_BYTES
            used_bytes = max(machine.used_bytes, quota_bytes)
            self._overdraft_bytes = used_bytes + quota_bytes // _OVERDRAFT_DIVISOR
        live_bytes, compacted, until = self._live
        if compacted != machine.compact_revision or self._core.clock() > until:
            live_bytes = 0
        return live_bytes + cost_bytes >= (machine.config.quota_bytes or DEFAULT_QUOTA_BYTES)

    def _is_overdrawn(self, arrived_at: float) -> bool:
        core = self._core
        return (
            core.clock() < arrived_at + _OVERDRAFT_WAIT_S
            and not (core.jobs.paused or self._has_alarm)
            and core.machine.used_bytes > self._overdraft_bytes
        )

    def has_room_for(self, cost_bytes: int) -> bool:
        """Returns whether this much new data fits, if necessary in place of the history."""
        return not self._core.machine.over_quota(cost_bytes - self.history_bytes)

    @property
    def charged_bytes(self) -> int:
        """The part of the quota that this member cannot free by itself."""
        machine = self._core.machine
        return self.live_bytes if machine.config.quota_counts_use else machine.used_bytes

    @property
    def _has_alarm(self) -> bool:
        return any(alarm == NOSPACE for _, alarm in self._core.machine.alarms)

    @property
    def _writers(self) -> int:
        return max(len(self._core.raft.conf.voters), 1)

    def _window_bytes(self) -> int:
        """Returns how much data this member may have in flight. Raises the alarm if it is due."""
        left_bytes = self._core.machine.quota_left_bytes
        if left_bytes is None or self._has_alarm:
            return UNLIMITED_WINDOW_BYTES
        if left_bytes <= 0:
            if self._may_raise_alarm and self.is_full(0):
                self._may_raise_alarm = False
                self._raise_alarm(NOSPACE)
            return 0
        space_bytes = max(left_bytes, self._reserve_bytes // _MIN_SPACE_DIVISOR)
        return space_bytes // self._writers

    def update(self) -> None:
        """Measures the overshoot. Called on every tick, and before the reserve is used."""
        self._may_raise_alarm = True
        left_bytes = self._core.machine.quota_left_bytes
        if left_bytes is None or left_bytes > 0:
            self._filling, self._overshoot_bytes = True, 0
            self._core.proposals.is_overdrawn = None
        elif self._filling:
            self._filling, self._overshoot_bytes = not self._has_alarm, -left_bytes

    @contextmanager
    def reserving(self, cost_bytes: int, percent: int) -> Iterator[None]:
        """Accounts for a health update in flight. Raises NO_SPACE if it would use the reserve
        beyond `percent`, assuming that every voter has as much in flight as this member."""
        self.update()
        available = self._overshoot_bytes + self._reserve_bytes * percent // 100
        needed = cost_bytes + self._reserved_bytes * self._writers
        if self._core.machine.over_quota(needed - available):
            raise NO_SPACE
        self._reserved_bytes += cost_bytes
        try:
            yield
        finally:
            self._reserved_bytes -= cost_bytes
