"""Sources of the date that are safe against one member's wrong wall clock."""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager, suppress
from statistics import median_high, median_low
from typing import Final

from kvstore.errors import EtcdError
from kvstore.store.member.peer_rpc import integer_of
from kvstore.store.member.roles import WritingMember

_CLOCK_RPC: Final = "wall_clock"
_CLOCK_TIMEOUT_S: Final = 1.0


def serve_clock(member: WritingMember) -> None:
    """Lets the other members read this member's wall clock."""

    async def wall_ms(_request: object) -> int:
        return member.wall_ms()

    member.cluster.register_rpc(_CLOCK_RPC, wall_ms)


async def _clocks_ms(member: WritingMember) -> dict[int, int]:
    """Returns the Unix time of each member that responds, by member ID."""
    times = {}
    for member_id in member.cluster.connected_members:
        with suppress(EtcdError):
            response = await member.peer_rpc.call(member_id, _CLOCK_RPC, None, _CLOCK_TIMEOUT_S)
            times[member_id] = max(0, integer_of(response))
    return {**times, member.member_id: member.wall_ms()}


async def median_clock_ms(member: WritingMember, near_ms: int = 0) -> int:
    """Returns the median of `_clocks_ms`, which is right if a majority of them is. Of two middle
    values, it returns the one that is closer to `near_ms`."""
    times = (await _clocks_ms(member)).values()
    return min(median_low(times), median_high(times), key=lambda each: abs(each - near_ms))


async def earliest_clock_ms(member: WritingMember) -> int:
    """Returns the earliest of `_clocks_ms`, so that a fast clock deletes nothing early.

    Unless a quorum responds, all of those clocks may be fast. The result is then 0, a time at which
    nothing has expired.
    """
    times = await _clocks_ms(member)
    voters = {each.id for each in member.machine.members.values() if not each.is_learner}
    return min(times.values()) if 2 * len(voters & times.keys()) > len(voters) else 0


class Ages:
    """Measures the age of stored timestamps over repeated sweeps, regardless of clock jumps.

    A timestamp ages on the monotonic clock from the sweep that first finds it. Its age at that
    point is taken from the wall clock if that shows at most `trusted_s`, and is otherwise 0. In the
    first sweep, any age is plausible, and is taken from the earliest of the members' clocks.
    """

    def __init__(self, member: WritingMember, trusted_s: float = 0.0) -> None:
        self._member, self._trusted_s = member, trusted_s
        self._previous: dict[Hashable, float] = {}
        self._current: dict[Hashable, float] = {}
        self._first_ms: int | None = None

    @asynccontextmanager
    async def sweeping(self) -> AsyncIterator[None]:
        """Delimits a sweep. If it completes, the timestamps that it did not find are discarded."""
        if self._first_ms is None:
            await self._member.linearize()
            self._first_ms = await earliest_clock_ms(self._member)
        yield
        self._previous, self._current, self._first_ms = self._current, {}, 0

    def age_s(self, name: Hashable, written_ms: int) -> float:
        """Returns the age of the timestamp that `name` has."""
        now, key = self._member.clock(), (name, written_ms)
        age_s = max(0, (self._first_ms or self._member.wall_ms()) - written_ms) / 1000
        since = now - age_s if self._first_ms or age_s <= self._trusted_s else now
        return now - self._current.setdefault(key, self._previous.get(key, since))
