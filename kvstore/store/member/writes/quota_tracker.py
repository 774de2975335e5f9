"""Keeps writes in flight from exceeding the quota and using up the health reserve.

The quota is checked when a write arrives, against a size that excludes unapplied writes. Rejecting
a write because of those would be premature, because they may fail or reuse free pages. Instead,
each member limits the data that it has in flight to a share of half the remaining space. Further
writes wait in the proposal queue. The NOSPACE alarm overtakes them, and rejects them when they are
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
from kvstore.pb.rpc_pb2 import NOSPACE
from kvstore.store.member.reads.read_jobs import ReadJobs
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES, reserve_bytes
from raft.node import RaftNode

UNLIMITED_WINDOW_BYTES: Final = 1 << 60
_MEASUREMENT_S: Final = 1.0
_OVERDRAFT_DIVISOR: Final = 16
_OVERDRAFT_WAIT_S: Final = 1.0
"""How long a write waits for room or the alarm. The history must cause no timeout."""
_MIN_SPACE_DIVISOR: Final = 8
"""The remaining space counts as at least this fraction of the reserve. A compacted store reuses its
pages, and can stay just below its quota for long."""


class QuotaTracker:
    """One member's accounting of the space near its quota."""

    def __init__(
        self,
        initial: StateMachine,
        machine: Callable[[], StateMachine],
        raft: RaftNode,
        jobs: ReadJobs,
        clock: Callable[[], float],
    ) -> None:
        """`machine` returns the current state machine, which a snapshot replaces."""
        self._machine = machine
        self._raft = raft
        self._jobs = jobs
        self._clock = clock
        self._subscribers: list[Callable[[], None]] = []
        self.is_exceeded = False
        """Whether the store is above its quota, which compaction by size may still correct."""
        self._may_raise_alarm = True
        """A full queue rejects the alarm too, so it is attempted only once per tick."""
        self._reserve_bytes = reserve_bytes(initial.config.quota_bytes)
        self._overshoot_bytes = 0
        """How far the store exceeded its quota when the alarm took effect."""
        self._filling = not initial.over_quota(0)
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

    def subscribe_to_full(self, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever the NOSPACE alarm is due."""
        self._subscribers.append(callback)

    def _raise_alarm(self) -> None:
        for callback in self._subscribers:
            callback()

    def measured(self, live_bytes: int) -> None:
        """Records a new lower bound on the live data, and raises the alarm if that is too much."""
        self._live = live_bytes, self._machine().compact_revision, self._clock() + _MEASUREMENT_S
        if self.is_full(0):
            self._raise_alarm()

    def is_full(self, cost_bytes: int) -> bool:
        """Returns whether a write of this cost must be rejected."""
        machine = self._machine()
        is_over = machine.over_quota(cost_bytes)
        if cost_bytes and (is_over or (machine.alarms and self._has_alarm)):
            self.space_needed.set()
        if not (is_over and machine.config.quota_counts_use):
            return is_over
        if not self.is_exceeded:
            self.is_exceeded = True
            quota_bytes = machine.config.quota_bytes or DEFAULT_QUOTA_BYTES
            used_bytes = max(machine.used_bytes, quota_bytes)
            self._overdraft_bytes = used_bytes + quota_bytes // _OVERDRAFT_DIVISOR
        live_bytes, compacted, until = self._live
        if compacted != machine.compact_revision or self._clock() > until:
            live_bytes = 0
        return live_bytes + cost_bytes >= (machine.config.quota_bytes or DEFAULT_QUOTA_BYTES)

    def is_overdrawn(self, arrived_at: float) -> bool:
        """Returns whether a write that arrived at this time must wait for room."""
        return (
            self._clock() < arrived_at + _OVERDRAFT_WAIT_S
            and not (self._jobs.paused or self._has_alarm)
            and self._machine().used_bytes > self._overdraft_bytes
        )

    def has_room_for(self, cost_bytes: int) -> bool:
        """Returns whether this much new data fits, if necessary in place of the history."""
        return not self._machine().over_quota(cost_bytes - self.history_bytes)

    @property
    def charged_bytes(self) -> int:
        """The part of the quota that this member cannot free by itself."""
        machine = self._machine()
        return self.live_bytes if machine.config.quota_counts_use else machine.used_bytes

    @property
    def _has_alarm(self) -> bool:
        return any(alarm == NOSPACE for _, alarm in self._machine().alarms)

    @property
    def _writers(self) -> int:
        return max(len(self._raft.conf.voters), 1)

    def window_bytes(self) -> int:
        """Returns how much data this member may have in flight. Raises the alarm if it is due."""
        left_bytes = self._machine().quota_left_bytes
        if left_bytes is None or self._has_alarm:
            return UNLIMITED_WINDOW_BYTES
        if left_bytes <= 0:
            if self._may_raise_alarm and self.is_full(0):
                self._may_raise_alarm = False
                self._raise_alarm()
            return 0
        # The other members' writes in flight are not counted yet, and may take the other half.
        space_bytes = max(left_bytes // 2, self._reserve_bytes // _MIN_SPACE_DIVISOR)
        return space_bytes // self._writers

    def update(self) -> None:
        """Measures the overshoot. Called on every tick, and before the reserve is used."""
        self._may_raise_alarm = True
        left_bytes = self._machine().quota_left_bytes
        if left_bytes is None or left_bytes > 0:
            self._filling, self._overshoot_bytes = True, 0
            self.is_exceeded = False
        elif self._filling:
            self._filling, self._overshoot_bytes = not self._has_alarm, -left_bytes

    @contextmanager
    def reserving(self, cost_bytes: int, percent: int) -> Iterator[None]:
        """Accounts for a health update in flight. Raises NO_SPACE if it would use the reserve
        beyond `percent`, assuming that every voter has as much in flight as this member."""
        self.update()
        available = self._overshoot_bytes + self._reserve_bytes * percent // 100
        needed = cost_bytes + self._reserved_bytes * self._writers
        if self._machine().over_quota(needed - available):
            raise NO_SPACE
        self._reserved_bytes += cost_bytes
        try:
            yield
        finally:
            self._reserved_bytes -= cost_bytes
