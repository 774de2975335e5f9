"""Closes streams that cannot make progress because there is no leader or the member is
unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from kvstore.errors import NO_LEADER, EtcdError
from kvstore.frontends.grpc import limits
from kvstore.store.member.member import Member


class LeaderMonitor:
    """Closes streams that require a leader after three consecutive checks without one.

    A member can be unavailable for days, so in that state the next check closes all streams. The
    same applies to a member whose authentication data is stale, which makes its clients fail over.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._period_s = member.config.election_ms / 1000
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
        has_leader = self._member.leader_id and not self._member.cluster.is_isolated
        self._misses = 0 if has_leader else self._misses + 1
        unavailable = (
            self._member.maintenance.disk.fenced_error or self._member.maintenance.staleness.error
        )
        if unavailable or self._misses >= limits.LEADER_CHECKS:
            self._misses = 0
            reason = unavailable or NO_LEADER
            for ticket, (on_lost, requires_leader) in list(self._streams.items()):
                # A callback may close other streams as well.
                if (unavailable or requires_leader) and self._streams.pop(ticket, None) is not None:
                    on_lost(reason)
        if self._streams:
            self._schedule()


async def until_lost[T](
    messages: AsyncIterator[T], monitor: LeaderMonitor, *, requires_leader: bool = True
) -> AsyncGenerator[T]:
    """Yields messages until the monitor closes the stream, then raises the monitor's error."""
    errors: list[EtcdError] = []
    waiting: asyncio.Timeout | None = None

    def on_lost(error: EtcdError) -> None:
        errors.append(error)
        if waiting is not None:
            waiting.reschedule(0)

    ticket = monitor.add(on_lost, requires_leader=requires_leader)
    try:
        while not errors:
            # A timeout interrupts the wait without the cost of a task per message.
            async with asyncio.timeout(None) as waiting:
                message = await anext(messages)
            waiting = None
            yield message
            del message  # An idle stream must not retain it.
    except StopAsyncIteration:
        return
    except TimeoutError:
        if not errors:
            raise
    finally:
        waiting = None  # A canceled task refers to this frame, so this would be a reference cycle.
        monitor.remove(ticket)
        if (close := getattr(messages, "aclose", None)) is not None:
            await close()
    raise errors[0]
