"""The interface of the ordered store that underlies the state machine.

Servers use `lmdb.store.LmdbStore`. Tests and the simulator use an in-memory implementation
(tests/support/memory_store.py). One conformance suite
(tests/unit/store/storage/test_store_conformance*.py) verifies both against this contract:

- Keys are 1 to 400 bytes long, or any nonzero length in tables declared with `long_keys`.
- Keys are sorted bytewise.
- Only one write transaction is open at a time.
- For its whole lifetime, a read transaction sees the last commit before it began.
- Commits do not fsync. Durability is the caller's responsibility.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol


@dataclass(frozen=True, slots=True)
class TableSpec:
    """A table definition. `long_keys` lifts the 400-byte limit at a small cost per access."""

    name: str
    long_keys: bool = False
    grows: bool = False
    """Whether new keys always sort last, and values never change. Pages are then filled completely,
    and a record that `get` finds is right if its own checksum matches."""


def tail_name(table: str) -> str:
    """Returns the name of the database that holds long keys beyond their first segment."""
    return f"{table}/tail"


def database_names(tables: Sequence[TableSpec]) -> list[str]:
    """Returns the names of the databases that a store with these tables has."""
    return [spec.name for spec in tables] + [tail_name(s.name) for s in tables if s.long_keys]


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """The engine that produced a store image. Recorded in the snapshot header."""

    name: str
    version: str
    page_bytes: int


class ReadTxn(Protocol):
    """A consistent view. Reads verify what they depend on, and raise StoreCorruptError."""

    index: object
    """None, or an index of the store that the caller attaches for its own readers."""

    def get(self, table: str, key: bytes) -> bytes | None:
        """Returns the value of `key`, or None."""

    def get_many(
        self, table: str, keys: Sequence[bytes], max_bytes: int = 2**61
    ) -> list[bytes | None]:
        """Returns the result of `get` for each key, in order, with as few engine calls as
        possible. It may stop after the value that exceeds `max_bytes` in total."""

    def seek(self, table: str, key: bytes, stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        """Returns the first record with `key` <= its key < `stop`, or None.

        With a `stop`, a long key beyond it is not read.
        """

    def seek_last(self, table: str, below: bytes | None = None) -> tuple[bytes, bytes] | None:
        """Returns the last record with a key < `below` (unbounded if None), or None."""

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the records with start <= key < stop, ascending unless `reverse` is set.

        The table must not be modified during the scan.
        """

    def last_keys(
        self, table: str, stop: bytes | None, max_keys: int
    ) -> tuple[list[bytes], list[int]]:
        """Returns the last keys below `stop` (unbounded if None), descending, with value sizes.

        This costs half as much as `scan`, for callers that need no values. It returns up to
        `max_keys` keys, fewer if keys are long, and none only when the table is exhausted.
        """

    def value_sizes(self, table: str) -> Iterator[int]:
        """Yields the size of each value of a table without long keys, in order and unverified.

        This method and `scan_batches` are only for read transactions.
        """

    def scan_batches(
        self, table: str, counts: Iterable[int]
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yields the keys and the values of a whole table without long keys, `counts` at a time.

        This costs much less than `scan`. Raises StoreCorruptError unless the counts add up to
        the number of records that the table has and should have.
        """

    def count(self, table: str) -> int:
        """Returns the number of records in the table."""

    def size_bytes(self, table: str) -> int:
        """Returns the space that the table uses, which differs between copies of one state."""

    def close(self) -> None:
        """Ends the transaction, aborting any uncommitted writes. Idempotent."""


class WriteTxn(ReadTxn, Protocol):
    """The single open write transaction. It reads its own writes."""

    def put(self, table: str, key: bytes, value: bytes, successor: bytes = b"") -> None:
        """Writes a record, replacing any existing one.

        `successor` is the next key in the table, if known. It speeds up the check of the position.

        Raises ValueError if the key is invalid for the table. StoreFullError and StoreFailedError
        roll back and end the transaction, and StoreCorruptError may.
        """

    def put_many(self, table: str, records: Iterable[tuple[bytes, bytes]]) -> None:
        """Calls `put` for each record."""

    def delete(self, table: str, key: bytes) -> bool:
        """Deletes a record. Returns False if it did not exist."""

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        """Calls `delete` for each key. Fastest if the keys are sorted."""

    def commit(self) -> None:
        """Atomically publishes all writes and ends the transaction.

        Raises StoreFullError or StoreFailedError after rolling back.
        """

    def commit_in_background(self, report: Callable[[BaseException | None], None]) -> None:
        """Commits without blocking. Requires a transaction begun with `long`.

        `report` is called with None or with the error that `commit` would have raised, from any
        thread and possibly before this returns. The transaction must not be used until then, and
        must be closed afterward.
        """


class Store(Protocol):
    """An open store."""

    is_verified: bool
    """Set by the caller once all records are known to be intact, which makes reads cheaper."""

    @property
    def engine(self) -> EngineInfo:
        """The storage engine."""

    def read(self) -> ReadTxn:
        """Returns a view of the last committed state. This is cheap enough to do for every read."""

    def write(self, *, long: bool = False) -> WriteTxn:
        """Begins the write transaction. Asserts that none is open.

        A `long` transaction is slower to begin, but can be committed in the background.
        """

    def size_bytes(self) -> int:
        """Returns the size of the store on disk (etcd's dbSize)."""

    def size_in_use_bytes(self) -> int:
        """Returns the space used by live records (etcd's dbSizeInUse)."""

    def check_written(self) -> None:
        """Raises StoreCorruptError if write-back of an unsynced page has failed, or if any thread
        has found a corrupt page. The check is cheap."""

    def verify_pages(self, unread: Sequence[str] = ()) -> None:
        """Raises StoreCorruptError unless the file is as the last commit left it.

        Only this process knows that commit, so it must call this when another one reads the file.
        It runs in a thread. Of a table that only grows, it verifies the end: the records cannot be
        outdated, and the reader verifies their checksums, order and number. The same goes for the
        `unread` tables, which the other process does not use.
        """

    def sync(self) -> None:
        """Makes the last commit durable. Used before marking the store clean or renaming a copy."""

    def copy_into(
        self,
        txn: ReadTxn,
        write: Callable[[bytes], object],
        *,
        stop: Callable[[], bool] = lambda: False,
    ) -> None:
        """Passes a compacted image of the state seen by `txn` to `write`, in chunks.

        Runs in the copy thread, and `txn` must stay open throughout. Read metadata about the image,
        such as the applied index for a snapshot header, from the same `txn`. `stop` works as in
        `copy_to`.
        """

    def clear_stale_readers(self) -> None:
        """Clears the read transactions of dead processes, so that their pages can be reused."""

    def copy_to(self, path: Path, *, stop: Callable[[], bool] = lambda: False) -> None:
        """Writes a compacted copy of the last committed state. Called from another thread.

        The copy is a complete store. Its contents are synced, but its directory is not. `stop` is
        polled between chunks; if it returns True, `path` is removed and CopyCanceledError is
        raised.
        """

    def close(self) -> None:
        """Closes the store after waiting for any copies in progress."""
