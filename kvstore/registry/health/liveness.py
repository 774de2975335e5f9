"""The leader's table of heartbeat deadlines. Performs no I/O.

Each instance has two deadlines, measured from its last heartbeat. After its TTL it has missed its
heartbeat, and after TTL plus grace period it is overdue for removal. A heartbeat only updates a
timestamp. The heap record then reaches the top early and is reinserted with the real deadline.

Instances are identified by their lease IDs.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from kvstore.registry.limits import CONFIRMED_REMOVAL_DELAY_S, LATE_HEARTBEAT_SHARE, REMOVAL_RETRY_S

_HEAP_SLACK = 1_024
"""Number of outdated heap records tolerated before a rebuild."""


class TrackedLease(NamedTuple):
    """An instance to track."""

    lease: int
    ttl_s: float
    grace_s: float
    silent: bool
    """Whether this or an earlier leader has already recorded a missed heartbeat."""
    idle_s: float = 0.0
    """For how long it is known to have sent no heartbeat before it is first tracked."""


class DueLeases(NamedTuple):
    """Leases whose deadlines have passed."""

    silent: list[int]
    """Leases with no heartbeat within their TTL. Each is listed once until its next heartbeat."""
    overdue: list[int]
    """Leases whose grace period has also elapsed. Each is listed again every `REMOVAL_RETRY_S`
    while it is tracked."""


class _LeaseState:
    """The tracking state of one lease."""

    __slots__ = ("at", "grace_s", "held", "last", "lease", "missed", "remove_at", "silent", "ttl_s")

    def __init__(self, tracked: TrackedLease, now: float) -> None:
        self.lease = tracked.lease
        self.ttl_s = tracked.ttl_s
        self.grace_s = tracked.grace_s
        self.silent = tracked.silent
        self.held = False
        self.last = now - tracked.idle_s
        """The time of the last heartbeat, or of the last decision to postpone the removal."""
        self.missed = now
        """When this leader learned of the latest missed heartbeat."""
        self.remove_at = self.last + tracked.ttl_s + tracked.grace_s
        """Meaningful only after a missed heartbeat."""
        self.at = 0.0
        """The time of the lease's valid heap record, or 0 if it has none."""

    def deadline(self, margin_s: float) -> float:
        return self.remove_at if self.silent else self.last + self.ttl_s + margin_s


class Liveness:
    """Deadlines of all tracked leases, in seconds on the leader's clock."""

    def __init__(
        self,
        margin_s: float = 0.0,
        longest_stall_s: Callable[[float, float], float] = lambda _since, _now: 0.0,
    ) -> None:
        """`margin_s` allows for the time that a punctual heartbeat takes to reach this table.

        `longest_stall_s(last heartbeat, now)` is the time by which a deadline is postponed.
        """
        self._longest_stall_s = longest_stall_s
        self._margin_s = margin_s
        self._states: dict[int, _LeaseState] = {}
        self._heap: list[tuple[float, int]] = []

    def __contains__(self, lease: int) -> bool:
        return lease in self._states

    def demote(self) -> None:
        """Clears the table when this member loses leadership."""
        self._states.clear()
        self._heap.clear()

    def track(self, tracked: TrackedLease, now: float) -> None:
        """Starts tracking an instance, or updates its TTL and grace period."""
        state = self._states.get(tracked.lease)
        if state is None:
            state = self._states[tracked.lease] = _LeaseState(tracked, now)
        elif (state.ttl_s, state.grace_s) == (tracked.ttl_s, tracked.grace_s):
            return
        else:
            if state.silent:
                state.remove_at += tracked.ttl_s + tracked.grace_s - state.ttl_s - state.grace_s
            state.ttl_s, state.grace_s = tracked.ttl_s, tracked.grace_s
        self._push(state, state.deadline(self._margin_s))

    def untrack(self, lease: int) -> None:
        """Stops tracking a lease."""
        self._states.pop(lease, None)

    def is_silent(self, lease: int) -> bool:
        """Returns whether a tracked lease has missed its heartbeat."""
        state = self._states.get(lease)
        return state is not None and state.silent

    def is_late(self, lease: int, at: float) -> bool:
        """Returns whether a heartbeat was late at a time, and has not arrived since."""
        state = self._states.get(lease)
        return state is not None and (
            state.silent or state.last + state.ttl_s * LATE_HEARTBEAT_SHARE < at
        )

    def will_miss(self, lease: int, by: float) -> bool:
        """Returns whether a lease misses its heartbeat between now and a time, unless one comes."""
        state = self._states.get(lease)
        return state is not None and not state.silent and state.deadline(self._margin_s) <= by

    def missed_after(self, lease: int, since: float) -> bool:
        """Like `is_silent`, but only if the lease missed its heartbeat after a given time."""
        state = self._states.get(lease)
        return state is not None and state.silent and state.missed > since

    def renewed(self, leases: Sequence[int], now: float) -> list[int]:
        """Records heartbeats and returns the leases that recovered. Ignores unknown leases."""
        recovered: list[int] = []
        lookup = self._states.get
        for lease in leases:
            state = lookup(lease)
            if state is None:
                continue
            state.last = now
            if state.silent:
                state.silent = state.held = False
                recovered.append(lease)
                self._push(state, state.deadline(self._margin_s))
        return recovered

    def postpone(self, lease: int, now: float) -> None:
        """Moves a lease's deadlines as a heartbeat would, but does not let it recover."""
        state = self._states.get(lease)
        if state is not None:
            state.last = now
            state.remove_at = now + state.ttl_s + state.grace_s

    def hold(self, leases: Iterable[int]) -> None:
        """Suspends the removal of leases that have missed their heartbeats."""
        for lease in leases:
            state = self._states.get(lease)
            if state is not None and state.silent:
                state.held = True

    def release(self, leases: Iterable[int], now: float, *, removed: bool) -> None:
        """Releases held leases, giving each at least its grace period from now.

        With `removed`, they become overdue as soon as watchers have had time to see them DOWN.
        """
        for lease in leases:
            state = self._states.get(lease)
            if state is not None and state.held:
                state.held = False
                state.last = now
                if removed:
                    state.remove_at = now + CONFIRMED_REMOVAL_DELAY_S
                else:
                    state.remove_at = max(state.remove_at, now + state.grace_s)
                self._push(state, state.remove_at)

    def has_due(self, now: float) -> bool:
        """Returns whether any heap record is due."""
        return bool(self._heap) and self._heap[0][0] <= now

    def next_due(self, horizon: float, at_most: int) -> float:
        """Returns when `due` must be called next, which is `horizon` at the latest.

        First moves up to `at_most` outdated heap records out of the way, so that instances that
        send their heartbeats do not wake the caller.
        """
        while self._heap and self._heap[0][0] < horizon:
            at, lease = self._heap[0]
            state = self._states.get(lease)
            if not at_most:
                return at
            at_most -= 1
            if state is None or state.at != at:
                heapq.heappop(self._heap)
            elif (deadline := state.deadline(self._margin_s)) > at:
                state.at = deadline
                heapq.heapreplace(self._heap, (deadline, lease))
            else:
                return at
        return horizon

    def due(self, now: float, at_most: int) -> DueLeases:
        """Returns the leases whose deadlines have passed, examining at most `at_most` heap
        records."""
        silent: list[int] = []
        overdue: list[int] = []
        heap, states = self._heap, self._states
        while heap and heap[0][0] <= now and at_most > 0:
            at_most -= 1
            at, lease = heapq.heappop(heap)
            state = states.get(lease)
            if state is None or state.at != at:
                continue
            state.at = 0.0
            deadline = state.deadline(self._margin_s) + self._longest_stall_s(state.last, now)
            if deadline > now:
                self._push(state, deadline)
            elif not state.silent:
                state.silent, state.missed = True, now
                state.remove_at = state.last + state.ttl_s + state.grace_s
                silent.append(lease)
                self._push(state, state.remove_at)
            elif not state.held:
                overdue.append(lease)
                state.last = now
                state.remove_at = now + REMOVAL_RETRY_S
                self._push(state, state.remove_at)
            # A held lease gets a new heap record from `release` or its next heartbeat.
        return DueLeases(silent, overdue)

    def _push(self, state: _LeaseState, at: float) -> None:
        if state.at == at:
            return
        state.at = at
        heapq.heappush(self._heap, (at, state.lease))
        if len(self._heap) > 2 * len(self._states) + _HEAP_SLACK:
            self._rebuild()

    def _rebuild(self) -> None:
        for state in self._states.values():
            state.at = state.deadline(self._margin_s)
        self._heap = [(state.at, state.lease) for state in self._states.values()]
        heapq.heapify(self._heap)
