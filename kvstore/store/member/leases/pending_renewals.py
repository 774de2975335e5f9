"""Authorizes renewals, and keeps their leases alive while they wait on the receiving member.

Some renewals need the member's own state before they can go to the leader, to authorize the client
or to look up a Consul session. While that member defragments its store, installs a snapshot or
applies a large delete, the leader would see no renewal and expire the lease. The member therefore
forwards delayed renewals with the client's identity, and the leader authorizes them against its own
state. This only extends leases: the client's response still comes from the original request.

A renewal restores the stored status of an instance that has missed its heartbeat. A request that
is about to replace that status sends an *extension* instead, which only postpones the deadlines.
The request's write then brings the instance back with the new status.

The permission check is always a linearizable read, even on the leader. The leader's shortcut, a
recent confirmation by a quorum, depends on its clocks. If its host is paused and both clocks stop,
it can trust an outdated confirmation for up to 100 ms after it resumes. It may then acknowledge a
renewal that needs no permission check, although the renewal extends no lease. The renewals that
arrive before a round starts share one read, so each of them is checked against every permission
change that was acknowledged before it arrived.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from kvstore.errors import TOO_MANY_REQUESTS, EtcdError, detach
from kvstore.store.member.callbacks import Done, awaited
from kvstore.store.member.leases.calls import LeaseCalls, Renewal
from kvstore.store.member.limits import (
    MAX_RENEWALS_PER_CALL,
    MAX_WAITING_READS,
    RENEWAL_BATCH,
    RENEWAL_BATCH_AGE_S,
)
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST, integers_of
from kvstore.store.member.reads.read_jobs import Caller
from kvstore.store.member.reads.read_rounds import ReadRounds
from kvstore.store.member.roles import ClusterMember
from kvstore.store.member.users import Users
from kvstore.store.statemachine import Principal
from kvstore.store.statemachine.auth.principal import unpack
from kvstore.store.statemachine.command import CommandError

_LOG = logging.getLogger(__name__)
_METHOD: Final = "lease_renew_as"
"""The request is [encoded identity or None, lease IDs]."""
_EXTEND: Final = "lease_extend_as"
"""Like `_METHOD`, for extensions."""
_LEASE_IDS: Final = range(-(1 << 63), 1 << 63)
_CHECK_S: Final = 0.1
"""The delay after which a pending renewal is forwarded. Renewals rarely take this long."""
_RESEND_S: Final = 0.3
"""The interval for forwarding it again: a third of the minimum instance TTL."""


class _Pending:
    __slots__ = ("caller", "due", "identity", "lease_ids", "revives")

    def __init__(
        self, lease_ids: Iterable[int], identity: bytes | None, due: float, caller: Caller | None
    ) -> None:
        self.caller = caller
        self.lease_ids = lease_ids
        self.identity = identity
        self.due = due
        self.revives = True


class _Batch:
    """The renewals that one linearizable read authorizes.

    A renewal may join until the read's round starts. After that, the read could miss a permission
    change that was acknowledged before the renewal arrived.
    """

    __slots__ = ("checks", "closes_at", "rounds_started", "waiting")

    def __init__(self, first: _Pending, rounds_started: int) -> None:
        self.closes_at = first.due + RENEWAL_BATCH_AGE_S
        self.rounds_started = rounds_started
        self.checks: list[tuple[Principal | None, int]] = []
        self.waiting: list[tuple[_Pending, int, Caller, Done[int]]] = []

    def admits(self, renewal: _Pending, rounds_started: int) -> bool:
        return (
            rounds_started == self.rounds_started
            and len(self.checks) < RENEWAL_BATCH
            and renewal.due < self.closes_at
        )


class _WaitingTask:
    """A `Caller` that awaits `outcome`. Once it is canceled, it keeps nothing alive."""

    def __init__(
        self, principal: Principal | None, outcome: asyncio.Future[int | EtcdError]
    ) -> None:
        self.peer, self.principal = "", principal
        self.outcome = outcome

    @property
    def deliverable(self) -> bool:
        return not self.outcome.done()

    def done(self, ttl_s: int | None, error: EtcdError | None) -> None:
        if self.deliverable:
            self.outcome.set_result(error or ttl_s or 0)


class PendingRenewals:
    """The renewals pending on this member, and the leader's handler for them."""

    def __init__(
        self, member: ClusterMember, leases: LeaseCalls, users: Users, rounds: ReadRounds
    ) -> None:
        self._peer_rpc = member.peer_rpc
        self._leases = leases
        self._users = users
        self._loop = asyncio.get_running_loop()
        self._rounds = rounds
        self._batch: _Batch | None = None
        self._pending: dict[_Pending, None] = {}
        self._task: asyncio.Task[None] | None = None
        self.extending = leases.extending
        member.cluster.register_rpc(_METHOD, partial(self._serve, revives=True))
        member.cluster.register_rpc(_EXTEND, partial(self._serve, revives=False))

    @contextmanager
    def keeping_alive(
        self, lease_ids: Iterable[int], principal: Principal | None, revives: bool = True
    ) -> Iterator[None]:
        """Has the leader keep these leases alive during the block, if `principal` may renew
        them. `lease_ids` is iterated again for each renewal. Unless `revives`, sends extensions."""
        renewal = self._add(lease_ids, principal, None)
        renewal.revives = revives
        try:
            yield
        finally:
            del self._pending[renewal]

    async def renew(self, lease_id: int, principal: Principal | None) -> bool:
        """Renews a lease if `principal` may. Returns False if it is gone. Raises EtcdError."""
        if self._leases.try_renew(lease_id):
            return True
        caller = _WaitingTask(principal, self._loop.create_future())
        if self._users.state.enabled:
            self.renew_if_permitted(lease_id, caller, caller.done)
        else:
            self._leases.keep_alive(lease_id, caller.done)
        result = await caller.outcome
        if isinstance(result, EtcdError):
            raise result.copy()
        return result != 0

    async def extend(self, lease_id: int, permitted: bool) -> bool:
        """Extends a lease (see `Renewal.revives`). Returns False if it is gone."""
        extend = partial(self._leases.keep_alive, lease_id, permitted=permitted, revives=False)
        return bool(await awaited(extend))

    def renew_if_permitted(self, lease_id: int, caller: Caller, done: Done[int]) -> None:
        """Authorizes a renewal with a linearizable read, and then renews the lease.

        `done` receives the TTL, or 0 if the lease is gone.
        """
        if len(self._pending) >= MAX_WAITING_READS:
            done(None, TOO_MANY_REQUESTS)
            return
        renewal = self._add((lease_id,), caller.principal, caller)
        batch = self._batch
        if batch is None or not batch.admits(renewal, self._rounds.started):
            batch = self._batch = _Batch(renewal, self._rounds.started)
        batch.checks.append((caller.principal, lease_id))
        batch.waiting.append((renewal, lease_id, caller, done))
        if len(batch.waiting) == 1:
            self._users.check_renewals(batch.checks, partial(self._checked, batch))

    def _checked(
        self, batch: _Batch, denials: list[EtcdError | None] | None, error: EtcdError | None
    ) -> None:
        """Renews the leases of a batch that are permitted, and fails the other renewals."""
        if batch is self._batch:
            self._batch = None
        for position, (renewal, lease_id, caller, done) in enumerate(batch.waiting):
            del self._pending[renewal]
            denial = error if denials is None else denials[position]
            if denial is None and caller.deliverable:
                self._leases.keep_alive(lease_id, done, permitted=True)
            else:
                done(None, denial or TOO_MANY_REQUESTS)

    def _add(
        self, lease_ids: Iterable[int], principal: Principal | None, caller: Caller | None
    ) -> _Pending:
        identity = None if principal is None else principal.packed
        renewal = _Pending(lease_ids, identity, self._loop.time() + _CHECK_S, caller)
        self._pending[renewal] = None
        if self._task is None:
            self._task = self._loop.create_task(self._forward_while_pending())
        return renewal

    def close(self) -> None:
        """Stops forwarding."""
        if self._task is not None:
            self._task.cancel()

    async def _forward_while_pending(self) -> None:
        while self._pending:
            await asyncio.sleep(_CHECK_S)
            now = self._loop.time()
            groups: dict[tuple[bytes | None, bool], dict[int, None]] = {}
            for renewal in self._pending:
                if renewal.due <= now and (renewal.caller is None or renewal.caller.deliverable):
                    renewal.due = now + _RESEND_S
                    lease_ids = groups.setdefault((renewal.identity, renewal.revives), {})
                    lease_ids.update(dict.fromkeys(renewal.lease_ids))
            await asyncio.gather(*(self._forward(*group, [*ids]) for group, ids in groups.items()))
        self._task = None

    async def _forward(self, identity: bytes | None, revives: bool, lease_ids: list[int]) -> None:
        for start in range(0, len(lease_ids), MAX_RENEWALS_PER_CALL):
            chunk = lease_ids[start : start + MAX_RENEWALS_PER_CALL]
            try:
                await self._send([identity, chunk], revives)
            except EtcdError as error:
                detach(error)
                _LOG.debug("the leader did not renew %d pending leases: %s", len(chunk), error)
                return

    async def _send(self, request: list[Any], revives: bool) -> None:
        """Retries only briefly. What is still pending is sent again anyway, and a late renewal
        would revive an instance whose client has stopped since."""
        method = _METHOD if revives else _EXTEND
        await self._peer_rpc.call_leader(method, request, retry_s=_RESEND_S)

    async def _serve(self, request: Any, *, revives: bool) -> None:
        """Renews those of another member's pending leases that its client may renew."""
        match request:
            case [identity, lease_ids] if identity is None or isinstance(identity, bytes):
                try:
                    principal = None if identity is None else unpack(identity)
                except CommandError:
                    raise MALFORMED_REQUEST from None
            case _:
                raise MALFORMED_REQUEST
        # The IDs come from clients unvalidated, and one that is out of range cannot be looked up.
        valid = [each for each in integers_of(lease_ids) if each in _LEASE_IDS]
        renewable = await self._users.renewable(principal, valid)
        renewal = Renewal(renewable, permitted=True, revives=revives, wait=False)
        await awaited(partial(self._leases.renew, renewal))
