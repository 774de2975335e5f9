"""Counts the keys that an entry names, without applying it.

An entry that names only a few keys is fast in any state, so its batch may be held (see `machine`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvstore.store.statemachine.auth.principal import split
from kvstore.store.statemachine.command import CommandKind, batch_length, decode
from kvstore.store.statemachine.txn_outline import TxnOutline, outline_of
from kvstore.store.statemachine.znodes.payloads import payload_weight
from raft.types import Entry, EntryKind

_SMALL_TXN_MAX: Final = 32
_SMALL_TXN_OPERATIONS: Final = 128
_SMALL_TXN_VALUES: Final = 6
"""A transaction with at most these numbers of compares, operations and values to read is fast in
any state."""


def keys_named(
    entry: Entry,
    is_cheap: Callable[[int, bytes], bool] | None = None,
    is_indexing: bool = False,
    is_cached: Callable[[bytes], bool] = lambda _key: False,
) -> int:
    """Returns an upper bound on the keys that an entry changes, if it lists them individually.

    The entry must affect nothing but those keys and their own leases. A lease grant counts as one
    key. Otherwise the result is 0: the entry does not operate on keys, or it has ranges or very
    many keys and may be slow. A transaction may read a range if `is_cheap` accepts the request ID
    and the encoded read. While the member `is_indexing` deleted keys, deleting a znode may have to
    pass its former children.

    For ZooKeeper operations and `is_cached`, see `payload_weight`.
    """
    if entry.kind != EntryKind.NORMAL or not entry.data:
        return 0
    kind, request_id, payload = decode(entry.data)
    if kind == CommandKind.AS_USER:
        kind, _, payload = split(payload)
    if kind in (CommandKind.PUT, CommandKind.LEASE_GRANT):
        return 1
    if kind in (CommandKind.BATCH, CommandKind.RESERVE_BATCH):
        return batch_length(payload)
    if kind == CommandKind.ZNODES:
        return payload_weight(payload, is_cached) if payload and not is_indexing else 0
    if kind not in (CommandKind.DELETE_RANGE, CommandKind.TXN):
        return 0
    outline = outline_of(kind, payload)
    if outline is None or not _is_small(outline):
        return 0
    keys = max(outline.operations, 1)
    reads = outline.range_reads
    if not reads:
        return keys
    if len(reads) > 2 or reads[0] != reads[-1] or is_cheap is None:
        return 0  # Only one range is examined. A lock reads it in both branches.
    return keys + _SMALL_TXN_MAX if is_cheap(request_id, reads[0]) else 0


def _is_small(outline: TxnOutline) -> bool:
    """Returns whether a transaction is fast in any state, apart from the ranges that it reads."""
    values = outline.compared_values + outline.returned_values + outline.copied_values
    return (
        outline.compares <= _SMALL_TXN_MAX
        and outline.operations <= _SMALL_TXN_OPERATIONS
        and values + len(outline.range_reads) <= _SMALL_TXN_VALUES
        and not outline.range_deletes
    )
