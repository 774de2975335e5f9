"""Reading one committed state: ranges, read-only transactions, history and hashes.

A view pins a read transaction, so its answers do not change while batches are applied. The store
cannot reuse pinned pages, so a view lives for seconds at most.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import Final

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest
from kvstore.store.machine.auth.asker import Asker
from kvstore.store.machine.auth.checks import (
    check_lease_reading,
    check_lease_writing,
    check_range,
    check_txn,
)
from kvstore.store.machine.auth.state import EMPTY as NO_USERS
from kvstore.store.machine.auth.state import AuthState
from kvstore.store.machine.browsing import Level, Written, below, versions
from kvstore.store.machine.hashing import (
    HashAnswer,
    Piece,
    hash_kv,
    hash_piece,
    hash_span,
    hash_state,
)
from kvstore.store.machine.jobs import Job
from kvstore.store.machine.journal import (
    JournalRecord,
    journal_at,
    journal_oldest,
    journal_scan,
    journal_search,
)
from kvstore.store.machine.leases import attached_keys
from kvstore.store.machine.limits import SLICE_VALUES
from kvstore.store.machine.mvcc import newest, stored
from kvstore.store.machine.range_cache import RangeCache
from kvstore.store.machine.ranges import CountCache, RangeAnswer, RangeReader
from kvstore.store.machine.results import DELETE, PUT, Change
from kvstore.store.machine.tables import REVISIONS, revision_key
from kvstore.store.machine.txn import read_txn
from kvstore.store.machine.wire import tombstone_event
from kvstore.store.storage.store import ReadTxn

__all__ = ("View",)

_REVISION_KEY_BYTES: Final = 16


class View:
    """The state as of `revision`. A context manager; close it as soon as the answer is made."""

    __slots__ = ("_reader", "_txn", "auth", "compact_revision", "revision")

    def __init__(
        self,
        txn: ReadTxn,
        revision: int,
        compact_revision: int,
        counts: CountCache,
        cache: RangeCache,
        auth: AuthState = NO_USERS,
    ) -> None:
        self._txn = txn
        self._reader = RangeReader(txn, revision, compact_revision, counts, cache)
        self.revision = revision
        self.compact_revision = compact_revision
        """-1 if there was no compaction."""
        self.auth = auth
        """Users and what they may do, as of this state."""

    def __enter__(self) -> View:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Lets go of the pinned state. Idempotent."""
        self._txn.close()

    # Rights to read this state. These are called while authentication is on.

    def permit_range(self, asker: Asker | None, request: RangeRequest) -> None:
        """Raises the client's error if `asker` may not read a range; None stands for nobody."""
        rights = self.auth.rights(asker)
        if rights is not None:
            check_range(rights, request)

    def permit_txn(self, asker: Asker | None, request: TxnRequest) -> Job[None]:
        """The same for a transaction."""
        rights = self.auth.rights(asker)
        if rights is not None:
            yield from check_txn(rights, self._txn, request)

    def permit_leases(
        self, asker: Asker | None, numbers: Iterable[int], *, writing: bool
    ) -> Job[None]:
        """The same for the keys of leases, to be read or to be written."""
        rights = self.auth.rights(asker)
        if rights is None:
            return
        rights.identify()
        for at, number in enumerate(numbers, 1):
            if writing:
                check_lease_writing(rights, self._txn, number)
            else:
                check_lease_reading(rights, self._txn, number)
            if at % SLICE_VALUES == 0:
                yield

    def range(self, request: RangeRequest) -> Job[RangeAnswer]:
        """Answers a range. Raises COMPACTED or FUTURE_REVISION."""
        return self._reader.range(request)

    def read_txn(self, request: TxnRequest) -> Job[bytes]:
        """Answers a transaction of ranges only: a TxnResponse without header.

        Raises COMPACTED or FUTURE_REVISION.
        """
        return read_txn(self._reader, request)

    def hash_kv(self, revision: int) -> Job[HashAnswer]:
        """etcd's HashKV at `revision`, 0 for the newest. Raises COMPACTED or FUTURE_REVISION."""
        return hash_kv(self._txn, self.revision, self.compact_revision, revision)

    def hash_piece(self, start: bytes, revision: int) -> Piece:
        """The next piece of the history from `start` on, up to `revision`, for a comparison."""
        return hash_piece(self._txn, self.compact_revision, start, revision)

    def hash_span(self, start: bytes, stop: bytes, compact: int) -> Job[int]:
        """The hash that another member with this compact revision has for a piece, if both are
        equal."""
        return hash_span(self._txn, compact, start, stop)

    def hash(self) -> Job[int]:
        """A CRC-32C over everything applied. It is equal at equal applied index and term."""
        return hash_state(self._txn, self.compact_revision)

    def lease_keys(self, lease_id: int) -> Job[list[bytes]]:
        """The keys attached to a lease, in key order; none for an unknown lease."""
        return attached_keys(self._txn, lease_id)

    def previous(self, key: bytes, revision: int) -> bytes | None:
        """The encoded pair of `key` at `revision`.

        None if it did not exist there, or if that can no longer be known (compacted).
        """
        if revision < self.compact_revision:
            return None
        version = newest(self._txn, key, revision)
        return stored(self._txn, version) if version is not None else None

    def below(
        self, span: tuple[bytes, bytes | None], cut: int, delimiter: bytes, limit: int
    ) -> Job[Level]:
        """Keys and folders directly below a prefix of `cut` bytes; see `browsing`."""
        return below(self._txn, self.revision, span, cut, delimiter, limit)

    def versions(
        self, key: bytes, revision: int, limit: int, most_bytes: int
    ) -> Job[tuple[list[Written], int]]:
        """The versions of a key up to a revision (0: the newest), newest first; see `browsing`."""
        return versions(self._txn, key, revision or self.revision, limit, most_bytes)

    def changes(self, start_revision: int, stop_revision: int) -> Iterator[Change]:
        """The events of start_revision <= revision < stop_revision, ascending.

        They are read while the caller takes them, so it should take a bounded number per turn.
        start_revision must not be below compact_revision, where the history has gaps.
        """
        start = revision_key(max(start_revision, 0), 0)
        stop = revision_key(max(stop_revision, 0), 0)
        for at, stored_kv in self._txn.scan(REVISIONS, start, stop):
            main, sub = int.from_bytes(at[:8]), int.from_bytes(at[8:_REVISION_KEY_BYTES])
            kv = KeyValue.FromString(stored_kv)
            if len(at) == _REVISION_KEY_BYTES:
                yield Change(main, sub, PUT, kv.key, stored_kv, kv.version == 1, kv.lease)
            else:
                event = tombstone_event(kv.key, main)
                yield Change(main, sub, DELETE, kv.key, event, False, 0)

    # The journal (see `journal`), which goes back further than `compact_revision`.

    def journal(
        self, start_revision: int, stop_revision: int | None = None, *, newest_first: bool = False
    ) -> Iterator[JournalRecord]:
        """The records of start_revision <= revision < stop_revision.

        They are read while the caller takes them, so it should take a bounded number per turn.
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
        """`journal` for a search: records without `part` in their key or value come as None."""
        return journal_search(
            self._txn, part, start_revision, stop_revision, newest_first=newest_first
        )

    def journal_at(self, revision: int, sub: int) -> JournalRecord | None:
        """The record of one change; None if it is not kept, or was of another key."""
        return journal_at(self._txn, revision, sub)

    def journal_oldest(self) -> JournalRecord | None:
        """The first record of the journal; None while it is empty."""
        return journal_oldest(self._txn)
