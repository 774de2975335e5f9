"""RPCs between members outside Raft: lease renewals, TTL queries, promotions and hashes.

Only the leader tracks lease deadlines and learner progress, so followers forward such requests to
it. A request is a method name and a msgpack payload. A response is [True, value], or [False, code,
message] for an EtcdError.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgpack

from kvstore.errors import (
    CATALOGUE,
    LEADER_CHANGED,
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
from kvstore.store.member.callbacks import Done
from kvstore.store.member.limits import (
    LEASE_FORWARD_RETRY_S,
    MAX_WAITING_READS,
    PEER_CALL_TIMEOUT_S,
)
from kvstore.store.member.transport import LocalMember, PeerTransport

_LOG = logging.getLogger(__name__)

RENEW = "lease_renew"
RENEW_PERMITTED = "lease_renew_permitted"
"""Like RENEW, for a client whose permissions the forwarding member has already checked."""
EXTEND = "_extend"
"""The suffix of both methods' variants for extensions (see `leases.calls.Renewal`)."""
NO_WAIT = "_no_wait"
"""The suffix of these methods' variants that return DEFERRED instead of waiting for a log entry."""
TIMES = "lease_times"
FEATURES = "features"
"""Lists the features that a member supports."""
PROMOTE = "member_promote"
HASH_SPAN = "hash_span"
DISK_SHORT = "disk_short"
DISK_STALLED = "disk_hangs"

MALFORMED_REQUEST = EtcdError(Code.INVALID_ARGUMENT, "malformed peer request")
MALFORMED_RESPONSE = EtcdError(
    Code.INTERNAL, "etcdserver: malformed peer response", outcome_known=False
)
_FAILURES = frozenset(int(code) for code in Code) - {int(Code.OK)}

Handler = Callable[[Any], Awaitable[Any]]


async def serve_call(handler: Handler, payload: bytes) -> bytes:
    """Runs the handler of a peer RPC, and encodes its result or error."""
    try:
        request = msgpack.unpackb(payload)
    except (ValueError, TypeError) as error:
        return _pack([False, int(Code.INVALID_ARGUMENT), f"malformed peer request: {error}"])
    try:
        return _pack([True, await handler(request)])
    except EtcdError as error:
        detach(error)
        return _pack([False, int(error.code), error.message])


def _pack(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


def decode_response(response: bytes) -> Any:
    """Decodes a response. Raises the EtcdError that it carries, or `MALFORMED_RESPONSE`."""
    try:
        fields = msgpack.unpackb(response)
    except ValueError, TypeError:
        raise MALFORMED_RESPONSE from None
    match fields:
        case [True, value]:
            return value
        case [False, int(code), str(message)] if code in _FAILURES:
            catalog_error = CATALOGUE.get(message)
            raise catalog_error if catalog_error is not None else EtcdError(Code(code), message)
    raise MALFORMED_RESPONSE


def integer_of(request: Any) -> int:
    """Validates a payload that must be an integer. Raises EtcdError."""
    if type(request) is not int:
        raise MALFORMED_REQUEST
    return request


def integers_of(request: Any, count: int | None = None) -> list[int]:
    """Validates a payload that must be a list of (`count`) integers. Raises EtcdError."""
    if type(request) is not list or (count is not None and len(request) != count):
        raise MALFORMED_REQUEST
    return [integer_of(each) for each in request]


def integer_and_flag_of(request: Any) -> tuple[int, bool]:
    """Validates a payload that must be an integer and a boolean. Raises EtcdError."""
    if type(request) is not list or len(request) != 2 or type(request[1]) is not bool:
        raise MALFORMED_REQUEST
    return integer_of(request[0]), request[1]


class PeerRpcClient:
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
        self._sending: dict[asyncio.Task[None], None] = {}
        """The RPCs in flight, in start order, which is also the order in which `close` cancels
        them."""

    async def call(
        self,
        peer_id: int,
        method: str,
        request: Any,
        timeout_s: float = PEER_CALL_TIMEOUT_S,
    ) -> Any:
        """Calls one member, without retries. Raises TIMEOUT if it does not respond."""
        if peer_id == self._own.member_id:
            if (handler := self._own.rpc_handlers.get(method)) is None:
                raise EtcdError(Code.UNIMPLEMENTED, f"unknown peer method {method!r}")
            return decode_response(await handler(_pack(request)))
        try:
            response = await self._transport.call(peer_id, method, _pack(request), timeout_s)
        except (OSError, EOFError, TimeoutError) as error:
            _LOG.debug("no response from %x to %s: %s", peer_id, method, error)
            raise TIMEOUT from error
        return decode_response(response)

    async def call_leader(self, method: str, request: Any, *, retry_s: float = 0.0) -> Any:
        """Calls the leader, with retries for `retry_s`, or by default for the request timeout.
        Then raises NO_LEADER or TIMEOUT.

        If an attempt got no response, it may have taken effect, so a later error is raised with an
        unknown outcome.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (retry_s or self._timeout_s)
        failure: EtcdError = NO_LEADER
        timed_out = False
        while loop.time() < deadline:
            leader = self._leader()
            if leader:
                try:
                    return await self._call_while_leader(leader, method, request)
                except EtcdError as error:
                    detach(error)
                    if error in (TIMEOUT, STOPPED):
                        timed_out = True
                    elif error not in (NOT_LEADER, NOT_PRIMARY_LESSOR, LEADER_CHANGED):
                        outcome_known = error.outcome_known and not timed_out
                        raise EtcdError(
                            error.code, error.message, outcome_known=outcome_known
                        ) from None
                    failure = TIMEOUT
            await asyncio.sleep(LEASE_FORWARD_RETRY_S)
        raise failure

    async def try_call(self, peer_id: int, method: str, request: Any, timeout_s: float) -> Any:
        """Like `call`, but returns None if the member is unreachable or responds with an error."""
        try:
            return await self.call(peer_id, method, request, timeout_s)
        except EtcdError as error:
            detach(error)
            return None

    async def _call_while_leader(self, leader: int, method: str, request: Any) -> Any:
        """Like `call`, but gives up as soon as the leader changes, so that leases do not expire."""
        attempt = asyncio.ensure_future(self.call(leader, method, request))
        try:
            while not (await asyncio.wait((attempt,), timeout=LEASE_FORWARD_RETRY_S))[0]:
                if self._leader() not in (leader, 0):
                    raise TIMEOUT
            return attempt.result()
        finally:
            attempt.cancel()

    def submit_to_leader(self, method: str, request: Any, done: Done[Any]) -> None:
        """Like `call_leader`, but passes the response or the error to `done`."""
        if len(self._sending) >= MAX_WAITING_READS:
            done(None, TOO_MANY_REQUESTS)
            return
        task = asyncio.get_running_loop().create_task(self._send(method, request, done))
        self._sending[task] = None
        task.add_done_callback(self._sending.pop)

    async def _send(self, method: str, request: Any, done: Done[Any]) -> None:
        try:
            response = await self.call_leader(method, request)
        except EtcdError as error:
            detach(error)
            done(None, error)
        else:
            done(response, None)

    def close(self) -> None:
        """Cancels the RPCs of `submit_to_leader` that are in flight."""
        for task in list(self._sending):
            task.cancel()
