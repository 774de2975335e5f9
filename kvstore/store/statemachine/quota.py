"""Estimates how much a write adds to the store before it is proposed, as etcd does."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvstore.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from kvstore.store.statemachine.command import BatchAction, BatchItem, CommandKind, read_batch

DEFAULT_QUOTA_BYTES: Final = 2 * 1024**3
EMPTY_STORE_BYTES: Final = 64 * 1024
"""The approximate size of an empty store file, which is excluded from the quota."""
WHEN_FULL_PERCENT: Final = 100
"""The setting of compaction by size that keeps the history until writes need its space."""
PUT_OVERHEAD_BYTES: Final = 256
VERSION_OVERHEAD_BYTES: Final = 72
"""The size of a stored version, apart from its KeyValue and the key in the index."""
_RECORD_OVERHEAD_BYTES: Final = 16
_OVERFLOW_LINK_BYTES: Final = 40
LEASE_GRANT_COST_BYTES: Final = 64
RESERVE_BYTES_MIN: Final = 16 * 1024**2


def reserve_bytes(quota_bytes: int) -> int:
    """Returns how far health updates may exceed a quota (0: default). LMDB's map is far larger."""
    return max((quota_bytes or DEFAULT_QUOTA_BYTES) // 10, RESERVE_BYTES_MIN)


def records_limit_bytes(quota_bytes: int, history_percent: int) -> int:
    """Returns the share of a quota for one kind of internal records, such as the journal.

    It is smaller if `history_percent`, the setting of compaction by size, asks for a short history.
    """
    return quota_bytes // (8 if 0 < history_percent < WHEN_FULL_PERCENT else 2)


def packed_bytes(size_bytes: int, record_bytes: int, page_bytes: int) -> int:
    """Returns at least the size of packed pages of `size_bytes` after a record is appended.

    A record that does not fit starts a new page, and no defragmentation frees the gap before it.
    """
    size, capacity = record_bytes + _RECORD_OVERHEAD_BYTES, page_bytes - _RECORD_OVERHEAD_BYTES
    if size > capacity // 2:  # The value has pages of its own.
        size_bytes, size = size_bytes + size + -size % page_bytes, _OVERFLOW_LINK_BYTES
    if size_bytes % page_bytes + size > capacity:
        size_bytes += -size_bytes % page_bytes
    return size_bytes + size


def put_cost(request: PutRequest) -> int:
    """Returns the estimated cost of a put in bytes."""
    return PUT_OVERHEAD_BYTES + len(request.key) + len(request.value)


def txn_cost(request: TxnRequest) -> int:
    """Returns the cost of a transaction's larger branch, which is 0 only if it has no puts."""
    return max(_ops_cost(request.success), _ops_cost(request.failure))


def batch_cost(items: Iterable[BatchItem]) -> int:
    """Returns the cost of a batch, which is 0 only if it contains nothing but deletions."""
    cost = 0
    for item in items:
        if item.action != BatchAction.DELETE:
            cost += PUT_OVERHEAD_BYTES + len(item.key) + len(item.value)
            if item.action == BatchAction.PUT_NEW_LEASE:
                cost += LEASE_GRANT_COST_BYTES
    return cost


def _ops_cost(ops: Iterable[RequestOp]) -> int:
    cost = 0
    for op in ops:
        kind = op.WhichOneof("request")
        if kind == "request_put":
            cost += put_cost(op.request_put)
        elif kind == "request_txn":
            cost += txn_cost(op.request_txn)
    return cost


def cost_bytes(kind: CommandKind, payload: bytes) -> int:
    """Returns the cost of a command; 0 for commands that are allowed over quota."""
    if kind == CommandKind.PUT:
        return put_cost(PutRequest.FromString(payload))
    if kind == CommandKind.TXN:
        return txn_cost(TxnRequest.FromString(payload))
    if kind == CommandKind.BATCH:
        return batch_cost(read_batch(payload)[2])
    return LEASE_GRANT_COST_BYTES if kind == CommandKind.LEASE_GRANT else 0
