"""The leader's table of heartbeat deadlines. Performs no I/O.

Each instance has two deadlines, measured from its last heartbeat. After its TTL it has missed its
heartbeat, and after TTL plus grace period it is overdue for removal. A heartbeat only updates a
timestamp. The heap record then fires early and is reinserted with the real deadline.

Instances are identified by their lease IDs.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvstore.registry.limits import CONFIRMED_PAUSE_S, REMOVAL_RETRY_S

__all__ = ("Due", "Liveness", "Tracked")

_HEAP_SLACK = 1_024
"""Number of outdated heap records tolerated before a rebuild."""


class Tracked(NamedTuple):
    """An instance to track."""

    lease: int
    ttl_s: float
    grace_s: float
    silent: bool
    """Whether this or an earlier leader has already recorded a missed heartbeat."""


class Due(NamedTuple):
    """Leases whose deadlines have passed."""

    silent: list[int]
    """Leases with no heartbeat within their TTL. Each is listed once until its next heartbeat."""
    overdue: list[int]
    """Leases whose grace period has also elapsed. Each is listed again every `REMOVAL_RETRY_S`
    while it is tracked."""


class _Pulse:
    """The tracking state of one lease."""

    __slots__ = ("at", "grace_s", "held", "last", "lease", "remove_at", "silent", "ttl_s")

    def __init__(self, tracked: Tracked, now: float) -> None:
        self.lease = tracked.lease
        self.ttl_s = tracked.ttl_s
        self.grace_s = tracked.grace_s
        self.silent = tracked.silent
        self.held = False
        self.last = now
        self.remove_at = now + tracked.ttl_s + tracked.grace_s
        """Meaningful only after a missed heartbeat."""
        self.at = 0.0
        """The time of the lease's valid heap record, or 0 if it has none."""

    def deadline(self, margin_s: float) -> float:
        return self.remove_at if self.silent else self.last + self.ttl_s + margin_s


class Liveness:
    """Deadlines of all tracked leases, in seconds on the leader's clock."""

    def __init__(self, margin_s: float = 0.0) -> None:
        """`margin_s` allows for the time that a punctual heartbeat takes to reach this table."""
        self._margin_s = margin_s
        self._pulses: dict[int, _Pulse] = {}
        self._heap: list[tuple[float, int]] = []

    def __len__(self) -> int:
        return len(self._pulses)

    def __contains__(self, lease: int) -> bool:
        return lease in self._pulses

    def promote(self, leases: Iterable[Tracked], now: float) -> None:
        """Starts tracking as the new leader. Every instance gets its full TTL, and one that has
        missed a heartbeat also gets its full grace period.

        The times of the heartbeats that the previous leader received are unknown.
        """
        self.demote()
        for tracked in leases:
            self._pulses[tracked.lease] = _Pulse(tracked, now)
        self._rebuild()

    def demote(self) -> None:
        """Clears the table when this member loses leadership."""
        self._pulses.clear()
        self._heap.clear()

    def track(self, tracked: Tracked, now: float) -> None:
        """Starts tracking an instance, or updates its TTL and grace period."""
        pulse = self._pulses.get(tracked.lease)
        if pulse is None:
            pulse = self._pulses[tracked.lease] = _Pulse(tracked, now)
        elif (pulse.ttl_s, pulse.grace_s) == (tracked.ttl_s, tracked.grace_s):
            return
        else:
            if pulse.silent:
                pulse.remove_at += tracked.ttl_s + tracked.grace_s - pulse.ttl_s - pulse.grace_s
            pulse.ttl_s, pulse.grace_s = tracked.ttl_s, tracked.grace_s
        self._push(pulse, pulse.deadline(self._margin_s))

    def forget(self, lease: int) -> None:
        """Stops tracking a lease."""
        self._pulses.pop(lease, None)

    def is_silent(self, lease: int) -> bool:
        """Returns whether a tracked lease has missed its heartbeat."""
        pulse = self._pulses.get(lease)
        return pulse is not None and pulse.silent

    def renewed(self, leases: Sequence[int], now: float) -> list[int]:
        """Records heartbeats and returns the leases that recovered. Ignores unknown leases."""
        recovered: list[int] = []
        known = self._pulses.get
        for lease in leases:
            pulse = known(lease)
            if pulse is None:
                continue
            pulse.last = now
            if pulse.silent:
                pulse.silent = pulse.held = False
                recovered.append(lease)
                self._push(pulse, pulse.deadline(self._margin_s))
        return recovered

    def hold(self, leases: Iterable[int]) -> None:
        """Suspends the removal of leases that have missed their heartbeats."""
        for lease in leases:
            pulse = self._pulses.get(lease)
            if pulse is not None and pulse.silent:
                pulse.held = True

    def let_go(self, leases: Iterable[int], now: float, *, gone: bool) -> None:
        """Releases held leases, giving each at least its grace period from now.

        With `gone`, they become overdue as soon as watchers have had time to see them DOWN.
        """
        for lease in leases:
            pulse = self._pulses.get(lease)
            if pulse is not None and pulse.held:
                pulse.held = False
                if gone:
                    pulse.remove_at = now + CONFIRMED_PAUSE_S
                else:
                    pulse.remove_at = max(pulse.remove_at, now + pulse.grace_s)
                self._push(pulse, pulse.remove_at)

    def has_due(self, now: float) -> bool:
        """Returns whether any heap record is due."""
        return bool(self._heap) and self._heap[0][0] <= now

    def due(self, now: float, at_most: int) -> Due:
        """Returns the leases whose deadlines have passed, examining at most `at_most` heap
        records."""
        silent: list[int] = []
        overdue: list[int] = []
        heap, pulses = self._heap, self._pulses
        while heap and heap[0][0] <= now and at_most > 0:
            at_most -= 1
            at, lease = heapq.heappop(heap)
            pulse = pulses.get(lease)
            if pulse is None or pulse.at != at:
                continue
            pulse.at = 0.0
            if pulse.deadline(self._margin_s) > now:
                self._push(pulse, pulse.deadline(self._margin_s))
            elif not pulse.silent:
                pulse.silent = True
                pulse.remove_at = pulse.last + pulse.ttl_s + pulse.grace_s
                silent.append(lease)
                self._push(pulse, pulse.remove_at)
            elif not pulse.held:
                overdue.append(lease)
                pulse.remove_at = now + REMOVAL_RETRY_S
                self._push(pulse, pulse.remove_at)
            # A held lease gets a new heap record from `let_go` or its next heartbeat.
        return Due(silent, overdue)

    def _push(self, pulse: _Pulse, at: float) -> None:
        if pulse.at == at:
            return
        pulse.at = at
        heapq.heappush(self._heap, (at, pulse.lease))
        if len(self._heap) > 2 * len(self._pulses) + _HEAP_SLACK:
            self._rebuild()

    def _rebuild(self) -> None:
        for pulse in self._pulses.values():
            pulse.at = pulse.deadline(self._margin_s)
        self._heap = [(pulse.at, pulse.lease) for pulse in self._pulses.values()]
        heapq.heapify(self._heap)
