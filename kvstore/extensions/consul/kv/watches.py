"""Watches on keys, for blocking queries.

All requests that block on the same keys share a *scope*, which watches those keys and tracks their
last change. A scope outlives its last request by a minute, so a client that polls again with its
latest index can block without reading the store.

If a client's index predates the scope, the store is checked for changes in between. If that history
has been compacted, the request returns immediately.

When a change wakes thousands of requests, the response is read and serialized once, and kept in the
member's response cache. Requests with the same permissions share it, whatever their token or index,
unless they arrived after a write that it may lack.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import COMPACTED, EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.acl.access import rules_of
from kvstore.extensions.consul.http.consistency import confirm_read, may_be_stale
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, SharedBody
from kvstore.extensions.consul.storage import Ranges, responses
from kvstore.frontends.http.response import ReadBarrier
from kvstore.frontends.http.wait import Unsubscribe, Wait, WaitEnd, Wake
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.registry.response_cache import CacheSection

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi

RevisionedResult = tuple[int, ConsulResult]
"""A revision and the response at that revision. Only a single key's response has an index: its
modify index, which clients take from the header and use for check-and-set."""
BuildResult = Callable[[], Coroutine[Any, Any, RevisionedResult]]
_NON_CACHE_KEY_PARAMS: Final = ("index", "wait", "token")
"""Query parameters that do not affect the response body."""


class _Scope:
    """A watch on some key ranges. It is also the cache dependency of the responses for them."""

    __slots__ = ("changed", "checks", "idle", "ranges", "read_since", "since", "stream", "waits")

    def __init__(self, store: StoreApi, ranges: Ranges, on_ready: Callable[[_Scope], None]) -> None:
        loop = asyncio.get_running_loop()

        def woken() -> None:
            loop.call_soon(on_ready, self)

        since, self.stream = store.watch(ranges, woken)
        self.ranges = tuple(ranges)
        self.waits: dict[Wake, int] = {}
        """The function that ends each wait, and the revision after which it wants a change."""
        self.checks = 0
        """The number of requests that are searching the history."""
        self.since = since
        """The scope has observed every change after this revision."""
        self.changed = 0
        """The revision of the last change."""
        self.read_since = store.revision
        """All cached responses were read at this revision or later."""
        self.idle: asyncio.TimerHandle | None = None
        """Timer that closes the scope when it has been idle."""

    def cancel_idle_timer(self) -> None:
        if self.idle is not None:
            self.idle.cancel()
            self.idle = None


class KeyWatches:
    """Serves one member's blocking queries on keys."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._store = context.store
        self._access = context.access
        self._cache = context.registry.responses
        self._results: CacheSection[RevisionedResult] = self._cache.section("consul_keys")
        self._scopes: dict[tuple[tuple[bytes, bytes], ...], _Scope] = {}
        # The key of a result refers to the users at its time, which must not stay in memory.
        context.access.subscribe(partial(self._cache.invalidate, self._results))

    def stop(self) -> None:
        """Closes all watches."""
        for scope in list(self._scopes.values()):
            self._close(scope)

    async def blocking_query(
        self, req: ConsulRequest, ranges: Ranges, build: BuildResult
    ) -> ConsulResult | Wait:
        """Returns the response from `build` with its index, or a wait if the client's index is
        current.

        If nothing changed, the response has the client's index. `build` reads the local state,
        because the leader is confirmed here.
        """
        min_revision = await self.min_revision(req)
        if not req.index:
            revision, built = await build()
            return self.repeatable(req, revision, built)
        wait_end = req.request.wait_end
        if wait_end is None and (wait := await self.wait_after(req, req.index, ranges)) is not None:
            return wait
        changed = wait_end is None or wait_end is WaitEnd.CHANGE
        if not req.is_still_authorized:
            await req.authenticate(self._access)
        revision, result = await self.shared_result(req, ranges, build, min_revision)
        if result.index is not None and result.index > req.index:
            return result.with_index(result.index)
        if not changed and revision > req.index:  # a change may have followed the timeout
            changed = await self._has_changed(self._scope(ranges), req.index)
        # After a wakeup, the index must advance even if the key's own index did not, or the client
        # would poll in a loop. This happens once when the key's revision has been compacted.
        return result.with_index(revision if changed or revision < req.index else req.index)

    def repeatable(self, req: ConsulRequest, revision: int, built: ConsulResult) -> ConsulResult:
        """Returns the response to a request without an index, which the server may cache."""
        store, result = self._store, built.with_index(built.index or revision)
        if req.request.is_repeated:
            result.is_current = built.is_current or (lambda: store.revision == revision)
            result.barrier = self._barrier(req)
        return result

    def _barrier(self, req: ConsulRequest) -> ReadBarrier | None:
        """Returns what takes the place of `confirm_read` for a request that runs no handler."""
        if req.max_stale_s == math.inf:
            return None
        is_skipped = partial(may_be_stale, self._context.member, req.max_stale_s)
        return ReadBarrier(self._store.linearize, is_skipped if req.max_stale_s else None)

    async def min_revision(self, req: ConsulRequest) -> int:
        """Confirms the leader if necessary, and returns the lowest revision of a valid response.

        It does so again after a timeout, because a member that was cut off during the wait must not
        report that nothing has changed.
        """
        wait_end = req.request.wait_end
        if wait_end is WaitEnd.CHANGE:
            return 0  # it was confirmed before the wait, whose end has dropped all older responses
        if wait_end is not WaitEnd.SHUTDOWN:
            await confirm_read(self._context, req)
        return self._store.revision

    async def shared_result(
        self, req: ConsulRequest, ranges: Ranges, build: BuildResult, min_revision: int
    ) -> RevisionedResult:
        """Shares one response among blocking requests where that is safe. A non-blocking request
        always gets a fresh response, because the client must see its own writes."""
        scope = self._scopes.get(tuple(ranges)) if req.index else None
        if scope is None or req.has("consistent"):
            return await build()
        permissions = self._access.current_permissions()
        if (rules := rules_of(permissions)) is None and permissions is not None:
            return await build()
        # `scope.changed` is no proof that they are current, because a watch can lag.
        self._drop_results(scope, min_revision)
        auth = self._access.state
        query = [each for each in req.request.query.items() if each[0] not in _NON_CACHE_KEY_PARAMS]
        path = req.request.line.encoded_path  # decoding makes `%FF` and `%25FF` equal
        key = (auth, rules, path, *sorted(query, key=itemgetter(0)))
        # The build has the permissions of its first request, which a change to users may take away.
        try:
            result = await self._results.load(key, (scope, self._results), partial(_sized, build))
        except EtcdError:
            if auth is self._access.state:
                raise
        return result if auth is self._access.state else await build()

    def _drop_results(self, scope: _Scope, revision: int) -> None:
        """Drops the scope's cached responses, unless they were read at `revision` or later."""
        if scope.read_since < revision:
            self._cache.invalidate(scope)
            scope.read_since = self._store.revision

    # ---- waiting ---------------------------------------------------------------------------

    async def wait_after(self, req: ConsulRequest, revision: int, ranges: Ranges) -> Wait | None:
        """Returns the wait for a change after `revision`, or None if there has been one."""
        scope = self._scope(ranges)
        if await self._has_changed(scope, revision):
            return None
        subscribe = partial(self._subscribe, scope, revision)
        return req.wait(subscribe, is_shared=True, barrier=self._barrier(req))

    def _subscribe(self, scope: _Scope, revision: int, wake: Wake) -> Unsubscribe:
        scope.cancel_idle_timer()
        scope.waits[wake] = revision
        if self._has_seen_change(scope, revision):
            self._drop_results(scope, self._store.revision)
            wake(None)
        return partial(self._unsubscribe, scope, wake)

    def _unsubscribe(self, scope: _Scope, wake: Wake) -> None:
        del scope.waits[wake]
        self._release(scope)

    def _has_seen_change(self, scope: _Scope, revision: int) -> bool:
        """A closed scope may have missed a change."""
        return scope.changed > revision or not self._is_open(scope)

    async def _has_changed(self, scope: _Scope, revision: int) -> bool:
        """Returns whether the keys have changed after `revision`."""
        scope.cancel_idle_timer()
        scope.checks += 1
        try:
            is_unobserved = scope.changed <= revision < scope.since
            is_found = is_unobserved and await self._search_history(scope, revision)
        finally:
            scope.checks -= 1
            self._release(scope)
        return is_found or self._has_seen_change(scope, revision)

    async def _search_history(self, scope: _Scope, revision: int) -> bool:
        """Returns whether the keys changed after `revision`, or True if that revision is
        compacted."""
        requests: list[RangeRequest] = []
        for key, end in scope.ranges:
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
            _, found = await self._store.ranges(requests, linearizable=False)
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

    def _scope(self, ranges: Ranges) -> _Scope:
        """Returns the scope of some ranges. Pass a new one to `_has_changed`, or it stays open."""
        scope = self._scopes.get(tuple(ranges))
        if scope is None:
            scope = _Scope(self._store, ranges, self._on_watch_ready)
            self._scopes[scope.ranges] = scope
        return scope

    def _is_open(self, scope: _Scope) -> bool:
        return self._scopes.get(scope.ranges) is scope

    def _on_watch_ready(self, scope: _Scope) -> None:
        """Processes pending watch responses, which carry events or a cancellation."""
        before = scope.changed
        for response in responses(scope.stream):
            if response.canceled:
                self._close(scope)
            elif response.events:
                scope.changed = max(scope.changed, response.events[-1].kv.mod_revision)
        if scope.changed > before:
            self._drop_results(scope, self._store.revision)
            for wake, revision in scope.waits.items():
                if revision < scope.changed:
                    wake(None)

    def _release(self, scope: _Scope) -> None:
        """Starts the idle timer if the scope has no requests left."""
        if scope.waits or scope.checks or not self._is_open(scope):
            return
        scope.cancel_idle_timer()
        # Even without a delay, a request that has just returned its wait subscribes first.
        idle_s = 0.0 if len(self._scopes) > limits.SCOPES_IDLE_MAX else limits.SCOPE_IDLE_S
        scope.idle = asyncio.get_running_loop().call_later(idle_s, self._close, scope)

    def _close(self, scope: _Scope) -> None:
        """Closes a scope, and ends its waits, because they would miss changes."""
        if self._is_open(scope):
            del self._scopes[scope.ranges]
            scope.cancel_idle_timer()
            scope.stream.close()
            self._cache.invalidate(scope)
            for wake in scope.waits:
                wake(None)


async def _sized(build: BuildResult) -> tuple[RevisionedResult, int]:
    """Builds a result for the cache, and estimates its memory with its compressed form."""
    # The memory that a build reserves belongs to its task, so it must not use that of a request.
    task = asyncio.Task(build(), loop=asyncio.get_running_loop(), eager_start=True)
    revision, result = await task
    body = result.body.raw if isinstance(result.body, SharedBody) else result.body or b""
    return (revision, result.with_index(result.index)), len(body) * 9 // 8
