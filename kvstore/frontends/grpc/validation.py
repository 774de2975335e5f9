"""Request validation that runs before any Raft proposal or read. The order of checks and the error
messages match etcd."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from google.protobuf.message import DecodeError, Message

from kvstore.base.protobuf_wire import read_varint
from kvstore.errors import (
    DUPLICATE_KEY,
    EMPTY_KEY,
    INVALID_SORT_OPTION,
    KEY_NOT_FOUND,
    LEASE_PROVIDED,
    MEMBER_BAD_URLS,
    NO_SPACE,
    REQUEST_TOO_LARGE,
    TOO_MANY_OPS,
    VALUE_PROVIDED,
    Code,
    EtcdError,
)
from kvstore.frontends.grpc.limits import TXN_CHECK_BATCH_SIZE, TXN_LEVELS_MAX
from kvstore.pb import rpc_pb2
from kvstore.store.member.member import DIRECT_VALUES, Estimate, Member, simple_puts

type Steps[T] = Generator[None, None, T]
"""An incremental check. It yields where the event loop may run, and finally returns or raises
EtcdError."""

TXN_TOO_DEEP: Final = EtcdError(
    Code.INVALID_ARGUMENT,
    f"kvstore: transactions are nested more than {TXN_LEVELS_MAX} levels deep",
)

LEASE_COST_BYTES: Final = 64
"""Estimated database size of a lease, for the quota check."""

_KEY_OVERHEAD_BYTES: Final = 256
_SORT_ORDERS: Final = len(rpc_pb2.RangeRequest.SortOrder.keys())
_SORT_TARGETS: Final = len(rpc_pb2.RangeRequest.SortTarget.keys())
_BY_VALUE: Final = rpc_pb2.Compare.VALUE
_KEY: Final = rpc_pb2.RangeRequest.KEY
_NONE: Final = rpc_pb2.RangeRequest.NONE
_ASCEND: Final = rpc_pb2.RangeRequest.ASCEND


def parse[M: Message](
    kind: type[M], payload: bytes, failure: str = "error unmarshalling request"
) -> M:
    """Decodes a request, raising grpc-go's error on failure."""
    try:
        message: M = kind.FromString(payload)
    except DecodeError as error:
        raise EtcdError(Code.INTERNAL, f"grpc: {failure}: {error}") from None
    return message


def parse_txn(payload: bytes) -> rpc_pb2.TxnRequest:
    """Decodes a TxnRequest like `parse`, with a specific error for excessive nesting."""
    try:
        return parse(rpc_pb2.TxnRequest, payload)
    except EtcdError:
        if nesting_depth(payload) > TXN_LEVELS_MAX:
            raise TXN_TOO_DEEP from None
        raise


def parse_streamed[M: Message](kind: type[M], payload: bytes) -> M:
    """Decodes a streamed request like `parse`, raising grpc-go's error for streams."""
    return parse(kind, payload, "failed to unmarshal the received message")


def check_quota(member: Member, cost_bytes: int) -> None:
    """Rejects a request that would exceed the storage quota. Requests that add no data always pass.

    As in etcd, this runs before the request is validated. The member raises the NOSPACE alarm.
    """
    if cost_bytes and member.maintenance.over_quota(cost_bytes):
        raise NO_SPACE


def check_size(payload: bytes, max_request_bytes: int) -> None:
    """Rejects a request that exceeds the maximum size of a log entry."""
    if len(payload) > max_request_bytes:
        raise REQUEST_TOO_LARGE


def check_range(request: rpc_pb2.RangeRequest) -> None:
    """Validates a Range: the key must be set and the sort options must be known."""
    if not request.key:
        raise EMPTY_KEY
    if not (0 <= request.sort_order < _SORT_ORDERS and 0 <= request.sort_target < _SORT_TARGETS):
        raise INVALID_SORT_OPTION


def stream_order_error(request: rpc_pb2.RangeRequest) -> EtcdError | None:
    """Returns the error if RangeStream does not support this request, otherwise None."""
    ascending_keys = request.sort_order == _ASCEND and request.sort_target == _KEY
    if request.sort_order != _NONE and not ascending_keys:
        return EtcdError(Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if (
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    ):
        return EtcdError(Code.UNIMPLEMENTED, "RangeStream does not support revision filters")
    return None


def check_put(request: rpc_pb2.PutRequest) -> None:
    """Validates a Put: the key must be set, and an ignored value or lease must be empty."""
    if not request.key:
        raise EMPTY_KEY
    if request.ignore_value and request.value:
        raise VALUE_PROVIDED
    if request.ignore_lease and request.lease:
        raise LEASE_PROVIDED


def check_delete(request: rpc_pb2.DeleteRangeRequest) -> None:
    """Validates a DeleteRange: the key must be set."""
    if not request.key:
        raise EMPTY_KEY


class _YieldCounter:
    """Counts operations between yields. A 1 MB request can hold 100,000 nested operations."""

    __slots__ = ("_remaining",)

    def __init__(self) -> None:
        self._remaining = TXN_CHECK_BATCH_SIZE

    def tick(self) -> bool:
        """Counts one operation. Returns whether it is time to yield."""
        self._remaining -= 1
        if self._remaining:
            return False
        self._remaining = TXN_CHECK_BATCH_SIZE
        return True


def check_simple_txn(
    member: Member, request: rpc_pb2.TxnRequest, payload: bytes, max_ops: int
) -> Estimate | None:
    """Fast path: validates a transaction, encoded as `payload`, and checks the quota.

    Returns its cost. Returns None, without checking anything, unless it has a few compares of
    single keys, and each branch is one operation on a single key or only puts of different keys.
    """
    # Each access to a nested message allocates a wrapper, and iterating over a repeated field ends
    # with an exception. This function avoids both where it can.
    cost_bytes = values = 0
    ops: list[tuple[str | None, Any]] = []
    for success in (True, False):
        branch = request.success if success else request.failure
        count = len(branch)
        if count > 1:
            puts = simple_puts(payload, success)
            if puts is None or count > max_ops or len({key for key, _, _ in puts}) < count:
                return None
            sizes = [len(key) + len(value) for key, value, _ in puts]
            cost_bytes = max(cost_bytes, count * _KEY_OVERHEAD_BYTES + sum(sizes))
        elif count:
            op = branch[0]
            which = op.WhichOneof("request")
            if which is None or which == "request_txn":
                return None
            body: Any = getattr(op, which)
            if body.ignore_value if which == "request_put" else body.range_end:
                return None
            if which == "request_put":
                cost_bytes = max(cost_bytes, put_cost(body))
            values += which == "request_range" or body.prev_kv
            ops.append((which, body))
    compares = request.compare
    count = len(compares)
    if count > max_ops or (ops and max_ops < 1):
        return None
    if count:
        for compare in compares[:]:
            if not compare.key or compare.range_end:
                return None
            values += compare.target == _BY_VALUE
    if values > DIRECT_VALUES:
        return None
    check_quota(member, cost_bytes)
    for which, body in ops:
        _check_op(which, body)
    return Estimate(cost_bytes, values)


def _check_op(which: str | None, body: Any) -> None:
    """Validates a non-transaction operation, given the name and value of its `oneof` field."""
    if which == "request_put":
        check_put(body)
    elif which == "request_range":
        check_range(body)
    elif which == "request_delete_range":
        check_delete(body)
    else:
        raise KEY_NOT_FOUND


def check_txn(request: rpc_pb2.TxnRequest, max_ops: int) -> Steps[None]:
    """Validates a transaction: the operation count, then each operation, then duplicate keys."""
    counter = _YieldCounter()
    yield from _check_ops(request, max_ops, 0, counter)
    for branch in (request.success, request.failure):
        if _changes_twice_possible(branch):
            yield from _changes(branch, counter)


def _check_ops(
    request: rpc_pb2.TxnRequest, budget: int, level: int, counter: _YieldCounter
) -> Steps[None]:
    """Validates operations recursively. A nested transaction's budget is its parent's minus the
    parent's longest list."""
    if level > TXN_LEVELS_MAX:
        raise TXN_TOO_DEEP
    used = max(len(request.compare), len(request.success), len(request.failure))
    if used > budget:
        raise TOO_MANY_OPS
    for compare in request.compare:
        if not compare.key:
            raise EMPTY_KEY
    for branch in (request.success, request.failure):
        for op in branch:
            if counter.tick():
                yield
            which = op.WhichOneof("request")
            if which == "request_txn":
                yield from _check_ops(op.request_txn, budget - used, level + 1, counter)
            else:
                _check_op(which, getattr(op, which) if which else None)


class _IntervalSet:
    """A set of keys, stored as sorted, disjoint half-open intervals."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        """Adds [start, end), merging adjacent and overlapping intervals. An empty interval is
        ignored."""
        if start >= end:
            return
        first = bisect_left(self._ends, start)
        last = bisect_right(self._starts, end)
        if first < last:
            start = min(start, self._starts[first])
            end = max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]

    def update(self, other: _IntervalSet, counter: _YieldCounter) -> Steps[None]:
        """Adds all intervals of `other`, which must not be used afterwards."""
        if len(other._starts) > len(self._starts):
            self._starts, other._starts = other._starts, self._starts
            self._ends, other._ends = other._ends, self._ends
        for start, end in zip(other._starts, other._ends, strict=True):
            if counter.tick():
                yield
            self.add(start, end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __contains__(self, key: bytes) -> bool:
        index = bisect_right(self._starts, key) - 1
        return index >= 0 and key < self._ends[index]


def _changes_twice_possible(ops: Sequence[rpc_pb2.RequestOp]) -> bool:
    """Returns whether the branch could modify a key twice, which takes several operations or a
    nested transaction."""
    return len(ops) > 1 or any(op.HasField("request_txn") for op in ops)


def _changes(
    ops: Iterable[rpc_pb2.RequestOp], counter: _YieldCounter
) -> Steps[tuple[set[bytes], _IntervalSet]]:
    """Returns the keys that a branch puts and the ranges that it deletes. Raises if a key is
    modified twice.

    Deletes may overlap each other, but a put may not overlap another put or a delete. The two
    branches of a nested transaction may overlap, because only one runs. A nested put is checked
    against the deletes of its own level and of earlier nested siblings, but not later ones; this
    reproduces a quirk of etcd.
    """
    deletes = _IntervalSet()
    nested: list[rpc_pb2.TxnRequest] = []
    own: list[bytes] = []
    for op in ops:
        if counter.tick():
            yield
        which = op.WhichOneof("request")
        if which == "request_delete_range":
            request = op.request_delete_range
            deletes.add(request.key, request.range_end or request.key + b"\x00")
        elif which == "request_txn":
            nested.append(op.request_txn)
        elif which == "request_put":
            own.append(op.request_put.key)
    puts: set[bytes] = set()
    for txn in nested:
        inner, success_deletes = yield from _changes(txn.success, counter)
        failure_puts, failure_deletes = yield from _changes(txn.failure, counter)
        inner = _merged(inner, failure_puts)
        if not puts.isdisjoint(inner):
            raise DUPLICATE_KEY
        if deletes:
            for key in inner:
                if counter.tick():
                    yield
                if key in deletes:
                    raise DUPLICATE_KEY
        puts = _merged(puts, inner)
        yield from deletes.update(success_deletes, counter)
        yield from deletes.update(failure_deletes, counter)
    for key in own:
        if key in puts or key in deletes:
            raise DUPLICATE_KEY
        puts.add(key)
    return puts, deletes


def _merged(one: set[bytes], other: set[bytes]) -> set[bytes]:
    """Merges the smaller set into the larger one, to avoid copying the same keys at every level."""
    if len(one) < len(other):
        one, other = other, one
    one |= other
    return one


def is_read_only(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether both branches contain only ranges. A nested transaction is always treated as
    a write."""
    return _only_ranges(request.success) and _only_ranges(request.failure)


def _only_ranges(ops: Sequence[rpc_pb2.RequestOp]) -> bool:
    for position in range(len(ops)):  # noqa: SIM110 (a generator costs more than the check)
        if not ops[position].HasField("request_range"):
            return False
    return True


def is_serializable(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether every range is serializable. This is also true for a transaction without
    operations."""
    return all(
        op.request_range.serializable for ops in (request.success, request.failure) for op in ops[:]
    )


def put_cost(request: rpc_pb2.PutRequest) -> int:
    """Returns the estimated database growth caused by a put."""
    return _KEY_OVERHEAD_BYTES + len(request.key) + len(request.value)


def txn_cost(request: rpc_pb2.TxnRequest) -> Steps[int]:
    """Returns the estimated database growth of the more expensive branch, or 0 if neither has a
    put."""
    return (yield from _txn_cost(request, _YieldCounter()))


def _txn_cost(request: rpc_pb2.TxnRequest, counter: _YieldCounter) -> Steps[int]:
    costs = []
    for branch in (request.success, request.failure):
        cost = 0
        for op in branch:
            if counter.tick():
                yield
            which = op.WhichOneof("request")
            if which == "request_put":
                cost += put_cost(op.request_put)
            elif which == "request_txn":
                cost += yield from _txn_cost(op.request_txn, counter)
        costs.append(cost)
    return max(costs)


def check_peer_urls(urls: Sequence[str]) -> list[str]:
    """Returns a new member's peer URLs, trimmed and sorted. Rejects an empty list and invalid
    URLs."""
    if not urls:
        raise MEMBER_BAD_URLS
    trimmed = sorted(url.strip() for url in urls)
    for url in trimmed:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            raise MEMBER_BAD_URLS from None
        if parts.scheme in ("unix", "unixs"):
            continue
        if parts.scheme not in ("http", "https") or port is None or parts.path:
            raise MEMBER_BAD_URLS
    return trimmed


# ---- nesting depth -------------------------------------------------------------------------------
# Measures the nesting depth of a transaction that the protobuf decoder has rejected.
# The decoder fails at 100 nested messages, and some versions do not report that as the cause.


_SUCCESS, _FAILURE = 2 << 3 | 2, 3 << 3 | 2
"""Field tags of the two operation lists in a TxnRequest."""
_REQUEST_TXN = 4 << 3 | 2
"""Field tag of a nested transaction in a RequestOp."""
_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5


def nesting_depth(payload: bytes) -> int:
    """Returns the transaction nesting depth, not counting the outermost transaction.

    A malformed field is skipped together with the rest of its message.
    """
    deepest = 0
    # Items are (start, end, depth). Even depths are transactions and odd depths are operations.
    pending = [(0, len(payload), 0)]
    while pending:
        offset, end, depth = pending.pop()
        deepest = max(deepest, depth)
        while offset < end:
            tag, offset = read_varint(payload, offset, end)
            kind = tag & 7
            if kind == _VARINT:
                _, offset = read_varint(payload, offset, end)
            elif kind == _FIXED64:
                offset += 8
            elif kind == _FIXED32:
                offset += 4
            elif kind == _BYTES:
                length, offset = read_varint(payload, offset, end)
                if length > end - offset:
                    break
                if tag in ((_REQUEST_TXN,) if depth % 2 else (_SUCCESS, _FAILURE)):
                    pending.append((offset, offset + length, depth + 1))
                offset += length
            else:
                break
    return deepest // 2
