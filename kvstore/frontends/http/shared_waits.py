"""Lets identical blocking queries share one handler, and cached reads share one read barrier.

The first query blocks in its handler, as the *carrier* of a group. Identical
queries are *parked* in that group, without a task, and get the bytes of the carrier's response. If
the carrier times out or disconnects, a parked query takes its place. A parked query that times out
runs its handler, with no time left to wait.

A request that a callback serves is parked too, without a group, until the callback has its result.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context
from time import monotonic
from typing import Final, Protocol

from kvstore.errors import EtcdError, detach
from kvstore.frontends.http.replays import Barrier, Check, Render, Replay, ReplayKey
from kvstore.frontends.http.time_slicing import TimeSlice, time_sliced

ANNOUNCE_ITERATIONS: Final = 4
"""Event loop iterations that a handler gets to announce a shared wait. It starts in the first."""


class _Connection(Protocol):
    def resume(self, query: ParkedQuery, replay: Replay | None) -> None:
        """Serves a query that has left its group, with the carrier's response if there is one."""

    def hand_over(self, query: ParkedQuery, group: WaitGroup | None) -> None:
        """Starts a query's handler, optionally as the carrier of a group."""


class ParkedQuery:
    """A request that waits without a handler."""

    __slots__ = (
        "cancel", "connection", "deadline", "failure", "group", "has_passed_barrier", "render",
        "started_at", "timer",
    )  # fmt: skip

    def __init__(self, connection: _Connection) -> None:
        self.connection = connection
        self.has_passed_barrier = False
        self.failure: EtcdError | None = None
        self.started_at = monotonic()
        self.render: Render | None = None
        self.cancel: Callable[[], object] | None = None
        """The result of the callback that serves the request, and the function that ends it."""
        self.group: WaitGroup | None = None
        self.deadline: float | None = None
        self.timer: asyncio.TimerHandle | None = None

    def leave(self) -> None:
        """Leaves the group, or ends the callback. Idempotent."""
        cancel, self.cancel = self.cancel, None
        if cancel is not None:
            cancel()
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        if self.group is not None:
            self.group.parked.pop(self, None)
            self.group = None

    def start_timer(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        self.deadline = loop.time() + seconds
        self.timer = loop.call_later(seconds, self.connection.resume, self, None)


class WaitGroup:
    """The queries that are parked behind one carrier."""

    def __init__(self, waits: SharedWaits, key: ReplayKey) -> None:
        self._waits = waits
        self.key = key
        self.parked: dict[ParkedQuery, None] = {}
        self._is_authorized: Check | None = None
        self._draw_timeout: Callable[[], float] | None = None
        """Set once the current carrier has announced its wait."""
        self._woken = False
        self._ended = False
        self._countdown: asyncio.Handle | None = None

    def admits(self) -> bool:
        """Returns whether a query may join.

        It must join before the carrier reads the data, so that the response is not older than it.
        """
        return not self._woken and (self._is_authorized is None or self._is_authorized())

    def park(self, query: ParkedQuery) -> None:
        query.group = self
        self.parked[query] = None
        if self._draw_timeout is not None:
            query.start_timer(self._draw_timeout())

    def await_announcement(self, iterations: int = ANNOUNCE_ITERATIONS) -> None:
        """Dissolves the group unless the carrier's handler soon announces a shared wait."""
        if iterations:
            loop = asyncio.get_running_loop()
            self._countdown = loop.call_soon(self.await_announcement, iterations - 1)
        else:
            self.dissolve()

    def announce(self, draw_timeout: Callable[[], float], is_authorized: Check) -> None:
        """Records that the carrier is about to block."""
        self._stop_countdown()
        self._draw_timeout, self._is_authorized = draw_timeout, is_authorized
        for query in self.parked:
            if query.timer is None:
                query.start_timer(draw_timeout())

    def wake(self) -> None:
        """Records that the carrier has stopped waiting."""
        self._woken = True

    def finish(self, replay: Replay | None) -> None:
        """Ends the carrier's turn. `replay` is its response, if that can be shared."""
        if self._ended:
            return
        if not self._woken or not self.parked:
            self.dissolve()
        elif replay is not None:
            self.dissolve(replay)
        else:
            self._replace_carrier()

    def carrier_lost(self) -> None:
        """Ends the turn of a carrier that has disconnected."""
        self.wake()
        self.finish(None)

    def dissolve(self, replay: Replay | None = None) -> None:
        """Releases all queries. Without `replay`, each is served like a new request."""
        if not self._ended:
            self._ended = True
            self._stop_countdown()
            self._waits.release(self, replay)

    def _replace_carrier(self) -> None:
        query = next(reversed(self.parked))  # the newest has the most time left
        self._stop_countdown()
        self._woken, self._draw_timeout, self._is_authorized = False, None, None
        self.await_announcement()
        query.connection.hand_over(query, self)

    def _stop_countdown(self) -> None:
        if self._countdown is not None:
            self._countdown.cancel()
            self._countdown = None


class SharedWaits:
    """One server's groups of blocking queries."""

    def __init__(self) -> None:
        self.groups: dict[ReplayKey, WaitGroup] = {}
        self._released: deque[tuple[ParkedQuery, Replay | None]] = deque()
        self._resuming: asyncio.Handle | None = None
        self._next_rounds: dict[Barrier, list[ParkedQuery]] = {}
        self._rounds: dict[asyncio.Task[None], list[ParkedQuery]] = {}
        self.in_callbacks: dict[ParkedQuery, Replay] = {}
        """The requests whose callback has not finished."""

    def finish_callback(
        self, query: ParkedQuery, render: Render | None, failure: EtcdError | None
    ) -> None:
        """Schedules a request to be resumed. The caller may be in the middle of a member's turn."""
        query.render, query.failure = render, failure
        self._released.append((query, self.in_callbacks.pop(query)))
        self._resume_soon()

    def park_behind(self, barrier: Barrier, query: ParkedQuery) -> None:
        """Resumes a query after the next call of `barrier`."""
        queries = self._next_rounds.setdefault(barrier, [])
        if not queries:
            task = asyncio.create_task(self._pass(barrier), context=Context())
            self._rounds[task] = queries
            task.add_done_callback(self._rounds.pop)
        queries.append(query)

    async def _pass(self, barrier: Barrier) -> None:
        queries, failure = self._next_rounds.pop(barrier), None
        try:
            await barrier()
        except EtcdError as error:
            detach(error)
            failure = error
        async for query in time_sliced(queries):
            query.has_passed_barrier, query.failure = failure is None, failure
            query.connection.resume(query, None)

    def open(self, key: ReplayKey) -> WaitGroup:
        """Creates a group for a carrier whose handler is about to start."""
        group = self.groups[key] = WaitGroup(self, key)
        group.await_announcement()
        return group

    def release(self, group: WaitGroup, replay: Replay | None) -> None:
        """Removes a group, and schedules its queries to be resumed."""
        del self.groups[group.key]
        self._released.extend((query, replay) for query in group.parked)
        self._resume_soon()

    def close(self) -> None:
        """Resumes all queries immediately."""
        for group in list(self.groups.values()):
            group.dissolve()
        for task, queries in self._rounds.items():
            task.cancel()
            self._released.extend((query, None) for query in queries)
        self._released.extend((query, None) for query in self.in_callbacks)
        while self._released:
            self._resume_next()

    def _resume_soon(self) -> None:
        if self._released and self._resuming is None:
            self._resuming = asyncio.get_running_loop().call_soon(self._resume_some)

    def _resume_some(self) -> None:
        self._resuming = None
        time_slice = TimeSlice()
        try:
            while self._released and not time_slice.expired:
                self._resume_next()
        finally:
            self._resume_soon()

    def _resume_next(self) -> None:
        query, replay = self._released.popleft()
        query.connection.resume(query, replay)
