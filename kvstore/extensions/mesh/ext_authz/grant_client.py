"""Requests quota grants from the leader and returns unused allowance.

One request batches the needs of all clients from one event loop iteration, in the form [[client,
waiting requests], …], [[client, windows, requests to return], …]. For a service with its own quota,
the client is written as `alice/default/payment`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from kvstore.api.member import MemberApi
from kvstore.base.tasks import TaskSet, cancel_and_wait
from kvstore.errors import NO_LEADER, NOT_PRIMARY_LESSOR, TIMEOUT, Code, EtcdError, detach
from kvstore.extensions.mesh.ext_authz.account import Account
from kvstore.extensions.mesh.ext_authz.authorizer import Authorizer
from kvstore.extensions.mesh.quotas.ledger import Grant

GRANT_WAIT_S: Final = 0.4
"""Maximum time that a request waits for a grant."""
LEADERLESS_S: Final = 0.1
"""Maximum wait for a grant while no leader is known."""
ELECTION_S: Final = 2.5
"""Maximum wait after the leader was lost, which is normally enough for an election."""
GRANT_TIMEOUT_S: Final = 0.3
"""Time after which a grant request is repeated if the leader has changed."""
LATE_GRANT_S: Final = 5.0
"""A grant received after the timeout but within this time is returned to the leader."""
RETRY_DELAY_S: Final = 0.01
"""Delay between attempts to reach the leader."""
GRANT_BATCH_SIZE: Final = 1_000
"""Maximum clients per grant request."""
SWEEP_S: Final = 0.25
"""Allowance that is unused for this long is returned to the leader."""


_LOG = logging.getLogger(__name__)
METHOD: Final = "gateway_grants"


class GrantClient:
    """Obtains grants for the clients of one member."""

    def __init__(self, member: MemberApi, authorizer: Authorizer) -> None:
        """`authorizer` receives the result of each grant request."""
        self._member = member
        self._authorizer = authorizer
        self._queued: list[Account] = []
        self._retries = 0
        """Number of grant requests waiting for a new leader."""
        self._lost_in, self._lost_at = -1, 0.0
        """The term and time at which the leader was lost. The term is -1 while the leader
        responds."""
        self._with_allowance: dict[str, Account] = {}
        """Accounts that may hold unused allowance."""
        self._tasks = TaskSet()
        self._sweep_timer: asyncio.TimerHandle | None = None
        self.request_count = 0

    def request_grant(self, account: Account) -> None:
        """Queues a grant request for an account. The result is delivered to the authorizer."""
        # While one request is waiting for a new leader, hold the others until it completes.
        if not self._queued and not self._retries:
            asyncio.get_running_loop().call_soon(self._flush)
        self._queued.append(account)

    def _flush(self) -> None:
        accounts, self._queued = self._queued, []
        for start in range(0, len(accounts), GRANT_BATCH_SIZE):
            self._tasks.spawn(self._request_grants(accounts[start : start + GRANT_BATCH_SIZE]))

    async def _request_grants(self, accounts: Sequence[Account]) -> None:
        now = self._member.clock()
        # Return any allowance left over from an expired window.
        returned = [each for account in accounts for each in _returned(account, now)]
        received = False
        try:
            needs = [[each.name, each.needs] for each in accounts]
            requested_at, response = await self._send([needs, returned])
            grants = [_grant(each) for each in response]
            if len(grants) != len(accounts):
                raise TIMEOUT
            received = True
        except EtcdError as error:
            _LOG.debug("grant request failed: %s", error)
            detach(error)
        except (TypeError, ValueError) as error:
            _LOG.warning("cannot decode grants from the leader: %s", error)
        finally:
            if not received:
                for account in accounts:
                    self._authorizer.on_no_leader(account)
        if received:
            for account, grant in zip(accounts, grants, strict=True):
                if grant is None:
                    self._authorizer.on_unknown_client(account)
                    continue
                self._authorizer.on_grant(account, grant, requested_at)
                self._track(account)

    async def _send(self, request: list[Any]) -> tuple[float, Any]:
        """Sends a grant request. Returns the time at which it was sent and the response."""
        started_at = self._member.clock()
        lost_at = self._lost_at if self._lost_in == self._member.term else started_at
        if result := await self._try(request, max(started_at + GRANT_WAIT_S, lost_at + ELECTION_S)):
            return result
        if self._lost_in != self._member.term:
            self._lost_in, self._lost_at = self._member.term, started_at
        self._retries += 1
        try:
            return await self._retry(request, started_at)
        finally:
            self._retries -= 1
            if not self._retries:
                self._flush()

    async def _retry(self, request: list[Any], started_at: float) -> tuple[float, Any]:
        """Retries against the current leader until one responds.

        Gives up after about one election, because another member may know a leader and the gateway
        still has time to try it.
        """
        member, elected_at = self._member, self._lost_at + ELECTION_S
        while True:
            timeout_s = GRANT_WAIT_S if member.leader_id else LEADERLESS_S
            deadline = max(started_at + timeout_s, elected_at)
            if member.clock() >= deadline:
                raise NO_LEADER
            await asyncio.sleep(RETRY_DELAY_S)
            if result := await self._try(request, deadline):
                return result

    async def _try(self, request: list[Any], deadline: float) -> tuple[float, Any] | None:
        """Sends the request to the leader once. Returns None if there is no leader or it does not
        respond."""
        now, leader = self._member.clock(), self._member.leader_id
        if not leader:
            return None
        self.request_count += 1
        try:
            response = await self._call_leader(leader, request, deadline)
        except EtcdError as error:
            detach(error)
            if error.code != Code.UNAVAILABLE and error != NOT_PRIMARY_LESSOR:
                raise
            # The leader may have received the request, and allowance must not be returned twice.
            request[1] = []
            return None
        self._lost_in = -1
        return now, response

    async def _call_leader(self, leader: int, request: list[Any], deadline: float) -> Any:
        """Returns the leader's response. Raises TIMEOUT after a leader change or the deadline.

        A leader with a slow disk has already reserved the grant, so a repeated request would
        consume the quota again. For the same reason, a grant that comes in late is returned.
        """
        member = self._member
        task = self._tasks.spawn(member.call_peer(leader, METHOD, request, LATE_GRANT_S))
        while not (await asyncio.wait((task,), timeout=GRANT_TIMEOUT_S))[0]:
            if member.leader_id != leader or member.clock() >= deadline:
                task.add_done_callback(partial(self._return_late_grant, request[0]))
                raise TIMEOUT
        return task.result()

    def _return_late_grant(self, needs: list[Any], task: asyncio.Future[Any]) -> None:
        if task.cancelled() or task.exception() is not None:
            return
        try:
            grants = list(map(_grant, task.result()))
        except TypeError, ValueError:
            return
        pairs = zip(needs, grants, strict=False)
        returned = [[each[0], it.starts, it.calls] for each, it in pairs if it and it.calls]
        if returned:
            self._tasks.spawn(self._return_allowance(returned))

    # ---- returning unused allowance ------------------------------------------------------------

    def _track(self, account: Account) -> None:
        """Includes an account in the next sweep if it holds allowance."""
        if not account.allowance.calls:
            return
        self._with_allowance[account.name] = account
        if self._sweep_timer is None:
            loop = asyncio.get_running_loop()
            self._sweep_timer = loop.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._sweep_timer = None
        now = self._member.clock()
        accounts, self._with_allowance = self._with_allowance, {}
        returned = [each for it in accounts.values() for each in _returned(it, now)]
        if returned:
            self._tasks.spawn(self._return_allowance(returned))
        for account in accounts.values():
            self._track(account)

    async def _return_allowance(self, returned: Sequence[Any]) -> None:
        """Returns allowance to the leader. Never retried, because a duplicate would make the leader
        grant too much."""
        for start in range(0, len(returned), GRANT_BATCH_SIZE):
            request = [[], returned[start : start + GRANT_BATCH_SIZE]]
            if leader := self._member.leader_id:
                await self._member.try_call_peer(leader, METHOD, request, GRANT_TIMEOUT_S)

    async def close(self) -> None:
        """Returns all allowance because the member is shutting down."""
        for account in self._queued:
            self._authorizer.on_no_leader(account)
        self._queued.clear()
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        await cancel_and_wait(*self._tasks)
        accounts, self._with_allowance = self._with_allowance, {}
        returned = [each for it in accounts.values() for each in _returned(it, float("inf"))]
        await self._return_allowance(returned)


def _returned(account: Account, now: float) -> list[Any]:
    calls = account.allowance.unused(now)
    return [[account.name, account.allowance.starts, calls]] if calls else []


def _grant(fields: Any) -> Grant | None:
    """Decodes the grant for one client. Returns None if the leader knows no client of that name
    with a quota."""
    if fields is None:
        return None
    calls, left_ms, most, length_ms, rest, reset_ms, starts = fields
    if any(type(each) is not int for each in (calls, left_ms, most, length_ms, rest, reset_ms)):
        raise ValueError("grant fields must be integers")
    windows = tuple((int(length), int(start)) for length, start in starts)
    return Grant(calls, left_ms, most, length_ms, rest, reset_ms, windows)
