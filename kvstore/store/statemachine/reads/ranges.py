"""Executes a RangeRequest: selection, sorting, counting and encoding of the response.

The order of steps matches etcd's, including its quirks. With sort order "none", the limit is
applied before sorting, and otherwise after it. `count` ignores the limit and filters, but `more`
does not.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import compress
from typing import Any, Final, NamedTuple, Protocol

from kvstore import errors
from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.protobuf_wire import int_field, varint
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.statemachine.incarnation import LostRevisions, is_lost
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import (
    COUNT_CACHE_ENTRIES,
    RANGE_CACHE_KEYS,
    RANGE_CACHE_SLICES,
    SLICE_BYTES,
    SLICE_RECORDS,
    SLICE_VALUES,
)
from kvstore.store.statemachine.mvcc import (
    LiveVersion,
    fetch,
    has_versions,
    missing_revision_error,
    walk,
)
from kvstore.store.statemachine.reads.key_counts import LiveCounts
from kvstore.store.statemachine.reads.range_cache import PairCache, PairRun, RangeCache, kvs_fields
from kvstore.store.statemachine.tables import (
    AFTER_ALL_STAMPS,
    KEYS,
    REVISIONS,
    STAMP_BYTES,
    floor_of,
    key_of,
    key_of_ordered,
    ordered_key,
    range_bounds,
    read_version,
    stamp_of,
)
from kvstore.store.statemachine.wire import pair
from kvstore.store.storage.store import ReadTxn
from raft.types import new_tuple

_ORDER_NONE: Final = RangeRequest.SortOrder.NONE
_DESCEND: Final = RangeRequest.SortOrder.DESCEND
_BY_KEY: Final = RangeRequest.SortTarget.KEY
_BY_VERSION: Final = RangeRequest.SortTarget.VERSION
_BY_CREATE: Final = RangeRequest.SortTarget.CREATE
_BY_MOD: Final = RangeRequest.SortTarget.MOD
_BY_VALUE: Final = RangeRequest.SortTarget.VALUE

_KVS: Final = b"\x12"
_MORE: Final = b"\x18\x01"
_COUNT_FIELD: Final = 4
_COUNT_ONE: Final = b"\x20\x01"
_NO_REVISION: Final = -1
"""The revision of a temporary, empty count cache that commits do not update."""
_VERSION_BYTES: Final = 256
"""The memory of a selected version while it is sorted, in addition to its key."""


class Meter(Protocol):
    """Counts the memory that a read needs, such as `kvstore.base.result_meter.ResultMeter`."""

    def add(self, count: int, /) -> bool:
        """Counts bytes that the read needs, or no longer needs if negative. May raise EtcdError.

        Once it has returned False, the read keeps nothing more, and its result must be discarded.
        """


class RangeResult(NamedTuple):
    """A RangeResponse without its header, plus metadata for pagination."""

    chunks: list[bytes]
    """The body in chunks. Joining a large body is slow enough to need a thread."""
    count: int  # type: ignore[assignment]  # shadows tuple.count
    """The number of keys in the range, regardless of the limit and filters."""
    more: bool
    returned: int
    """The number of pairs in the body."""
    last_key: bytes
    """In ascending key order, the key of the last pair; empty if there is none. The next page
    starts at this key plus a zero byte."""

    @property
    def body(self) -> bytes:
        """The encoded RangeResponse."""
        return b"".join(self.chunks)


class CountCache:
    """A cache of range counts at fixed revisions, which never change.

    It avoids recounting the rest of a range for every page. `live` holds the counts for the current
    state.
    """

    __slots__ = ("fixed", "live")

    def __init__(self, revision: int = 0) -> None:
        self.live = LiveCounts(revision)
        self.fixed: BoundedCache[tuple[bytes, bytes | None, int], int] = BoundedCache(
            COUNT_CACHE_ENTRIES
        )
        """The counts of [start, stop) of `keys`, by start, stop and revision."""


class RangeReader(NamedTuple):
    """Reads ranges from a transaction, given its latest revision and compact revision."""

    txn: ReadTxn
    revision: int
    compact_revision: int
    lost_revisions: LostRevisions = ()
    counts: CountCache | None = None
    cache: RangeCache | None = None
    """Both caches are only for committed states, because an open batch's revision may still
    change."""
    meter: Meter | None = None

    def is_compacted(self, revision: int) -> bool:
        """Returns whether a revision was compacted, or lost in a restore."""
        return revision < self.compact_revision or is_lost(self.lost_revisions, revision)

    def range(self, request: RangeRequest, page_bytes: int = 0) -> Job[RangeResult]:
        """Executes a request. Raises COMPACTED or FUTURE_REVISION.

        A result in ascending key order ends early, as if at its limit, once it has `page_bytes`.
        """
        revision = request.revision
        if revision <= 0:
            revision = self.revision
        elif revision > self.revision:
            raise errors.FUTURE_REVISION
        elif self.is_compacted(revision):
            raise errors.COMPACTED
        if not request.range_end and not (
            request.count_only or request.keys_only or _is_filtered(request)
        ):
            return self._point(request.key, revision)
        bounds = range_bounds(request.key, request.range_end)
        if request.count_only:
            count = yield from self._count(*bounds, revision)
            return RangeResult([int_field(_COUNT_FIELD, count)], count, False, 0, b"")
        if _is_simple(request):
            return (yield from self._in_key_order(request, bounds, revision, page_bytes))
        return (yield from self._sorted(request, bounds, revision))

    def may_keep(self, count: int) -> bool:
        """Reports bytes to the meter, if there is one; see `Meter.add`."""
        return self.meter is None or self.meter.add(count)

    def _point(self, key: bytes, revision: int) -> RangeResult:
        """Reads one key: finds its version in `keys`, and copies the pair from `revisions`."""
        ordered = ordered_key(key)
        found = self.txn.seek(KEYS, ordered + floor_of(revision), ordered + AFTER_ALL_STAMPS)
        if found is None or not found[1]:
            return _NOTHING
        revision_key = stamp_of(found[0][-STAMP_BYTES:])
        kv = self.txn.get(REVISIONS, revision_key)
        if kv is None:
            raise missing_revision_error(revision_key)
        if not self.may_keep(len(kv)):
            return _NOTHING
        body = b"".join((_KVS, varint(len(kv)), kv, _COUNT_ONE))
        return RangeResult([body], 1, False, 1, key)

    def _in_key_order(
        self,
        request: RangeRequest,
        bounds: tuple[bytes, bytes | None],
        revision: int,
        page_bytes: int,
    ) -> Job[RangeResult]:
        """Encodes pairs during the scan, for the requests that `_is_simple` accepts."""
        start, stop = bounds
        limit = max(request.limit, 0)
        step = -1 if request.sort_order == _DESCEND else 1
        chunks: list[bytes] = []
        returned = size = spent = walks = 0
        last = b""
        position: bytes | None = start
        cache: PairCache | None = None
        if (caches := self.cache) is not None and request.range_end:
            cache = caches.keys_only if request.keys_only else caches.pairs
        while position is not None and (not limit or returned < limit):
            if spent >= SLICE_VALUES:
                yield
                spent = 0

            # Read each run from the cache if possible, otherwise from the store.
            want = limit - returned if limit else None
            run = None if cache is None else cache.take(position, stop, revision, want)
            if run is None:
                walks += 1
                is_current = cache is not None and cache.revision == revision
                run = self._from_store(
                    request, (position, stop), revision, want, cache if is_current else None, walks
                )
            if self.may_keep(0):
                chunk = b"".join(run.fields if step == 1 else run.fields[::-1])
                run_bytes = len(chunk)
            else:  # The read only measures.
                chunk, run_bytes = b"", sum(map(len, run.fields))
            if self.may_keep(run_bytes):
                chunks.append(chunk)
            size += run_bytes
            returned += len(run.fields)
            last = run.last or last
            spent += run.cost
            position = run.resume
            if step == 1 and 0 < page_bytes <= size:
                break

        # If the limit was reached, the range must still be counted. Unlike the end of the page, its
        # bounds stay the same while keys come and go, so their segments are reused.
        count = returned
        if position is not None:
            count = yield from self._count(start, stop, revision)
        more = count > returned
        last_key = key_of_ordered(last) if last else b""
        if more and self.counts is not None:
            self.counts.fixed.put((ordered_key(last_key + b"\0"), stop, revision), count - returned)
        chunks = chunks[::step]
        return _result(chunks, count=count, more=more, returned=returned, last_key=last_key)

    def _from_store(
        self,
        request: RangeRequest,
        span: tuple[bytes, bytes | None],
        revision: int,
        want: int | None,
        cache: PairCache | None,
        walks: int,
    ) -> PairRun:
        """Reads the start of a span from the store, up to the next block of `cache`, which is at
        `revision`. `walks` counts these calls for one request."""
        start, stop = span
        edge = stop if cache is None else cache.gap_end(start, stop)
        floor = floor_of(revision)
        found, resume = walk(self.txn, start, edge, floor=floor, want=want, records=SLICE_VALUES)
        cost = SLICE_VALUES
        if resume is None:
            cost = max(len(found), SLICE_VALUES // 4)
            resume = edge
        elif not resume.endswith(AFTER_ALL_STAMPS):
            # The scan stopped among a key's versions. Cache boundaries lie between keys, so rewind
            # to the first version. This still makes progress, because STALE_RUN is much smaller
            # than a slice.
            resume = resume[: -len(floor)]
        fields = self._encoded(request, found)
        cost += sum(map(len, fields)) * SLICE_VALUES // SLICE_BYTES
        if len(fields) < len(found):
            found, resume = found[: len(fields)], found[len(fields)][0][:-STAMP_BYTES]
        if (
            cache is not None
            and (walks <= RANGE_CACHE_SLICES or cache.is_half_empty)
            and has_versions(found, RANGE_CACHE_KEYS)
        ):
            cache.keep((start, resume), [item[0][:-STAMP_BYTES] for item in found], fields)
        last = found[-1][0][:-STAMP_BYTES] if found else b""
        return PairRun(fields, last, None if resume == stop else resume, cost)

    def _sorted(
        self, request: RangeRequest, bounds: tuple[bytes, bytes | None], revision: int
    ) -> Job[RangeResult]:
        """Selects the versions, then filters, sorts and applies the limit."""
        limit = max(request.limit, 0)
        limit_first = limit and request.sort_order == _ORDER_NONE and not _is_filtered(request)
        want = limit + 1 if limit_first else None
        found, count, scratch_bytes = yield from self._select(request, bounds, revision, want)
        if count == want:
            count = yield from self._count(*bounds, revision)
        scratch_bytes += yield from self._sort(request, found)
        more = 0 < limit < len(found)
        if more:
            del found[limit:]
        chunks: list[bytes] = []
        at = 0
        while at < len(found):
            if at:
                yield
            fields = self._encoded(request, found[at : at + SLICE_VALUES])
            if self.may_keep(sum(map(len, fields))):
                chunks.append(b"".join(fields))
            at += len(fields)
        self.may_keep(-scratch_bytes)
        last_key = key_of(found[-1][0]) if found else b""
        return _result(chunks, count=count, more=more, returned=len(found), last_key=last_key)

    def _select(
        self,
        request: RangeRequest,
        bounds: tuple[bytes, bytes | None],
        revision: int,
        want: int | None,
    ) -> Job[tuple[list[LiveVersion], int, int]]:
        """Scans up to `want` live versions in key order. Returns those that pass the filters, the
        number scanned, and the memory that the meter has counted."""
        found: list[LiveVersion] = []
        count = size = 0
        floor = floor_of(revision)
        position = bounds[0]
        while True:
            left = None if want is None else want - count
            part, resume = walk(
                self.txn, position, bounds[1], floor=floor, want=left, records=SLICE_RECORDS
            )
            count += len(part)
            if _is_filtered(request):
                part = list(compress(part, (yield from _mapped(partial(_passes, request), part))))
            part_bytes = sum([len(item[0]) for item in part]) + _VERSION_BYTES * len(part)
            size += part_bytes
            if self.may_keep(part_bytes):
                found += part
            if resume is None or count == want:
                return found, count, size
            position = resume
            yield

    def _count(self, start: bytes, stop: bytes | None, revision: int) -> Job[int]:
        counts = self.counts or CountCache(_NO_REVISION)
        if (cached := counts.fixed.get((start, stop, revision))) is not None:
            return cached
        count = yield from counts.live.count(self.txn, start, stop, revision)
        if count > SLICE_RECORDS:
            counts.fixed.put((start, stop, revision), count)
        return count

    def _sort(self, request: RangeRequest, found: list[LiveVersion]) -> Job[int]:
        """Sorts `found`, and returns the memory that the meter has counted for that."""
        target = request.sort_target
        descending = request.sort_order == _DESCEND
        values: list[Any] = []
        at = size = 0
        if target == _BY_VALUE:
            while at < len(found):
                if at:
                    yield
                pairs = fetch(self.txn, found[at : at + SLICE_VALUES])
                at += len(pairs)
                pairs_bytes = sum(map(len, pairs))
                size += pairs_bytes
                if self.may_keep(pairs_bytes):
                    values.extend(KeyValue.FromString(kv).value for kv in pairs)
        elif target in _SORT_KEYS:
            values = yield from _mapped(_SORT_KEYS[target], found)
        elif target == _BY_KEY and descending:
            found.reverse()
        if len(values) == len(found):
            order = sorted(range(len(found)), key=values.__getitem__, reverse=descending)
            found[:] = [found[i] for i in order]
        return size

    def _encoded(self, request: RangeRequest, found: list[LiveVersion]) -> list[bytes]:
        """Returns the `kvs` fields for the versions, or for the first ones (see `fetch`)."""
        if request.keys_only:
            return kvs_fields([_without_value(*item) for item in found])
        return kvs_fields(fetch(self.txn, found))


def _mapped(function: Callable[[LiveVersion], Any], found: list[LiveVersion]) -> Job[list[Any]]:
    results: list[Any] = []
    while (at := len(results)) < len(found):
        if at:
            yield
        results += map(function, found[at : at + SLICE_VALUES])
    return results


def _result(
    chunks: list[bytes], *, count: int, more: bool, returned: int, last_key: bytes
) -> RangeResult:
    if more:
        chunks.append(_MORE)
    chunks.append(int_field(_COUNT_FIELD, count))
    result: RangeResult = new_tuple(RangeResult, (chunks, count, more, returned, last_key))
    return result


_NOTHING: Final = RangeResult([], 0, False, 0, b"")


def select(
    txn: ReadTxn, bounds: tuple[bytes, bytes | None], revision: int, want: int | None
) -> Job[tuple[list[LiveVersion], bytes | None]]:
    """Returns up to `want` live versions of a range in key order, and where to resume."""
    found: list[LiveVersion] = []
    floor = floor_of(revision)
    position = bounds[0]
    while True:
        left = None if want is None else want - len(found)
        part = walk(txn, position, bounds[1], floor=floor, want=left, records=SLICE_RECORDS)
        found += part.found
        if part.resume is None or (want is not None and len(found) >= want):
            return found, part.resume
        position = part.resume
        yield


def _is_simple(request: RangeRequest) -> bool:
    """Returns whether the result is the start of the range in key order, or all of it reversed."""
    is_start = request.sort_order != _DESCEND or request.limit <= 0
    return request.sort_target == _BY_KEY and is_start and not _is_filtered(request)


def _is_filtered(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes(request: RangeRequest, item: LiveVersion) -> bool:
    """Returns whether a version passes the inclusive revision filters. 0 means no bound."""
    version = read_version(*item)
    low_mod, high_mod = request.min_mod_revision, request.max_mod_revision
    low_create, high_create = request.min_create_revision, request.max_create_revision
    return (
        (not low_mod or version.main >= low_mod)
        and (not high_mod or version.main <= high_mod)
        and (not low_create or version.create >= low_create)
        and (not high_create or version.create <= high_create)
    )


_SORT_KEYS: Final = {
    _BY_VERSION: lambda item: read_version(*item).version,
    _BY_CREATE: lambda item: read_version(*item).create,
    _BY_MOD: lambda item: read_version(*item).main,
}


def _without_value(record_key: bytes, record: bytes) -> bytes:
    """Encodes a KeyValue without its value, using only the version record."""
    version = read_version(record_key, record)
    return pair(
        key_of(record_key),
        b"",
        create=version.create,
        mod=version.main,
        version=version.version,
        lease=version.lease,
    )
