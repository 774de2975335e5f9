"""Requests quota grants from the leader and returns unused allowance.

One request batches the needs of all clients from one event loop iteration, in the form [[client,
waiting requests], …], [[client, windows, requests to return], …]. For a service with its own quota,
the client is written as `alice/default/payment`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvstore.doors.quotas.limits import (
    ASK_S,
    ELECTION_S,
    LATE_S,
    LEADERLESS_S,
    PATIENCE_S,
    PAUSE_S,
    QUESTION_MAX,
    SWEEP_S,
)
from kvstore.errors import NO_LEADER, NOT_PRIMARY_LESSOR, TIMEOUT, Code, EtcdError, detach
from kvstore.mesh.plans.ledger import Grant

if TYPE_CHECKING:
    from kvstore.doors.quotas.account import Account
    from kvstore.doors.quotas.gate import Gate
    from kvstore.store.node.node import Node

__all__ = ("METHOD", "Buying")

_LOG = logging.getLogger(__name__)
METHOD: Final = "gateway_grants"
T = TypeVar("T")


class Buying:
    """Obtains grants for the clients of one member."""

    def __init__(self, node: Node, gate: Gate) -> None:
        """`gate` receives the result of each grant request."""
        self._node = node
        self._gate = gate
        self._wanted: list[Account] = []
        self._searches = 0
        """Number of grant requests waiting for a new leader."""
        self._lost_in, self._lost_at = -1, 0.0
        """The term and time at which the leader was lost. The term is -1 while the leader
        responds."""
        self._stocked: dict[str, Account] = {}
        """Accounts that may hold unused allowance."""
        self._tasks: set[asyncio.Future[Any]] = set()
        self._sweeping: asyncio.TimerHandle | None = None
        self.questions = 0

    def buy(self, account: Account) -> None:
        """Queues a grant request for an account. The result is delivered to the authorizer."""
        # While one request is waiting for a new leader, hold the others until it completes.
        if not self._wanted and not self._searches:
            asyncio.get_running_loop().call_soon(self._leave)
        self._wanted.append(account)

    def _leave(self) -> None:
        accounts, self._wanted = self._wanted, []
        for start in range(0, len(accounts), QUESTION_MAX):
            self._begin(self._ask(accounts[start : start + QUESTION_MAX]))

    def _begin(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _ask(self, accounts: Sequence[Account]) -> None:
        now = self._node.clock()
        # Return any allowance left over from an expired window.
        returned = [each for account in accounts for each in _returned(account, now)]
        told = False
        try:
            wanted = [[each.name, each.needs] for each in accounts]
            asked_at, answer = await self._answered([wanted, returned])
            grants = [_grant(each) for each in answer]
            if len(grants) != len(accounts):
                raise TIMEOUT
            told = True
        except EtcdError as error:
            _LOG.debug("grant request failed: %s", error)
            detach(error)
        except (TypeError, ValueError) as error:
            _LOG.warning("cannot decode grants from the leader: %s", error)
        finally:
            if not told:
                for account in accounts:
                    self._gate.away(account)
        if told:
            for account, grant in zip(accounts, grants, strict=True):
                if grant is None:
                    self._gate.gone(account)
                    continue
                self._gate.filled(account, grant, asked_at)
                if account.stock.calls:
                    self._keep(account)

    async def _answered(self, question: list[Any]) -> tuple[float, Any]:
        """Sends a grant request. Returns the time at which it was sent and the response."""
        began = self._node.clock()
        if found := await self._try(question):
            return found
        if self._lost_in != self._node.term:
            self._lost_in, self._lost_at = self._node.term, began
        self._searches += 1
        try:
            return await self._search(question, began)
        finally:
            self._searches -= 1
            if not self._searches:
                self._leave()

    async def _search(self, question: list[Any], began: float) -> tuple[float, Any]:
        """Retries against the current leader until one responds.

        Gives up after about one election, because another member may know a leader and the gateway
        still has time to try it.
        """
        node, elected_at = self._node, self._lost_at + ELECTION_S
        while True:
            patience_s = PATIENCE_S if node.leader_id else LEADERLESS_S
            if node.clock() >= max(began + patience_s, elected_at):
                raise NO_LEADER
            await asyncio.sleep(PAUSE_S)
            if found := await self._try(question):
                return found

    async def _try(self, question: list[Any]) -> tuple[float, Any] | None:
        """Sends the request to the leader once. Returns None if there is no leader or it does not
        respond."""
        now, leader = self._node.clock(), self._node.leader_id
        if not leader:
            return None
        self.questions += 1
        try:
            answer = await self._in_time(leader, question)
        except EtcdError as error:
            detach(error)
            if error.code != Code.UNAVAILABLE and error != NOT_PRIMARY_LESSOR:
                raise
            # The leader may have received the request, and allowance must not be returned twice.
            question[1] = []
            return None
        self._lost_in = -1
        return now, answer

    async def _in_time(self, leader: int, question: list[Any]) -> Any:
        """Returns the leader's response, or raises on timeout.

        A grant that comes in late is returned. Otherwise a slow disk would consume quota for
        requests that were never admitted.
        """
        asking = self._begin(self._node.calls.ask(leader, METHOD, question, LATE_S))
        if (await asyncio.wait((asking,), timeout=ASK_S))[0]:
            return asking.result()
        asking.add_done_callback(partial(self._came_late, question[0]))
        raise TIMEOUT

    def _came_late(self, wanted: list[Any], asking: asyncio.Future[Any]) -> None:
        if asking.cancelled() or asking.exception() is not None:
            return
        try:
            grants = list(map(_grant, asking.result()))
        except (TypeError, ValueError):
            return
        pairs = zip(wanted, grants, strict=False)
        returned = [[each[0], it.starts, it.calls] for each, it in pairs if it and it.calls]
        if returned:
            self._begin(self._give_back(returned))

    # ---- returning unused allowance ------------------------------------------------------------

    def _keep(self, account: Account) -> None:
        self._stocked[account.name] = account
        if self._sweeping is None:
            loop = asyncio.get_running_loop()
            self._sweeping = loop.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._sweeping = None
        now = self._node.clock()
        returned = []
        for account in list(self._stocked.values()):
            returned += _returned(account, now)
            if not account.stock.calls:
                del self._stocked[account.name]
        if returned:
            self._begin(self._give_back(returned))
        if self._stocked:
            self._sweeping = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    async def _give_back(self, returned: Sequence[Any]) -> None:
        """Returns allowance to the leader. Never retried, because a duplicate would make the leader
        grant too much."""
        for start in range(0, len(returned), QUESTION_MAX):
            question = [[], returned[start : start + QUESTION_MAX]]
            try:
                if leader := self._node.leader_id:
                    await self._node.calls.ask(leader, METHOD, question, ASK_S)
            except EtcdError as error:
                detach(error)

    async def close(self) -> None:
        """Returns all allowance because the member is shutting down."""
        for account in self._wanted:
            self._gate.away(account)
        self._wanted.clear()
        if self._sweeping is not None:
            self._sweeping.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        kept, self._stocked = self._stocked, {}
        returned = [each for it in kept.values() for each in _returned(it, float("inf"))]
        await self._give_back(returned)


def _returned(account: Account, now: float) -> list[Any]:
    calls = account.stock.unused(now)
    return [[account.name, account.stock.starts, calls]] if calls else []


def _grant(told: Any) -> Grant | None:
    """Decodes the grant for one client. Returns None if the leader knows no client of that name
    with a quota."""
    if told is None:
        return None
    calls, left_ms, most, length_ms, rest, reset_ms, starts = told
    if any(type(each) is not int for each in (calls, left_ms, most, length_ms, rest, reset_ms)):
        raise ValueError("grant fields must be integers")
    windows = tuple((int(length), int(start)) for length, start in starts)
    return Grant(calls, left_ms, most, length_ms, rest, reset_ms, windows)
