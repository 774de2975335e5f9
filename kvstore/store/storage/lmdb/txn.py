"""LMDB transactions, with checksummed values and support for long keys.

Short keys are the hot path: one LMDB call, one CRC and one slice. Long keys cost that path a single
comparison and are handled by `LongKeys`.

Each read verifies the records that it finds, and then the pages that led to them (`commit_pages`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from itertools import islice, starmap
from operator import add, gt
from typing import Any, Final, NoReturn

import google_crc32c
import lmdb

from kvstore.store.storage.errors import StorageError, StoreCorruptError
from kvstore.store.storage.fault_points import disk_point, store_point
from kvstore.store.storage.limits import KEY_BYTES_MAX, LARGE_VALUE_BYTES
from kvstore.store.storage.lmdb.branch_cache import Leaf
from kvstore.store.storage.lmdb.bulk_scan import BulkScan
from kvstore.store.storage.lmdb.checksummed import (
    CRC_BYTES,
    RESIDUE,
    append_checksum,
    crc_reset_bytes,
)
from kvstore.store.storage.lmdb.commit_pages import CommitPages, CopiedLeaves
from kvstore.store.storage.lmdb.long_keys import LongKeys, pointer_of
from kvstore.store.storage.store import tail_name

_extend: Final = google_crc32c.extend
_PAYLOAD_END: Final = -CRC_BYTES
_AFTER_ALL_KEYS: Final = b"\xff" * 511
_COPIED_BYTES_MAX: Final = 4096
"""Joining a longer value to its key costs more than a second call for the checksum."""
_LONG_KEYS_BYTES: Final = 64 * 1024
"""The approximate total size of the long keys returned in one batch."""

Fail = Callable[[str, lmdb.Error], NoReturn]
"""Raises the storage error for a failed action and its LMDB error."""


class LmdbTable:
    """A table's databases and checksum seeds. `tail` is set only for tables with long keys."""

    __slots__ = (
        "crc_reset",
        "env",
        "grows",
        "name",
        "path",
        "root",
        "seed",
        "tail",
        "tail_name",
        "tail_seed",
    )

    def __init__(
        self,
        *,
        name: str,
        path: str,
        env: Any,
        root: Any,
        seed: int,
        tail: Any,
        tail_seed: int,
        grows: bool = False,
    ) -> None:
        self.name = name
        self.path = path
        self.env = env
        self.root = root
        self.seed = seed
        self.crc_reset = crc_reset_bytes(seed)
        self.tail = tail
        self.tail_name = tail_name(name)
        self.tail_seed = tail_seed
        self.grows = grows


def stat_bytes(stat: Any) -> int:
    """Returns the size of a database's pages, given LMDB's statistics."""
    return int(stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]))


class _Gap:
    """A range of keys in which a search of verified pages has found no record."""

    __slots__ = ("_start", "_stop", "_table")

    def __init__(self, table: LmdbTable, start: bytes, stop: bytes) -> None:
        self._table = table
        self._start = start
        self._stop = stop

    def covers(self, table: LmdbTable, start: bytes, stop: bytes | None) -> bool:
        if table is not self._table or stop is None:
            return False
        return stop <= self._stop and start >= self._start


class LmdbReadTxn:
    """A consistent view of the store; implements `store.ReadTxn`."""

    __slots__ = (
        "_copied",
        "_cursors",
        "_fail",
        "_gap",
        "_get",
        "_tables",
        "_trusts_keys",
        "_verified_tables",
        "index",
        "pages",
        "raw",
    )

    def __init__(
        self,
        raw: Any,
        pages: CommitPages | None,
        tables: dict[str, LmdbTable],
        fail: Fail,
        trusts_keys: bool = False,
    ) -> None:
        """With `trusts_keys`, a page that has not changed cannot have a corrupt key, so a search
        need not verify the record before the one that it finds. It is only for read
        transactions."""
        self.raw = raw
        """The underlying LMDB transaction, used for copying the store."""
        self.pages = pages
        """The pages of the commit that this transaction began with; None in a read-only store."""
        self._trusts_keys = trusts_keys
        self._gap: _Gap | None = None
        """The last gap that `seek` has found. Searches for similar keys often fall into it."""
        self._copied: CopiedLeaves | None = None
        self._verified_tables: set[str] = set()
        """The databases whose records were verified after LMDB read them, which it does once."""
        self.index: object = None
        self._get = raw.get
        self._tables = tables
        self._fail = fail
        self._cursors: dict[str, Any] = {}

    def get(self, table: str, key: bytes) -> bytes | None:
        spec = self._tables[table]
        if not 0 < len(key) <= KEY_BYTES_MAX:
            return self._get_long(spec, key)
        try:
            stored: bytes | None = self._get(key, None, spec.root)
            if stored is None:
                self._check_absent(spec, self._cursor(spec), key)
                return None
        except lmdb.Error as error:
            self._fail(f"reading table {table}", error)
        if _extend(spec.seed, key + stored) != RESIDUE:
            _raise_corrupt(spec, key)
        if not spec.grows:
            self.verify_pages(table, key, key)
        return stored[:_PAYLOAD_END]

    def get_many(
        self, table: str, keys: Sequence[bytes], max_bytes: int = 2**61
    ) -> list[bytes | None]:
        spec = self._tables[table]
        get, root, seed = self._get, spec.root, spec.seed
        values: list[bytes | None] = []
        append = values.append
        try:
            for key in keys:
                if not 0 < len(key) <= KEY_BYTES_MAX:
                    append(self._get_long(spec, key))
                    continue
                stored = get(key, None, root)
                if stored is None:
                    self._check_absent(spec, self._cursor(spec), key)
                    append(None)
                    continue
                if _extend(seed, key + stored) != RESIDUE:
                    _raise_corrupt(spec, key)
                if not spec.grows:
                    self.verify_pages(table, key, key)
                append(stored[:_PAYLOAD_END])
                if (max_bytes := max_bytes - len(stored)) < 0:
                    break
        except lmdb.Error as error:
            self._fail(f"reading table {table}", error)
        return values

    def seek(self, table: str, key: bytes, stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        spec = self._tables[table]
        if len(key) > KEY_BYTES_MAX:
            return next(self.scan(table, key, stop), None)
        if self._gap is not None and self._gap.covers(spec, key, stop):
            return None
        try:
            if self._trusts_keys:
                # A cursor that was used before would first look at its leaf, which is not verified.
                found, stored = _find(spec, spec.seed, self.raw.cursor(spec.root), key, stop)
            else:
                found, stored = _check_around(spec, spec.seed, self._cursor(spec), key)
        except lmdb.Error as error:
            self._fail(f"reading table {table}", error)
        if stored:
            if len(found) > KEY_BYTES_MAX:
                return next(self.scan(table, key, stop), None)
            if stop is None or found < stop:
                self.verify_pages(table, key, found)
                return found, stored[:_PAYLOAD_END]
        leaf_end = self.verify_pages(table, key, stop)[2]
        if self._trusts_keys:
            # The next record may be on a later leaf, which has not been verified.
            gap_end = found if leaf_end is None or found < leaf_end else leaf_end
            self._gap = _Gap(spec, key, gap_end)
        return None

    def seek_last(self, table: str, below: bytes | None = None) -> tuple[bytes, bytes] | None:
        return next(self.scan(table, stop=below, reverse=True), None)

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        spec = self._tables[table]
        if stop is not None and start >= stop:
            return iter(())
        return (
            self._scan_reverse(spec, start, stop)
            if reverse
            else self._scan_forward(spec, start, stop)
        )

    def last_keys(
        self, table: str, stop: bytes | None, max_keys: int
    ) -> tuple[list[bytes], list[int]]:
        spec = self._tables[table]
        seed = spec.seed
        if stop is not None and len(stop) > KEY_BYTES_MAX:
            return self._last_long_keys(spec, stop, max_keys)

        # Fetch the records in one call, descending from the last key below `stop`.
        try:
            cursor = self.raw.cursor(spec.root)
            if stop is not None:
                _check_around(spec, seed, cursor, stop)
            if stop is None or not cursor.set_range(stop):
                found = cursor.last()
            else:
                found = cursor.prev()
            items = list(islice(cursor.iterprev(), max_keys)) if found else []
            any_long = spec.tail is not None and self.raw.stat(spec.tail)["entries"] > 0
        except lmdb.Error as error:
            self._fail(f"scanning table {table}", error)
        self.verify_pages(table, items[-1][0] if items and len(items) == max_keys else b"", stop)
        if not items:
            return [], []
        columns = zip(*items, strict=True)
        keys: list[bytes] = list(next(columns))
        values: tuple[bytes, ...] = next(columns)
        if any_long and max(map(len, keys)) > KEY_BYTES_MAX:
            return self._last_long_keys(spec, stop, max_keys)

        # Validate the whole batch with one checksum and one ordering check.
        in_order = (stop is None or keys[0] < stop) and all(
            map(gt, keys, islice(keys, 1, None), strict=False)
        )
        records = spec.crc_reset.join(starmap(add, items))
        if _extend(seed, records) != RESIDUE or not in_order:
            for _ in self._scan_reverse(spec, keys[-1], stop):
                pass  # The scan raises at the corrupt record.
            _raise_out_of_order(spec, keys[-1])
        return keys, [len(value) - CRC_BYTES for value in values]

    def _last_long_keys(
        self, spec: LmdbTable, stop: bytes | None, max_keys: int
    ) -> tuple[list[bytes], list[int]]:
        keys: list[bytes] = []
        sizes: list[int] = []
        left = _LONG_KEYS_BYTES
        for key, value in islice(self._scan_reverse(spec, b"", stop), max_keys):
            keys.append(key)
            sizes.append(len(value))
            left -= len(key)
            if left <= 0:
                break
        return keys, sizes

    def value_sizes(self, table: str) -> Iterator[int]:
        return self._bulk_scan(table).value_sizes()

    def scan_batches(
        self, table: str, counts: Iterable[int]
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        return self._bulk_scan(table).batches(counts)

    def _bulk_scan(self, table: str) -> BulkScan:
        try:
            return BulkScan(self.raw, self._tables[table])
        except lmdb.Error as error:
            self._fail(f"scanning table {table}", error)

    def count(self, table: str) -> int:
        spec = self._tables[table]
        try:
            records: int = self.raw.stat(spec.root)["entries"]
            if spec.tail is not None:
                in_tail: int = self.raw.stat(spec.tail)["entries"]
                if in_tail:
                    # Exclude the node counter record and the one pointer per node.
                    records += in_tail - 1 - self._long(spec).nodes()
        except lmdb.Error as error:
            self._fail(f"counting table {table}", error)
        if self.pages is not None:
            self.pages.verify_table_records()
        return records

    def size_bytes(self, table: str) -> int:
        spec = self._tables[table]
        try:
            stats = [self.raw.stat(each) for each in (spec.root, spec.tail) if each is not None]
        except lmdb.Error as error:
            self._fail(f"measuring table {table}", error)
        return sum(map(stat_bytes, stats))

    def close(self) -> None:
        self.raw.abort()

    def verify_pages(self, database: str, low: bytes, high: bytes | None) -> Leaf:
        """Verifies the pages that a search from `low` up to and including `high` has used."""
        pages = self.pages
        if pages is None:
            return 0, b"", None
        if database not in self._verified_tables:
            pages.verify_table_records()
            self._verified_tables.add(database)
        return pages.verify_range(database, low, high, self._copied)

    def verify_deletion(self, database: str, key: bytes) -> None:
        """Verifies the pages that led to a record that this transaction has deleted."""
        leaf = self.verify_pages(database, key, key)
        if self._copied is None:
            self._copied = CopiedLeaves()
        self._copied.add(database, leaf)

    def _check_absent(self, spec: LmdbTable, cursor: Any, key: bytes) -> None:
        _check_miss(spec, spec.seed, cursor, key)
        self.verify_pages(spec.name, key, key)

    def _scan_forward(
        self, spec: LmdbTable, start: bytes, stop: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        seed, limit = spec.seed, stop
        begin = pointer_of(start) if len(start) > KEY_BYTES_MAX else start
        if stop is not None and len(stop) > KEY_BYTES_MAX:
            limit = pointer_of(stop) + b"\0"  # The pointer itself is still in range.
        leaf: Leaf = 0, b"", b""  # Nothing has been verified, so every key is beyond this leaf.
        try:
            cursor = self.raw.cursor(spec.root)
            if not self._trusts_keys:
                _check_around(spec, seed, cursor, begin)
            for key, stored in cursor.iternext() if cursor.set_range(begin) else ():
                if _extend(seed, key + stored) != RESIDUE:
                    _raise_corrupt(spec, key)
                if key < begin:
                    _raise_out_of_order(spec, key)
                if limit is not None and key >= limit:
                    break
                if (end := leaf[2]) is not None and key >= end:
                    leaf = self.verify_pages(spec.name, begin, key)
                begin = key + b"\0"
                if len(key) <= KEY_BYTES_MAX:
                    yield key, stored[:_PAYLOAD_END]
                    continue
                head = key[:KEY_BYTES_MAX]
                yield from self._long(spec).ascend(stored[:_PAYLOAD_END], head, start, stop)
        except lmdb.Error as error:
            self._fail(f"scanning table {spec.name}", error)
        number, _, end = leaf
        if self.pages is not None and number and (end is None or (limit and limit < end)):
            self.pages.verify_page(number)  # The scan has read no other since it verified them.
        else:
            self.verify_pages(spec.name, begin, limit)

    def _scan_reverse(
        self, spec: LmdbTable, start: bytes, stop: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        seed, limit, floor = spec.seed, stop, start
        if stop is not None and len(stop) > KEY_BYTES_MAX:
            limit = pointer_of(stop) + b"\0"
        if len(start) > KEY_BYTES_MAX:
            floor = pointer_of(start)
        try:
            # Start at the last record below the limit.
            cursor = self.raw.cursor(spec.root)
            if limit is not None:
                _check_around(spec, seed, cursor, limit)
            if limit is None or not cursor.set_range(limit):
                is_found = cursor.last()
            else:
                is_found = cursor.prev()
            leaf_start = _AFTER_ALL_KEYS
            for key, stored in cursor.iterprev() if is_found else ():
                if _extend(seed, key + stored) != RESIDUE:
                    _raise_corrupt(spec, key)
                if limit is not None and key >= limit:
                    _raise_out_of_order(spec, key)
                if key < floor:
                    break
                if key < leaf_start:
                    self.verify_pages(spec.name, key, limit)
                    leaf_start = self.verify_pages(spec.name, key, key)[1]
                limit = key
                if len(key) <= KEY_BYTES_MAX:
                    yield key, stored[:_PAYLOAD_END]
                    continue
                # A pointer represents all long keys that start with its segment.
                head = key[:KEY_BYTES_MAX]
                yield from self._long(spec).descend(stored[:_PAYLOAD_END], head, start, stop)
        except lmdb.Error as error:
            self._fail(f"scanning table {spec.name}", error)
        self.verify_pages(spec.name, floor, limit)

    def _get_long(self, spec: LmdbTable, key: bytes) -> bytes | None:
        if not key or spec.tail is None:
            return None
        try:
            return self._long(spec).get(key)
        except lmdb.Error as error:
            self._fail(f"reading table {spec.name}", error)

    def _long(self, spec: LmdbTable) -> LongKeys:
        return LongKeys(_Databases(self, spec))

    def _cursor(self, spec: LmdbTable) -> Any:
        cursor = self._cursors.get(spec.name)
        if cursor is None:
            cursor = self._cursors[spec.name] = self.raw.cursor(spec.root)
        return cursor


class _TableWriter:
    """A table and its cursor in the write transaction. Every put calls several of the cursor's
    methods, so they are looked up only once."""

    __slots__ = ("cursor", "key", "next", "put", "spec")

    def __init__(self, spec: LmdbTable, cursor: Any) -> None:
        self.spec = spec
        self.cursor = cursor
        self.put: Any = cursor.put
        self.next: Any = cursor.next
        self.key: Any = cursor.key


class LmdbWriteTxn(LmdbReadTxn):
    """The write transaction; implements `store.WriteTxn`."""

    __slots__ = ("_large_bytes", "_on_end", "_open", "_publish", "_writers")

    def __init__(
        self,
        raw: Any,
        pages: CommitPages,
        tables: dict[str, LmdbTable],
        fail: Fail,
        on_end: Callable[[int], None],
        publish: Callable[[Any], None],
    ) -> None:
        """`publish` commits the LMDB transaction."""
        super().__init__(raw, pages, tables, fail)
        self._on_end = on_end
        self._publish = publish
        self._open = True
        self._large_bytes = 0
        self._writers: dict[str, _TableWriter] = {}

    def put(self, table: str, key: bytes, value: bytes, successor: bytes = b"") -> None:
        try:
            writer = self._writers.get(table)
            if writer is None:
                spec = self._tables[table]
                writer = self._writers[table] = _TableWriter(spec, self._cursor(spec))
            spec = writer.spec
            if 0 < len(key) <= KEY_BYTES_MAX:
                if len(value) <= _COPIED_BYTES_MAX:
                    crc: int = _extend(spec.seed, key + value)
                else:
                    crc = _extend(_extend(spec.seed, key), value)
                    self._large_bytes += len(value) if len(value) >= LARGE_VALUE_BYTES else 0
                stored = value + crc.to_bytes(4, "little")
                # In append mode, LMDB returns False if the key does not sort last.
                if not spec.grows or not writer.put(key, stored, True, True, True):
                    self._insert(writer, key, stored, successor)
            else:
                _check_long(spec, key)
                self._long(spec).put(key, value)
        except lmdb.Error as error:
            self._abort_and_fail(f"writing to table {table}", error)

    def _insert(self, writer: _TableWriter, key: bytes, stored: bytes, successor: bytes) -> None:
        """Writes a record and verifies its neighbors, like `_check_around` but with one search.

        A corrupt key could send the record to a position where lookups miss it. The transaction is
        then aborted. A record that directly precedes its expected successor is in its place.
        """
        spec, cursor = writer.spec, writer.cursor
        writer.put(key, stored)
        try:
            if not writer.next():
                cursor.last()
            elif successor and writer.key() == successor:
                return
            elif _verified_key(spec, cursor) > key:
                cursor.prev()
            else:
                _raise_out_of_order(spec, key)
            if cursor.prev() and _verified_key(spec, cursor) >= key:
                _raise_out_of_order(spec, key)
        except StoreCorruptError:
            self.close()
            raise

    def put_many(self, table: str, records: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in records:
            self.put(table, key, value)

    def delete(self, table: str, key: bytes) -> bool:
        spec = self._tables[table]
        try:
            if 0 < len(key) <= KEY_BYTES_MAX:
                if self.raw.delete(key, b"", spec.root):
                    self.verify_deletion(table, key)
                    return True
                self._check_absent(spec, self._cursor(spec), key)
                return False
            return bool(key) and spec.tail is not None and self._long(spec).delete(key)
        except lmdb.Error as error:
            self._abort_and_fail(f"deleting from table {table}", error)

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        spec = self._tables[table]
        try:
            cursor = self.raw.cursor(spec.root)
            current_key, find, delete = cursor.key, cursor.set_key, cursor.delete
            for key in keys:
                if not 0 < len(key) <= KEY_BYTES_MAX:
                    self.delete(table, key)
                elif current_key() == key or find(key):
                    # A deletion advances the cursor to the next key, which is often deleted too.
                    delete()
                else:
                    self._check_absent(spec, cursor, key)
        except lmdb.Error as error:
            self._abort_and_fail(f"deleting from table {table}", error)

    def commit(self) -> None:
        try:
            self._commit_raw()
        except lmdb.Error as error:
            self._abort_and_fail("committing", error)
        self._end()

    def _commit_raw(self) -> None:
        path = next(iter(self._tables.values())).path
        store_point("store.before_commit", path)
        self._publish(self.raw)
        # Report this as a disk failure: StoreFailedError would imply that the commit was rolled
        # back.
        disk_point("store.after_commit", path)

    def commit_in_background(self, report: Callable[[BaseException | None], None]) -> None:
        raise AssertionError("only a long transaction can be committed in the background")

    def close(self) -> None:
        self.raw.abort()
        self._end()

    def _end(self) -> None:
        if self._open:
            self._open = False
            self._on_end(self._large_bytes)

    def _abort_and_fail(self, action: str, error: lmdb.Error) -> NoReturn:
        self.close()
        self._fail(action, error)


class LmdbLongTxn(LmdbWriteTxn):
    """A write transaction that is begun and ended on a dedicated thread.

    Committing a very large transaction is slow and cannot be split, so it must not run on the event
    loop. LMDB's writer lock is owned by a thread, so the committing thread must also begin the
    transaction. In between, it is used like any other.
    """

    __slots__ = ("_committer",)

    def __init__(
        self,
        raw: Any,
        pages: CommitPages,
        tables: dict[str, LmdbTable],
        fail: Fail,
        on_end: Callable[[int], None],
        publish: Callable[[Any], None],
        thread: Executor,
    ) -> None:
        super().__init__(raw, pages, tables, fail, on_end, publish)
        self._committer = thread

    def commit(self) -> None:
        try:
            self._committer.submit(self._commit_raw).result()
        except lmdb.Error as error:
            self._abort_and_fail("committing", error)
        self._end()

    def commit_in_background(self, report: Callable[[BaseException | None], None]) -> None:
        # A future keeps its callbacks, so storing it would put the batch in a reference cycle.
        self._committer.submit(self._commit_raw).add_done_callback(
            lambda future: report(self._translate_error(future.exception()))
        )

    def _translate_error(self, error: BaseException | None) -> BaseException | None:
        if not isinstance(error, lmdb.Error):
            return error
        try:
            self._fail("committing", error)
        except StorageError as translated:
            return translated

    def close(self) -> None:
        # The thread runs tasks in order, so a pending commit finishes first.
        self._committer.submit(self.raw.abort).result()
        self._end()


class _Databases:
    """A table's two databases, in the interface that `LongKeys` needs."""

    __slots__ = ("_raw", "_spec", "_tail_cursor", "_txn")

    def __init__(self, txn: LmdbReadTxn, spec: LmdbTable) -> None:
        self._txn = txn
        self._raw = txn.raw
        self._spec = spec
        self._tail_cursor = txn.raw.cursor(spec.tail)

    def get(self, tail: bool, key: bytes) -> bytes | None:
        database, seed = self._choose(tail)
        stored: bytes | None = self._raw.get(key, None, database)
        self._verify_pages(tail, key, key)
        if stored is None:
            _check_miss(self._spec, seed, self._cursor(tail), key)
            return None
        if _extend(seed, key + stored) != RESIDUE:
            _raise_corrupt(self._spec, key)
        return stored[:_PAYLOAD_END]

    def at_or_after(self, tail: bool, key: bytes) -> tuple[bytes, bytes] | None:
        found, stored = _check_around(self._spec, self._choose(tail)[1], self._cursor(tail), key)
        self._verify_pages(tail, key, found if stored else None)
        return (found, stored[:_PAYLOAD_END]) if stored else None

    def records(self, start: bytes, count: int) -> tuple[list[bytes], list[bytes]]:
        cursor = self._tail_cursor
        _check_around(self._spec, self._spec.tail_seed, cursor, start)
        items = list(islice(cursor.iternext(), count)) if cursor.set_range(start) else []
        for key, stored in items:
            if _extend(self._spec.tail_seed, key + stored) != RESIDUE:
                _raise_corrupt(self._spec, key)
        self._verify_pages(True, start, items[-1][0] if len(items) == count else None)
        return [each[0] for each in items], [each[1][:_PAYLOAD_END] for each in items]

    def wrap(self, tail: bool, key: bytes | None) -> tuple[bytes, bytes] | None:
        cursor = self._cursor(tail)
        _check_around(self._spec, self._choose(tail)[1], cursor, key or _AFTER_ALL_KEYS)
        found, stored = cursor.item()
        self._verify_pages(tail, found, key)
        return (found, stored[:_PAYLOAD_END]) if found else None

    def put(self, tail: bool, key: bytes, value: bytes) -> None:
        database, seed = self._choose(tail)
        stored = append_checksum(seed, key, value)
        # New nodes have the highest IDs, so most of a long key is appended.
        if not tail or not self._raw.put(key, stored, True, True, True, database):
            _check_around(self._spec, seed, self._cursor(tail), key)
            self._raw.put(key, stored, db=database)

    def delete(self, tail: bool, key: bytes) -> bool:
        database, seed = self._choose(tail)
        if self._raw.delete(key, b"", database):
            self._txn.verify_deletion(self._name(tail), key)
            return True
        _check_miss(self._spec, seed, self._cursor(tail), key)
        self._verify_pages(tail, key, key)
        return False

    def _name(self, tail: bool) -> str:
        return self._spec.tail_name if tail else self._spec.name

    def _verify_pages(self, tail: bool, low: bytes, high: bytes | None) -> None:
        self._txn.verify_pages(self._name(tail), low, high)

    def _choose(self, tail: bool) -> tuple[Any, int]:
        spec = self._spec
        return (spec.tail, spec.tail_seed) if tail else (spec.root, spec.seed)

    def _cursor(self, tail: bool) -> Any:
        return self._tail_cursor if tail else self._raw.cursor(self._spec.root)


def _check_long(spec: LmdbTable, key: bytes) -> None:
    if not key:
        raise ValueError(f"empty key for table {spec.name}")
    if spec.tail is None:
        raise ValueError(
            f"table {spec.name} accepts keys of up to {KEY_BYTES_MAX} bytes, not {len(key)}; "
            "declare it with long_keys"
        )


def _find(
    spec: LmdbTable, seed: int, cursor: Any, key: bytes, stop: bytes | None
) -> tuple[bytes, bytes]:
    """Returns the first raw record from `key` up to `stop`, after verifying it.

    If there is none, the value is empty, and the key is where the range without records ends.
    """
    if not cursor.set_range(key):
        return _AFTER_ALL_KEYS, b""
    found: bytes = cursor.key()
    if stop is not None and found >= stop:
        return found, b""
    stored: bytes = cursor.value()
    if not stored or _extend(seed, found + stored) != RESIDUE:
        _raise_corrupt(spec, found)
    if found < key:
        _raise_out_of_order(spec, found)
    return found, stored


def _check_around(spec: LmdbTable, seed: int, cursor: Any, key: bytes) -> tuple[bytes, bytes]:
    """Like `_find` without a `stop`, but also verifies the record's predecessor.

    A record's checksum cannot reveal records that a search missed. A corrupt key in a leaf or
    branch page misdirects the search, which then ends next to the corrupt record or between two
    records that do not bracket `key`. Checking both neighbors detects this where page checksums
    cannot: in a read-only store, if the key was corrupt when the store was opened, and after the
    write transaction has moved the record.

    The cursor is left at the predecessor, or without a position if there is none.
    """
    item = _find(spec, seed, cursor, key, None)
    if cursor.prev() if item[1] else cursor.last():
        pair: tuple[bytes, bytes] = cursor.item()  # The compiled build can unpack this unchecked.
        found, stored = pair
        if _extend(seed, found + stored) != RESIDUE:
            _raise_corrupt(spec, found)
        if found >= key:
            _raise_out_of_order(spec, found)
    return item


def _verified_key(spec: LmdbTable, cursor: Any) -> bytes:
    """Returns the key at the cursor, after verifying its record."""
    pair: tuple[bytes, bytes] = cursor.item()
    key, stored = pair
    if _extend(spec.seed, key + stored) != RESIDUE:
        _raise_corrupt(spec, key)
    return key


def _check_miss(spec: LmdbTable, seed: int, cursor: Any, key: bytes) -> None:
    """Confirms that a key is absent, with a second search that verifies its neighbors."""
    found, stored = _check_around(spec, seed, cursor, key)
    if stored and found == key:
        _raise_out_of_order(spec, key)


def _raise_corrupt(spec: LmdbTable, key: bytes) -> NoReturn:
    raise StoreCorruptError(spec.path, _location(spec, key), "record checksum mismatch")


def _raise_out_of_order(spec: LmdbTable, key: bytes) -> NoReturn:
    """Raises StoreCorruptError for a valid record that is out of order, due to a corrupt branch
    page.

    Without this check, a scan could loop or skip records.
    """
    raise StoreCorruptError(spec.path, _location(spec, key), "record is out of order")


def _location(spec: LmdbTable, key: bytes) -> str:
    start = key[:64].hex()
    return f"table {spec.name}, key {start}{'…' if len(key) > 64 else ''} (hex)"
