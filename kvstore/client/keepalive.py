"""Schedules lease renewals and detects expiry. Does no I/O; callers pass in the time.

A lease is lost when the server reports a TTL of 0, or when its TTL has elapsed since the last
successful renewal was *sent*. The server's timer started no earlier than that, so a client never
assumes that it holds a lock that another client may own. A lost lease stays lost.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.client.limits import (
    KEEP_ALIVE_FRACTION,
    KEEP_ALIVE_PARALLEL,
    KEEP_ALIVE_RETRY_S,
    KEEP_ALIVE_TIMEOUT_MAX_S,
    KEEP_ALIVE_TIMEOUT_MIN_S,
)

__all__ = ("KeepAliveSchedule", "is_due")


def is_due(ttl_s: int, age_s: float) -> bool:
    """Returns whether a lease needs renewal `age_s` seconds after its last request was sent."""
    return 0 < ttl_s <= age_s * KEEP_ALIVE_FRACTION


@dataclass(slots=True)
class _ScheduledLease:
    ttl_s: int
    due: float
    expires: float


class KeepAliveSchedule:
    """The renewal and expiry times of a client's leases."""

    def __init__(self) -> None:
        self._entries: dict[int, _ScheduledLease] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, lease_id: int, ttl_s: int, sent_at: float) -> None:
        """Schedules a lease whose grant or renewal request was sent at the time `sent_at`."""
        self._entries[lease_id] = _ScheduledLease(
            ttl_s, sent_at + ttl_s / KEEP_ALIVE_FRACTION, sent_at + ttl_s
        )

    def drop(self, lease_id: int) -> None:
        self._entries.pop(lease_id, None)

    def take_due(self, now: float) -> list[tuple[int, float]]:
        """Returns (lease ID, timeout in seconds) for each renewal that is due, most urgent first.

        A returned lease is not due again until that timeout has passed.
        """
        ready = [(e.expires, i) for i, e in self._entries.items() if e.due <= now]
        ready.sort()
        renewals = []
        for _, lease_id in ready[:KEEP_ALIVE_PARALLEL]:
            entry = self._entries[lease_id]
            timeout_s = min(entry.ttl_s / KEEP_ALIVE_FRACTION, KEEP_ALIVE_TIMEOUT_MAX_S)
            timeout_s = max(timeout_s, KEEP_ALIVE_TIMEOUT_MIN_S)
            entry.due = now + timeout_s + KEEP_ALIVE_RETRY_S
            renewals.append((lease_id, timeout_s))
        return renewals

    def renewed(self, lease_id: int, ttl_s: int, sent_at: float) -> bool:
        """Records the response to a renewal sent at `sent_at`. Returns False if the lease is
        gone."""
        if lease_id not in self._entries:
            return True
        if ttl_s <= 0:
            del self._entries[lease_id]
            return False
        self.add(lease_id, ttl_s, sent_at)
        return True

    def failed(self, lease_id: int, now: float) -> None:
        """Schedules a prompt retry of a failed renewal."""
        entry = self._entries.get(lease_id)
        if entry is not None:
            entry.due = now + KEEP_ALIVE_RETRY_S

    def expired(self, now: float) -> list[int]:
        """Removes and returns the leases whose TTL has elapsed without a successful renewal."""
        expired_ids = [lease_id for lease_id, e in self._entries.items() if e.expires <= now]
        for lease_id in expired_ids:
            del self._entries[lease_id]
        return expired_ids

    def next_wake(self) -> float | None:
        """Returns the time of the next renewal or expiry, or None if there are no leases."""
        return min((min(e.due, e.expires) for e in self._entries.values()), default=None)
