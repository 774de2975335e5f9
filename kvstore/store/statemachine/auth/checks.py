"""Checks requests against the caller's permissions.

The whole request is checked before it is executed, including both branches of a transaction and any
nested transactions. These functions raise the error that is returned to the client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kvstore.store.statemachine.auth.permissions import KeyRanges, UserPermissions
from kvstore.store.statemachine.command import BatchAction, BatchItem
from kvstore.store.statemachine.limits import SLICE_OPERATIONS
from kvstore.store.statemachine.tables import LEASE_KEYS, lease_id

if TYPE_CHECKING:
    from kvstore.store.statemachine.jobs import Job
    from kvstore.store.storage.store import ReadTxn


_LEASE_ID_BYTES: Final = 8


def check_range(permissions: UserPermissions, request: Any) -> None:
    """Checks a RangeRequest."""
    permissions.read(request.key, request.range_end)


def check_put(permissions: UserPermissions, txn: ReadTxn, request: Any) -> None:
    """Checks a PutRequest. Using a lease requires write access to all keys attached to it."""
    check_put_key(permissions, request)
    if request.lease:
        check_lease_writing(permissions, txn, request.lease)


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


def check_txn(permissions: UserPermissions, txn: ReadTxn, request: Any) -> Job[None]:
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
                    check_put(permissions, txn, op.request_put)
                elif which == "request_range":
                    check_range(permissions, op.request_range)
                elif which == "request_delete_range":
                    check_delete(permissions, op.request_delete_range)
                elif which == "request_txn":
                    todo.append(op.request_txn)


def may_change(permissions: UserPermissions, txn: ReadTxn, item: BatchItem) -> bool:
    """Returns whether an item of a BATCH is permitted."""
    if item.action == BatchAction.PUT_LEASE and not _covers_lease(
        permissions.writable, txn, item.lease
    ):
        return False
    return permissions.writable.covers(item.key, b"")


def check_lease_writing(permissions: UserPermissions, txn: ReadTxn, number: int) -> None:
    """Requires write access to all keys of a lease, as needed to revoke or renew it."""
    if not _covers_lease(permissions.writable, txn, number):
        raise permissions.lease_denial(number, writes=True)


def check_lease_reading(permissions: UserPermissions, txn: ReadTxn, number: int) -> None:
    """Requires read access to all keys of a lease, as needed to list them."""
    if not _covers_lease(permissions.readable, txn, number):
        raise permissions.lease_denial(number, writes=False)


def _covers_lease(ranges: KeyRanges, txn: ReadTxn, number: int) -> bool:
    """Returns whether `ranges` cover all keys of a lease, with one seek per range that has any."""
    prefix = lease_id(number)
    position = prefix
    while True:
        found = txn.seek(LEASE_KEYS, position)
        if found is None or not found[0].startswith(prefix):
            return True
        end = ranges.range_end_at(found[0][_LEASE_ID_BYTES:])
        if end is None:
            return False
        if not end:
            return True
        position = prefix + end
