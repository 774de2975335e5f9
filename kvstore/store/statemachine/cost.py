"""What applying a write costs: the work, the memory of its result, and the growth of the store.

Most requests name everything that they touch, so their size limits their cost. Others can be tiny
and still compare a whole prefix a thousand times, return it, or copy large values. `estimates`
tells them apart, and `CostMeter` finds the cost of the second kind in a given state.

The state can change before the entry is applied. Such a request therefore enters the log as a
METERED command, together with the *allowance* that its proposer has reserved. Every member measures
it again just before applying it, and rejects it without any change if it exceeds the allowance.

The meter thus decides the outcome of entries. **Its rules must never change**, and it counts only
what is the same on all members: the live keys and their sizes. It charges both branches of a
transaction, so it needs to evaluate no compare. Deleting a key is free, because it can be
deleted only once.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.errors import Code, EtcdError
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import SLICE_BYTES
from kvstore.store.statemachine.mvcc import fetch, walk
from kvstore.store.statemachine.quota import put_cost
from kvstore.store.statemachine.reads.ranges import RangeReader
from kvstore.store.statemachine.tables import floor_of, range_bounds

KEY_WORK_BYTES: Final = 1024
"""Work is counted in bytes read. Examining a key takes as long as reading this many."""
_OPERATION_WORK_BYTES: Final = KEY_WORK_BYTES
_SCAN_WORK_BYTES: Final = 32 * KEY_WORK_BYTES
"""The work of starting the scan of a range."""
_KEY_MEMORY_BYTES: Final = 128
"""The memory that a selected key takes in addition to its bytes."""
_STEP_RECORDS: Final = 256

_METERED_HEAD: Final = struct.Struct(">BQQQ")

MEASURED_KINDS: Final = frozenset((CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN))
ALLOWANCE_EXCEEDED: Final = EtcdError(
    Code.ABORTED, "kvstore: the request's keys grew while it was being replicated; try again"
)
"""The result of a METERED entry that exceeds its allowance. Its proposer measures it again."""


class Cost(NamedTuple):
    """The cost of a write, or a limit on it."""

    work_bytes: int
    """The bytes that applying it reads (see KEY_WORK_BYTES)."""
    memory_bytes: int
    """The size of its result, and of what is selected or sorted for it."""
    growth_bytes: int
    """What it adds to the store."""


def as_txn(kind: int, payload: bytes) -> TxnRequest:
    """Decodes a command of one of the MEASURED_KINDS into a transaction with the same effect."""
    if kind == CommandKind.PUT:
        return TxnRequest(success=[RequestOp(request_put=PutRequest.FromString(payload))])
    if kind == CommandKind.DELETE_RANGE:
        delete = DeleteRangeRequest.FromString(payload)
        return TxnRequest(success=[RequestOp(request_delete_range=delete)])
    request: TxnRequest = TxnRequest.FromString(payload)
    return request


def overlapping_deletes(deletes: list[DeleteRangeRequest]) -> list[DeleteRangeRequest]:
    """Returns the range deletes that may scan keys that another one scans too."""
    overlapping: list[DeleteRangeRequest] = []
    reached: bytes | None = b""
    for delete in sorted(deletes, key=lambda each: each.key):
        start, stop = range_bounds(delete.key, delete.range_end)
        if reached is None or start < reached:
            overlapping.append(delete)
        if reached is not None:
            reached = None if stop is None else max(reached, stop)
    return overlapping


class Extent:
    """The live keys of a range."""

    __slots__ = ("key_bytes", "keys", "largest_bytes", "pair_bytes", "skipped")

    def __init__(self) -> None:
        self.keys = 0
        self.key_bytes = 0
        self.pair_bytes = 0
        self.largest_bytes = 0
        """The total and the largest size of their encoded KeyValues, if those were read."""
        self.skipped = 0
        """About how many other records the scan has passed, which differs between members."""

    @property
    def work_bytes(self) -> int:
        """The work of reading the range."""
        return self.keys * KEY_WORK_BYTES + self.key_bytes + self.pair_bytes


KnownExtents = dict[tuple[bytes, bytes, bool], Extent]
"""The extents of ranges in a recent state, by key, range end and whether values were read."""


class CostMeter:
    """Measures one request, and stops as soon as it exceeds a limit."""

    def __init__(
        self,
        reader: RangeReader,
        limit: Cost,
        max_skipped: int | None = None,
        known: KnownExtents | None = None,
    ) -> None:
        """`max_skipped` also limits the deleted keys and old versions that the request passes.
        Their number differs between members, so only a proposer may set it. The same holds for
        `known`, which replaces scans and receives their results."""
        self._reader = reader
        self._limit = limit
        self._max_skipped = max_skipped
        self._known = known
        self._extents: dict[tuple[bytes, bytes, int, bool], Extent] = {}
        self.free_deletes: list[DeleteRangeRequest] = []
        """The request's range deletes that return no values."""
        self._written = Extent()
        """The request's puts so far. Any of its later reads may find them."""
        self._slice_bytes = 0
        self.work_bytes = 0
        self.memory_bytes = 0
        self.growth_bytes = 0
        self.copied_bytes = 0
        """The part of the growth that puts with `ignore_value` cause."""
        self.skipped = 0

    @property
    def cost(self) -> Cost:
        """The cost so far. Unless the meter `is_exceeded`, `measure` makes it complete."""
        return Cost(self.work_bytes, self.memory_bytes, self.growth_bytes)

    @property
    def is_exceeded(self) -> bool:
        """Whether the request exceeds a limit."""
        limit = self._limit
        return (
            self.work_bytes > limit.work_bytes
            or self.memory_bytes > limit.memory_bytes
            or self.growth_bytes > limit.growth_bytes
            or (self._max_skipped is not None and self.skipped > self._max_skipped)
        )

    def measure(self, request: TxnRequest) -> Job[None]:
        """Adds the cost of a transaction."""
        yield from self._txn(request)
        yield from self.measure_deletes(overlapping_deletes(self.free_deletes))

    def measure_deletes(self, deletes: list[DeleteRangeRequest]) -> Job[None]:
        """Adds the work of finding the keys of range deletes."""
        for delete in deletes:
            if self.is_exceeded:
                return
            yield from self._read(delete.key, delete.range_end, with_values=False)

    def _txn(self, request: TxnRequest) -> Job[None]:
        for compare in request.compare[:]:
            if self.is_exceeded:
                return
            by_value = compare.target == Compare.VALUE
            if self._count_operation():
                yield
            if by_value or compare.range_end:
                yield from self._read(compare.key, compare.range_end, with_values=by_value)
        for operation in request.success[:] + request.failure[:]:
            if self.is_exceeded:
                return
            if self._count_operation():
                yield
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                yield from self._put(operation.request_put)
            elif kind == "request_range":
                yield from self._range(operation.request_range)
            elif kind == "request_delete_range":
                yield from self._delete(operation.request_delete_range)
            elif kind == "request_txn":
                yield from self._txn(operation.request_txn)

    def _put(self, put: PutRequest) -> Job[None]:
        size = put_cost(put)
        if put.ignore_value or put.prev_kv:
            before = yield from self._read(put.key, b"", with_values=True)
            if put.prev_kv:
                self.memory_bytes += before.pair_bytes
            if put.ignore_value:
                self.copied_bytes += before.pair_bytes
                size += before.pair_bytes
        self.growth_bytes += size
        written = self._written
        written.keys += 1
        written.pair_bytes += size
        written.largest_bytes = max(written.largest_bytes, size)

    def _range(self, read: RangeRequest) -> Job[None]:
        sorts_values = read.sort_target == RangeRequest.VALUE
        with_values = not read.count_only and (sorts_values or not read.keys_only)
        found = yield from self._read(read.key, read.range_end, with_values, read.revision)
        written = self._written
        if read.range_end:
            own_bytes = written.pair_bytes
            self.work_bytes += written.work_bytes
        else:
            own_bytes = written.largest_bytes
            self.work_bytes += own_bytes
        if read.count_only:
            return
        pair_bytes = found.pair_bytes + own_bytes
        if read.limit > 0 and not sorts_values:
            largest_bytes = max(found.largest_bytes, written.largest_bytes)
            pair_bytes = min(pair_bytes, read.limit * largest_bytes)
        self.memory_bytes += found.keys * _KEY_MEMORY_BYTES + found.key_bytes + pair_bytes

    def _delete(self, delete: DeleteRangeRequest) -> Job[None]:
        if delete.prev_kv:
            found = yield from self._read(delete.key, delete.range_end, with_values=True)
            self.memory_bytes += found.keys * _KEY_MEMORY_BYTES + found.pair_bytes
        elif delete.range_end:
            self.work_bytes += _SCAN_WORK_BYTES
            self.free_deletes.append(delete)

    def _count_operation(self) -> bool:
        """Charges one operation. Returns whether it is time to yield."""
        self.work_bytes += _OPERATION_WORK_BYTES
        return self._ends_slice(8 * _OPERATION_WORK_BYTES)

    def _ends_slice(self, work_bytes: int) -> bool:
        self._slice_bytes += work_bytes
        if self._slice_bytes < SLICE_BYTES // 2:
            return False
        self._slice_bytes = 0
        return True

    def _read(
        self, key: bytes, range_end: bytes, with_values: bool, revision: int = 0
    ) -> Job[Extent]:
        """Charges the work of reading a key or a range, and returns its extent."""
        reader = self._reader
        if not 0 < revision <= reader.revision or reader.is_compacted(revision):
            revision = reader.revision  # If it is invalid, the request fails anyway.
        name = key, range_end, revision, with_values
        extent = self._extents.get(name)
        known = self._known if range_end and revision == reader.revision else None
        if extent is None and known is not None:
            extent = known.get((key, range_end, with_values))
        if extent is None:
            extent = yield from self._scan(range_bounds(key, range_end), revision, with_values)
            self._extents[name] = extent
        self.work_bytes += extent.work_bytes + (_SCAN_WORK_BYTES if range_end else 0)
        self.skipped += extent.skipped
        if known is not None and not self.is_exceeded:  # otherwise, the scan may be incomplete
            known[key, range_end, with_values] = extent
        return extent

    def _scan(
        self, bounds: tuple[bytes, bytes | None], revision: int, with_values: bool
    ) -> Job[Extent]:
        """Returns the extent of a range, or of as much of it as exceeds a limit."""
        txn, floor = self._reader.txn, floor_of(revision)
        max_work_bytes = self._limit.work_bytes - self.work_bytes
        extent = Extent()
        position: bytes | None = bounds[0]
        while position is not None and extent.work_bytes <= max_work_bytes:
            if self._max_skipped is not None and extent.skipped > self._max_skipped:
                break
            found, position = walk(
                txn, position, bounds[1], floor=floor, want=None, records=_STEP_RECORDS
            )
            extent.keys += len(found)
            extent.key_bytes += sum([len(record_key) for record_key, _ in found])
            if position is not None:
                extent.skipped += _STEP_RECORDS - len(found)
            if self._ends_slice((_STEP_RECORDS if position else len(found) + 8) * KEY_WORK_BYTES):
                yield
            while with_values and found and extent.work_bytes <= max_work_bytes:
                sizes = [len(pair) for pair in fetch(txn, found)]
                found = found[len(sizes) :]
                extent.pair_bytes += sum(sizes)
                extent.largest_bytes = max(extent.largest_bytes, *sizes)
                if self._ends_slice(sum(sizes) + len(sizes) * KEY_WORK_BYTES):
                    yield
        return extent


def metered_payload(allowance: Cost, kind: int, payload: bytes) -> bytes:
    """Encodes a METERED payload: the allowance, and a command of one of the MEASURED_KINDS."""
    return _METERED_HEAD.pack(kind, *allowance) + payload


def read_metered(payload: bytes) -> tuple[Cost, int, bytes]:
    """Decodes a `metered_payload` into (allowance, kind, payload)."""
    if len(payload) < _METERED_HEAD.size or payload[0] not in MEASURED_KINDS:
        raise DecodeError(f"invalid metered command {payload[:32].hex()} (hex)")
    kind, *allowance = _METERED_HEAD.unpack_from(payload)
    return Cost(*allowance), kind, payload[_METERED_HEAD.size :]
