"""Serves lease keep-alives and TTL queries on the leader. Other members forward these requests.

The member that receives a keep-alive checks the client's permissions. A lagging member may not know
yet that authentication is enabled, and would skip the check. A forwarded keep-alive therefore has a
`permitted` flag, which the leader requires while authentication is enabled. Otherwise it responds
with USER_EMPTY, and the front end catches up, checks the permissions and tries once more.

Single keep-alives that arrive in the same loop iteration are renewed as one batch. Those that the
leader defers are sent again on their own, so that the others do not wait for them.

If a lease is expiring, the response waits until its keys are deleted, and the leader revokes it
ahead of the other expired leases. It marks that renewal `DEFERRED`. A new leader waits until it has
applied the entries of earlier terms, because one of them may revoke the lease. A leader that is
deposed forwards its pending renewals to the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from mypy_extensions import mypyc_attr

from kvstore import errors
from kvstore.errors import EtcdError
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.core import MemberCore
from kvstore.store.member.data.disk_monitor import DiskMonitor
from kvstore.store.member.leases.lessor import DEFERRED
from kvstore.store.member.limits import MAX_LEASE_BATCH, MAX_RENEWALS_PER_CALL, MAX_WAITING_READS
from kvstore.store.member.loop import MemberLoop
from kvstore.store.member.peer_rpc import (
    EXTEND,
    MALFORMED_RESPONSE,
    NO_WAIT,
    RENEW,
    RENEW_PERMITTED,
    TIMES,
    integer_and_flag_of,
    integers_of,
)
from kvstore.store.member.reads.metered_read import read_metered
from kvstore.store.member.results import LeaseTimes
from kvstore.store.member.roles import ReadingMember
from kvstore.store.statemachine import Job, StateView

type _KeepAlives = "dict[int, list[Done[int]]]"
"""The callbacks of single keep-alives, by lease ID."""
_MAX_LEASE_ID = (1 << 63) - 1
_KEY_COPIES = 3
"""The keys of a lease are listed, encoded and joined."""
_RECONFIRM_FRACTION = 0.75
"""The fraction of a confirmation's lifetime after which a renewal requests the next one."""


class Renewal(NamedTuple):
    """A request to renew leases. Its result is their TTLs, with 0 for each lease that is gone."""

    lease_ids: Sequence[int]
    permitted: bool
    """Whether the client's permissions have been checked."""
    revives: bool = True
    """False for an *extension*, which postpones the deadlines, but does not restore the status of
    an instance that has missed its heartbeat."""
    wait: bool = True
    """Whether to wait for leases that depend on a log entry. A caller that renews for several
    clients does not, and retries the renewals that are DEFERRED."""


def _method_of(renewal: Renewal) -> str:
    """Returns the peer RPC for a renewal. Its payload has only the lease IDs."""
    return (
        (RENEW_PERMITTED if renewal.permitted else RENEW)
        + ("" if renewal.revives else EXTEND)
        + ("" if renewal.wait else NO_WAIT)
    )


@mypyc_attr(allow_interpreted_subclasses=True)
class LeaseCalls:
    """`Member.leases`: serves lease requests locally or through the leader."""

    def __init__(
        self,
        member: ReadingMember,
        core: MemberCore,
        loop: MemberLoop,
        disk_monitor: DiskMonitor,
    ) -> None:
        self._disk_monitor = disk_monitor
        self._member = member
        self._core = core
        self._loop = loop
        self.extending: dict[int, int] = {}
        """The number of extensions that this member is serving for each lease."""
        self._keep_alives: dict[tuple[bool, bool], _KeepAlives] = {}
        """The keep-alives to renew in the next loop iteration, by `permitted` and `revives`."""
        self._reconfirm_s = core.timing.confirmed_s * _RECONFIRM_FRACTION
        self._reconfirming = False
        member.cluster.register_rpc(TIMES, self._serve_times)
        for permitted, revives, wait in product((False, True), repeat=3):
            options = Renewal((), permitted, revives, wait)
            member.cluster.register_rpc(
                _method_of(options), partial(self._serve_forwarded, options)
            )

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

    def mark_expiring(self, lease_ids: Sequence[int]) -> None:
        """Marks leases that their holder is about to revoke, so that they cannot be renewed."""
        self._core.lessor.mark_expiring(lease_ids, self._core.clock())

    def remaining_s(self, lease_id: int) -> float | None:
        """Returns a lease's remaining seconds on this leader, or None if it is unknown."""
        return self._core.lessor.remaining_s(lease_id, self._core.clock())

    def longest_stall_s(self, since: float, now: float) -> float:
        """Returns this leader's longest stall between two `Member.clock` times (see `stalls`)."""
        return self._core.stalls.longest_since(since, now)

    @property
    def _rejection(self) -> EtcdError | None:
        """The error with which this member rejects all renewals, or None."""
        if self._member.stopped:
            return errors.STOPPED
        return self._disk_monitor.problem if self._disk_monitor.fenced else None

    # ---- single keep-alives ----------------------------------------------------------------

    def try_renew(self, lease_id: int) -> int:
        """Renews a lease if that needs neither waiting nor a permission check.

        Returns the TTL, or 0 if the caller must use `keep_alive`. Permissions need a linearizable
        read, because reusing a confirmation relies on clocks.
        """
        core = self._core
        if not core.is_leader or core.applier.machine.auth.enabled:
            return 0
        if self._disk_monitor.fenced or self._member.stopped:
            return 0
        ttl_s = core.try_renew(lease_id)
        if ttl_s:
            self._reconfirm_early()
        return ttl_s

    def keep_alive(
        self, lease_id: int, done: Done[int], *, permitted: bool = False, revives: bool = True
    ) -> None:
        """Renews one lease, at once or with the next batch. `done` receives the TTL, or 0 if the
        lease is gone. See `Renewal` for the options."""
        if (error := self._rejection) is not None:
            done(None, error)
            return
        core = self._core
        if core.is_leader and revives and (permitted or self._auth_disabled):
            if ttl_s := core.try_renew(lease_id):
                done(ttl_s, None)
                return
            # Extend the lease now, because it could expire before the batch is processed.
            core.lessor.received((lease_id,), core.clock())
        waiting = self._keep_alives.get((permitted, revives))
        if waiting is None:
            waiting = self._keep_alives[permitted, revives] = {}
            asyncio.get_running_loop().call_soon(self._flush, Renewal((), permitted, revives))
        elif len(waiting) >= MAX_WAITING_READS:
            done(None, errors.TOO_MANY_REQUESTS)
            return
        waiting.setdefault(lease_id, []).append(done)

    def _flush(self, options: Renewal) -> None:
        """Renews the queued keep-alives that have these options, in batches."""
        waiting = self._keep_alives.pop((options.permitted, options.revives))
        lease_ids = list(waiting)
        for start in range(0, len(lease_ids), MAX_LEASE_BATCH):
            batch = lease_ids[start : start + MAX_LEASE_BATCH]
            renewal = Renewal(batch, options.permitted, options.revives, wait=len(batch) == 1)
            self.renew(renewal, partial(self._respond, renewal, waiting))

    def _respond(
        self,
        renewal: Renewal,
        waiting: _KeepAlives,
        ttls: list[int] | None,
        error: EtcdError | None,
    ) -> None:
        """Completes the keep-alives of a batch, and retries those that were deferred."""
        deferred: list[int] = []
        for position, lease_id in enumerate(renewal.lease_ids):
            ttl_s = None if ttls is None else ttls[position]
            if ttl_s == DEFERRED:
                deferred.append(lease_id)
                continue
            for done in waiting.pop(lease_id):
                done(ttl_s, error)
        if deferred:
            rest = renewal._replace(lease_ids=deferred, wait=True)
            self.renew(rest, partial(self._respond, rest, waiting))

    # ---- renewals --------------------------------------------------------------------------

    def renew(self, renewal: Renewal, done: Done[list[int]]) -> None:
        """Renews leases with a single leadership confirmation or RPC to the leader."""
        if (error := self._rejection) is not None:
            done(None, error)
        elif not renewal.lease_ids:
            done([], None)
        elif len(renewal.lease_ids) > MAX_RENEWALS_PER_CALL:
            done(None, errors.REQUEST_TOO_LARGE)
        elif self._core.is_leader:
            self._serve(renewal, partial(self._retry_if_deposed, renewal, done))
        else:
            responded = partial(self._forwarded, renewal, done)
            self._member.peer_rpc.submit_to_leader(
                _method_of(renewal), list(renewal.lease_ids), responded
            )

    def _retry_if_deposed(
        self, renewal: Renewal, done: Done[list[int]], ttls: Any, error: EtcdError | None
    ) -> None:
        """Completes a renewal on the leader, or forwards it if this member has lost that role."""
        if error is not None and error in (errors.NOT_PRIMARY_LESSOR, errors.LEADER_CHANGED):
            self.renew(renewal, done)
        else:
            done(ttls, error)

    def _forwarded(
        self, renewal: Renewal, done: Done[list[int]], ttls: Any, error: EtcdError | None
    ) -> None:
        """Completes a renewal with the leader's response."""
        if error is None and (type(ttls) is not list or len(ttls) != len(renewal.lease_ids)):
            done(None, MALFORMED_RESPONSE)
        else:
            done(ttls, error)

    async def _serve_forwarded(self, options: Renewal, request: Any) -> list[int]:
        """Serves a follower's renewal on the leader, and returns the TTLs."""
        renewal = Renewal(integers_of(request), options.permitted, options.revives, options.wait)
        if not self._core.is_leader:
            raise errors.NOT_PRIMARY_LESSOR
        if not renewal.lease_ids:
            return []
        return await awaited(partial(self._serve, renewal))

    def _serve(self, renewal: Renewal, done: Done[list[int]]) -> None:
        """Renews leases, unless that needs a permission check that was not made. Leader only."""
        core = self._core
        if renewal.permitted or self._auth_disabled:
            if not renewal.revives:
                done = self._extending_until(done, renewal.lease_ids)
            if core.renew(renewal.lease_ids, done, wait=renewal.wait):
                self._loop.wake()
            else:
                self._reconfirm_early()
        elif core.machine.auth.enabled:
            done(None, errors.USER_EMPTY)
        else:
            core.confirm_leadership(partial(self._serve_unchecked, renewal, done))
            self._loop.wake()

    def _serve_unchecked(
        self, renewal: Renewal, done: Done[list[int]], error: EtcdError | None
    ) -> None:
        """Continues a renewal once the local state shows whether authentication is enabled."""
        if error is None:
            self._serve(renewal._replace(permitted=not self._core.machine.auth.enabled), done)
        else:
            done(None, error)

    def _extending_until(self, done: Done[list[int]], lease_ids: Sequence[int]) -> Done[list[int]]:
        """Counts the leases in `extending` until the returned callback, which calls `done`."""
        extending = self.extending
        for lease_id in lease_ids:
            extending[lease_id] = extending.get(lease_id, 0) + 1

        def finish(ttls: list[int] | None, error: EtcdError | None) -> None:
            for each in lease_ids:
                if others := extending.pop(each) - 1:
                    extending[each] = others
            done(ttls, error)

        return finish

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

    # ---- TTL queries -----------------------------------------------------------------------

    async def times(self, lease_id: int, keys: bool) -> LeaseTimes:
        """Returns a lease's remaining and granted TTL according to the leader. `ttl` is -1 if it
        does not exist."""
        if self._core.is_leader:
            return await self._own_times(lease_id, keys)
        response = await self._member.peer_rpc.call_leader(TIMES, [lease_id, keys])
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

        attached = await read_metered(
            self._member.kv, reading, copies=_KEY_COPIES, linearizable=True
        )
        core = self._core
        if not core.lessor.primary:
            raise errors.LEADER_CHANGED
        remaining = core.lessor.remaining_s(lease_id, core.clock())
        lease = core.machine.leases.get(lease_id)
        if remaining is None or lease is None:
            return LeaseTimes(-1, 0, [])
        return LeaseTimes(int(remaining), lease.ttl_s, attached)

    async def _serve_times(self, request: Any) -> list[Any]:
        return list(await self._own_times(*integer_and_flag_of(request)))
