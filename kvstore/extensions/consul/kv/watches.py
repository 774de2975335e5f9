"""Watches on keys, for blocking queries.

All requests that block on the same keys share a *scope*, which watches those keys and tracks their
last change. A scope outlives its last request by a minute, so a client that polls again with its
latest index can block without reading the store.

If a client's index predates the scope, the store is checked for changes in between. If that history
has been compacted, the request returns immediately.

When a change wakes thousands of requests, the response is read and serialized once. Identical
requests share the same bytes, unless a request arrived after a write that they may lack.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

from kvstore.base.async_interface import shielded
from kvstore.errors import COMPACTED, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import rules_of
from kvstore.extensions.consul.http.consistency import confirm_read, may_be_stale
from kvstore.extensions.consul.http.long_poll import BatchWaker, Waiters, completed_wait
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult
from kvstore.extensions.consul.storage import Ranges, read_ranges, responses
from kvstore.frontends.http.interface import HttpAuthenticator
from kvstore.pb.rpc_pb2 import RangeRequest, WatchCreateRequest, WatchRequest
from kvstore.store.member.interface import Member

RevisionedResult = tuple[int, ConsulResult]
"""A revision and the response at that revision. Only a single key's response has an index: its
modify index, which clients take from the header and use for check-and-set."""
_NON_CACHE_KEY_PARAMS: Final = ("index", "wait", "token")
"""Query parameters that do not affect the response body."""


class _Scope:
    """A watch on some key ranges, and the requests blocked on them."""

    __slots__ = ("changed", "idle", "responses", "responses_since", "since", "stream", "waiters")

    def __init__(
        self, member: Member, ranges: Ranges, on_ready: Callable[[_Scope], None], waiters: Waiters
    ) -> None:
        loop = asyncio.get_running_loop()
        self.waiters = waiters
        self.since = member.kv.watches.current
        """The scope has observed every change after this revision."""
        self.changed = 0
        """The revision of the last change."""
        self.responses: dict[object, asyncio.Task[RevisionedResult]] = {}
        """Responses from the last second, keyed by request and by the revision of the last
        change."""
        self.responses_since = 0
        """All of `responses` were read at this revision or later."""
        self.idle: asyncio.TimerHandle | None = None
        """Timer that closes the scope when it has been idle."""

        def woken() -> None:
            loop.call_soon(on_ready, self)

        self.stream = member.kv.watches.open(woken)
        for key, end in ranges:
            create = WatchCreateRequest(key=key, range_end=end)
            self.stream.request(WatchRequest(create_request=create))

    def cancel_idle_timer(self) -> None:
        if self.idle is not None:
            self.idle.cancel()
            self.idle = None


class KeyWatches:
    """Runs one member's blocking queries on keys."""

    def __init__(self, member: Member, authenticator: HttpAuthenticator) -> None:
        self._member = member
        self._authenticator = authenticator
        self._waker = BatchWaker(limits.WAKEUPS_PER_ITERATION)
        self._scopes: dict[tuple[tuple[bytes, bytes], ...], _Scope] = {}
        self._stopped = False

    def stop(self) -> None:
        """Completes all blocked requests as if they had timed out."""
        self._stopped = True
        for ranges, scope in list(self._scopes.items()):
            scope.waiters.wake_all(changed=False)
            self._close_scope(ranges)

    async def blocking_query(
        self,
        req: ConsulRequest,
        ranges: Ranges,
        build: Callable[[], Coroutine[Any, Any, RevisionedResult]],
    ) -> ConsulResult:
        """Returns the response from `build` with its index, first blocking for a change if the
        client's index is current.

        If nothing changed, the response has the client's index. `build` reads the local state,
        because the leader is confirmed here.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + req.wait_s if req.index else 0.0
        min_revision = await self.min_revision(req)
        if not req.index:
            revision, built = await build()
            return self.repeatable(req, revision, built)
        changed = await self.wait_for_change(req.index, ranges, deadline - loop.time())
        if not changed:
            min_revision = await self.confirm_timeout(req)
        await req.authenticate(self._authenticator)
        revision, result = await self.shared_result(req, ranges, build, min_revision)
        if result.index is not None and result.index > req.index:
            return result.with_index(result.index)
        if not changed and revision > req.index:  # a change may have followed the timeout
            changed = await self.wait_for_change(req.index, ranges, 0)
        # After a wakeup, the index must advance even if the key's own index did not, or the client
        # would poll in a loop. This happens once when the key's revision has been compacted.
        return result.with_index(revision if changed or revision < req.index else req.index)

    def repeatable(self, req: ConsulRequest, revision: int, built: ConsulResult) -> ConsulResult:
        """Returns the response to a request without an index, which the fast path may repeat."""
        member, result = self._member, built.with_index(built.index or revision)
        result.is_current = built.is_current or (lambda: member.revision == revision)
        if req.max_stale_s < math.inf:
            result.barrier = member.linearize
            if req.max_stale_s:
                result.skips_barrier = partial(may_be_stale, member, req.max_stale_s)
        return result

    async def min_revision(self, req: ConsulRequest) -> int:
        """Confirms the leader if necessary, and returns the lowest revision of a valid response."""
        await confirm_read(self._member, req)
        return self._member.revision

    async def confirm_timeout(self, req: ConsulRequest) -> int:
        """Like `min_revision`, after a wait without a change. A member that was cut off during the
        wait must not report that nothing has changed."""
        return self._member.revision if self._stopped else await self.min_revision(req)

    async def shared_result(
        self,
        req: ConsulRequest,
        ranges: Ranges,
        build: Callable[[], Coroutine[Any, Any, RevisionedResult]],
        min_revision: int,
    ) -> RevisionedResult:
        """Shares one response among identical blocking requests where that is safe. A non-blocking
        request always gets a fresh response, because the client must see its own writes."""
        scope = self._scopes.get(tuple(ranges)) if req.index else None
        if scope is None or req.has("consistent"):
            return await build()
        permissions = self._authenticator.permissions()
        if (rules := rules_of(permissions)) is None and permissions is not None:
            return await build()
        query = {
            name: value
            for name, value in req.request.query.items()
            if name not in _NON_CACHE_KEY_PARAMS
        }
        auth = self._member.users.state
        cache_key = (auth, rules, scope.changed, req.request.path, tuple(sorted(query.items())))
        if scope.responses_since < min_revision:
            # `scope.changed` is no proof that they are current, because a watch can lag.
            scope.responses.clear()
            scope.responses_since = self._member.revision
        task = scope.responses.get(cache_key)
        if task is None:
            task = scope.responses[cache_key] = asyncio.create_task(build())
            asyncio.get_running_loop().call_later(
                limits.SHARED_RESPONSE_TTL_S, scope.responses.pop, cache_key, None
            )
        # The task has the permissions of its first request, which a change to users may take away.
        try:
            result = await shielded(task)
        except EtcdError:
            if auth is self._member.users.state:
                raise
        return result if auth is self._member.users.state else await build()

    def wait_for_change(self, revision: int, ranges: Ranges, wait_s: float) -> Awaitable[bool]:
        """Waits for a change after `revision`. The result is False on timeout."""
        if self._stopped:
            return completed_wait(False)
        key = tuple(ranges)
        scope = self._scopes.get(key)
        if scope is None:
            waiters = Waiters(self._waker, partial(self._release, key))
            scope = self._scopes[key] = _Scope(self._member, ranges, self._on_watch_ready, waiters)
        if scope.changed > revision:
            self._release(key)
            return completed_wait(True)
        scope.cancel_idle_timer()
        check_history = (
            partial(self._changed, scope, revision, ranges) if revision < scope.since else None
        )
        return scope.waiters.wait(revision, wait_s, check_history)

    async def _changed(self, scope: _Scope, revision: int, ranges: Ranges) -> bool:
        """Returns whether the keys changed after `revision`, or True if that revision is
        compacted."""
        requests: list[RangeRequest] = []
        for key, end in ranges:
            requests += (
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
            _, found = await read_ranges(self._member, requests, stale=True)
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

    def _on_watch_ready(self, scope: _Scope) -> None:
        """Processes pending watch responses, which carry events or a cancellation."""
        for response in responses(scope.stream):
            if response.canceled:
                self._invalidate(scope)
            elif response.events:
                scope.changed = max(scope.changed, response.events[-1].kv.mod_revision)
        scope.waiters.changed(scope.changed)

    def _invalidate(self, scope: _Scope) -> None:
        """Wakes all of the scope's requests, because changes may have been missed."""
        scope.waiters.wake_all(changed=True)
        for ranges, each in list(self._scopes.items()):
            if each is scope:
                self._close_scope(ranges)

    def _release(self, ranges: tuple[tuple[bytes, bytes], ...]) -> None:
        """Starts the idle timer if the scope has no requests left."""
        scope = self._scopes.get(ranges)
        if scope is None or len(scope.waiters):
            return
        scope.cancel_idle_timer()
        if len(self._scopes) > limits.SCOPES_IDLE_MAX:
            self._close_scope(ranges)
        else:
            loop = asyncio.get_running_loop()
            scope.idle = loop.call_later(limits.SCOPE_IDLE_S, self._close_scope, ranges)

    def _close_scope(self, ranges: tuple[tuple[bytes, bytes], ...]) -> None:
        scope = self._scopes.pop(ranges)
        scope.cancel_idle_timer()
        scope.stream.close()
