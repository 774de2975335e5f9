"""Checks requests against the caller's permissions.

The whole request is checked before it is executed, including both branches of a transaction and any
nested transactions. These functions raise the error that is returned to the client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import EtcdError
from kvstore.store.statemachine.auth.denials import denied_foreign_lease
from kvstore.store.statemachine.auth.permissions import KeyRanges, UserPermissions
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.command import BatchAction, BatchItem
from kvstore.store.statemachine.leases import stored_owner
from kvstore.store.statemachine.limits import SLICE_OPERATIONS
from kvstore.store.statemachine.tables import LEASE_KEYS, lease_id

if TYPE_CHECKING:
    from kvstore.store.statemachine.jobs import Job
    from kvstore.store.storage.store import ReadTxn


_LEASE_ID_BYTES: Final = 8


def check_range(permissions: UserPermissions, request: Any) -> None:
    """Checks a RangeRequest."""
    permissions.read(request.key, request.range_end)


def check_put(permissions: UserPermissions, auth: AuthState, txn: ReadTxn, request: Any) -> None:
    """Checks a PutRequest. Using a lease requires write access to all keys attached to it."""
    check_put_key(permissions, request)
    if request.lease:
        check_lease_writing(permissions, auth, txn, request.lease)


def check_put_key(permissions: UserPermissions, request: Any) -> None:
    """Checks a PutRequest, except for its lease."""
    permissions.write(request.key)
    if request.prev_kv:
        permissions.read(request.key)


def check_delete(permissions: UserPermissions, request: Any) -> None:
    """Checks a DeleteRangeRequest."""
    permissions.write(request.key, request.range_end)
    if request.prev_kv:
        permissions.read(request.key, request.range_end)


def check_txn(
    permissions: UserPermissions, auth: AuthState, txn: ReadTxn, request: Any
) -> Job[None]:
    """Checks a TxnRequest, yielding between time slices."""
    left = SLICE_OPERATIONS
    todo = [request]
    while todo:
        part = todo.pop()
        for compare in part.compare[:]:  # Slices are faster to iterate.
            permissions.read(compare.key, compare.range_end)
        left -= len(part.compare)
        for branch in (part.success, part.failure):
            for op in branch[:]:
                left -= 1
                if left <= 0:
                    left = SLICE_OPERATIONS
                    yield
                which = op.WhichOneof("request")
                if which == "request_put":
                    check_put(permissions, auth, txn, op.request_put)
                elif which == "request_range":
                    check_range(permissions, op.request_range)
                elif which == "request_delete_range":
                    check_delete(permissions, op.request_delete_range)
                elif which == "request_txn":
                    todo.append(op.request_txn)


def item_denial(
    permissions: UserPermissions, auth: AuthState, txn: ReadTxn, item: BatchItem
) -> EtcdError | None:
    """Returns the error for an item of a BATCH that is not permitted, or None."""
    if not permissions.writable.covers(item.key, b""):
        return permissions.range_denial(item.key, b"", True)
    if item.action == BatchAction.PUT_LEASE:
        return _lease_denial(permissions, auth, txn, item.lease)
    return None


def check_lease_writing(
    permissions: UserPermissions, auth: AuthState, txn: ReadTxn, number: int
) -> None:
    """Requires write access to all keys of a lease, as needed to revoke or renew it.

    A lease without keys must not belong to another team, or anyone could take it between its grant
    and its first put.
    """
    denial = _lease_denial(permissions, auth, txn, number)
    if denial is not None:
        raise denial


def _lease_denial(
    permissions: UserPermissions, auth: AuthState, txn: ReadTxn, number: int
) -> EtcdError | None:
    key = _first_key(txn, number, b"")
    if key is not None:
        is_covered = _covers_lease(permissions.writable, txn, number, key)
        return None if is_covered else permissions.lease_denial(number, writes=True)
    user = permissions.user
    if user is None or auth.shares_leases(stored_owner(txn, number), user):
        return None
    return denied_foreign_lease(user, number)


def check_lease_reading(permissions: UserPermissions, txn: ReadTxn, number: int) -> None:
    """Requires read access to all keys of a lease, as needed to list them."""
    if not _covers_lease(permissions.readable, txn, number, _first_key(txn, number, b"")):
        raise permissions.lease_denial(number, writes=False)


def _covers_lease(ranges: KeyRanges, txn: ReadTxn, number: int, key: bytes | None) -> bool:
    """Returns whether `ranges` cover all keys of a lease, with one seek per range that has any.
    `key` is the first of them."""
    while key is not None:
        end = ranges.range_end_at(key)
        if end is None:
            return False
        key = _first_key(txn, number, end) if end else None
    return True


def _first_key(txn: ReadTxn, number: int, start: bytes) -> bytes | None:
    """Returns the first key of a lease from `start` on, or None."""
    prefix = lease_id(number)
    found = txn.seek(LEASE_KEYS, prefix + start)
    if found is None or not found[0].startswith(prefix):
        return None
    return found[0][_LEASE_ID_BYTES:]
