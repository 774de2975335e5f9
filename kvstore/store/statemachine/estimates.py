"""Estimates of what a write costs, mostly from the request alone (see `cost`).

Only a proposer uses these rules, so they may change.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest
from kvstore.store.statemachine.cost import overlapping_deletes
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import SLICE_RECORDS
from kvstore.store.statemachine.mvcc import walk
from kvstore.store.statemachine.reads.ranges import RangeReader
from kvstore.store.statemachine.tables import KEYS, floor_of, range_bounds
from kvstore.store.statemachine.txn_outline import outline_of

DIRECT_VALUES: Final = 16
_BOUNDED_VALUES: Final = 128
_BOUNDED_RANGES: Final = 2
"""The limits of the cost classes. A lock may read one range in both branches."""
_DELETION_COPIES: Final = 3
_RECORD_BYTES: Final = 70
"""The space of a record apart from its key, in a partly filled page."""


class Estimate(NamedTuple):
    """An upper bound on the cost of a write."""

    growth_bytes: int
    """What it adds to the store."""
    values: int = 0
    """The number of stored values of unknown size that it reads, at most DIRECT_VALUES."""
    work_bytes: int = 0
    """The size of any other stored values that it reads."""


OWN_SIZE: Final = Estimate(0)
_ONE_VALUE: Final = Estimate(0, 1)
"""The estimates of commands that add about their own size, which a member charges anyway."""


def estimate_put(request: PutRequest) -> Estimate | None:
    """Returns the estimate of a put, or None if it must be measured."""
    if request.ignore_value:
        return None
    return _ONE_VALUE if request.prev_kv else OWN_SIZE


class CostClass(Enum):
    """How far the cost of a request depends on the state."""

    DIRECT = auto()
    """It reads only a few values."""
    BOUNDED = auto()
    """It deletes ranges, which passes each key once, or it reads for a limited result, which only
    the member that responds does."""
    OPEN = auto()
    """Anything else."""


class Classification(NamedTuple):
    """The cost class of a request, and its cost apart from the scans of `ranges`."""

    cost_class: CostClass
    estimate: Estimate | None
    """None if the request must be measured, whatever its ranges contain."""
    ranges: list[tuple[bytes, bytes]]
    """The key and range end of each range that it reads or deletes."""


_OPEN: Final = Classification(CostClass.OPEN, None, [])


def classify(kind: int, payload: bytes) -> Classification:
    """Returns the cost class of a command of one of the MEASURED_KINDS, without reading the
    state."""
    outline = outline_of(kind, payload)
    if outline is None or outline.copied_values:
        return _OPEN
    compared_values, values = outline.compared_values, outline.returned_values
    reads = [RangeRequest.FromString(each) for each in outline.range_reads]
    deletes = outline.range_deletes
    for read in reads:
        if read.sort_target == RangeRequest.VALUE or not (read.limit > 0 or read.count_only):
            return _OPEN
        values += max(read.limit, 0)

    if compared_values > DIRECT_VALUES or values > _BOUNDED_VALUES or len(reads) > _BOUNDED_RANGES:
        return _OPEN
    if deletes and (any(each.prev_kv for each in deletes) or overlapping_deletes(deletes)):
        return _OPEN
    ranges = [(each.key, each.range_end) for each in reads]
    ranges += [(each.key, each.range_end) for each in deletes]
    if compared_values + values > DIRECT_VALUES or any(each.revision for each in reads):
        return Classification(CostClass.BOUNDED, None, ranges)
    estimate = Estimate(outline.put_bytes, compared_values + values)
    return Classification(CostClass.BOUNDED if ranges else CostClass.DIRECT, estimate, ranges)


def deletion_growth_bytes(
    reader: RangeReader, deletes: list[DeleteRangeRequest], max_bytes: int
) -> Job[int]:
    """Returns how much range deletes add to the store file, or any size on the same side of
    `max_bytes`. Each key gets a tombstone in two tables, and its page of the index is copied."""
    if _DELETION_COPIES * reader.txn.size_bytes(KEYS) <= max_bytes:
        return 0
    floor, size = floor_of(reader.revision), 0
    for delete in deletes:
        position: bytes | None
        position, stop = range_bounds(delete.key, delete.range_end)
        while position is not None and size <= max_bytes:
            found, position = walk(
                reader.txn, position, stop, floor=floor, want=None, records=SLICE_RECORDS
            )
            size += _DELETION_COPIES * sum([len(key) + _RECORD_BYTES for key, _ in found])
            yield
    return size
