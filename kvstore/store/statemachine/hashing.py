"""Hashes for comparing members: of the history (etcd's HashKV), of its chunks, and of the state.

All of them exclude compacted versions, whether or not they have been swept, so they do not depend
on the sweep's progress.

As in etcd, the HashKV of a revision does not change when that revision is compacted. The sweep
deletes the underlying history, so it first computes the hash and stores it, which reads the whole
store. etcd does this for every compaction. Here it is done only if the hash of that revision has
been requested (`compaction.sweep.keep_hash`), since the difference is otherwise unobservable. The
flag is in the log entry, so all members behave identically. Older versions ignore that field.
"""

from __future__ import annotations

from typing import NamedTuple

from google_crc32c import extend

from kvstore import errors
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.limits import (
    HASH_CHUNK_BYTES,
    HASH_CHUNK_RECORDS,
    SLICE_BYTES,
    SLICE_RECORDS,
    SLICE_VALUES,
)
from kvstore.store.statemachine.meta import (
    Compaction,
    SweepState,
    load_compactions,
    load_hashed,
    load_sweep,
)
from kvstore.store.statemachine.mvcc import walk
from kvstore.store.statemachine.tables import (
    AFTER_ALL_STAMPS,
    ALARMS,
    JOURNAL,
    KEYS,
    LEASE_KEYS,
    LEASES,
    MEMBERS,
    REMOVED,
    REVISIONS,
    STAMP_BYTES,
    floor_of,
    ordered_key,
    read_version,
    revision_key,
    stamp_of,
)
from kvstore.store.statemachine.wire import key_span
from kvstore.store.storage.store import ReadTxn

_REVISION_KEY_BYTES = 16

_RETAINED_CHECK_COST = 4
"""The cost of checking whether a revision is still retained, in hashed records."""


class HashResult(NamedTuple):
    """A CRC-32C and the revisions that it covers."""

    hash: int
    compact_revision: int
    hash_revision: int


def hash_kv(txn: ReadTxn, current: int, compact: int, revision: int) -> Job[HashResult]:
    """Computes etcd's HashKV at `revision`. 0 selects the current revision and history."""
    if revision > current:
        raise errors.FUTURE_REVISION
    if revision > 0:
        for done in load_compactions(txn):
            if done.revision == revision and done.hash >= 0:
                return HashResult(done.hash, done.before, revision)
            if done.revision == revision > load_sweep(txn).target:
                compact = done.before
        if revision < compact:
            raise errors.COMPACTED
    hashing = HistoryHash(compact, revision if revision > 0 else current)
    while not hashing.step(txn, SLICE_RECORDS, SLICE_BYTES):
        yield
    return HashResult(hashing.crc, compact, hashing.revision)


class HistoryHash:
    """An incremental HashKV computation at `revision`. Each slice may use a new view.

    All revisions above the compact revision are included. At or below it, only each key's latest
    version at the *hashed* revision is included (etcd's "keep" set). If no key is live there, the
    latest versions at the compact revision are used instead.
    """

    def __init__(self, compact: int, revision: int) -> None:
        self.compact = compact
        self.revision = revision
        self.crc: int = extend(0, b"key")
        self._keep_at = compact  # Changes if a live key is found.
        self._search_position: bytes | None = b"" if compact >= 0 else None
        """The position of the search for a live key; None once it has finished."""
        self._position = b""

    def step(self, txn: ReadTxn, records: int, size: int) -> bool:
        """Hashes up to `records` records or `size` bytes. Returns True once `crc` is final."""
        if self._search_position is not None:
            floor = floor_of(self.revision)
            part = walk(txn, self._search_position, None, floor=floor, want=1, records=records)
            self._search_position = None if part.found else part.resume
            if self._search_position is not None:
                return False
            if part.found:
                self._keep_at = self.revision
        span = self._position, revision_key(self.revision + 1, 0)
        position, parts = _hashed_slice(txn, span, self.compact, self._keep_at, (records, size))
        self.crc = extend(self.crc, b"".join(parts))
        self._position = position or span[1]
        return position is None

    def result(self) -> Compaction:
        """Returns the record to store for the compaction at `revision`."""
        return Compaction(self.revision, self.compact, self.crc)


def next_hash(txn: ReadTxn, sweep: SweepState) -> HistoryHash | None:
    """Returns the next hash that must be computed before sweeping, if any.

    If an older version has already swept that history, the hash can no longer be computed.
    """
    for each in load_compactions(txn):
        if each.hash < 0 and each.revision > sweep.target:
            return HistoryHash(each.before, each.revision)
    return None


class ChunkHash(NamedTuple):
    """The hash of the revisions in [`start`, `stop`), which are keys of `revisions`."""

    start: bytes
    stop: bytes
    compact_revision: int
    hash: int
    next: bytes | None
    """The start of the next chunk; None if this is the last."""


def hash_chunk(txn: ReadTxn, compact: int, start: bytes, revision: int) -> ChunkHash:
    """Hashes one time slice of the history, from `start` up to at most `revision`."""
    stop = revision_key(revision + 1, 0)
    limits = HASH_CHUNK_RECORDS, HASH_CHUNK_BYTES
    next_start, parts = _hashed_slice(txn, (start, stop), compact, compact, limits)
    return ChunkHash(start, next_start or stop, compact, extend(0, b"".join(parts)), next_start)


def hash_span(txn: ReadTxn, compact: int, start: bytes, stop: bytes) -> Job[int]:
    """Hashes the span of another member's chunk. Equal history and `compact` give equal hashes."""
    crc = 0
    position: bytes | None = start
    limits = SLICE_RECORDS, SLICE_BYTES
    while position is not None:
        position, parts = _hashed_slice(txn, (position, stop), compact, compact, limits)
        crc = extend(crc, b"".join(parts))
        if position is not None:
            yield
    return crc


def _hashed_slice(
    txn: ReadTxn, span: tuple[bytes, bytes], compact: int, keep_at: int, limits: tuple[int, int]
) -> tuple[bytes | None, list[bytes]]:
    """Returns the start of the next slice and the bytes to hash for this one.

    `limits` is the number of records and bytes after which the slice ends.
    """
    parts: list[bytes] = []
    records, size = limits
    for record_key, kv in txn.scan(REVISIONS, span[0], span[1]):
        main = int.from_bytes(record_key[:8])
        if main > compact or _is_retained(txn, record_key, kv, keep_at):
            parts += (record_key[:8], b"_", record_key[8:], kv)
        records -= 1 if main > compact else _RETAINED_CHECK_COST
        size -= len(kv)
        if records <= 0 or size <= 0:
            return record_key + b"\x00", parts
    return None, parts


def _is_retained(txn: ReadTxn, record_key: bytes, kv: bytes, keep_at: int) -> bool:
    """Returns whether a revision at or below the compact revision is in the "keep" set."""
    if len(record_key) > _REVISION_KEY_BYTES:
        return False
    begin, end = key_span(kv)
    ordered = ordered_key(kv[begin:end])
    newest = txn.seek(KEYS, ordered + floor_of(keep_at), ordered + AFTER_ALL_STAMPS)
    return newest is not None and newest[0] == ordered + stamp_of(record_key)


def hash_state(txn: ReadTxn, compact: int) -> Job[int]:
    """Computes a CRC-32C of the applied state: all tables, excluding what the sweep will delete."""
    crc: int = extend(0, load_hashed(txn))
    for table in (LEASES, LEASE_KEYS, MEMBERS, REMOVED, ALARMS, JOURNAL):
        parts: list[bytes] = [table.encode()]
        slice_records = SLICE_VALUES if table == JOURNAL else SLICE_RECORDS
        for key, record in txn.scan(table):
            parts += (key, record)
            if len(parts) > 2 * slice_records:
                crc = extend(crc, b"".join(parts))
                parts = []
                yield
        crc = extend(crc, b"".join(parts))
    return (yield from _hash_versions(txn, compact, crc))


def _hash_versions(txn: ReadTxn, compact: int, crc: int) -> Job[int]:
    """Hashes the version records and their KeyValues, except those superseded at `compact`."""
    settled = b""
    parts: list[bytes] = []
    for record_key, record in txn.scan(KEYS):
        ordered = record_key[:-STAMP_BYTES]
        if ordered == settled:
            continue
        version = read_version(record_key, record)
        if version.main <= compact:
            settled = ordered
            if not record:
                continue
        parts += (record_key, record, txn.get(REVISIONS, version.key) or b"")
        if len(parts) > 3 * SLICE_VALUES:
            crc = extend(crc, b"".join(parts))
            parts = []
            yield
    return int(extend(crc, b"".join(parts)))
