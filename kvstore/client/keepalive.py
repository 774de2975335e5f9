"""Schedules lease renewals and detects expiry. Does no I/O.

A lease is lost when the server reports a TTL of 0, or when its TTL has elapsed since the last
successful renewal was *sent*. The server's timer started no earlier than that, so a client never
assumes that it holds a lock that another client may own. A lost lease stays lost.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from kvstore.client.base import AnySignal, ConnectionBase
from kvstore.client.limits import (
    KEEP_ALIVE_FRACTION,
    KEEP_ALIVE_INTERVAL_MAX_S,
    KEEP_ALIVE_PARALLEL,
    KEEP_ALIVE_RETRY_S,
    KEEP_ALIVE_TIMEOUT_MAX_S,
    KEEP_ALIVE_TIMEOUT_MIN_S,
)
from kvstore.client.logins import Metadata
from kvstore.client.transport.endpoints import Endpoint
from kvstore.client.wakeup import Wakeup

__all__ = ("KeepAliveSchedule", "LeaseBase", "Renewal", "is_due")

logger = logging.getLogger("kvstore.client")

_HELD_KEYS: WeakValueDictionary[int, set[tuple[bytes, int]]] = WeakValueDictionary()
"""`HeldLease._held_keys` by lease ID."""
_CLEANUPS: WeakValueDictionary[tuple[int, int], deque[Wakeup]] = WeakValueDictionary()
"""`HeldLease._cleanups` by connection and lease ID. A closed client's may never finish."""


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
        interval_s = min(ttl_s / KEEP_ALIVE_FRACTION, KEEP_ALIVE_INTERVAL_MAX_S)
        self._entries[lease_id] = _ScheduledLease(ttl_s, sent_at + interval_s, sent_at + ttl_s)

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


class LeaseBase:
    """The local state of a lease, shared by both clients."""

    _connection: ConnectionBase
    _changed: AnySignal

    def __init__(self, lease_id: int, ttl_s: int) -> None:
        self.id = lease_id
        self.ttl_s = ttl_s
        self._lost = False
        """Whether the lease was lost."""
        self._revoked = False
        """Whether this object revoked the lease."""
        self._lost_callbacks: list[Callable[[], None]] = []
        self._expires = math.inf
        self._held_keys: set[tuple[bytes, int]] = set()
        self._cleanups: deque[Wakeup] = deque()

    def _share_recipe_state(self) -> None:
        """Shares the state of recipes with other objects for this lease, once its ID is known."""
        self._held_keys = _HELD_KEYS.setdefault(self.id, set())
        self._cleanups = _CLEANUPS.setdefault((id(self._connection), self.id), deque())

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or was revoked other than through this object."""
        # Check the clock too, because the renewer may wake up later than the caller.
        return not self._revoked and (self._lost or self._time_left_s() <= 0)

    def remaining_s(self) -> float:
        """Returns the seconds until the lease can expire if no further renewal succeeds.

        Returns 0 if the lease is lost.
        """
        return 0.0 if self.lost else max(self._time_left_s(), 0.0)

    def on_lost(self, callback: Callable[[], None]) -> None:
        """Registers a callback for the loss of the lease.

        Args:
            callback: Called without arguments, immediately if the lease is already lost. Otherwise
                it runs in the keep-alive thread or task and must return quickly.
        """
        with self._changed:
            if not self.lost:
                self._lost_callbacks.append(callback)
                return
        callback()

    def off_lost(self, callback: Callable[[], None]) -> None:
        """Removes a callback.

        Args:
            callback: A callback that was passed to `on_lost`. Unknown callbacks are ignored.
        """
        with self._changed:
            if callback in self._lost_callbacks:
                self._lost_callbacks.remove(callback)

    def _time_left_s(self) -> float:
        return self._expires - self._connection.lease_clock()

    def _set_lost(self) -> None:
        with self._changed:
            if self._lost or self._revoked:
                return
            self._lost = True
            callbacks, self._lost_callbacks = self._lost_callbacks, []
            self._changed.fire()
        for callback in callbacks:
            try:
                callback()
            except Exception:
                logger.exception("on_lost callback of lease %x failed", self.id)


class Renewal(NamedTuple):
    """A completed keep-alive request."""

    lease_id: int
    sent_at: float
    """The time when the request was sent."""
    endpoint: Endpoint
    metadata: Metadata
    """The metadata, including the token, that was sent with the request."""
    response: Any
    """The response, or the exception if the request failed."""
