"""Checks requests against the caller's permissions.

The whole request is checked before it is executed, including both branches of a transaction and any
nested transactions. These functions raise the error that is returned to the client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kvstore.store.machine.auth.rights import Ranges, Rights
from kvstore.store.machine.command import BatchAction, BatchItem
from kvstore.store.machine.limits import SLICE_OPERATIONS
from kvstore.store.machine.tables import LEASE_KEYS, lease_id

if TYPE_CHECKING:
    from kvstore.store.machine.jobs import Job
    from kvstore.store.storage.store import ReadTxn

__all__ = (
    "check_delete",
    "check_lease_reading",
    "check_lease_writing",
    "check_put",
    "check_range",
    "check_txn",
    "may_change",
)

_LEASE_ID_BYTES: Final = 8


def check_range(rights: Rights, request: Any) -> None:
    """Checks a RangeRequest."""
    rights.read(request.key, request.range_end)


def check_put(rights: Rights, txn: ReadTxn, request: Any) -> None:
    """Checks a PutRequest. Using a lease requires write access to all keys attached to it."""
    rights.write(request.key)
    if request.prev_kv:
        rights.read(request.key)
    if request.lease:
        check_lease_writing(rights, txn, request.lease)


def check_delete(rights: Rights, request: Any) -> None:
    """Checks a DeleteRangeRequest."""
    rights.write(request.key, request.range_end)
    if request.prev_kv:
        rights.read(request.key, request.range_end)


def check_txn(rights: Rights, txn: ReadTxn, request: Any) -> Job[None]:
    """Checks a TxnRequest, yielding between time slices."""
    left = SLICE_OPERATIONS
    todo = [request]
    while todo:
        part = todo.pop()
        for compare in part.compare:
            rights.read(compare.key, compare.range_end)
        left -= len(part.compare)
        for branch in (part.success, part.failure):
            for op in branch:
                left -= 1
                if left <= 0:
                    left = SLICE_OPERATIONS
                    yield
                which = op.WhichOneof("request")
                if which == "request_put":
                    check_put(rights, txn, op.request_put)
                elif which == "request_range":
                    check_range(rights, op.request_range)
                elif which == "request_delete_range":
                    check_delete(rights, op.request_delete_range)
                elif which == "request_txn":
                    todo.append(op.request_txn)


def may_change(rights: Rights, txn: ReadTxn, item: BatchItem) -> bool:
    """Returns whether an item of a BATCH is permitted."""
    if item.action == BatchAction.PUT_LEASE and not _hold(rights.writing, txn, item.lease):
        return False
    return rights.writing.covers(item.key, b"")


def check_lease_writing(rights: Rights, txn: ReadTxn, number: int) -> None:
    """Requires write access to all keys of a lease, as needed to revoke or renew it."""
    if not _hold(rights.writing, txn, number):
        raise rights.refusal


def check_lease_reading(rights: Rights, txn: ReadTxn, number: int) -> None:
    """Requires read access to all keys of a lease, as needed to list them."""
    if not _hold(rights.reading, txn, number):
        raise rights.refusal


def _hold(ranges: Ranges, txn: ReadTxn, number: int) -> bool:
    """Returns whether `ranges` cover all keys of a lease, with one seek per range that has any."""
    prefix = lease_id(number)
    place = prefix
    while True:
        found = txn.seek(LEASE_KEYS, place)
        if found is None or not found[0].startswith(prefix):
            return True
        end = ranges.end_behind(found[0][_LEASE_ID_BYTES:])
        if end is None:
            return False
        if not end:
            return True
        place = prefix + end
