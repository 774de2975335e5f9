"""The path of every conditional write that a front end makes: queue, attempt, retry.

An attempt reads this member's state, derives a change and proposes it on the condition that the
state is unchanged. If the condition fails, it raises `ConflictError` and is run again from the
start, so every decision is based on the state that the write replaces.

1. **Requests for one key run in arrival order**, so those on one member never conflict.
2. **A request that keeps losing to other members gets priority.** The leader sees each commit
   first, and could win forever. The loser therefore has all members delay their next requests for
   the key. Priority affects only fairness, so it does no harm if a member misses or rejects it.
3. **Only conflicts are retried**, because they are known to have changed nothing. A leader change
   needs no retry here: the member itself retries reads and renewals, and proposes a lost entry
   again. A write with an unknown outcome fails the request.

A request must not wait for a key that it already holds. Requests that hold one key while they wait
for another must all use the same order. An attempt must not wait for the cluster before the
client's permission has been checked, or denied requests could delay the key's owner.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.registry import limits
from kvstore.registry.errors import CONTENDED, QUEUE_TIMEOUT, not_written
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST

if TYPE_CHECKING:
    from kvstore.store.member.member import Member


_PRIORITY: Final = "write_priority"
"""The request is [keys, seconds]."""


class ConflictError(Exception):
    """An attempt was based on state that has changed since, and must be evaluated again."""


async def _nothing() -> None:
    """The attempt of a request that only waits for its keys."""


class WritePath:
    """Orders and retries the conditional writes of one member."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._queues: dict[bytes, deque[asyncio.Future[bool]] | None] = {}
        """The requests, if any, that wait for each held key. They learn whether their predecessor
        found the cluster unavailable."""
        self._delayed: dict[bytes, float] = {}
        """The keys for which another member has priority, and the loop time at which it ends."""
        self._priority_calls: set[asyncio.Future[Any]] = set()
        member.cluster.register_rpc(_PRIORITY, self._grant_priority)

    def is_busy(self, key: bytes) -> bool:
        """Returns whether a request for this key would have to wait."""
        return key in self._queues or key in self._delayed

    async def run[T](
        self,
        keys: Sequence[bytes],
        attempt: Callable[[], Awaitable[T]],
        *,
        concurrent: bool = False,
    ) -> T:
        """Calls `attempt` until it raises no `ConflictError`, and returns its result.

        The request holds `keys` meanwhile, so other requests on this member for the same keys wait.
        Raises `CONTENDED` if the conflicts last for the request timeout.

        With `concurrent`, the first attempts wait until the keys are free, but do not hold them.
        Use it for a write that does not depend on the previous value, because several of those can
        share a commit. It also suits a compare-and-swap, which usually has nothing to write after a
        conflict.
        """
        if len(keys) > 1:
            keys = sorted(set(keys))
        if concurrent:
            if any(map(self.is_busy, keys)):
                await self.run(keys, _nothing)
            for _ in range(limits.CONCURRENT_ATTEMPTS):
                try:
                    return await attempt()
                except ConflictError:
                    continue
        held, unavailable = 0, False
        try:
            for key in keys:
                if key in self._queues:
                    await self._wait_for(key)
                else:
                    self._queues[key] = None
                held += 1
            if self._delayed and (until := max((self._delayed.get(k, 0) for k in keys), default=0)):
                await asyncio.sleep(until - asyncio.get_running_loop().time())
            try:
                return await attempt()
            except ConflictError:
                pass
            return await self._retry(keys, attempt)
        except EtcdError as error:
            unavailable = error.retryable
            raise
        finally:
            for key in keys[:held]:
                self._release(key, unavailable)

    async def _wait_for(self, key: bytes) -> None:
        """Takes over a held key. A queue that makes progress has no timeout, but in one that does
        not, the timeouts of its requests must not add up."""
        queue = self._queues[key] = self._queues[key] or deque()
        if len(queue) >= limits.WRITE_QUEUE_MAX:
            raise not_written(TOO_MANY_REQUESTS)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._member.cluster.timing.request_s / 2
        released: asyncio.Future[bool] = loop.create_future()
        queue.append(released)
        try:
            if await released and loop.time() >= deadline:
                raise QUEUE_TIMEOUT
        except BaseException:
            if released.done() and not released.cancelled():
                self._release(key, released.result())
            raise

    def _release(self, key: bytes, unavailable: bool) -> None:
        queue = self._queues[key]
        while queue:
            released = queue.popleft()
            if not released.cancelled():
                released.set_result(unavailable)
                return
        del self._queues[key]

    async def _retry[T](self, keys: Sequence[bytes], attempt: Callable[[], Awaitable[T]]) -> T:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._member.cluster.timing.request_s
        for retries in count(1):
            started = loop.time()
            try:
                return await attempt()
            except ConflictError:
                if loop.time() >= deadline:
                    break
            # The backoff lets the other members' writes in flight complete.
            backoff_s = min(retries * limits.CONFLICT_BACKOFF_S, limits.CONFLICT_BACKOFF_MAX_S)
            attempt_s = max(loop.time() - started, limits.BATCH_WAIT_S / 2)
            self._request_priority(keys, backoff_s + limits.PRIORITY_ATTEMPTS * attempt_s)
            await asyncio.sleep(backoff_s)
        raise CONTENDED

    # ---- priority --------------------------------------------------------------------------

    def _request_priority(self, keys: Sequence[bytes], seconds: float) -> None:
        member, request = self._member, [keys[: limits.WRITE_BATCH_ITEMS], seconds]
        calls = asyncio.gather(
            *(
                member.peer_rpc.call(each, _PRIORITY, request)
                for each in member.cluster.connected_members
            ),
            return_exceptions=True,
        )
        self._priority_calls.add(calls)
        calls.add_done_callback(self._priority_calls.discard)

    async def _grant_priority(self, request: Any) -> None:
        match request:
            case [[*keys], float(seconds)] if seconds > 0 and all(type(k) is bytes for k in keys):
                loop = asyncio.get_running_loop()
                until = loop.time() + min(seconds, limits.PRIORITY_MAX_S)
                self._delayed.update(dict.fromkeys(keys, until))
                loop.call_at(until, self._end_priority, keys, until)
            case _:
                raise MALFORMED_REQUEST

    def _end_priority(self, keys: Sequence[bytes], until: float) -> None:
        for key in keys:
            if self._delayed.get(key) == until:
                del self._delayed[key]
