"""Counts calls for their users, and applies the quotas on request rates and watches."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.frontends.grpc.call import Call, StreamHandler, UnaryHandler, UnaryResult
from kvstore.frontends.grpc.delayed_calls import await_handler, counted_stream
from kvstore.frontends.grpc.limits import TXN_INLINE_BYTES
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.store.member.clients.user_accounts import UserAccounts
from kvstore.store.member.clients.work_account import WorkAccount, client_name

_ESSENTIAL_METHODS: Final = frozenset(
    (
        *("Delete", "DeleteNamespace", "DeleteRange", "Deregister", "Resign", "Unlock"),
        *("LeaseRevoke", "RevokeLeases", "Ack", "Drain", "Heartbeat", "SetStatus"),
        *("GetUsage", "ListQuotas", "RemoveQuota", "SetQuotas"),
    )
)
"""The methods of any service that no rate limit delays: those that delete, renew or report health,
and those with which a user finds out about its quota or an administrator changes it."""
_WATCHING_PREFIXES: Final = ("Watch", "Observe")
"""A server stream whose method begins with one of these counts as a watch."""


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
        if is_essential:
            account.count()
        elif not account.try_admit():
            if name != "Txn" or not _only_deletes(call.payload):
                return _run_later(accounts, handler, call)
            account.count()
        return handler(call)

    return limited


async def _run_later(accounts: UserAccounts, handler: UnaryHandler, call: Call) -> bytes:
    await accounts.of(call.principal).admit()
    return await await_handler(handler, call)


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
