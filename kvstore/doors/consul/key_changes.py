"""Blocking queries on keys.

All requests that block on the same keys share a *scope*, which watches those keys and tracks their
last change. A scope outlives its last request by a minute, so a client that polls again with its
latest index can block without reading the store.

If a client's index predates the scope, the store is checked for changes in between. If that history
has been compacted, the request returns immediately.

When a change wakes thousands of requests, the response is read and serialized once. Identical
requests share the same bytes until the next change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final

from kvstore.doors.consul import limits
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer
from kvstore.doors.consul.storage import Ranges, read_ranges, responses
from kvstore.doors.http.callers import Callers
from kvstore.doors.http.waiting import Bell, Waiters, at_once
from kvstore.errors import COMPACTED, EtcdError
from kvstore.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from kvstore.store.node.node import Node

__all__ = ("Changes", "Made")

Made = tuple[int, Answer]
"""A revision and the response at that revision, without an index."""
_OWN: Final = ("index", "wait", "token")
"""Query parameters that do not affect the response body."""


class _Scope:
    """A watch on some key ranges, and the requests blocked on them."""

    __slots__ = ("changed", "idle", "made", "since", "stream", "waiters")

    def __init__(
        self, node: Node, ranges: Ranges, heard: Callable[[_Scope], None], waiters: Waiters
    ) -> None:
        loop = asyncio.get_running_loop()
        self.waiters = waiters
        self.since = node.watches.current
        """The scope has observed every change after this revision."""
        self.changed = 0
        """The revision of the last change."""
        self.made: dict[object, asyncio.Task[Made]] = {}
        """Responses from the last second, keyed by request and by the revision of the last
        change."""
        self.idle: asyncio.TimerHandle | None = None
        """Timer that closes the scope when it has been idle."""

        def woken() -> None:
            loop.call_soon(heard, self)

        self.stream = node.watches.open(woken)
        for key, end in ranges:
            create = WatchCreateRequest(key=key, range_end=end)
            self.stream.request(WatchRequest(create_request=create))


class Changes:
    """Runs one member's blocking queries on keys."""

    def __init__(self, node: Node, callers: Callers) -> None:
        self._node = node
        self._callers = callers
        self._bell = Bell(limits.WOKEN_IN_A_TURN)
        self._scopes: dict[tuple[tuple[bytes, bytes], ...], _Scope] = {}
        self._stopped = False

    def stop(self) -> None:
        """Completes all blocked requests as if they had timed out."""
        self._stopped = True
        for ranges, scope in list(self._scopes.items()):
            scope.waiters.end(news=False)
            self._end(ranges)

    async def answer(
        self, ask: Ask, ranges: Ranges, make: Callable[[], Coroutine[Any, Any, Made]]
    ) -> Answer:
        """Returns the response from `make` with its index, first blocking for a change if the
        client's index is current.

        If nothing changed, the response has the client's index.
        """
        news = not ask.index or await self.after(ask.index, ranges, ask.wait_s)
        revision, answer = await self.shared(ask, ranges, make)
        return replace(answer, index=revision if news or revision < ask.index else ask.index)

    async def shared(
        self, ask: Ask, ranges: Ranges, make: Callable[[], Coroutine[Any, Any, Made]]
    ) -> Made:
        """Shares one response among identical blocking requests where that is safe. A non-blocking
        request always gets a fresh response, because the client must see its own writes."""
        scope = self._scopes.get(tuple(ranges)) if ask.index else None
        if scope is None or ask.has("consistent") or self._callers.rights() is not None:
            return await make()
        query = {name: value for name, value in ask.request.query.items() if name not in _OWN}
        kind = (scope.changed, ask.request.path, tuple(sorted(query.items())))
        made = scope.made.get(kind)
        if made is None:
            made = scope.made[kind] = asyncio.create_task(make())
            asyncio.get_running_loop().call_later(limits.SHARED_S, scope.made.pop, kind)
        return await asyncio.shield(made)

    def after(self, revision: int, ranges: Ranges, wait_s: float) -> Awaitable[bool]:
        """Waits for a change after `revision`. The result is False on timeout."""
        if self._stopped:
            return at_once(False)
        key = tuple(ranges)
        scope = self._scopes.get(key)
        if scope is None:
            waiters = Waiters(self._bell, partial(self._rest, key))
            scope = self._scopes[key] = _Scope(self._node, ranges, self._heard, waiters)
        if scope.changed > revision:
            self._rest(key)
            return at_once(True)
        if scope.idle is not None:
            scope.idle.cancel()
            scope.idle = None
        look = partial(self._changed, scope, revision, ranges) if revision < scope.since else None
        return scope.waiters.wait(revision, wait_s, look)

    async def _changed(self, scope: _Scope, revision: int, ranges: Ranges) -> bool:
        """Returns whether the keys changed after `revision`, or True if that revision is
        compacted."""
        wanted: list[RangeRequest] = []
        for key, end in ranges:
            wanted += (
                RangeRequest(
                    key=key,
                    range_end=end,
                    min_mod_revision=revision + 1,
                    limit=1,
                    keys_only=True,
                ),
                RangeRequest(key=key, range_end=end, revision=revision, count_only=True),
            )
        try:
            _, found = await read_ranges(self._node, wanted, stale=True)
        except EtcdError as error:
            if error == COMPACTED:
                return True
            raise
        pairs = zip(found[::2], found[1::2], strict=True)
        if any(now.kvs or now.count != then.count for now, then in pairs):
            return True
        scope.since = min(scope.since, revision)
        return False

    # ---- scopes ----------------------------------------------------------------------------

    def _heard(self, scope: _Scope) -> None:
        """Processes pending watch responses, which carry events or a cancellation."""
        for response in responses(scope.stream):
            if response.canceled:
                self._lose(scope)
            elif response.events:
                scope.changed = max(scope.changed, response.header.revision)
        scope.waiters.changed(scope.changed)

    def _lose(self, scope: _Scope) -> None:
        """Wakes all of the scope's requests, because changes may have been missed."""
        scope.waiters.end(news=True)
        for ranges, each in list(self._scopes.items()):
            if each is scope:
                self._end(ranges)

    def _rest(self, ranges: tuple[tuple[bytes, bytes], ...]) -> None:
        """Starts the idle timer if the scope has no requests left."""
        scope = self._scopes.get(ranges)
        if scope is None or len(scope.waiters):
            return
        if scope.idle is not None:
            scope.idle.cancel()
            scope.idle = None
        if len(self._scopes) > limits.SCOPES_IDLE_MAX:
            self._end(ranges)
        else:
            loop = asyncio.get_running_loop()
            scope.idle = loop.call_later(limits.SCOPE_IDLE_S, self._end, ranges)

    def _end(self, ranges: tuple[tuple[bytes, bytes], ...]) -> None:
        scope = self._scopes.pop(ranges)
        if scope.idle is not None:
            scope.idle.cancel()
        scope.stream.close()
