"""Linearizable reads: confirms that the state here is current (`read_queue` then reads it).

Such a read needs an index that was committed after it arrived. Reads that arrive while one
ReadIndex round is under way share the next round, so any number of readers costs one round trip at
a time. Each attempt has an id of its own. An answer to an earlier attempt still serves reads that
arrived before that attempt. But no id is ever used twice, not even after a restart, so no answer is
taken for that of another attempt.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.errors import LEADER_CHANGED, TIMEOUT, TOO_MANY_REQUESTS, EtcdError
from kvstore.store.node.limits import MAX_WAITING_READS, READ_RETRY_S

__all__ = ("ReadRounds",)

_MAX_LATENCY_S: Final = 1.0
"""The part of a round beyond this is always a stall. It is half of the default minimum TTL."""
_LONG_AGO_S: Final = 1e9


class _Waiting:
    __slots__ = ("applied", "arrived", "ready")

    def __init__(
        self, ready: Callable[[EtcdError | None], None], arrived: float, applied: bool
    ) -> None:
        self.ready = ready
        self.arrived = arrived
        self.applied = applied
        """Whether the state must be applied up to the confirmed index before `ready` is called."""


class _Round:
    """One batch of reads and the attempts made to confirm it."""

    def __init__(self, reads: list[_Waiting], began: float, began_wall: float) -> None:
        self.reads = reads
        self.began = began
        self.began_wall = began_wall
        self.contexts: set[int] = set()
        self.latest = 0
        self.sent = 0.0
        self.age_s = 0.0
        """How long it had been in flight at the last tick."""


class ReadRounds:
    """Reads that wait for confirmation, and confirmed ones that wait until enough is applied."""

    def __init__(
        self,
        ask: Callable[[int], None],
        timeout_s: float,
        new_id: Callable[[], int],
        wall_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`ask` begins one attempt under a number that `new_id` gives.

        No two attempts have the same number, not even in processes that follow each other, because
        the answer to a question of the last process may still be under way.
        """
        self._ask = ask
        self._timeout_s = timeout_s
        self._new_id = new_id
        self._wall_s = wall_s
        self._confirmed_wall = 0.0
        self._last_round_s = 0.0
        self._latency_s = 0.0
        """The shorter of the last two rounds, so that a single stall does not raise it."""
        self._arrived: list[_Waiting] = []
        self._round: _Round | None = None
        self._confirmed: deque[tuple[int, list[_Waiting]]] = deque()
        self.confirmed_at = -_LONG_AGO_S
        """When the last round began in which the present leader was confirmed."""
        self.slow = 0
        """How many attempts had to be repeated, and how many rounds timed out, for the metrics."""
        self.failed = 0
        """How many rounds ended without an index, for the metrics."""

    @property
    def waits_for_apply(self) -> bool:
        """Whether a confirmed read lacks nothing but entries that are not applied here yet."""
        return bool(self._confirmed)

    @property
    def unconfirmed_since(self) -> float:
        """When the round in flight should have ended, given the latency of the last rounds.
        Infinity if there is none. A steady latency is no stall, and must not prolong leases."""
        return math.inf if self._round is None else self._round.began + self._latency_s

    def confirmed_within(self, seconds: float, now: float) -> bool:
        """Whether a round that began in the last `seconds` has confirmed the leader.

        Both clocks must agree: the monotonic clock stops while the host is suspended, and the wall
        clock can be stepped. A disagreement only costs another round.
        """
        if now - self.confirmed_at >= seconds:
            return False
        return 0.0 <= self._wall_s() - self._confirmed_wall < seconds

    def add(
        self, ready: Callable[[EtcdError | None], None], now: float, *, applied: bool = True
    ) -> None:
        """Calls `ready(None)` once this member has the state of this moment or a later one, or
        else `ready(error)`."""
        if len(self._arrived) >= MAX_WAITING_READS:
            ready(TOO_MANY_REQUESTS)
            return
        self._arrived.append(_Waiting(ready, now, applied))

    def flush(self, now: float, *, has_leader: bool) -> None:
        """Starts the next round if reads wait, no round is under way and there
        is a leader to ask."""
        if self._round is None and self._arrived and has_leader:
            self._round = _Round(self._arrived, now, self._wall_s())
            self._arrived = []
            self._attempt(self._round, now)

    def _attempt(self, current: _Round, now: float) -> None:
        current.latest = self._new_id()
        current.contexts.add(current.latest)
        current.sent = now
        self._ask(current.latest)

    def outcome(self, context: int, index: int | None) -> None:
        """Takes Raft's answer to one attempt. None means that the leader that was asked is gone."""
        current = self._round
        if current is None or context not in current.contexts:
            return
        if index is None:
            if context == current.latest:
                self._round = None
                self._fail(current.reads, LEADER_CHANGED)
            return
        self._round = None
        self.confirmed_at = current.began
        self._confirmed_wall = current.began_wall
        self._latency_s = min(self._last_round_s, current.age_s, _MAX_LATENCY_S)
        self._last_round_s = current.age_s
        later = [read for read in current.reads if read.applied]
        if later:
            self._confirmed.append((index, later))
        if len(later) < len(current.reads):
            for read in current.reads:
                if not read.applied:
                    read.ready(None)

    def tick(self, now: float, *, has_leader: bool) -> None:
        """Repeats a round that was lost, and fails the reads whose time is over."""
        limit = now - self._timeout_s
        current = self._round
        if current is not None:
            current.age_s = now - current.began
            if current.reads[0].arrived <= limit:
                self._round = None
                self.slow += 1
                self._fail(current.reads, TIMEOUT)
            elif has_leader and now - current.sent >= READ_RETRY_S:
                self.slow += 1
                self._attempt(current, now)
        if self._arrived and self._arrived[0].arrived <= limit:
            late = [read for read in self._arrived if read.arrived <= limit]
            self._arrived = self._arrived[len(late) :]
            self._fail(late, TIMEOUT)
        while self._confirmed and self._confirmed[0][1][0].arrived <= limit:
            _, reads = self._confirmed.popleft()
            self._fail(reads, TIMEOUT)

    def _fail(self, reads: list[_Waiting], error: EtcdError) -> None:
        self.failed += 1
        for read in reads:
            read.ready(error)

    def release(self, applied_index: int) -> None:
        """Lets the confirmed reads go on whose index has been applied."""
        while self._confirmed and self._confirmed[0][0] <= applied_index:
            _, reads = self._confirmed.popleft()
            for read in reads:
                read.ready(None)

    def leader_changed(self) -> None:
        """Another leader is known. What the last one was asked fails, and the
        caller may try again."""
        self.confirmed_at = -_LONG_AGO_S
        self._last_round_s = self._latency_s = 0.0
        current, self._round = self._round, None
        if current is not None:
            self._fail(current.reads, LEADER_CHANGED)

    def close(self, error: EtcdError) -> None:
        """Fails everything that waits, because the member stops."""
        self.leader_changed()
        arrived, self._arrived = self._arrived, []
        confirmed, self._confirmed = self._confirmed, deque()
        for reads in (arrived, *(reads for _, reads in confirmed)):
            for read in reads:
                read.ready(error)
