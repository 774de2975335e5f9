"""Counts the keys that an entry names, without applying it.

An entry that names only a few keys is fast in any state, so its batch may be held (see `machine`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, TxnRequest
from kvstore.store.statemachine.auth.principal import split
from kvstore.store.statemachine.command import CommandKind, batch_length, decode
from kvstore.store.statemachine.znodes.payloads import payload_weight
from raft.types import Entry, EntryKind

_SMALL_TXN_MAX: Final = 32
_SMALL_TXN_OPERATIONS: Final = 128
_SMALL_TXN_VALUES: Final = 6
"""A transaction with at most these numbers of compares, operations and values to read is fast in
any state."""

_VALUE: Final = Compare.VALUE


def keys_named(
    entry: Entry,
    is_cheap: Callable[[int, bytes, bytes], bool] | None = None,
    is_indexing: bool = False,
    is_cached: Callable[[bytes], bool] = lambda _key: False,
) -> int:
    """Returns an upper bound on the keys that an entry changes, if it lists them individually.

    The entry must affect nothing but those keys and their own leases. A lease grant counts as one
    key. Otherwise the result is 0: the entry does not operate on keys, or it has ranges or very
    many keys and may be slow. A transaction may read a range if `is_cheap` accepts the request ID,
    key and range end. While the member `is_indexing` deleted keys, deleting a znode may have to
    pass its former children.

    For ZooKeeper operations and `is_cached`, see `payload_weight`.
    """
    command = decode(entry.data) if entry.kind == EntryKind.NORMAL else None
    if command is None:
        return 0
    kind, request_id, payload = command
    if kind == CommandKind.AS_USER:
        kind, _, payload = split(payload)
    if kind in (CommandKind.PUT, CommandKind.LEASE_GRANT):
        return 1
    if kind in (CommandKind.BATCH, CommandKind.RESERVE_BATCH):
        return batch_length(payload)
    if kind == CommandKind.ZNODES:
        return payload_weight(payload, is_cached) if payload and not is_indexing else 0
    try:
        if kind == CommandKind.DELETE_RANGE:
            return 0 if DeleteRangeRequest.FromString(payload).range_end else 1
        if kind != CommandKind.TXN:
            return 0
        keys, ranges = _keys_in(TxnRequest.FromString(payload))
    except DecodeError:
        return 0
    if not ranges:
        return keys
    if len(ranges) > 2 or ranges[0] != ranges[-1] or is_cheap is None:
        return 0  # Only one range is examined. A lock reads it in both branches.
    return keys + _SMALL_TXN_MAX if is_cheap(request_id, *ranges[0]) else 0


def _keys_in(request: TxnRequest) -> tuple[int, list[tuple[bytes, bytes]]]:
    """Returns `keys_named` regardless of range reads, and the key and range end of those reads."""
    compares, success, failure = request.compare, request.success, request.failure
    operations = max(len(success), len(failure))
    if operations > _SMALL_TXN_OPERATIONS or len(compares) > _SMALL_TXN_MAX:
        return 0, []
    # Slices are faster to iterate, because protobuf ends an iteration by raising IndexError.
    ranges, values = [], 0
    for compare in compares[:]:
        if compare.range_end:
            return 0, []
        values += compare.target == _VALUE
    for op in success[:] + failure[:]:
        if op.HasField("request_put"):
            values += (put := op.request_put).prev_kv or put.ignore_value
        elif op.HasField("request_range"):
            read = op.request_range
            values += 1
            if read.range_end:
                ranges.append((read.key, read.range_end))
        elif not op.HasField("request_delete_range") or op.request_delete_range.range_end:
            return 0, []
        else:
            values += op.request_delete_range.prev_kv
    return (max(operations, 1), ranges) if values <= _SMALL_TXN_VALUES else (0, [])
