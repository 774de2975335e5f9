"""The journal: a timestamped log of changes under one key prefix that outlives compaction.

The `journal` table maps (revision, sub) to [time, op, key, value, cause, reason, age clock].
Applying any put or delete under the prefix writes a record, regardless of its origin.

1. *Log time.* This module reads no clock. Some commands carry their proposer's wall clock, and the
   latest such time is used for all entries until a later one is applied. An ordinary put gets the
   time of the last timestamped command. Only SET_CLOCK decreases log time. It changes no record,
   because the new time may be the wrong one, and is listed instead (`meta.load_corrections`).
2. *Age tolerates clock jumps.* A member whose clock is weeks ahead must not make the others discard
   their history. Age therefore uses a separate clock, which advances with log time but by at most
   one minute per command. Real elapsed time is counted and jumps are not.
3. *The journal is bounded.* Expired and excess records are pruned from the front, a few with each
   new record and with each timestamped command. Pruning depends only on the entries, never on how
   they are batched. The journal is thus identical on all members at the same applied index, and is
   part of the state hash. Its size in bytes differs between members, so the leader limits that with
   commands (`kvstore.store.member.maintenance.space_manager`).
4. Compaction does not affect it.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

import msgpack

from kvstore.store.statemachine.config import StateMachineConfig
from kvstore.store.statemachine.limits import (
    JOURNAL_PRUNED_PER_COMMAND,
    JOURNAL_PRUNED_PER_RECORD,
    JOURNAL_STEP_MAX_MS,
)
from kvstore.store.statemachine.tables import JOURNAL, revision_key
from kvstore.store.storage.store import ReadTxn, WriteTxn
from raft.types import new_tuple


class ChangeCause(IntEnum):
    """The kind of command that changed a key. The values are persisted."""

    CLIENT = 0
    """A put, a transaction or a delete."""
    LEASE_REVOKED = 1
    LEASE_EXPIRED = 2
    REGISTRY = 3
    """A batch. The record's reason has details."""


class JournalRecord(NamedTuple):
    """One change to one key."""

    revision: int
    sub: int
    time_ms: int
    """The log time in Unix milliseconds; 0 if no command had carried a time yet."""
    op: int
    """PUT or DELETE, as in `results`."""
    key: bytes
    value: bytes
    """The new value of a put, or the last value before a deletion."""
    cause: ChangeCause
    reason: str


class JournalExtent(NamedTuple):
    """A summary of the journal, which is part of the state."""

    clock_ms: int
    """The log time."""
    age_ms: int
    """The age clock, which is log time without jumps."""
    records: int
    """The number of records."""
    oldest_ms: int
    """The age clock value of the oldest record; 0 if the journal is empty."""


EMPTY: Final = JournalExtent(0, 0, 0, 0)
_CAUSES: Final = {int(cause): cause for cause in ChangeCause}
_pack: Final = msgpack.Packer().pack
"""Like `msgpack.packb`, which allocates a large buffer for each call."""


class Journal:
    """The journal writer for a batch being applied."""

    __slots__ = (
        "_age_ms",
        "_count",
        "_max_age_ms",
        "_max_records",
        "_oldest_ms",
        "_txn",
        "cause",
        "clock_ms",
        "reason",
    )

    def __init__(self, txn: WriteTxn, extent: JournalExtent, config: StateMachineConfig) -> None:
        self._txn = txn
        self.clock_ms, self._age_ms, self._count, self._oldest_ms = extent
        self._max_records = config.journal_max_records
        self._max_age_ms = config.journal_max_age_ms
        self.cause = ChangeCause.CLIENT
        """The cause recorded for the current entry's changes."""
        self.reason = ""

    @property
    def extent(self) -> JournalExtent:
        """The journal's summary after this batch."""
        fields = self.clock_ms, self._age_ms, self._count, self._oldest_ms
        extent: JournalExtent = new_tuple(JournalExtent, fields)
        return extent

    def advance(self, time_ms: int) -> None:
        """Advances the clocks to a command's timestamp (0 for none) and prunes old records."""
        step_ms = max(0, time_ms - self.clock_ms)
        self.clock_ms += step_ms
        self._age_ms += min(step_ms, JOURNAL_STEP_MAX_MS)
        self._prune(JOURNAL_PRUNED_PER_COMMAND)

    def append(self, main: int, sub: int, op: int, key: bytes, value: bytes) -> None:
        """Records one change."""
        record = (self.clock_ms, op, key, value, self.cause, self.reason, self._age_ms)
        self._txn.put(JOURNAL, revision_key(main, sub), _pack(record))
        if not self._count:
            self._oldest_ms = self._age_ms
        self._count += 1
        self._prune(JOURNAL_PRUNED_PER_RECORD)

    def trim(self, last: bytes) -> None:
        """Deletes the records up to and including the key `last`."""
        while (oldest := self._txn.seek(JOURNAL, _FIRST)) is not None and oldest[0] <= last:
            self._delete_oldest(oldest[0])

    def _prune(self, at_most: int) -> None:
        """Deletes up to `at_most` expired or excess records."""
        while at_most and self._count and self._is_over():
            oldest = self._txn.seek(JOURNAL, _FIRST)
            assert oldest is not None, "the journal has fewer records than its count"
            self._delete_oldest(oldest[0])
            at_most -= 1

    def _delete_oldest(self, key: bytes) -> None:
        self._txn.delete(JOURNAL, key)
        self._count -= 1
        self._oldest_ms = _age_of(self._txn.seek(JOURNAL, _FIRST))

    def _is_over(self) -> bool:
        too_old = self._oldest_ms < self._age_ms - self._max_age_ms
        return too_old or self._count > self._max_records


_FIRST: Final = bytes(1)
"""Sorts before all record keys, which are 16 bytes and start with a revision."""


def _age_of(found: tuple[bytes, bytes] | None) -> int:
    if found is None:
        return 0
    age_ms: int = msgpack.unpackb(found[1])[6]
    return age_ms


def load_extent(txn: ReadTxn, clock_ms: int, age_ms: int) -> JournalExtent:
    """Loads the journal's summary from a newly opened store."""
    return JournalExtent(clock_ms, age_ms, txn.count(JOURNAL), _age_of(txn.seek(JOURNAL, _FIRST)))


def _read(at: bytes, record: bytes) -> JournalRecord:
    time_ms, op, key, value, cause, reason, _ = msgpack.unpackb(record)
    main, sub = int.from_bytes(at[:8]), int.from_bytes(at[8:])
    fields = main, sub, time_ms, op, key, value, _CAUSES[cause], reason
    decoded: JournalRecord = new_tuple(JournalRecord, fields)
    return decoded


def journal_scan(
    txn: ReadTxn,
    start_revision: int,
    stop_revision: int | None,
    *,
    newest_first: bool = False,
) -> Iterator[JournalRecord]:
    """Yields the records with start_revision <= revision < stop_revision (unbounded if None)."""
    start = revision_key(max(start_revision, 0), 0)
    stop = None if stop_revision is None else revision_key(max(stop_revision, 0), 0)
    for at, record in txn.scan(JOURNAL, start, stop, reverse=newest_first):
        yield _read(at, record)


def journal_search(
    txn: ReadTxn,
    part: bytes,
    start_revision: int,
    stop_revision: int | None,
    *,
    newest_first: bool = False,
) -> Iterator[JournalRecord | None]:
    """Like `journal_scan`, but yields None for records that do not contain `part`.

    Those records are not decoded, which would take several times as long.
    """
    start = revision_key(max(start_revision, 0), 0)
    stop = None if stop_revision is None else revision_key(max(stop_revision, 0), 0)
    for at, record in txn.scan(JOURNAL, start, stop, reverse=newest_first):
        yield _read(at, record) if part in record else None


def journal_at(txn: ReadTxn, revision: int, sub: int) -> JournalRecord | None:
    """Returns the record of one change, or None."""
    at = revision_key(revision, sub)
    record = txn.get(JOURNAL, at)
    return None if record is None else _read(at, record)


def journal_oldest(txn: ReadTxn) -> JournalRecord | None:
    """Returns the oldest record, or None."""
    found = txn.seek(JOURNAL, _FIRST)
    return None if found is None else _read(*found)
