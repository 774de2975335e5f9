"""Reads from one committed state: ranges, read-only transactions, history and hashes.

A view pins a read transaction, so its results do not change while batches are applied. The store
cannot reuse pinned pages, so a view should live for a few seconds at most.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import Final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, TxnRequest
from kvstore.store.statemachine.alarms import automatic_alarms
from kvstore.store.statemachine.auth.checks import (
    check_lease_reading,
    check_lease_writing,
    check_range,
    check_txn,
)
from kvstore.store.statemachine.auth.principal import Principal
from kvstore.store.statemachine.auth.state import EMPTY as NO_USERS
from kvstore.store.statemachine.auth.state import AuthState
from kvstore.store.statemachine.change_journal import (
    JournalRecord,
    journal_at,
    journal_oldest,
    journal_scan,
    journal_search,
)
from kvstore.store.statemachine.compaction.dead_ranges import DeadRanges
from kvstore.store.statemachine.cost import Cost, CostMeter, KnownExtents
from kvstore.store.statemachine.estimates import deletion_growth_bytes
from kvstore.store.statemachine.hashing import (
    ChunkHash,
    HashResult,
    hash_chunk,
    hash_kv,
    hash_span,
    hash_state,
)
from kvstore.store.statemachine.incarnation import LostRevisions
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.leases import attached_keys, has_keys, revocation_work
from kvstore.store.statemachine.limits import SLICE_VALUES, SMALL_RANGE_KEYS, SMALL_RANGE_RECORDS
from kvstore.store.statemachine.meta import load_corrections
from kvstore.store.statemachine.mvcc import (
    fetch,
    index_deleted_keys,
    last_put,
    newest,
    stored,
    walk,
)
from kvstore.store.statemachine.quotas.census import SizedKeys, next_keys
from kvstore.store.statemachine.reads.key_listing import (
    KeyListing,
    KeyRevision,
    history_sizes,
    key_sizes,
    list_level,
    live_keys,
    versions,
)
from kvstore.store.statemachine.reads.range_cache import RangeCache
from kvstore.store.statemachine.reads.ranges import CountCache, Meter, RangeReader, RangeResult
from kvstore.store.statemachine.results import DELETE, PUT, Change
from kvstore.store.statemachine.tables import (
    JOURNAL,
    REVISIONS,
    Version,
    floor_of,
    range_bounds,
    revision_key,
)
from kvstore.store.statemachine.txn import read_txn
from kvstore.store.statemachine.wire import tombstone_event
from kvstore.store.storage.store import ReadTxn
from raft.types import new_tuple

_REVISION_KEY_BYTES: Final = 16


class StateView:
    """The state at `revision`. Use it as a context manager and close it promptly."""

    __slots__ = ("_borrowed", "_cache", "_reader", "_txn", "auth", "compact_revision", "revision")

    def __init__(
        self,
        txn: ReadTxn,
        revision: int,
        compact_revision: int,
        lost_revisions: LostRevisions,
        counts: CountCache,
        cache: RangeCache,
        auth: AuthState = NO_USERS,
        borrowed: bool = False,
        meter: Meter | None = None,
    ) -> None:
        """A `borrowed` transaction stays open when the view is closed."""
        self._txn = txn
        self._borrowed = borrowed
        self._cache = cache
        self._reader: RangeReader = new_tuple(
            RangeReader, (txn, revision, compact_revision, lost_revisions, counts, cache, meter)
        )
        self.revision = revision
        self.compact_revision = compact_revision
        """The compact revision; -1 if there was no compaction."""
        self.auth = auth
        """The users, roles and tokens in this state."""

    @property
    def lost_revisions(self) -> LostRevisions:
        """The revisions that restores have skipped (see `incarnation`)."""
        return self._reader.lost_revisions

    def __enter__(self) -> StateView:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Releases the pinned state. Idempotent."""
        if not self._borrowed:
            self._txn.close()

    def metered(self, meter: Meter) -> StateView:
        """Returns a view of the same state whose ranges and lists of keys report to `meter`. It is
        valid for as long as this one."""
        reader = self._reader
        assert reader.counts is not None
        return StateView(
            self._txn,
            self.revision,
            self.compact_revision,
            reader.lost_revisions,
            reader.counts,
            self._cache,
            self.auth,
            borrowed=True,
            meter=meter,
        )

    def may_keep(self, count: int) -> bool:
        """Reports bytes of a result to the view's meter, if it has one; see `Meter.add`."""
        return self._reader.may_keep(count)

    # Authorization checks, called only while authentication is enabled.

    def permit_range(self, principal: Principal | None, request: RangeRequest) -> None:
        """Raises EtcdError unless `principal` (None for anonymous) may read the range."""
        permissions = self.auth.permissions(principal)
        if permissions is not None:
            check_range(permissions, request)

    def permit_txn(self, principal: Principal | None, request: TxnRequest) -> Job[None]:
        """Like `permit_range`, for a transaction."""
        permissions = self.auth.permissions(principal)
        if permissions is not None:
            yield from check_txn(permissions, self.auth, self._txn, request)

    def permit_leases(
        self, principal: Principal | None, numbers: Iterable[int], *, writing: bool
    ) -> Job[None]:
        """Like `permit_range`, for read or write access to the keys of leases."""
        permissions = self.auth.permissions(principal)
        if permissions is None:
            return
        permissions.require_authenticated()
        for at, number in enumerate(numbers, 1):
            if writing:
                check_lease_writing(permissions, self.auth, self._txn, number)
            else:
                check_lease_reading(permissions, self._txn, number)
            if at % SLICE_VALUES == 0:
                yield

    def range(self, request: RangeRequest, page_bytes: int = 0) -> Job[RangeResult]:
        """Executes a range request; see `RangeReader.range`."""
        return self._reader.range(request, page_bytes)

    def is_small_range(self, key: bytes, range_end: bytes) -> bool:
        """Returns whether a range has few keys, versions and bytes, without reading more."""
        start, stop = range_bounds(key, range_end)
        floor, keys, records = floor_of(self.revision), SMALL_RANGE_KEYS, SMALL_RANGE_RECORDS
        found, resume = walk(self._txn, start, stop, floor=floor, want=keys, records=records)
        return resume is None and len(fetch(self._txn, found)) == len(found)

    def is_short_range(self, key: bytes, range_end: bytes) -> bool:
        """Like `is_small_range`, whatever the size of the values."""
        start, stop = range_bounds(key, range_end)
        floor, keys, records = floor_of(self.revision), SMALL_RANGE_KEYS, SMALL_RANGE_RECORDS
        return walk(self._txn, start, stop, floor=floor, want=keys, records=records).resume is None

    def cost_meter(
        self, limit: Cost, max_skipped: int | None, known: KnownExtents | None = None
    ) -> CostMeter:
        """Returns a meter for what a write would cost in this state."""
        return CostMeter(self._reader, limit, max_skipped, known)

    def deletion_growth_bytes(self, deletes: list[DeleteRangeRequest], max_bytes: int) -> Job[int]:
        """See `estimates.deletion_growth_bytes`."""
        return deletion_growth_bytes(self._reader, deletes, max_bytes)

    def index_deleted_keys(self, dead: DeadRanges) -> bool:
        """See `StateMachine.index_deleted_keys`."""
        return index_deleted_keys(self._txn, dead, self.revision)

    def read_txn(self, request: TxnRequest) -> Job[bytes]:
        """Executes a read-only transaction and returns a TxnResponse without its header.

        Raises COMPACTED or FUTURE_REVISION.
        """
        return read_txn(self._reader, request)

    def hash_kv(self, revision: int) -> Job[HashResult]:
        """Computes etcd's HashKV at `revision` (0: latest). Raises COMPACTED or FUTURE_REVISION."""
        return hash_kv(self._txn, self.revision, self.compact_revision, revision)

    def hash_chunk(self, start: bytes, revision: int) -> ChunkHash:
        """Hashes the next chunk of history from `start`, up to at most `revision`."""
        return hash_chunk(self._txn, self.compact_revision, start, revision)

    def hash_span(self, start: bytes, stop: bytes, compact: int) -> Job[int]:
        """Hashes the span of another member's chunk, using that member's compact revision."""
        return hash_span(self._txn, compact, start, stop)

    def hash(self) -> Job[int]:
        """Computes a CRC-32C of the applied state. It is equal at equal applied index and term."""
        return hash_state(self._txn, self.compact_revision)

    def automatic_alarms(self) -> Job[list[int]]:
        """Returns the members whose NOSPACE alarm may be cleared without an operator."""
        yield
        return automatic_alarms(self._txn)

    def lease_keys(self, lease_id: int) -> Job[list[bytes]]:
        """Returns the keys attached to a lease, in key order; empty for an unknown lease."""
        return attached_keys(self._txn, lease_id, self.may_keep)

    def lease_has_keys(self, lease_id: int) -> bool:
        """Returns whether any key is attached to a lease."""
        return has_keys(self._txn, lease_id)

    def revocation_work(self, lease_id: int, limit: int) -> int:
        """Returns the work of revoking a lease, in deleted records. Stops counting at `limit`."""
        return revocation_work(self._txn, lease_id, limit)

    def previous(self, key: bytes, revision: int) -> bytes | None:
        """Returns the encoded KeyValue of `key` at `revision`.

        Returns None if the key did not exist there or the revision is compacted.
        """
        if revision < self.compact_revision:
            return None
        version = newest(self._txn, key, revision)
        return stored(self._txn, version) if version is not None else None

    def last_version(self, key: bytes, revision: int, sub: int | None) -> Version | None:
        """Finds the last put of `key` up to position `sub` of `revision`, without reading it."""
        return last_put(self._txn, key, revision, sub)

    def stored(self, version: Version) -> bytes:
        """Returns the encoded KeyValue of a `last_version`."""
        return stored(self._txn, version)

    def list_level(
        self, span: tuple[bytes, bytes | None], prefix_length: int, delimiter: bytes, limit: int
    ) -> Job[KeyListing]:
        """Lists the keys and folders directly below a prefix of `prefix_length` bytes; see
        `key_listing`."""
        return list_level(
            self._txn, self.revision, span, prefix_length, delimiter, limit, self.may_keep
        )

    def keys(self, prefix: bytes, limit: int | None = None, after: bytes = b"") -> Job[list[bytes]]:
        """Lists the keys with a prefix; see `key_listing`."""
        return live_keys(self._txn, self.revision, prefix, limit, after, self.may_keep)

    def names(self, prefix: bytes, is_valid: Callable[[bytes], bool]) -> Job[list[bytes]]:
        """Lists the names directly below a prefix that ends in a slash; see `folder_cache`."""
        return self._cache.folders.names(self._txn, self.revision, prefix, is_valid, self.may_keep)

    def key_sizes(self, position: bytes) -> Job[tuple[list[tuple[bytes, int]], bytes | None]]:
        """Measures the next few keys; see `key_listing`."""
        return key_sizes(self._txn, self.revision, position)

    def sized_keys(self, prefixes: Sequence[bytes], after: bytes) -> Job[SizedKeys]:
        """Returns the next live keys with sorted prefixes, and their sizes as quotas count them."""
        return next_keys(self._txn, self.revision, prefixes, after)

    def history_sizes(self, stop: bytes) -> Job[tuple[list[tuple[bytes, int]], bytes | None]]:
        """Measures the next few old versions; see `key_listing`."""
        return history_sizes(self._txn, stop)

    def versions(
        self, key: bytes, revision: int, limit: int, max_bytes: int
    ) -> Job[tuple[list[KeyRevision], int]]:
        """Lists a key's versions up to `revision` (0: latest), newest first; see `key_listing`."""
        return versions(self._txn, key, revision or self.revision, limit, max_bytes)

    def changes(self, start_revision: int, stop_revision: int) -> Iterator[Change]:
        """Yields the events with start_revision <= revision < stop_revision, in ascending order.

        They are read lazily, so the caller should consume a bounded number per time slice.
        start_revision must not be below compact_revision, where the history has gaps.
        """
        start = revision_key(max(start_revision, 0), 0)
        stop = revision_key(max(stop_revision, 0), 0)
        for at, stored_kv in self._txn.scan(REVISIONS, start, stop):
            if not stored_kv:  # a placeholder (see `tables`)
                continue
            main, sub = int.from_bytes(at[:8]), int.from_bytes(at[8:_REVISION_KEY_BYTES])
            kv = KeyValue.FromString(stored_kv)
            if len(at) == _REVISION_KEY_BYTES:
                yield Change(main, sub, PUT, kv.key, stored_kv, kv.version == 1, kv.lease)
            else:
                event = tombstone_event(kv.key, main)
                yield Change(main, sub, DELETE, kv.key, event, False, 0)

    # The journal (see `change_journal`), which extends below `compact_revision`.

    def journal(
        self, start_revision: int, stop_revision: int | None = None, *, newest_first: bool = False
    ) -> Iterator[JournalRecord]:
        """Yields the journal records with start_revision <= revision < stop_revision.

        They are read lazily, so the caller should consume a bounded number per time slice.
        """
        return journal_scan(self._txn, start_revision, stop_revision, newest_first=newest_first)

    def journal_of(
        self,
        part: bytes,
        start_revision: int,
        stop_revision: int | None = None,
        *,
        newest_first: bool = False,
    ) -> Iterator[JournalRecord | None]:
        """Like `journal`, but yields None for records that do not contain `part`."""
        return journal_search(
            self._txn, part, start_revision, stop_revision, newest_first=newest_first
        )

    def journal_at(self, revision: int, sub: int) -> JournalRecord | None:
        """Returns the record of one change, or None if it was pruned or never journaled."""
        return journal_at(self._txn, revision, sub)

    def journal_bytes(self) -> Job[int]:
        """Returns the space that the journal uses in this member's store."""
        yield
        return self._txn.size_bytes(JOURNAL)

    def clock_corrections(self) -> list[tuple[int, int, int]]:
        """See `meta.load_corrections`."""
        return load_corrections(self._txn)

    def journal_oldest(self) -> JournalRecord | None:
        """Returns the oldest journal record, or None if the journal is empty."""
        return journal_oldest(self._txn)
