"""RPCs between members outside Raft: lease renewals, TTL queries, promotions and hashes.

Only the leader tracks lease deadlines and learner progress, so followers forward such requests to
it. A request is a method name and a msgpack payload. A response is [True, value], or [False, code,
message] for an EtcdError.

Keep-alives that arrive in the same loop iteration are forwarded in one RPC.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgpack

from kvstore.errors import (
    CATALOGUE,
    NO_LEADER,
    NOT_LEADER,
    NOT_PRIMARY_LESSOR,
    STOPPED,
    TIMEOUT,
    TOO_MANY_REQUESTS,
    Code,
    EtcdError,
    detach,
)
from kvstore.store.node.callbacks import Done
from kvstore.store.node.limits import (
    LEASE_FORWARD_PAUSE_S,
    MAX_LEASE_BATCH,
    MAX_WAITING_READS,
    PEER_CALL_TIMEOUT_S,
)
from kvstore.store.node.transport import LocalMember, PeerTransport

__all__ = (
    "DISK_HANGS",
    "DISK_SHORT",
    "HASH_SPAN",
    "PROMOTE",
    "RENEW",
    "RENEW_PERMITTED",
    "TIMES",
    "UNREADABLE_ANSWER",
    "UNREADABLE_QUESTION",
    "Handler",
    "LeaderCalls",
    "answer_call",
    "integer_and_flag_of",
    "integer_of",
    "integers_of",
    "read_answer",
)

_LOG = logging.getLogger(__name__)

RENEW = "lease_renew"
RENEW_PERMITTED = "lease_renew_permitted"
"""Like RENEW, for a client whose permissions the forwarding member has already checked."""
TIMES = "lease_times"
PROMOTE = "member_promote"
HASH_SPAN = "hash_span"
DISK_SHORT = "disk_short"
DISK_HANGS = "disk_hangs"

UNREADABLE_QUESTION = EtcdError(Code.INVALID_ARGUMENT, "malformed peer request")
UNREADABLE_ANSWER = EtcdError(
    Code.INTERNAL, "etcdserver: malformed peer response", outcome_known=False
)
_FAILURES = frozenset(int(code) for code in Code) - {int(Code.OK)}

Handler = Callable[[Any], Awaitable[Any]]


async def answer_call(handler: Handler, payload: bytes) -> bytes:
    """Runs the handler of a peer RPC, and encodes its result or error."""
    try:
        question = msgpack.unpackb(payload)
    except (ValueError, TypeError) as error:
        return _pack([False, int(Code.INVALID_ARGUMENT), f"malformed peer request: {error}"])
    try:
        return _pack([True, await handler(question)])
    except EtcdError as error:
        detach(error)
        return _pack([False, int(error.code), error.message])


def _pack(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


def read_answer(answer: bytes) -> Any:
    """Decodes a response. Raises the EtcdError that it carries, or `UNREADABLE_ANSWER`."""
    try:
        fields = msgpack.unpackb(answer)
    except (ValueError, TypeError):
        raise UNREADABLE_ANSWER from None
    match fields:
        case [True, value]:
            return value
        case [False, int(code), str(message)] if code in _FAILURES:
            known = CATALOGUE.get(message)
            raise known if known is not None else EtcdError(Code(code), message)
    raise UNREADABLE_ANSWER


def integer_of(question: Any) -> int:
    """Validates a payload that must be an integer. Raises EtcdError."""
    if type(question) is not int:
        raise UNREADABLE_QUESTION
    return question


def integers_of(question: Any) -> list[int]:
    """Validates a payload that must be a list of integers. Raises EtcdError."""
    if type(question) is not list:
        raise UNREADABLE_QUESTION
    return [integer_of(each) for each in question]


def integer_and_flag_of(question: Any) -> tuple[int, bool]:
    """Validates a payload that must be an integer and a boolean. Raises EtcdError."""
    if type(question) is not list or len(question) != 2 or type(question[1]) is not bool:
        raise UNREADABLE_QUESTION
    return integer_of(question[0]), question[1]


class LeaderCalls:
    """Sends RPCs to a member or to the current leader, either of which may be this member."""

    def __init__(
        self,
        transport: PeerTransport,
        own: LocalMember,
        leader: Callable[[], int],
        timeout_s: float,
    ) -> None:
        self._transport = transport
        self._own = own
        self._leader = leader
        self._timeout_s = timeout_s
        self._renewals: dict[str, dict[int, list[Done[int]]]] = {}
        """The renewals to forward in the next loop iteration, by method and lease ID."""
        self._sending: dict[asyncio.Task[None], None] = {}
        """The RPCs in flight, in start order, which is also the order in which `close` cancels
        them."""

    async def ask(
        self,
        peer_id: int,
        method: str,
        question: Any,
        timeout_s: float = PEER_CALL_TIMEOUT_S,
    ) -> Any:
        """Calls one member, without retries. Raises TIMEOUT if it does not respond."""
        if peer_id == self._own.member_id:
            return read_answer(await self._own.answers[method](_pack(question)))
        try:
            answer = await self._transport.call(peer_id, method, _pack(question), timeout_s)
        except (OSError, EOFError, TimeoutError) as error:
            _LOG.debug("no response from %x to %s: %s", peer_id, method, error)
            raise TIMEOUT from error
        return read_answer(answer)

    async def ask_leader(self, method: str, question: Any) -> Any:
        """Calls the leader, with retries. Raises NO_LEADER or TIMEOUT at the deadline.

        If an attempt got no response, it may have taken effect, so a later error is raised with an
        unknown outcome.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout_s
        failure: EtcdError = NO_LEADER
        unanswered = False
        while loop.time() < deadline:
            leader = self._leader()
            if leader:
                try:
                    return await self._ask_while_it_leads(leader, method, question)
                except EtcdError as error:
                    detach(error)
                    if error in (TIMEOUT, STOPPED):
                        unanswered = True
                    elif error not in (NOT_LEADER, NOT_PRIMARY_LESSOR):
                        known = error.outcome_known and not unanswered
                        raise EtcdError(error.code, error.message, outcome_known=known) from None
                    failure = TIMEOUT
            await asyncio.sleep(LEASE_FORWARD_PAUSE_S)
        raise failure

    async def _ask_while_it_leads(self, leader: int, method: str, question: Any) -> Any:
        """Like `ask`, but gives up as soon as the leader changes, so that leases do not expire."""
        asking = asyncio.ensure_future(self.ask(leader, method, question))
        try:
            while not (await asyncio.wait((asking,), timeout=LEASE_FORWARD_PAUSE_S))[0]:
                if self._leader() not in (leader, 0):
                    raise TIMEOUT
            return asking.result()
        finally:
            asking.cancel()

    def renew(self, lease_id: int, done: Done[int], method: str = RENEW) -> None:
        """Forwards a lease renewal to the leader. `done` receives the TTL, or 0 if not found."""
        waiting = self._renewals.get(method)
        if waiting is None:
            waiting = self._renewals[method] = {}
            asyncio.get_running_loop().call_soon(self._flush, method)
        elif len(waiting) >= MAX_WAITING_READS:
            done(None, TOO_MANY_REQUESTS)
            return
        waiting.setdefault(lease_id, []).append(done)

    def _flush(self, method: str) -> None:
        """Sends the queued renewals in batches."""
        waiting = self._renewals.pop(method, {})
        while waiting:
            lease_ids = list(waiting)[:MAX_LEASE_BATCH]
            batch = {lease_id: waiting.pop(lease_id) for lease_id in lease_ids}
            task = asyncio.get_running_loop().create_task(self._renew(batch, method))
            self._sending[task] = None
            task.add_done_callback(lambda done: self._sending.pop(done, None))

    async def _renew(self, batch: dict[int, list[Done[int]]], method: str) -> None:
        try:
            ttls = await self.ask_leader(method, list(batch))
            if type(ttls) is not list or len(ttls) != len(batch):
                raise UNREADABLE_ANSWER
        except EtcdError as error:
            detach(error)
            for dones in batch.values():
                for done in dones:
                    done(None, error)
            return
        for dones, ttl in zip(batch.values(), ttls, strict=True):
            for done in dones:
                done(ttl, None)

    def renew_many(
        self, lease_ids: Sequence[int], done: Done[list[int]], method: str = RENEW
    ) -> None:
        """Forwards several renewals in one RPC. `done` receives the list of their TTLs."""

        async def ask() -> None:
            try:
                ttls = await self.ask_leader(method, list(lease_ids))
                if type(ttls) is not list or len(ttls) != len(lease_ids):
                    raise UNREADABLE_ANSWER
            except EtcdError as error:
                done(None, error)
            else:
                done(ttls, None)

        if len(self._sending) >= MAX_WAITING_READS:
            done(None, TOO_MANY_REQUESTS)
            return
        task = asyncio.get_running_loop().create_task(ask())
        self._sending[task] = None
        task.add_done_callback(lambda done: self._sending.pop(done, None))

    def close(self) -> None:
        """Cancels the RPCs in flight and drops the queued renewals."""
        self._renewals.clear()
        for task in list(self._sending):
            task.cancel()
