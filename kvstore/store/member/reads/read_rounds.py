"""The ReadIndex protocol for linearizable reads. `read_jobs` then executes the reads.

A linearizable read needs a commit index that was confirmed after the read arrived. Reads that
arrive during one ReadIndex round share the next round, so only one round trip is in flight for any
number of readers. Each attempt has its own ID. A reply to an earlier attempt still serves the reads
that arrived before that attempt. IDs are never reused, even after a restart, so a reply cannot be
attributed to the wrong attempt.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final

from kvstore.errors import LEADER_CHANGED, TIMEOUT, TOO_MANY_REQUESTS, EtcdError
from kvstore.store.member.limits import (
    MAX_WAITING_READS,
    READ_RETRY_S,
    ROUND_DELAY_TURNS,
    SLICE_S,
)

_LONG_AGO_S: Final = 1e9


class _WaitingRead:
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

    def __init__(self, reads: list[_WaitingRead], began: float, began_wall: float) -> None:
        self.reads = reads
        self.began = began
        self.began_wall = began_wall
        self.contexts: set[int] = set()
        self.latest = 0
        self.sent = 0.0


class ReadRounds:
    """Reads that are waiting for leader confirmation or for their read index to be applied."""

    def __init__(
        self,
        read_index: Callable[[int], None],
        timeout_s: float,
        new_id: Callable[[], int],
        wall_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`read_index` starts a ReadIndex attempt with an ID from `new_id`.

        IDs must be unique across restarts, because a reply to the previous process may still be in
        flight.
        """
        self._read_index = read_index
        self._timeout_s = timeout_s
        self._new_id = new_id
        self._wall_s = wall_s
        self._confirmed_wall = 0.0
        self._arrived: list[_WaitingRead] = []
        self._round: _Round | None = None
        self._confirmed: deque[tuple[int, list[_WaitingRead]]] = deque()
        self.confirmed_at = -_LONG_AGO_S
        """The start time of the last round that confirmed the current leader."""
        self.started = 0
        """The number of rounds that have started. Reads that see the same value share a round."""
        self.delay_turns = 0
        """The number of turns before the next round may start. See `count_turn`."""
        self._delay_ends = 0.0
        self.slow = 0
        """The number of overdue attempts and timed-out rounds."""
        self.failed = 0
        """The number of rounds that failed."""

    @property
    def waiting_since(self) -> float:
        """The arrival time of the oldest waiting read, or infinity if there is none."""
        if self._confirmed:
            return self._confirmed[0][1][0].arrived
        reads = self._arrived if self._round is None else self._round.reads
        return reads[0].arrived if reads else math.inf

    def confirmed_within(self, seconds: float, now: float) -> bool:
        """Returns whether a round that started in the last `seconds` has confirmed the leader.

        Both clocks must agree: the monotonic clock stops while the host is suspended, and the wall
        clock can be stepped. A disagreement only costs another round.
        """
        if now - self.confirmed_at >= seconds:
            return False
        return 0.0 <= self._wall_s() - self._confirmed_wall < seconds

    def add(
        self, ready: Callable[[EtcdError | None], None], now: float, *, applied: bool = True
    ) -> None:
        """Calls `ready(None)` once the local state is current as of now, or `ready(error)`."""
        if len(self._arrived) >= MAX_WAITING_READS:
            ready(TOO_MANY_REQUESTS)
            return
        self._arrived.append(_WaitingRead(ready, now, applied))

    def count_turn(self, now: float) -> None:
        """Counts down the short delay between two rounds that would otherwise run back to back.

        A round costs the cluster as much as several requests. The delay lets the clients that the
        previous round has just served send their next reads and join the new round. A lone read is
        not delayed. The delay lasts ROUND_DELAY_TURNS turns, or ends after SLICE_S if turns are
        slow.
        """
        if self.delay_turns:
            self.delay_turns = self.delay_turns - 1 if now < self._delay_ends else 0
        else:
            self._delay_ends = now + SLICE_S

    def flush(self, now: float, *, has_leader: bool) -> None:
        """Starts the next round if reads are waiting, none is in flight, and there is a leader."""
        if self._round is None and self._arrived and has_leader and not self.delay_turns:
            self._round = _Round(self._arrived, now, self._wall_s())
            self._arrived = []
            self.started += 1
            self._attempt(self._round, now)

    def _attempt(self, current: _Round, now: float) -> None:
        current.latest = self._new_id()
        current.contexts.add(current.latest)
        current.sent = now
        self._read_index(current.latest)

    def outcome(self, context: int, index: int | None) -> None:
        """Processes Raft's reply to an attempt. An index of None means that the leader changed."""
        current = self._round
        if current is None or context not in current.contexts:
            return
        if index is None:
            if context == current.latest:
                self._round = None
                self._fail(current.reads, LEADER_CHANGED)
            return
        self._round = None
        self.delay_turns = ROUND_DELAY_TURNS if self._arrived else 0
        self.confirmed_at = current.began
        self._confirmed_wall = current.began_wall
        later = [read for read in current.reads if read.applied]
        if later:
            self._confirmed.append((index, later))
        if len(later) < len(current.reads):
            for read in current.reads:
                if not read.applied:
                    read.ready(None)

    def tick(self, now: float, *, has_leader: bool, is_leader: bool = False) -> None:
        """Retries a round that has had no reply, and fails the reads that have timed out.

        A leader does not retry. Its regular heartbeats already repeat the round, and a second
        attempt would only delay the next round.
        """
        limit = now - self._timeout_s
        current = self._round
        if current is not None:
            if current.reads[0].arrived <= limit:
                self._round = None
                self.slow += 1
                self._fail(current.reads, TIMEOUT)
            elif has_leader and now - current.sent >= READ_RETRY_S:
                self.slow += 1
                current.sent = now
                if not is_leader:
                    self._attempt(current, now)
        if self._arrived and self._arrived[0].arrived <= limit:
            late = [read for read in self._arrived if read.arrived <= limit]
            self._arrived = self._arrived[len(late) :]
            self._fail(late, TIMEOUT)
        while self._confirmed and self._confirmed[0][1][0].arrived <= limit:
            _, reads = self._confirmed.popleft()
            self._fail(reads, TIMEOUT)

    def _fail(self, reads: list[_WaitingRead], error: EtcdError) -> None:
        self.failed += 1
        for read in reads:
            read.ready(error)

    def release(self, applied_index: int) -> None:
        """Releases the confirmed reads whose index has been applied."""
        while self._confirmed and self._confirmed[0][0] <= applied_index:
            _, reads = self._confirmed.popleft()
            for read in reads:
                read.ready(None)

    def leader_changed(self) -> None:
        """Fails the round in flight with a retryable error after a leader change."""
        self.confirmed_at = -_LONG_AGO_S
        current, self._round = self._round, None
        if current is not None:
            self._fail(current.reads, LEADER_CHANGED)

    def close(self, error: EtcdError) -> None:
        """Fails all waiting reads, for shutdown."""
        self.leader_changed()
        arrived, self._arrived = self._arrived, []
        confirmed, self._confirmed = self._confirmed, deque()
        for reads in (arrived, *(reads for _, reads in confirmed)):
            for read in reads:
                read.ready(error)
