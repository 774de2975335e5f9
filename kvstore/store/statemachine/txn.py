"""Executes transactions: compares, then validation, then the operations of the chosen path.

The order matches etcd's. All compares on the path, including nested ones, are evaluated against the
state before the transaction. Then the path's puts are validated (the key for ignore_*, and the
lease), followed by its ranges (the revision) and the quotas. Writes happen only after that, so a
failed transaction changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from kvstore import errors
from kvstore.base.protobuf_wire import bytes_field, int_field, varint
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    TxnRequest,
)
from kvstore.store.statemachine.auth.permissions import KeyRanges
from kvstore.store.statemachine.jobs import Job, joined
from kvstore.store.statemachine.limits import (
    INTERNAL_PREFIX,
    SLICE_BYTES,
    SLICE_OPERATIONS,
    SLICE_VALUES,
)
from kvstore.store.statemachine.mvcc import fetch, newest, stored, walk
from kvstore.store.statemachine.quotas.enforcement import Growth
from kvstore.store.statemachine.reads.ranges import RangeReader
from kvstore.store.statemachine.tables import Version, floor_of, range_bounds, read_version
from kvstore.store.statemachine.wire import simple_puts
from kvstore.store.statemachine.write_txn import ABSENT, PendingState
from raft.types import new_tuple

# Looking these up in their class takes longer than evaluating a compare.
_BY_VALUE: Final[int] = Compare.VALUE
_BY_VERSION: Final[int] = Compare.VERSION
_BY_CREATE: Final[int] = Compare.CREATE
_BY_MOD: Final[int] = Compare.MOD
_BY_LEASE: Final[int] = Compare.LEASE
_EQUAL: Final[int] = Compare.EQUAL
_NOT_EQUAL: Final[int] = Compare.NOT_EQUAL
_GREATER: Final[int] = Compare.GREATER
_LESS: Final[int] = Compare.LESS

_HEADER: Final = 1
_PREV_KV: Final = b"\x12"
_PREV_KVS: Final = b"\x1a"
_DELETED_FIELD: Final = 2
_SUCCEEDED: Final = b"\x10\x01"
_RESPONSES_FIELD: Final = 3
_REVISION_FIELD: Final = 3
_PUT_FIELD: Final = 2
_OPERATION_BYTES: Final = SLICE_BYTES // SLICE_OPERATIONS
"""Copying this many bytes takes as long as an operation."""
_OP_FIELD: Final = {
    "request_range": 1,
    "request_put": _PUT_FIELD,
    "request_delete_range": 3,
    "request_txn": 4,
}


class TxnPath(NamedTuple):
    """The branch that a transaction takes, and the paths of its nested transactions."""

    succeeded: bool
    ops: Sequence[tuple[str | None, Any]]
    """The field name and request of each operation, or its path if it is a transaction. They are
    extracted once, because protobuf allocates a wrapper on each access."""


class _TxnContext:
    """What must be validated on a path, and an operation budget per slice. Nested transactions can
    have tens of thousands of operations."""

    __slots__ = ("_left", "deletes", "puts", "revisions")

    def __init__(self) -> None:
        self._left = SLICE_OPERATIONS
        self.puts: list[PutRequest] = []
        self.deletes: list[tuple[bytes, bytes]] = []
        """The key and the range end of each deletion."""
        self.revisions: list[int] = []
        """The revisions that ranges specify."""

    def must_yield(self, is_range: bool = False) -> bool:
        """Counts one operation and returns whether it is time to yield. One on a range of keys can
        take up to a slice without yielding by itself."""
        self._left -= SLICE_OPERATIONS // 4 if is_range else 1
        if self._left > 0:
            return False
        self._left = SLICE_OPERATIONS
        return True

    def charge(self, chunks: list[bytes]) -> list[bytes]:
        """Counts data that an operation has read, and returns it. Reading, verifying and decoding
        copy it about four times."""
        self._left -= 4 * (sum(map(len, chunks)) // _OPERATION_BYTES)
        return chunks


def choose_path(
    reader: RangeReader,
    request: TxnRequest,
    context: _TxnContext,
    compare_result: bool | None = None,
) -> Job[TxnPath]:
    """Evaluates all compares on the path against the state of `reader`.

    `compare_result` is the result of the outermost compares, if it is already known.
    """
    succeeded = compare_result is not False
    for compare in request.compare if compare_result is None else ():
        if context.must_yield(bool(compare.range_end)):
            yield
        holds = yield from _holds(reader, compare, context)
        if not holds:
            succeeded = False
            break
    branch = request.success if succeeded else request.failure
    ops: list[tuple[str | None, Any]] = []
    for position in range(len(branch)):  # Protobuf's iteration ends with a slow IndexError.
        if context.must_yield():
            yield
        op = branch[position]
        kind = op.WhichOneof("request")
        body: Any = getattr(op, kind) if kind else None
        if kind == "request_put":
            context.puts.append(body)
        elif kind == "request_delete_range":
            context.deletes.append((body.key, body.range_end))
        elif kind == "request_txn":
            body = yield from choose_path(reader, body, context)
        elif kind == "request_range" and body.revision:
            context.revisions.append(body.revision)
        ops.append((kind, body))
    path: TxnPath = new_tuple(TxnPath, (succeeded, ops))
    return path


def _holds(reader: RangeReader, compare: Compare, context: _TxnContext) -> Job[bool]:
    """Evaluates one compare against every key in its range, or against an absent key if none."""
    txn, revision = reader.txn, reader.revision
    by_value = compare.target == _BY_VALUE
    if not compare.range_end:
        version = newest(txn, compare.key, revision)
        if version is None:
            return _absent_holds(compare)
        value = _value(context.charge([stored(txn, version)])[0]) if by_value else b""
        return _version_holds(compare, version, value)
    position: bytes | None
    position, stop = range_bounds(compare.key, compare.range_end)
    floor, is_empty = floor_of(revision), True
    while position is not None:
        found, position = walk(txn, position, stop, floor=floor, want=None, records=SLICE_VALUES)
        is_empty = is_empty and not found
        while found:
            pairs = context.charge(fetch(txn, found)) if by_value else [b""] * len(found)
            for item, kv in zip(found, pairs, strict=False):
                if not _version_holds(compare, read_version(*item), kv and _value(kv)):
                    return False
            found = found[len(pairs) :]
            if found:
                yield
        if position is not None:
            yield
    return _absent_holds(compare) if is_empty else True


def _value(kv: bytes) -> bytes:
    value: bytes = KeyValue.FromString(kv).value
    return value


def _absent_holds(compare: Compare) -> bool:
    # A value compare fails for a missing key, which on the wire is the same as an empty value.
    return compare.target != _BY_VALUE and _version_holds(compare, ABSENT, b"")


def _version_holds(compare: Compare, version: Version, value: bytes) -> bool:
    """Evaluates one compare for one key. An unset operand is zero or empty."""
    target: int = compare.target
    result: int = compare.result
    if target == _BY_VALUE:
        return _compares(result, value, compare.value)
    if target == _BY_VERSION:
        return _compares(result, version.version, compare.version)
    if target == _BY_CREATE:
        return _compares(result, version.create, compare.create_revision)
    if target == _BY_MOD:
        return _compares(result, version.main, compare.mod_revision)
    if target == _BY_LEASE:
        return _compares(result, version.lease, compare.lease)
    return _compares(result, 0, 0)  # etcd treats an unknown target as equal.


def _compares(result: int, actual: Any, expected: Any) -> bool:
    """Compares two integers or two byte strings."""
    if result == _EQUAL:
        return bool(actual == expected)
    if result == _NOT_EQUAL:
        return bool(actual != expected)
    if result == _GREATER:
        return bool(actual > expected)
    if result == _LESS:
        return bool(actual < expected)
    return True  # etcd treats an unknown result operator as true.


def _check_put(pending: PendingState, request: PutRequest) -> None:
    if (request.ignore_value or request.ignore_lease) and pending.newest(request.key) is None:
        raise errors.KEY_NOT_FOUND
    if request.lease and not pending.accepts_keys(request.lease):
        raise errors.LEASE_NOT_FOUND


def _check_revisions(reader: RangeReader, revisions: list[int]) -> None:
    for revision in revisions:
        if revision > reader.revision:
            raise errors.FUTURE_REVISION
        # As in etcd, a negative revision is checked too, although a standalone range treats it as
        # the latest.
        if reader.is_compacted(revision):
            raise errors.COMPACTED


def write_txn(pending: PendingState, request: TxnRequest, payload: bytes) -> bytes | Job[bytes]:
    """Applies a transaction, encoded as `payload`, and returns its TxnResponse without the header.

    Most transactions only compare and put keys. Those take a fast path without a job.
    """
    compare_result = _compare_fast(pending, request)
    incarnation = pending.state.incarnation
    if incarnation.must_exceed and (incarnation.delays_sessions or not compare_result):
        _check_lock_after_restore(pending, request)
    skips_reads = not pending.needs_response
    puts = None if compare_result is None else simple_puts(payload, compare_result, skips_reads)
    if puts is None or _has_quota(pending, puts):
        return _write_txn(pending, request, compare_result)
    for _, _, lease in puts:
        if lease and not pending.accepts_keys(lease):
            raise errors.LEASE_NOT_FOUND
    for key, value, lease in puts:
        pending.put(key, value, lease, pending.newest(key))
    if not pending.needs_response:
        return b""
    response = _response_start(_PUT_FIELD, _nested_header(pending.reading_revision), 0) * len(puts)
    return _SUCCEEDED + response if compare_result else response


def _has_quota(pending: PendingState, puts: list[tuple[bytes, bytes, int]]) -> bool:
    quotas = pending.state.quotas
    return quotas.limits_keys and any(quotas.subjects_of_key(put[0]) for put in puts)


def _check_quotas(pending: PendingState, context: _TxnContext) -> Job[None]:
    """Raises if a path exceeds a quota. Its deletions are measured only if it needs their space."""
    growth = Growth(pending)
    for request in context.puts:
        if request.ignore_value:
            growth.write(request.key, pending.size_of(pending.newest(request.key)))
        else:
            growth.write(request.key, len(request.key) + len(request.value))
        if growth.must_yield() or request.ignore_value:
            yield
    if growth.error() is not None:
        yield from growth.delete_ranges(KeyRanges(context.deletes))
        error = growth.error()
        if error is not None:
            raise error


def _check_lock_after_restore(pending: PendingState, request: TxnRequest) -> None:
    """Keeps a transaction from acquiring a lock that a client of the former cluster may hold.

    A client whose key is in the backup takes the failure branch and believes that it has the lock,
    so a lease that has ended is rejected even if its put does not run. While new sessions are
    delayed, the only usable leases are the registry's, which must not stand in for one.
    """
    delays_sessions = pending.state.incarnation.delays_sessions
    for operation in request.success:
        put = operation.request_put
        lease = pending.lease(put.lease) if put.lease else None
        if lease is None:
            continue
        if lease.ended or (delays_sessions and not put.key.startswith(INTERNAL_PREFIX)):
            raise errors.LEASE_NOT_FOUND


def _compare_fast(pending: PendingState, request: TxnRequest) -> bool | None:
    """Evaluates the compares without yielding. Returns None if there are too many, any ranges or
    large values."""
    compares = request.compare
    if len(compares) > SLICE_OPERATIONS:
        return None
    holds = True
    for compare in compares[:]:
        if compare.range_end:
            return None
        if holds:
            version = pending.newest(compare.key)
            if version is None:
                holds = _absent_holds(compare)
            else:
                by_value = compare.target == _BY_VALUE
                value = _value(pending.stored(version)) if by_value else b""
                if len(value) > _OPERATION_BYTES:
                    return None
                holds = _version_holds(compare, version, value)
    return holds


def _write_txn(
    pending: PendingState, request: TxnRequest, compare_result: bool | None
) -> Job[bytes]:
    reader = pending.reader()
    context = _TxnContext()
    path = yield from choose_path(reader, request, context, compare_result)
    for request_put in context.puts:
        if context.must_yield():
            yield
        _check_put(pending, request_put)
    _check_revisions(reader, context.revisions)
    if pending.state.quotas.limits_keys and context.puts:
        yield from _check_quotas(pending, context)
    return (yield from joined((yield from _execute(pending, path, context))))


def read_txn(reader: RangeReader, request: TxnRequest) -> Job[bytes]:
    """Executes a read-only transaction and returns its TxnResponse without the header."""
    context = _TxnContext()
    path = yield from choose_path(reader, request, context)
    _check_revisions(reader, context.revisions)
    header, parts = _nested_header(reader.revision), [_SUCCEEDED if path.succeeded else b""]
    for kind, op in path.ops:
        assert kind == "request_range", "write in a read-only transaction"
        if context.must_yield(bool(op.range_end)):
            yield
        chunks = context.charge((yield from reader.range(op)).chunks)
        parts += (_response_start(1, header, sum(map(len, chunks))), *chunks)
    return (yield from joined(parts))


def _execute(pending: PendingState, path: TxnPath, context: _TxnContext) -> Job[list[bytes]]:
    """Returns the response in chunks, so that nesting copies no values."""
    needs_response = pending.needs_response
    parts = [_SUCCEEDED if path.succeeded else b""]
    for kind, op in path.ops:
        if context.must_yield(
            op.ignore_value
            if kind == "request_put"
            else kind in ("request_range", "request_delete_range") and bool(op.range_end)
        ):
            yield
        header = b""
        chunks: list[bytes] = []
        if kind == "request_range":
            if needs_response:
                chunks = (yield from pending.reader().range(op)).chunks
        elif kind == "request_put":
            chunks = [put(pending, op, pending.newest(op.key))]
        elif kind == "request_delete_range":
            chunks = yield from _delete_range(pending, op)
        elif kind == "request_txn":
            chunks = yield from _execute(pending, op, context)
            header = _EMPTY_HEADER
        if needs_response:
            header = header or _nested_header(pending.reading_revision)
            size = sum(map(len, context.charge(chunks)))
            parts.append(_response_start(_OP_FIELD[kind], header, size) if kind else _NO_RESPONSE)
            parts += chunks
    return parts if needs_response else []


_EMPTY_HEADER: Final = bytes_field(_HEADER, b"")
"""etcd gives the response of a nested transaction an empty header."""
_NO_RESPONSE: Final = bytes_field(_RESPONSES_FIELD, b"")


def _nested_header(revision: int) -> bytes:
    return bytes_field(_HEADER, int_field(_REVISION_FIELD, revision))


def _response_start(field: int, header: bytes, body_bytes: int) -> bytes:
    """Encodes an operation's response up to its body."""
    start = varint(field << 3 | 2) + varint(len(header) + body_bytes) + header
    return varint(_RESPONSES_FIELD << 3 | 2) + varint(len(start) + body_bytes) + start


def put(pending: PendingState, request: PutRequest, before: Version | None) -> bytes:
    """Applies a validated put and returns its PutResponse without the header.

    `before` is the key's live version.
    """
    value = request.value
    lease = request.lease
    body = b""
    if before is not None:
        if request.ignore_value:
            value = KeyValue.FromString(pending.stored(before)).value
        if request.ignore_lease:
            lease = before.lease
        if request.prev_kv and pending.needs_response:
            kv = pending.stored(before)
            body = b"".join((_PREV_KV, varint(len(kv)), kv))
    pending.put(request.key, value, lease, before)
    return body


def delete_range(pending: PendingState, request: DeleteRangeRequest) -> Job[bytes]:
    """Deletes a range and returns the DeleteRangeResponse without its header."""
    return (yield from joined((yield from _delete_range(pending, request))))


def _delete_range(pending: PendingState, request: DeleteRangeRequest) -> Job[list[bytes]]:
    chunks: list[bytes] = []

    def add(pairs: list[bytes]) -> None:
        chunks.append(b"".join([part for kv in pairs for part in (_PREV_KVS, varint(len(kv)), kv)]))

    previous = add if request.prev_kv and pending.needs_response else None
    deleted = yield from pending.delete_range(request.key, request.range_end, previous)
    return [int_field(_DELETED_FIELD, deleted), *chunks]
