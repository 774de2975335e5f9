"""Serves lease keep-alives and TTL queries on the leader. Other members forward these requests.

The member that receives a keep-alive checks the client's permissions. A lagging member may not know
yet that authentication is enabled, and would skip the check. A forwarded keep-alive therefore has a
`permitted` flag, which the leader requires while authentication is enabled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeAlias

from kvstore import errors
from kvstore.errors import TOO_MANY_REQUESTS, EtcdError
from kvstore.store.node.callbacks import Done, awaited
from kvstore.store.node.data.free_space import DiskMonitor
from kvstore.store.node.interfaces import ServingReader
from kvstore.store.node.limits import MAX_RENEWALS_PER_CALL, RENEWAL_BATCH, RENEWAL_BATCH_WAIT_S
from kvstore.store.node.loop import MemberLoop
from kvstore.store.node.member import MemberCore
from kvstore.store.node.peer_rpc import (
    EXTEND,
    MALFORMED_RESPONSE,
    NO_WAIT,
    RENEW,
    RENEW_PERMITTED,
    TIMES,
    PeerRpcClient,
    integer_and_flag_of,
    integers_of,
)
from kvstore.store.node.read_queue import Caller
from kvstore.store.node.results import LeaseTimes
from kvstore.store.node.users import Users
from kvstore.store.statemachine import Job, StateView
from kvstore.store.statemachine.features import AUTH

_MAX_LEASE_ID = (1 << 63) - 1
_RECONFIRM_FRACTION = 0.75
"""The fraction of a confirmation's lifetime after which a renewal requests the next one."""


def _forward_if_deposed(
    forward: Callable[[], None], done: Done[Any], result: Any, error: EtcdError | None
) -> None:
    """Completes a renewal on the leader, or forwards it if this member has lost that role."""
    if error is not None and error in (errors.NOT_PRIMARY_LESSOR, errors.LEADER_CHANGED):
        forward()
    else:
        done(result, error)


class LeaseCalls:
    """Serves lease requests locally or through the leader."""

    def __init__(
        self,
        node: ServingReader,
        core: MemberCore,
        loop: MemberLoop,
        peer_rpc: PeerRpcClient,
        disk_monitor: DiskMonitor,
    ) -> None:
        self._disk_monitor = disk_monitor
        self._node = node
        self._core = core
        self._loop = loop
        self._peer_rpc = peer_rpc
        self.extending: dict[int, int] = {}
        """The number of extensions that this member is serving for each lease."""
        self._reconfirm_s = core.timing.confirmed_s * _RECONFIRM_FRACTION
        self._reconfirming = False

    def new_id(self) -> int:
        """Returns a positive 63-bit lease ID that is unique across members."""
        lease_id = 0
        while not lease_id or lease_id in self._core.machine.leases:
            lease_id = self._core.proposals.new_id() & _MAX_LEASE_ID
        return lease_id

    def ids(self) -> list[int]:
        """Returns all lease IDs. On the leader, they are ordered by remaining time."""
        leases, lessor = self._core.machine.leases, self._core.lessor
        if not lessor.primary:
            return sorted(leases, key=lambda lease_id: leases[lease_id].ttl_s)
        now = self._core.clock()
        return sorted(leases, key=lambda lease_id: lessor.remaining_s(lease_id, now) or 0.0)

    @property
    def _rejection(self) -> EtcdError | None:
        """The error with which this member rejects all renewals, or None."""
        if self._node.stopped:
            return errors.STOPPED
        return self._node.fenced_error if self._disk_monitor.fenced else None

    def keep_alive(self, lease_id: int, done: Done[int], permitted: bool = False) -> None:
        """Renews a lease locally or on the leader. `done` receives the TTL, or 0 if it is gone."""
        if (error := self._rejection) is not None:
            done(None, error)
        elif not self._core.is_leader:
            self._peer_rpc.renew(lease_id, done, self._method(permitted))
        elif permitted and (ttl_s := self._core.try_renew(lease_id)):
            done(ttl_s, None)
        else:
            forward = partial(self.keep_alive, lease_id, done, permitted)
            self._keep_alive_here(lease_id, partial(_forward_if_deposed, forward, done), permitted)

    def extend(self, lease_id: int, permitted: bool, done: Done[int]) -> None:
        """Like `keep_alive`, for an extension. An older leader responds with UNIMPLEMENTED."""
        if (error := self._rejection) is not None:
            done(None, error)
        else:
            self._peer_rpc.renew(lease_id, done, self._method(permitted) + EXTEND)

    def _keep_alive_here(self, lease_id: int, done: Done[int], permitted: bool) -> None:
        if not (permitted or self._auth_disabled):
            self._renew_unchecked(done, lambda: self._keep_alive_here(lease_id, done, True))
        elif self._core.renew_lease(lease_id, done):
            self._loop.wake()

    def try_renew(self, lease_id: int) -> int:
        """Renews a lease if that needs neither waiting nor a permission check.

        Returns the TTL, or 0 if the caller must use `keep_alive`. Permissions need a linearizable
        read, because reusing a confirmation relies on clocks.
        """
        core = self._core
        if not core.is_leader or core.applier.machine.auth.enabled:
            return 0
        if self._disk_monitor.fenced or self._node.stopped:
            return 0
        ttl_s = core.try_renew(lease_id)
        if ttl_s:
            self._reconfirm_early()
        return ttl_s

    def _reconfirm_early(self) -> None:
        """Starts a quorum round if the confirmation that a renewal has just reused is about to
        expire, so that a steady flow of renewals never waits for one."""
        core = self._core
        if core.clock() - core.rounds.confirmed_at > self._reconfirm_s and not self._reconfirming:
            self._reconfirming = True
            core.confirm(self._reconfirmed, applied=False)
            self._loop.wake()

    def _reconfirmed(self, _error: EtcdError | None) -> None:
        self._reconfirming = False

    def _method(self, permitted: bool) -> str:
        """Returns the RPC to call on the leader. Older versions support only RENEW."""
        checked = permitted and AUTH in self._core.machine.features
        return RENEW_PERMITTED if checked else RENEW

    @property
    def _auth_disabled(self) -> bool:
        """Whether authentication is disabled and no committed entry can have enabled it. Leader
        only.

        Only a cluster with users could have such an entry, and most clusters have none.
        """
        core = self._core
        machine = core.machine
        if machine.applied_term != core.term:
            return False
        auth = machine.auth
        return auth.revision == 1 or (
            not auth.enabled and core.applier.applied_index == core.raft.commit_index
        )

    def _renew_unchecked(self, done: Done[Any], renew: Callable[[], None]) -> None:
        """Runs an unchecked renewal if authentication is confirmed to be disabled. Leader only."""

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
            self._core.confirm_leadership(ready)
            self._loop.wake()

    def renew(
        self,
        lease_ids: Sequence[int],
        done: Done[list[int]],
        permitted: bool = False,
        wait: bool = True,
    ) -> None:
        """Renews many leases with a single leadership confirmation or RPC to the leader.

        `done` receives their TTLs, with 0 for each lease that does not exist. A caller that renews
        for several clients passes `wait=False`, and repeats the renewals that are DEFERRED.
        """
        if (error := self._rejection) is not None:
            done(None, error)
        elif not lease_ids:
            done([], None)
        elif len(lease_ids) > MAX_RENEWALS_PER_CALL:
            done(None, errors.REQUEST_TOO_LARGE)
        elif not self._core.is_leader:
            self._peer_rpc.renew_many(lease_ids, done, self._method(permitted), wait)
        else:
            forward = partial(self.renew, lease_ids, done, permitted, wait)
            here = partial(_forward_if_deposed, forward, done)
            self._renew_here(lease_ids, here, permitted, wait)

    def _renew_here(
        self, lease_ids: Sequence[int], done: Done[list[int]], permitted: bool, wait: bool
    ) -> None:
        if not (permitted or self._auth_disabled):
            self._renew_unchecked(done, lambda: self._renew_here(lease_ids, done, True, wait))
        elif self._core.renew_many(lease_ids, done, wait):
            self._loop.wake()
        else:
            self._reconfirm_early()

    async def times(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Returns a lease's remaining and granted TTL according to the leader."""
        if self._core.is_leader:
            return await self._own_times(lease_id, keys)
        response = await self._peer_rpc.call_leader(TIMES, [lease_id, keys])
        match response:
            case [int(ttl), int(granted_ttl), [*attached]]:
                return LeaseTimes(ttl, granted_ttl, attached)
        raise MALFORMED_RESPONSE

    async def _own_times(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Serves a TTL query on the leader. Raises LEADER_CHANGED on other members."""

        def reading(view: StateView) -> Job[list[bytes]]:
            if not keys:
                return []
            return (yield from view.lease_keys(lease_id))

        attached = await self._node.read_async(reading, linearizable=True)
        core = self._core
        if not core.lessor.primary:
            raise errors.LEADER_CHANGED
        remaining = core.lessor.remaining_s(lease_id, core.clock())
        lease = core.machine.leases.get(lease_id)
        if remaining is None or lease is None:
            return LeaseTimes(-1, 0, [])
        return LeaseTimes(int(remaining), lease.ttl_s, attached)

    async def _own_renewals(self, permitted: bool, wait: bool, request: Any) -> list[int]:
        """Serves a follower's batch of keep-alives on the leader, and returns their TTLs."""
        lease_ids = integers_of(request)
        if not self._core.is_leader:
            raise errors.NOT_PRIMARY_LESSOR
        if not lease_ids:
            return []
        return await awaited(lambda done: self._renew_here(lease_ids, done, permitted, wait))

    async def serve_extensions(self, permitted: bool, wait: bool, request: Any) -> list[int]:
        """Serves a batch of extensions on the leader, and returns their TTLs."""
        lease_ids, extending = integers_of(request), self.extending
        for lease_id in lease_ids:
            extending[lease_id] = extending.get(lease_id, 0) + 1
        try:
            return await self._own_renewals(permitted, wait, lease_ids)
        finally:
            for lease_id in lease_ids:
                if others := extending.pop(lease_id) - 1:
                    extending[lease_id] = others

    def rpc_handlers(self) -> dict[str, Callable[[Any], Awaitable[Any]]]:
        """Returns the peer RPC handlers."""

        async def times(request: Any) -> Any:
            return list(await self._own_times(*integer_and_flag_of(request)))

        handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {TIMES: times}
        for method, permitted in ((RENEW, False), (RENEW_PERMITTED, True)):
            for suffix, wait in (("", True), (NO_WAIT, False)):
                handlers[method + suffix] = partial(self._own_renewals, permitted, wait)
                handlers[method + EXTEND + suffix] = partial(self.serve_extensions, permitted, wait)
        return handlers


# ---- renewal batches ----------------------------------------------------------------------------
# Authorizes and renews keep-alives in batches while authentication is enabled.
#
# A batch of any size costs one linearizable read and, on a follower, one RPC to the leader. As in
# group commit, the renewals that arrive while a batch is in flight therefore form the next one. A
# renewal never joins a batch whose read has been requested, because that read could miss a
# permission change that was acknowledged before the renewal arrived.


_Request: TypeAlias = "tuple[int, Caller, Callable[[], object], Done[int]]"
"""The arguments of `RenewalBatcher.add`."""


class RenewalBatcher:
    """Collects the next batch, and starts it when the previous one is complete or overdue."""

    def __init__(self, leases: LeaseCalls, users: Users) -> None:
        self._leases = leases
        self._users = users
        self._next: list[_Request] = []
        self._scheduled: asyncio.Handle | None = None
        """The scheduled start of the next batch."""
        self._batches = 0
        """The number of batches that have started, which identifies the latest one."""
        self._in_flight = 0
        """The number of unfinished renewals in the latest batch. Earlier ones are overdue."""

    def add(
        self, lease_id: int, caller: Caller, on_checked: Callable[[], object], done: Done[int]
    ) -> None:
        """Queues a renewal. Calls `on_checked` after the permission check, whatever its result, and
        then `done` with the TTL or the error."""
        self._next.append((lease_id, caller, on_checked, done))
        if len(self._next) >= RENEWAL_BATCH:
            self._start()
        elif self._scheduled is None:
            loop = asyncio.get_running_loop()
            if self._in_flight:
                self._scheduled = loop.call_later(RENEWAL_BATCH_WAIT_S, self._start)
            else:
                self._scheduled = loop.call_soon(self._start)

    def _start(self) -> None:
        if self._scheduled is not None:
            self._scheduled.cancel()
            self._scheduled = None
        batch, self._next = self._next, []
        self._batches += 1
        self._in_flight = len(batch)
        renewals = [(caller.principal, lease_id) for lease_id, caller, _, _ in batch]
        self._users.check_renewals(renewals, partial(self._checked, self._batches, batch))

    def _checked(
        self,
        number: int,
        batch: list[_Request],
        denials: list[EtcdError | None] | None,
        error: EtcdError | None,
    ) -> None:
        for position, (lease_id, caller, on_checked, done) in enumerate(batch):
            on_checked()
            denial = error if denials is None else denials[position]
            if denial is None and caller.deliverable:
                self._leases.keep_alive(lease_id, partial(self._finish, number, done), True)
            else:
                self._finish(number, done, None, denial or TOO_MANY_REQUESTS)

    def _finish(
        self, number: int, done: Done[int], ttl_s: int | None, error: EtcdError | None
    ) -> None:
        done(ttl_s, error)
        if number == self._batches:
            self._in_flight -= 1
            if self._next and not self._in_flight:
                self._start()
