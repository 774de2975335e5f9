"""What an entry will do, as far as that is known before it is applied.

A long entry (a delete of a million keys) keeps the entries behind it from being applied. But the
outcome of most of them is settled already: they are committed, so nothing can take their place, and
a plain put succeeds whatever the state is. Its answer is one number, the next revision.

Only what follows from the entry and the revision before it is *certain*:

* a put that names no lease and ignores nothing succeeds and takes one revision. Its answer is
  empty unless it asks for the previous pair, which nobody knows yet;
* commands about leases that delete nothing, compactions, member attributes and the cluster
  version take no revision and cannot make such a put fail. Their own answers are not foreseen.

Everything else (transactions, deletions, puts on a lease, alarms, membership) depends on the state,
and so does everything behind it. The same is true of a command that says who asks, or that may turn
authentication on. The caller makes sure that no alarm is up, and that authentication is off.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from kvstore.store.machine.auth.asker import split
from kvstore.store.machine.command import CommandKind, batch_length, decode
from raft.types import Entry, EntryKind

__all__ = ("Foreseen", "foresee", "keys_named")

_FEW: Final = 32
"""A transaction with no more guards or operations than this is quick, whatever it finds."""

_WITHOUT_REVISION = frozenset(
    (
        CommandKind.LEASE_GRANT,
        CommandKind.LEASE_CHECKPOINT,
        CommandKind.COMPACT,
        CommandKind.MEMBER_ATTRIBUTES,
        CommandKind.CLUSTER_VERSION,
    )
)


class Foreseen(NamedTuple):
    """The certain part of an entry's outcome."""

    request_id: int
    revision: int
    """The store's revision after the entry."""
    answerable: bool
    """The whole answer is known: success at `revision`, with an empty body."""


def foresee(entry: Entry, revision: int) -> Foreseen | None:
    """The outcome of `entry` on any state at `revision` without alarms; None if it depends."""
    if entry.kind != EntryKind.NORMAL:
        return None
    command = decode(entry.data)
    if command is None:
        return Foreseen(0, revision, False)
    kind, request_id, payload = command
    if kind in _WITHOUT_REVISION:
        return Foreseen(request_id, revision, False)
    if kind != CommandKind.PUT:
        return None
    try:
        put = PutRequest.FromString(payload)
    except DecodeError:
        return None
    if put.lease or put.ignore_value or put.ignore_lease:
        return None
    return Foreseen(request_id, revision + 1, not put.prev_kv)


def keys_named(entry: Entry) -> int:
    """How many keys an entry changes at most, if it names each of them, and concerns nothing else
    but leases of their own.

    Otherwise 0: the entry has nothing to do with keys, or it names ranges or very many keys, and
    may take long.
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
    try:
        if kind == CommandKind.DELETE_RANGE:
            return 0 if DeleteRangeRequest.FromString(payload).range_end else 1
        return _keys_in(TxnRequest.FromString(payload)) if kind == CommandKind.TXN else 0
    except DecodeError:
        return 0


def _keys_in(request: TxnRequest) -> int:
    guards, success, failure = request.compare, request.success, request.failure
    if max(len(guards), len(success), len(failure)) > _FEW:
        return 0
    for guard in guards:
        if guard.range_end:
            return 0
    if _names_keys(success) and _names_keys(failure):
        return max(len(success), len(failure), 1)
    return 0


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
