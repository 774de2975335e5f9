"""Predicts the result of a committed entry before it is applied.

A long entry, such as the deletion of a million keys, delays the entries after it. The outcome of
most of those is already determined: they are committed and cannot be replaced, and a simple put
succeeds in any state. Its response is just the next revision.

A result is *certain* only if it follows from the entry and the preceding revision:

- A put without a lease or ignore flags succeeds and uses one revision. Its response body is empty
  unless it requests the previous value, which is not known yet.
- Lease commands that delete nothing, compactions, member attributes and the cluster version use no
  revision and cannot make such a put fail. Their own responses are not predicted.

Everything else (transactions, deletions, puts with a lease, alarms, membership changes) depends on
the state, as do all entries after it. The same applies to commands that carry a principal or may
enable authentication. The caller must ensure that no alarm is active and authentication is
disabled.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.store.statemachine.auth.principal import split
from kvstore.store.statemachine.command import CommandKind, batch_length, decode
from raft.types import Entry, EntryKind

_SMALL_TXN_MAX: Final = 32
"""A transaction with at most this many compares or operations is fast in any state."""

_TXN: Final = bytes((CommandKind.TXN,))
_WITHOUT_REVISION: Final = frozenset(
    (
        CommandKind.LEASE_GRANT,
        CommandKind.LEASE_CHECKPOINT,
        CommandKind.LEADER_CHECKPOINTS,
        CommandKind.COMPACT,
        CommandKind.MEMBER_ATTRIBUTES,
        CommandKind.CLUSTER_VERSION,
    )
)


class Prediction(NamedTuple):
    """The predictable part of an entry's result."""

    request_id: int
    revision: int
    """The store's revision after the entry."""
    complete: bool
    """Whether the whole response is known: success at `revision`, with an empty body."""


def predict(entry: Entry, revision: int) -> Prediction | None:
    """Predicts the result of `entry` at `revision`. Returns None if it depends on the state."""
    if entry.kind != EntryKind.NORMAL or entry.data[:1] == _TXN:
        return None
    command = decode(entry.data)
    if command is None:
        return Prediction(0, revision, False)
    kind, request_id, payload = command
    if kind in _WITHOUT_REVISION:
        return Prediction(request_id, revision, False)
    if kind != CommandKind.PUT:
        return None
    try:
        put = PutRequest.FromString(payload)
    except DecodeError:
        return None
    if put.lease or put.ignore_value or put.ignore_lease:
        return None
    return Prediction(request_id, revision + 1, not put.prev_kv)


def keys_named(entry: Entry) -> int:
    """Returns an upper bound on the keys that an entry changes, if it lists them individually.

    The entry must affect nothing but those keys and their own leases. Otherwise the result is 0:
    the entry does not operate on keys, or it has ranges or very many keys and may be slow.
    """
    command = decode(entry.data) if entry.kind == EntryKind.NORMAL else None
    if command is None:
        return 0
    kind, _, payload = command
    if kind == CommandKind.AS_USER:
        kind, _, payload = split(payload)
    if kind == CommandKind.PUT:
        return 1
    if kind in (CommandKind.BATCH, CommandKind.RESERVE_BATCH):
        return batch_length(payload)
    if kind == CommandKind.ZNODES:
        return payload[0] if payload else 0
    try:
        if kind == CommandKind.DELETE_RANGE:
            return 0 if DeleteRangeRequest.FromString(payload).range_end else 1
        return _keys_in(TxnRequest.FromString(payload)) if kind == CommandKind.TXN else 0
    except DecodeError:
        return 0


def _keys_in(request: TxnRequest) -> int:
    compares, success, failure = request.compare, request.success, request.failure
    operations = max(len(success), len(failure))
    if operations > _SMALL_TXN_MAX or len(compares) > _SMALL_TXN_MAX:
        return 0
    # Slices are faster to iterate, because protobuf ends an iteration by raising IndexError.
    for compare in compares[:]:
        if compare.range_end:
            return 0
    return max(operations, 1) if _names_keys(success[:] + failure[:]) else 0


def _names_keys(ops: Sequence[RequestOp]) -> bool:
    for op in ops:
        if op.HasField("request_put"):
            continue
        if op.HasField("request_range"):
            if op.request_range.range_end:
                return False
        elif not op.HasField("request_delete_range") or op.request_delete_range.range_end:
            return False
    return True
