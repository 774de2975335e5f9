"""Closes streams that cannot make progress because there is no leader or the member is
unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

from kvstore.errors import NO_LEADER, EtcdError
from kvstore.frontends.grpc import limits
from kvstore.store.node.node import Node


class LeaderMonitor:
    """Closes streams that require a leader after three consecutive checks without one.

    A member can be unavailable for days, so in that state the next check closes all streams. The
    same applies to a learner whose authentication data is stale, which makes its clients fail over.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._period_s = node.config.election_ms / 1000
        self._misses = 0
        self._streams: dict[int, tuple[Callable[[EtcdError], None], bool]] = {}
        self._last_ticket = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, on_lost: Callable[[EtcdError], None], *, requires_leader: bool = True) -> int:
        """Registers `on_lost` to be called once with the error. Returns a ticket for `remove`."""
        if not self._streams:
            self._misses = 0
        self._last_ticket += 1
        self._streams[self._last_ticket] = (on_lost, requires_leader)
        if self._timer is None:
            self._schedule()
        return self._last_ticket

    def remove(self, ticket: int) -> None:
        """Unregisters a stream. If none remain, the timer stops at the next check, so that short
        streams do not each start one."""
        self._streams.pop(ticket, None)

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._period_s, self._check)

    def _check(self) -> None:
        self._timer = None
        self._misses = 0 if self._node.leader_id else self._misses + 1
        unavailable = self._node.fenced_error or self._node.background_tasks.staleness.error
        if unavailable or self._misses >= limits.LEADER_CHECKS:
            self._misses = 0
            reason = unavailable or NO_LEADER
            for ticket, (on_lost, requires_leader) in list(self._streams.items()):
                # A callback may close other streams as well.
                if (unavailable or requires_leader) and self._streams.pop(ticket, None) is not None:
                    on_lost(reason)
        if self._streams:
            self._schedule()


async def until_lost(
    messages: AsyncIterator[bytes], monitor: LeaderMonitor, *, requires_leader: bool = True
) -> AsyncIterator[bytes]:
    """Yields messages until the monitor closes the stream, then raises the monitor's error."""
    loss: asyncio.Future[EtcdError] = asyncio.get_running_loop().create_future()
    ticket = monitor.add(loss.set_result, requires_leader=requires_leader)
    pending: asyncio.Task[bytes] | None = None
    try:
        while True:
            pending = asyncio.ensure_future(_next(messages))
            await asyncio.wait((pending, loss), return_when=asyncio.FIRST_COMPLETED)
            if not pending.done():
                raise loss.result()
            try:
                message = pending.result()
            except StopAsyncIteration:
                return
            yield message
    finally:
        monitor.remove(ticket)
        loss.cancel()
        if pending is not None and not pending.done():
            pending.cancel()
            await asyncio.wait((pending,))
        await _close(messages)


async def _close(messages: AsyncIterator[bytes]) -> None:
    close: Any = getattr(messages, "aclose", None)
    if close is not None:
        await close()


async def _next(messages: AsyncIterator[bytes]) -> bytes:
    return await anext(messages)
