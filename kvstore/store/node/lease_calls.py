"""Keep-alives and remaining times of leases: the leader answers, and the others ask it.

Whether a client may renew a lease is checked where the request comes in, unless that member has not
heard yet that authentication is on. So the member says whether it has checked that (`permitted`).
While authentication is on, the leader refuses renewals that nobody has checked.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.store.machine import Job, View
from kvstore.store.machine.features import AUTH
from kvstore.store.node.answers import LeaseTimes
from kvstore.store.node.callbacks import Done, awaited
from kvstore.store.node.data.free_space import DiskSpace
from kvstore.store.node.interfaces import ServingReader
from kvstore.store.node.limits import MAX_RENEWALS_PER_CALL
from kvstore.store.node.loop import MemberLoop
from kvstore.store.node.member import MemberCore
from kvstore.store.node.member_calls import (
    RENEW,
    RENEW_PERMITTED,
    TIMES,
    UNREADABLE_ANSWER,
    LeaderCalls,
    integer_and_flag_of,
    integers_of,
)

__all__ = ("LeaseCalls",)

_MAX_LEASE_ID = (1 << 63) - 1


class LeaseCalls:
    """What a member knows or asks about the deadlines of leases."""

    def __init__(
        self,
        node: ServingReader,
        core: MemberCore,
        loop: MemberLoop,
        calls: LeaderCalls,
        space: DiskSpace,
    ) -> None:
        self._space = space
        self._node = node
        self._core = core
        self._loop = loop
        self._calls = calls

    def new_id(self) -> int:
        """A positive 63-bit lease id that no other member gives out."""
        lease_id = 0
        while not lease_id or lease_id in self._core.machine.leases:
            lease_id = self._core.proposals.new_id() & _MAX_LEASE_ID
        return lease_id

    def ids(self) -> list[int]:
        """All leases here; on the leader those that end soonest come first."""
        leases, lessor = self._core.machine.leases, self._core.lessor
        if not lessor.primary:
            return sorted(leases, key=lambda lease_id: leases[lease_id].ttl_s)
        now = self._core.clock()
        return sorted(leases, key=lambda lease_id: lessor.remaining_s(lease_id, now) or 0.0)

    @property
    def _refusal(self) -> EtcdError | None:
        """Why this member renews nothing, and asks nobody else to; None if it does."""
        return errors.STOPPED if self._node.stopped else self._node.aside_for

    def keep_alive(self, lease_id: int, done: Done[int], permitted: bool = False) -> None:
        """Renews a lease, here or at the leader. `done` gets the TTL, or 0 if
        there is no such lease."""
        if (refusal := self._refusal) is not None:
            done(None, refusal)
        elif not self._core.is_leader:
            self._calls.renew(lease_id, done, self._method(permitted))
        elif not (permitted or self._open):
            self._judge(done, lambda: self.keep_alive(lease_id, done, True))
        elif self._core.renew_lease(lease_id, done):
            self._loop.wake()

    def renew_at_once(self, lease_id: int) -> int:
        """Renews a lease if that takes no waiting, and no look at anybody's rights. Returns the
        TTL, or 0 if `keep_alive` has to do it."""
        core, node = self._core, self._node
        if core.applier.machine.auth.enabled or node.stopped or self._space.aside:
            return 0
        return core.renew_at_once(lease_id)

    def _method(self, permitted: bool) -> str:
        """The question for the leader. Members that know nothing of users know
        only one of the two."""
        known = permitted and AUTH in self._core.machine.features
        return RENEW_PERMITTED if known else RENEW

    @property
    def _open(self) -> bool:
        """Leader only: whether authentication is off, and no committed entry can have turned it on.

        Only a cluster with users could have such an entry, and most have none.
        """
        core = self._core
        machine = core.machine
        if machine.applied_term != core.term:
            return False
        auth = machine.auth
        return auth.revision == 1 or (
            not auth.enabled and core.applier.applied_index == core.raft.commit_index
        )

    def _judge(self, done: Done[Any], renew: Callable[[], None]) -> None:
        """Leader only: renews a lease for which nobody has checked the rights, unless
        authentication is on."""

        def ready(error: EtcdError | None) -> None:
            if error is None and self._core.machine.auth.enabled:
                error = errors.USER_EMPTY
            if error is None:
                renew()
            else:
                done(None, error)

        if self._core.machine.auth.enabled:
            ready(None)
        else:
            self._core.confirm(ready)
            self._loop.wake()

    def renew(
        self, lease_ids: Sequence[int], done: Done[list[int]], permitted: bool = False
    ) -> None:
        """Renews many leases with one confirmation, or with one question to the leader.

        `done` gets the list of their TTLs, with 0 for each lease that does not exist.
        """
        if (refusal := self._refusal) is not None:
            done(None, refusal)
        elif not lease_ids:
            done([], None)
        elif len(lease_ids) > MAX_RENEWALS_PER_CALL:
            done(None, errors.REQUEST_TOO_LARGE)
        elif self._core.is_leader:
            self._renew_here(lease_ids, done, permitted)
        else:
            self._calls.renew_many(lease_ids, done, self._method(permitted))

    def _renew_here(self, lease_ids: Sequence[int], done: Done[list[int]], permitted: bool) -> None:
        if not (permitted or self._open):
            self._judge(done, lambda: self._renew_here(lease_ids, done, True))
        elif self._core.renew_many(lease_ids, done):
            self._loop.wake()

    async def times(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Remaining and granted time, as the leader counts it."""
        if self._core.is_leader:
            return await self._own_times(lease_id, keys)
        answer = await self._calls.ask_leader(TIMES, [lease_id, keys])
        match answer:
            case [int(ttl), int(granted_ttl), [*attached]]:
                return LeaseTimes(ttl, granted_ttl, attached)
        raise UNREADABLE_ANSWER

    async def _own_times(self, lease_id: int, keys: bool) -> LeaseTimes:
        """The leader's answer. A member that does not lead raises LEADER_CHANGED."""

        def reading(view: View) -> Job[list[bytes]]:
            if not keys:
                return []
            return (yield from view.lease_keys(lease_id))

        attached = await self._node.reading(reading, linearizable=True)
        core = self._core
        if not core.lessor.primary:
            raise errors.LEADER_CHANGED
        remaining = core.lessor.remaining_s(lease_id, core.clock())
        lease = core.machine.leases.get(lease_id)
        if remaining is None or lease is None:
            return LeaseTimes(-1, 0, [])
        return LeaseTimes(int(remaining), lease.ttl_s, attached)

    async def _own_renewals(self, lease_ids: list[int], permitted: bool) -> list[int]:
        """The leader's answer to a follower's batch of keep-alives: a TTL for each."""
        if not self._core.is_leader:
            raise errors.NOT_PRIMARY_LESSOR
        if not lease_ids:
            return []
        return await awaited(lambda done: self._renew_here(lease_ids, done, permitted))

    def answer_table(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """The questions that other members may ask about leases."""

        async def renewals(question: Any) -> Any:
            return await self._own_renewals(integers_of(question), False)

        async def permitted(question: Any) -> Any:
            return await self._own_renewals(integers_of(question), True)

        async def times(question: Any) -> Any:
            return list(await self._own_times(*integer_and_flag_of(question)))

        return {RENEW: renewals, RENEW_PERMITTED: permitted, TIMES: times}
