"""The requests of one server that wait without a task.

A request is *parked* in a group, which waits either for a change or for a read barrier.

A group that waits for a change starts when a handler returns a `Wait`. If that is shared,
equivalent requests join the group without running their handler. Each has its own timeout. After
the change, no more can join. The handler then runs for one of them, and its response goes to the
others, which are its *followers*. If that cannot be shared, each follower runs the handler too.

A query counts as a watch of its user while it is in such a group. One that exceeds the user's quota
is resumed with that error instead.

A group that waits for a barrier has the requests that arrive before the barrier's next call.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from time import monotonic
from typing import Final, Protocol

from kvstore.errors import EtcdError, detach
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.frontends.http.cached_responses import EncodedResponse
from kvstore.frontends.http.request import CacheKey, Request
from kvstore.frontends.http.response import Check, ReadBarrier
from kvstore.frontends.http.time_slicing import TimeSlice
from kvstore.frontends.http.wait import Unsubscribe, Wait, WaitEnd

HANDLERS_PER_ITERATION: Final = 20
"""The handlers that changes start per event loop iteration."""


class ParkedConnection(Protocol):
    """An HTTP/1 connection or an HTTP/2 stream."""

    def resume(self, query: ParkedQuery, response: EncodedResponse | None) -> None:
        """Serves a query that has left its group, with the group's response if there is one."""


class ParkedQuery:
    """A request in a group, and after it has left, the result of its wait."""

    __slots__ = (
        "connection", "deadline", "failure", "followers", "group", "has_passed_barrier",
        "remove_watch", "request", "started_at", "timer", "wait_end",
    )  # fmt: skip

    def __init__(self, connection: ParkedConnection, request: Request | None) -> None:
        """`request` is None unless the handler has run."""
        self.connection = connection
        self.request = request
        self.started_at = monotonic() if request is None else request.started_at
        self.deadline = None if request is None else request.deadline
        self.group: WaitGroup | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.remove_watch: Callable[[], None] | None = None
        self.wait_end: WaitEnd | None = None
        self.has_passed_barrier = False
        self.failure: EtcdError | None = None
        self.followers: WaitGroup | None = None
        """The group that waits for this query's response. Pass it to `WaitTable.release`."""

    def report_to(self, request: Request) -> None:
        """Tells the query's request how its wait has ended."""
        request.is_counted = True
        request.started_at = self.started_at
        request.deadline = self.deadline
        request.wait_end = self.wait_end
        request.failure = self.failure


class WaitGroup:
    """The queries that wait for the same change or for the same call of a barrier."""

    __slots__ = (
        "failure", "has_passed_barrier", "is_authorized", "is_woken", "key", "limits",
        "needs_response", "queries", "response", "unsubscribe", "wait", "wait_end",
    )  # fmt: skip

    def __init__(self, wait: Wait | None, limits: UserLimits | None = None) -> None:
        """`wait` is None for a barrier. `limits` are those of the user whose queries wait."""
        self.wait = wait
        self.limits = limits
        self.queries: dict[ParkedQuery, None] = {}
        self.key: CacheKey | None = None
        self.is_authorized: Check | None = None
        """These two are set if equivalent requests can join."""
        self.unsubscribe: Unsubscribe | None = None
        self.is_woken = False
        self.wait_end: WaitEnd | None = None
        self.has_passed_barrier = False
        self.failure: EtcdError | None = None
        self.needs_response = False
        """Whether the next query to be resumed builds the response for all."""
        self.response: EncodedResponse | None = None


class WaitTable:
    """One server's groups of parked queries."""

    def __init__(self) -> None:
        self.groups: dict[WaitGroup, None] = {}
        self._joinable: dict[CacheKey, WaitGroup] = {}
        self._next_rounds: dict[Callable[[], Awaitable[None]], WaitGroup] = {}
        self._rounds: set[asyncio.Task[None]] = set()
        self._ready: deque[WaitGroup] = deque()
        """The groups whose queries are being resumed."""
        self._is_scheduled = False

    # ---- parking -------------------------------------------------------------------------

    def park(self, connection: ParkedConnection, request: Request, wait: Wait) -> ParkedQuery:
        """Parks a request whose handler has returned `wait`."""
        query = ParkedQuery(connection, request)
        key = request.cache_key if wait.is_shared and request.is_authorized is not None else None
        if key is not None and (joinable := self.find(key)) is not None:
            self.join(joinable, query)
            return query
        group = WaitGroup(wait, request.limits)
        self.join(group, query)
        if query.group is not group:
            return query
        self.groups[group] = None
        if key is not None:
            group.key, group.is_authorized = key, request.is_authorized
            self._joinable[key] = group
        group.unsubscribe = wait.subscribe(partial(self._wake, group))
        return query

    def find(self, key: CacheKey) -> WaitGroup | None:
        """Returns the group that a request may join, if there is one."""
        group = self._joinable.get(key)
        if group is None or group.is_authorized is None or not group.is_authorized():
            return None
        return group

    def join(self, group: WaitGroup, query: ParkedQuery) -> None:
        """Adds a query to a group, and starts its timeout, unless that exceeds a quota."""
        if group.limits is not None:
            try:
                query.remove_watch = group.limits.add_watch()
            except EtcdError as error:
                detach(error)
                self._reject(query, error)
                return
        query.group = group
        group.queries[query] = None
        if group.wait is not None:
            loop = asyncio.get_running_loop()
            if query.deadline is None:
                query.deadline = loop.time() + group.wait.draw_timeout_s()
            query.timer = loop.call_at(query.deadline, self._time_out, query)

    def _reject(self, query: ParkedQuery, error: EtcdError) -> None:
        """Resumes a query with an error, once its connection has recorded that it is parked."""
        group = WaitGroup(None)
        self.groups[group] = None
        self.join(group, query)
        self._wake(group, error)

    def park_behind(self, barrier: ReadBarrier, query: ParkedQuery) -> None:
        """Parks a query until the next call of a barrier has returned."""
        group = self._next_rounds.get(barrier.wait)
        if group is None:
            group = WaitGroup(None)
            self.groups[group] = None
            self._next_rounds[barrier.wait] = group
            task = asyncio.create_task(self._pass_barrier(barrier), context=Context())
            self._rounds.add(task)
            task.add_done_callback(self._rounds.discard)
        self.join(group, query)

    def leave(self, query: ParkedQuery) -> None:
        """Takes a query out of its group, if it is in one."""
        if query.timer is not None:
            query.timer.cancel()
            query.timer = None
        remove_watch, query.remove_watch = query.remove_watch, None
        if remove_watch is not None:
            remove_watch()
        group, query.group = query.group, None
        if group is not None:
            group.queries.pop(query, None)
            if not (group.queries or group.is_woken or group.wait is None):
                self._remove(group)

    def _stop_joining(self, group: WaitGroup) -> None:
        group.is_woken = True
        if group.key is not None and self._joinable.get(group.key) is group:
            del self._joinable[group.key]

    def _remove(self, group: WaitGroup) -> None:
        self._stop_joining(group)
        self.groups.pop(group, None)
        unsubscribe, group.unsubscribe = group.unsubscribe, None
        if unsubscribe is not None:
            unsubscribe()

    # ---- the end of a wait ---------------------------------------------------------------

    def _time_out(self, query: ParkedQuery) -> None:
        self.leave(query)
        query.wait_end = WaitEnd.TIMEOUT
        query.connection.resume(query, None)

    def _wake(self, group: WaitGroup, failure: EtcdError | None) -> None:
        """Only schedules work, because the caller may be in the middle of applying a change."""
        if not group.is_woken:
            self._stop_joining(group)
            group.wait_end, group.failure = WaitEnd.CHANGE, failure
            group.needs_response = failure is None
            self._ready.append(group)
            self._resume_soon()

    async def _pass_barrier(self, barrier: ReadBarrier) -> None:
        group = self._next_rounds.pop(barrier.wait)
        try:
            await barrier.wait()
            group.has_passed_barrier = True
        except EtcdError as error:
            detach(error)
            group.failure = error
        finally:
            self._ready.appendleft(group)  # a read must not wait behind thousands of handlers
            self._resume_some()

    def release(self, followers: WaitGroup, response: EncodedResponse | None) -> None:
        """Resumes the followers of a request that has ended, with its response if they may share
        that."""
        followers.response = response
        self._ready.appendleft(followers)
        self._resume_soon()

    def close(self) -> None:
        """Resumes all queries immediately."""
        for task in self._rounds:
            task.cancel()
        for group in list(self.groups):
            self._remove(group)
            group.needs_response = False
            if group.wait is not None:
                group.wait_end = WaitEnd.SHUTDOWN
            while group.queries:
                self._resume_one(group)

    # ---- resuming ------------------------------------------------------------------------

    def _resume_soon(self) -> None:
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._resume_scheduled, context=Context())

    def _resume_scheduled(self) -> None:
        self._is_scheduled = False
        self._resume_some()

    def _resume_some(self) -> None:
        time_slice, handlers = TimeSlice(), 0
        try:
            while self._ready and handlers < HANDLERS_PER_ITERATION and not time_slice.expired:
                group = self._ready[0]
                if not group.queries:
                    self._remove(self._ready.popleft())
                    continue
                if group.wait is not None and group.response is None:
                    handlers += 1
                self._resume_one(group)
        finally:
            self._resume_soon()

    def _resume_one(self, group: WaitGroup) -> None:
        query = group.queries.popitem()[0]
        query.group = None
        self.leave(query)
        query.wait_end, query.failure = group.wait_end, group.failure
        query.has_passed_barrier = group.has_passed_barrier
        if group.needs_response and group.queries:
            group.needs_response = False
            query.followers = self._ready.popleft()
        query.connection.resume(query, group.response)
