"""Counts requests for their users, and applies the quotas on request rates and watches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.errors import EtcdError
from kvstore.frontends.grpc.call import Call, StreamHandler, UnaryHandler, UnaryResult
from kvstore.frontends.grpc.delayed_calls import await_handler, counted_stream, respond_late
from kvstore.frontends.grpc.limits import TXN_INLINE_BYTES
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.store.member.clients.user_accounts import UserAccount, UserAccounts
from kvstore.store.member.clients.work_account import WorkAccount, client_name
from kvstore.store.member.users import Principal

_ESSENTIAL_METHODS: Final = frozenset(
    (
        *("Delete", "DeleteNamespace", "DeleteRange", "Deregister", "Resign", "Unlock"),
        *("DeleteHistory", "DeletePlan", "RoleDelete", "UserDelete"),
        *("Revoke", "RevokeKey", "RevokeNamespace", "RoleRevokePermission", "UserRevokeRole"),
        *("LeaseRevoke", "RevokeLeases", "Ack", "Drain", "Heartbeat", "SetStatus"),
        *("GetUsage", "ListQuotas", "RemoveQuota", "SetQuotas"),
    )
)
"""The methods of any service that no rate limit delays: those that delete, revoke, renew or report
health, and those with which a user finds out about its quota or an administrator changes it."""
_WATCHING_PREFIXES: Final = ("Watch", "Observe")
"""A server stream whose method begins with one of these counts as a watch."""


class UserLimits:
    """The quotas of one user, for requests that are not RPCs.

    Pass each request to exactly one of `count`, `count_paced`, `admit` and `reserve`, unless
    `try_admit` has accepted it. Their `peer` names the client's connection, as in `Member.write`.
    The object may be kept, because it always applies the current quotas.
    """

    __slots__ = ("_accounts", "_principal", "_work")

    def __init__(
        self, accounts: UserAccounts, work: WorkAccount, principal: Principal | None
    ) -> None:
        self._accounts = accounts
        self._work = work
        self._principal = principal

    def _active_account(self, peer: str) -> UserAccount:
        """Returns the account of a client that has sent a request, and so must not wait for a
        heavy one."""
        self._work.client(client_name(self._principal, peer))
        return self._accounts.of(self._principal)

    def count(self, peer: str) -> None:
        """Counts a request that no rate limit may delay: a deletion, renewal or health update."""
        self._active_account(peer).count()

    def count_paced(self, peer: str) -> float:
        """Like `count`, and returns the delay to pass to `respond_late`."""
        return self._active_account(peer).count_paced()

    def try_admit(self, peer: str) -> bool:
        """Counts a request if it may run now, and returns whether it has."""
        return self._active_account(peer).try_admit()

    def admit(self, peer: str) -> Awaitable[None]:
        """Counts a request and waits until it may run. Raises TOO_MANY_REQUESTS."""
        return self._active_account(peer).admit()

    def reserve(self, peer: str) -> tuple[float, EtcdError | None]:
        """Like `admit`, but leaves the wait to the caller. Returns its duration, and the error with
        which the request must then fail, if any."""
        return self._active_account(peer).reserve()

    def add_watch(self) -> Callable[[], None]:
        """Counts a watch, and returns the function to call once when it ends. Raises EtcdError if
        it would exceed a quota."""
        self.check_watch()
        return self.count_watch()

    def check_watch(self, is_restored: bool = False) -> None:
        """Raises EtcdError if another watch would exceed a quota. One that `is_restored` after a
        reconnection has a margin."""
        self._accounts.of(self._principal).check_watch(is_restored)

    def count_watch(self) -> Callable[[], None]:
        """Like `add_watch`, for a watch that has been checked."""
        account = self._accounts.of(self._principal)
        account.count_watch()
        return account.remove_watch


def limited_handler(
    accounts: UserAccounts, work: WorkAccount, path: str, handler: UnaryHandler
) -> UnaryHandler:
    """Wraps the handler of a unary method, for calls whose principal is known."""
    name = path.rpartition("/")[2]
    is_essential = name in _ESSENTIAL_METHODS
    uses_lanes = path.startswith("/etcdserverpb.KV/")

    def limited(call: Call) -> UnaryResult:
        if not uses_lanes:  # Its client is active too, and must not wait for a heavy one.
            work.client(client_name(call.principal, call.peer))
        if call.is_counted:
            return handler(call)
        account = accounts.of(call.principal)
        if not is_essential:
            if account.try_admit():
                return handler(call)
            if name != "Txn" or not _only_deletes(call.payload):
                return _run_later(accounts, handler, call)
        delay_s = account.count_paced()
        return _run_paced(handler, call, delay_s) if delay_s else handler(call)

    return limited


async def _run_later(accounts: UserAccounts, handler: UnaryHandler, call: Call) -> bytes:
    await accounts.of(call.principal).admit()
    return await await_handler(handler, call)


async def _run_paced(handler: UnaryHandler, call: Call, delay_s: float) -> bytes:
    return await respond_late(await_handler(handler, call), delay_s)


def _only_deletes(payload: bytes) -> bool:
    """Returns whether a transaction is a conditional deletion, as Kubernetes sends it."""
    if len(payload) > TXN_INLINE_BYTES:
        return False
    try:
        request = TxnRequest.FromString(payload)
    except DecodeError:
        return False
    return (
        len(request.success) > 0
        and all(each.HasField("request_delete_range") for each in request.success)
        and all(
            each.HasField("request_range") and not each.request_range.range_end
            for each in request.failure
        )
    )


def limited_stream(accounts: UserAccounts, path: str, handler: StreamHandler) -> StreamHandler:
    """Wraps the handler of a server-streaming method."""
    is_watch = path.rpartition("/")[2].startswith(_WATCHING_PREFIXES)

    def limited(call: Call) -> AsyncIterator[bytes]:
        return counted_stream(accounts, call, partial(handler, call), is_watch)

    return limited
