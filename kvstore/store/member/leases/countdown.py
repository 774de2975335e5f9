"""Counts lease checkpoints down on every member, so that any of them can continue as the leader.

A checkpoint below the full TTL says that the lease had at most that long when the entry was
proposed, and no renewal is acknowledged until another entry has cleared it (see `checkpointer`). A
member applies the entry after it was proposed, so it may count from then on its own clock. A
checkpoint that equals the full TTL is not counted down, because the lease may be renewed without
clearing it.

Only *led time* counts: the time during which this member leads or follows a live leader. Clients
cannot renew their leases at other times.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.store.statemachine.write_txn import Lease


class CheckpointCountdown:
    """The remaining time of the leases that have a checkpoint below their TTL."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ticked_at = clock()
        self.led_s = 0.0
        """The led time from the start of this member to its last tick."""
        self._ends: dict[int, float] = {}
        """The led time at which each checkpoint runs out."""

    def tick(self, now: float, is_led: bool) -> None:
        """Counts the time since the last tick, if there was a leader."""
        if is_led:
            self.led_s += now - self._ticked_at
        self._ticked_at = now

    def reset(self, leases: Mapping[int, Lease]) -> None:
        """Starts over from the stored checkpoints, because their age is unknown."""
        self._ends.clear()
        self.applied(leases)

    def applied(self, leases: Mapping[int, Lease | None]) -> None:
        """Records the leases that were just granted, checkpointed or revoked (None)."""
        # The next tick may count all the time since the last one, which includes time before now.
        start_s = self.led_s + (self._clock() - self._ticked_at)
        for lease_id, lease in leases.items():
            if lease is not None and 0 < lease.remaining_s < lease.ttl_s:
                self._ends[lease_id] = start_s + lease.remaining_s
            else:
                self._ends.pop(lease_id, None)

    def remaining_s(self, lease: Lease) -> float:
        """Returns what is left of a lease's checkpoint, which is negative once it has run out."""
        end_s = self._ends.get(lease.id)
        return lease.remaining_s if end_s is None else min(end_s - self.led_s, lease.remaining_s)
