"""Lease deadlines, which only the leader tracks.

A lease's existence is replicated in the state machine, but its remaining time is not. The leader
counts it down and proposes the expiry when it runs out. A renewal only updates the deadline in
memory. A new leader does not know when leases were last renewed, so it resets each to its full TTL
plus one election timeout, which covers renewals that the old leader confirmed just before it
stepped down. If a lease has a checkpoint (see `checkpointer`), what is left of that replaces the
full TTL.

An overlay (the service registry) may hold leases. A held lease does not expire and can be renewed
as long as `holds_lease` returns True. `mark_expiring` ends the hold, when the overlay is about to
revoke the leases with its own command.

The heap has one record per lease. A renewal does not touch the heap: when an outdated record
reaches the top, it is pushed back with the current deadline.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Final

from kvstore.errors import NOT_PRIMARY_LESSOR, EtcdError
from kvstore.store.member.callbacks import Done, converted
from kvstore.store.member.leases.stalls import StallHistory
from kvstore.store.member.limits import (
    LEASE_EXPIRY_RETRY_S,
    LEASE_HOLD_CHECK_S,
    MAX_LEASES_EXAMINED,
    MAX_RENEWALS_PER_CALL,
)
from kvstore.store.member.observers import Observers

DEFERRED: Final = -1
"""In place of a TTL: the result depends on a log entry that is not applied yet. Renew again."""

_HEAP_SLACK: Final = 1_024
"""The number of stale heap records tolerated before the heap is rebuilt."""


def minimum_ttl_s(election_ticks: int, tick_ms: int) -> int:
    """Returns the minimum lease TTL: 1.5 election timeouts, rounded up to whole seconds."""
    return math.ceil((3 * election_ticks // 2) * tick_ms / 1000)


class Lessor:
    """The deadlines of all leases. Empty unless this member is the leader.

    `now` is always the member's monotonic time. A deadline is postponed by the longest of the
    leader's `stalls` since the lease's last renewal.

    `exists` returns whether a lease is still in the state machine. `is_renewable` does the same,
    but also returns False for a lease that a restore from a backup has ended.
    """

    def __init__(
        self,
        exists: Callable[[int], bool],
        is_renewable: Callable[[int], bool],
        election_timeout_s: float,
        observers: Observers,
        stalls: StallHistory | None = None,
    ) -> None:
        self._stalls = stalls or StallHistory()
        self._observers = observers
        self._exists = exists
        self._is_renewable = is_renewable
        self._extension_s = election_timeout_s
        self.primary = False
        """Whether this member is tracking the deadlines."""
        self._ttls: dict[int, int] = {}
        self._deadlines: dict[int, float] = {}
        self._inherited: dict[int, float] = {}
        """The first deadline of each lease that an earlier leader granted."""
        self._heap: list[tuple[float, int]] = []
        self._expiring: dict[int, float] = {}
        self._waiting: dict[int, list[Done[int]]] = {}
        """The renewals that wait for a log entry about their lease."""
        self._urgent: deque[int] = deque()
        """Expired leases that a renewal waits for, and whose expiry is not proposed yet."""
        self._checkpointed: set[int] = set()
        """The leases for which the log may hold a checkpoint that is not cleared."""
        self._renewed_early: set[int] = set()
        """The leases whose renewal arrived while `awaits_checkpoints` was set."""
        self.awaits_checkpoints = False
        """Whether entries of earlier terms are unapplied, which may write or clear checkpoints."""
        self.wake_at = math.inf
        """When the member should next look for expiries and checkpoints to propose."""

    def promote(self, leases: Iterable[tuple[int, int]], now: float) -> None:
        """Starts tracking (lease ID, TTL) pairs, each with its full TTL plus an election
        timeout."""
        self.demote()
        self.primary = self.awaits_checkpoints = True
        for lease_id, ttl_s in leases:
            self._ttls[lease_id] = ttl_s
            self._deadlines[lease_id] = now + ttl_s + self._extension_s
        self._inherited = dict(self._deadlines)
        self._rebuild()

    def restore(self, checkpoints: Iterable[tuple[int, float]], now: float) -> None:
        """Shortens leases to their (lease ID, remaining seconds), plus an election timeout.

        Even an overdue lease gets half an election timeout, for a renewal that waited on the
        previous leader to arrive here.
        """
        for lease_id, remaining_s in checkpoints:
            self._checkpointed.add(lease_id)
            if lease_id not in self._renewed_early:
                deadline = now + max(remaining_s + self._extension_s, self._extension_s / 2)
                self._deadlines[lease_id] = min(deadline, self._deadlines[lease_id])
        if self._checkpointed:
            self._rebuild()
        self.awaits_checkpoints = False
        self._renewed_early.clear()

    def begin_checkpoint(self, lease_id: int) -> bool:
        """Returns whether a lease may get a checkpoint. If so, its next renewal must clear it."""
        if lease_id in self._waiting or lease_id in self._expiring:
            return False
        self._checkpointed.add(lease_id)
        return True

    def renewed_checkpoints(self) -> list[int]:
        """Returns leases whose renewals wait until their checkpoint is cleared."""
        renewed = (each for each in self._waiting if each in self._checkpointed)
        return list(islice(renewed, MAX_RENEWALS_PER_CALL))

    def cleared(self, lease_ids: Iterable[int], now: float) -> None:
        """Completes the renewals of leases whose checkpoints have been cleared."""
        for lease_id in lease_ids:
            self._checkpointed.discard(lease_id)
            self._extend((lease_id,), now)
            for done in self._waiting.pop(lease_id, ()):
                self.renew((lease_id,), now, converted(lambda ttls: ttls[0], done))

    def wake(self) -> None:
        """Has the member look for expiries and checkpoints to propose in its next turn."""
        if self.primary:
            self.wake_at = -math.inf

    def _rebuild(self) -> None:
        """Rebuilds the heap without the records of revoked leases."""
        self._heap = [(deadline, lease_id) for lease_id, deadline in self._deadlines.items()]
        heapq.heapify(self._heap)

    def demote(self) -> None:
        """Stops tracking deadlines, and fails the pending renewals."""
        self.primary = self.awaits_checkpoints = False
        self.wake_at = math.inf
        waiting, self._waiting = self._waiting, {}
        self._ttls.clear()
        self._deadlines.clear()
        self._inherited.clear()
        self._heap.clear()
        self._expiring.clear()
        self._urgent.clear()
        self._checkpointed.clear()
        self._renewed_early.clear()
        for callbacks in waiting.values():
            for done in callbacks:
                done(None, NOT_PRIMARY_LESSOR)

    def granted(self, lease_id: int, ttl_s: int, now: float, *, inherited: bool = False) -> None:
        """Tracks a newly granted lease. `inherited` means that an earlier leader proposed it."""
        if not self.primary:
            return
        tracked = lease_id in self._deadlines
        deadline = now + ttl_s + (self._extension_s if inherited else 0.0)
        self._ttls[lease_id] = ttl_s
        self._deadlines[lease_id] = deadline
        if inherited:
            self._inherited[lease_id] = deadline
        if not tracked:
            heapq.heappush(self._heap, (deadline, lease_id))
            if len(self._heap) > 2 * len(self._deadlines) + _HEAP_SLACK:
                self._rebuild()

    def revoked(self, lease_id: int) -> None:
        """Stops tracking a revoked lease, and completes its pending renewals with TTL 0."""
        self._ttls.pop(lease_id, None)
        self._deadlines.pop(lease_id, None)
        self._inherited.pop(lease_id, None)
        self._expiring.pop(lease_id, None)
        self._checkpointed.discard(lease_id)
        for done in self._waiting.pop(lease_id, ()):
            done(0, None)

    def _defer(self, lease_id: int, now: float) -> list[Done[int]]:
        """Requests the entry that a lease's renewals wait for, and returns their callbacks."""
        if not self._is_over(lease_id, now):
            self.received((lease_id,), now)
        elif lease_id not in self._expiring:
            self._expiring[lease_id] = now + LEASE_EXPIRY_RETRY_S
            self._urgent.append(lease_id)
        self.wake()
        return self._waiting.setdefault(lease_id, [])

    def _renewable_ttl_s(self, lease_id: int) -> int:
        """Returns the TTL to which a renewal resets a lease, or 0 if the renewal is refused.

        Every kind of renewal asks here first.
        """
        return self._ttls.get(lease_id, 0) if self._is_renewable(lease_id) else 0

    def try_renew(self, lease_id: int, now: float) -> int:
        """Resets a lease to its full TTL and returns the TTL, or 0 if it needs `renew`."""
        ttl_s = self._renewable_ttl_s(lease_id)
        if not ttl_s or self._needs_entry(lease_id, now):
            return 0
        self._deadlines[lease_id] = now + ttl_s
        self._observers.renewed((lease_id,), now)
        return ttl_s

    def received(self, lease_ids: Iterable[int], now: float) -> None:
        """Extends leases whose renewal response must wait, so that they do not expire meanwhile.

        Extending a lease is always safe; only confirming it to the client needs a quorum.
        """
        live = self._extend(lease_ids, now)
        if self.awaits_checkpoints:
            self._renewed_early.update(live)
        if live:
            self._observers.renewed(live, now)

    def _extend(self, lease_ids: Iterable[int], now: float) -> list[int]:
        """Gives the leases that can still be renewed at least their full TTL, and returns them."""
        live: list[int] = []
        for lease_id in lease_ids:
            ttl_s = self._renewable_ttl_s(lease_id)
            if ttl_s and not self._is_over(lease_id, now):
                self._deadlines[lease_id] = max(self._deadlines[lease_id], now + ttl_s)
                live.append(lease_id)
        return live

    def renew(
        self, lease_ids: Sequence[int], now: float, done: Done[list[int]], *, wait: bool = True
    ) -> None:
        """Resets leases to their full TTL. `done` receives the TTLs, with 0 for a missing lease.

        If a lease has expired but is not revoked yet, `done` is called after its keys are deleted.
        If it has a checkpoint, `done` is called after that is cleared. Without `wait`, such a lease
        has the result DEFERRED instead, so that it does not hold up the others.
        """
        if not self.primary:
            done(None, NOT_PRIMARY_LESSOR)
            return
        ttls = [0] * len(lease_ids)
        renewed: list[int] = []
        deferred: list[int] = []
        deadlines = self._deadlines
        for position, lease_id in enumerate(lease_ids):
            ttl_s = self._renewable_ttl_s(lease_id)
            if not ttl_s:
                continue
            if self._needs_entry(lease_id, now):
                ttls[position] = DEFERRED
                deferred.append(position)
                continue
            deadlines[lease_id] = now + ttl_s
            ttls[position] = ttl_s
            renewed.append(lease_id)
        if renewed:
            self._observers.renewed(renewed, now)
        missing = len(deferred) if wait else 0
        failure: EtcdError | None = None

        def on_result(position: int, ttl_s: int | None, error: EtcdError | None) -> None:
            nonlocal missing, failure
            missing -= 1
            ttls[position] = ttl_s or 0
            failure = failure or error
            if not missing:
                done(None if failure else ttls, failure)

        for position in deferred:
            callbacks = self._defer(lease_ids[position], now)
            if wait:
                callbacks.append(partial(on_result, position))
        if not missing:
            done(ttls, None)

    def _needs_entry(self, lease_id: int, now: float) -> bool:
        """Returns whether a renewal must wait for a lease's expiry, or its checkpoint's removal."""
        return lease_id in self._checkpointed or self._is_over(lease_id, now)

    def _is_over(self, lease_id: int, now: float) -> bool:
        """Returns whether it is too late to renew a lease."""
        if lease_id in self._expiring:
            return True
        if self._deadlines[lease_id] > now or self._expires_at(lease_id, now) > now:
            return False
        return not self._is_held(lease_id)

    def _is_held(self, lease_id: int) -> bool:
        """Returns whether the overlay, or a renewal that arrived in time, keeps a lease alive."""
        if lease_id in self._waiting and lease_id not in self._expiring:
            return True
        return self._observers.holds_lease(lease_id)

    def _expires_at(self, lease_id: int, now: float) -> float:
        """Returns a lease's deadline, postponed by the longest stall since its last renewal."""
        deadline = self._deadlines[lease_id]
        return deadline + self._stalls.longest_since(deadline - self._ttls[lease_id], now)

    def mark_expiring(self, lease_ids: Iterable[int], now: float) -> None:
        """Marks leases that their holder is about to revoke, so that they cannot be renewed."""
        for lease_id in lease_ids:
            if lease_id in self._deadlines:
                self._expiring[lease_id] = now + LEASE_EXPIRY_RETRY_S

    def remaining_s(self, lease_id: int, now: float) -> float | None:
        """Returns a lease's remaining seconds (at least 0), or None if it is unknown."""
        if lease_id not in self._deadlines:
            return None
        return max(0.0, self._expires_at(lease_id, now) - now)

    def renewed_at(self, lease_id: int) -> float:
        """Returns the time from which a lease's TTL counts, or infinity if the lease is unknown.

        For an election timeout after a leader change, that can be in the future.
        """
        return self._deadlines.get(lease_id, math.inf) - self._ttls.get(lease_id, 0)

    def is_inherited(self, lease_id: int) -> bool:
        """Returns whether an earlier leader granted a lease, and its deadline has not moved."""
        deadline = self._inherited.get(lease_id)
        return deadline is not None and deadline == self._deadlines[lease_id]

    @property
    def next_due_at(self) -> float:
        """The time before which `due` yields nothing."""
        if self._urgent:
            return -math.inf
        return self._heap[0][0] if self._heap else math.inf

    def due(self, now: float) -> Iterator[int]:
        """Yields expired leases. The caller proposes the expiry of each one that it takes.

        Leases that a renewal waits for come first. An expiry that is not applied is retried.
        """
        while self._urgent:
            lease_id = self._urgent.popleft()
            if lease_id in self._expiring:
                self._expiring[lease_id] = now + LEASE_EXPIRY_RETRY_S
                yield lease_id
        for _ in range(MAX_LEASES_EXAMINED):
            if not self._heap or self._heap[0][0] > now:
                return
            _, lease_id = heapq.heappop(self._heap)
            if lease_id not in self._deadlines:
                continue
            if not self._exists(lease_id):
                self.revoked(lease_id)
                continue
            retry_at = self._expiring.get(lease_id) or self._expires_at(lease_id, now)
            if retry_at > now:
                heapq.heappush(self._heap, (retry_at, lease_id))
                continue
            if self._is_held(lease_id):
                heapq.heappush(self._heap, (now + LEASE_HOLD_CHECK_S, lease_id))
                continue
            self._expiring[lease_id] = now + LEASE_EXPIRY_RETRY_S
            heapq.heappush(self._heap, (now + LEASE_EXPIRY_RETRY_S, lease_id))
            yield lease_id
