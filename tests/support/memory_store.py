"""In-memory store for the simulator and tests, with the same behavior as the real one.

Each table is a sorted sequence split into blocks. Committed blocks are immutable: a write
transaction copies the block list when it first modifies a table, and a block when it first modifies
that block. A read transaction is therefore just a reference to the tables at its start. The store
is deterministic: it uses neither key hashing nor a clock.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import msgpack

from kvstore.store.storage.errors import (
    CopyCanceledError,
    StorageError,
    StoreCorruptError,
    StoreFailedError,
    StoreFullError,
)
from kvstore.store.storage.fault_points import disk_point, store_point
from kvstore.store.storage.limits import COPY_CHUNK_BYTES, KEY_BYTES_MAX
from kvstore.store.storage.store import EngineInfo, ReadTxn, TableSpec

__all__ = ("MemoryReadTxn", "MemoryStore", "MemoryWriteTxn", "take_values")

_BLOCK_RECORDS_MAX: Final = 256
_IMAGE_RECORDS: Final = 1024
"""Records per image chunk."""
_RECORD_OVERHEAD_BYTES: Final = 16
"""Assumed per-record overhead, modeled on the real store's pages."""


class _Block:
    """A run of records, modified only by the write transaction that created it."""

    __slots__ = ("keys", "values")

    def __init__(self, keys: list[bytes], values: list[bytes]) -> None:
        self.keys = keys
        self.values = values


class _Table:
    """A sorted sequence of records. `firsts` holds the first key of each block."""

    __slots__ = ("blocks", "count", "firsts", "size_bytes")

    def __init__(self) -> None:
        self.blocks: list[_Block] = []
        self.firsts: list[bytes] = []
        self.count = 0
        self.size_bytes = 0

    def copy(self) -> _Table:
        """Returns a copy that shares all blocks."""
        table = _Table()
        table.blocks = self.blocks.copy()
        table.firsts = self.firsts.copy()
        table.count = self.count
        table.size_bytes = self.size_bytes
        return table

    def find(self, key: bytes) -> tuple[int, int]:
        """Returns (block, position) of the first key >= `key`; the position may be past the
        block."""
        number = max(bisect_right(self.firsts, key) - 1, 0)
        if not self.blocks:
            return 0, 0
        return number, bisect_left(self.blocks[number].keys, key)


class MemoryReadTxn:
    """A consistent view (see `store.ReadTxn`)."""

    __slots__ = ("_open", "_tables", "index")

    def __init__(self, tables: dict[str, _Table]) -> None:
        self._tables = tables
        self._open = True
        self.index: object = None

    def get(self, table: str, key: bytes) -> bytes | None:
        source = self._table(table)
        number, position = source.find(key)
        if number < len(source.blocks):
            block = source.blocks[number]
            if position < len(block.keys) and block.keys[position] == key:
                return block.values[position]
        return None

    def get_many(
        self, table: str, keys: Sequence[bytes], max_bytes: int = 2**61
    ) -> list[bytes | None]:
        return take_values((self.get(table, key) for key in keys), max_bytes)

    def seek(self, table: str, key: bytes, stop: bytes | None = None) -> tuple[bytes, bytes] | None:
        return next(self.scan(table, key, stop), None)

    def seek_last(self, table: str, below: bytes | None = None) -> tuple[bytes, bytes] | None:
        return next(self.scan(table, stop=below, reverse=True), None)

    def scan(
        self, table: str, start: bytes = b"", stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        source = self._table(table)
        if stop is not None and start >= stop:
            return iter(())
        return _down(source, start, stop) if reverse else _up(source, start, stop)

    def last_keys(
        self, table: str, stop: bytes | None, max_keys: int
    ) -> tuple[list[bytes], list[int]]:
        items = list(islice(self.scan(table, stop=stop, reverse=True), max_keys))
        return [key for key, _ in items], [len(value) for _, value in items]

    def value_sizes(self, table: str) -> Iterator[int]:
        return (len(value) for _, value in self.scan(table))

    def scan_batches(
        self, table: str, counts: Iterable[int]
    ) -> Iterator[tuple[list[bytes], list[bytes]]]:
        records = self.scan(table)
        for count in counts:
            items = list(islice(records, count))
            yield [key for key, _ in items], [value for _, value in items]

    def count(self, table: str) -> int:
        return self._table(table).count

    def size_bytes(self, table: str) -> int:
        return self._table(table).size_bytes

    def close(self) -> None:
        self._open = False

    def _table(self, name: str) -> _Table:
        assert self._open, "the transaction has ended"
        return self._tables[name]


class MemoryWriteTxn(MemoryReadTxn):
    """The write transaction (see `store.WriteTxn`)."""

    __slots__ = ("_own_blocks", "_own_tables", "_store")

    def __init__(self, store: MemoryStore, tables: dict[str, _Table]) -> None:
        super().__init__(tables)
        self._store = store
        self._own_tables: set[str] = set()
        self._own_blocks: set[_Block] = set()

    def put(self, table: str, key: bytes, value: bytes, successor: bytes = b"") -> None:
        self._store.check_key(table, key)
        target = self._own_table(table)
        if not target.blocks:
            block = _Block([], [])
            self._own_blocks.add(block)
            target.blocks.append(block)
            target.firsts.append(key)
        number, position = target.find(key)
        block = self._own_block(target, number)
        if position < len(block.keys) and block.keys[position] == key:
            target.size_bytes += len(value) - len(block.values[position])
            block.values[position] = value
            return
        block.keys.insert(position, key)
        block.values.insert(position, value)
        target.firsts[number] = block.keys[0]
        target.count += 1
        target.size_bytes += len(key) + len(value) + _RECORD_OVERHEAD_BYTES
        if len(block.keys) > _BLOCK_RECORDS_MAX:
            self._split(target, number)

    def put_many(self, table: str, records: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in records:
            self.put(table, key, value)

    def delete(self, table: str, key: bytes) -> bool:
        if self.get(table, key) is None:
            return False
        target = self._own_table(table)
        number, position = target.find(key)
        block = self._own_block(target, number)
        target.count -= 1
        target.size_bytes -= len(key) + len(block.values[position]) + _RECORD_OVERHEAD_BYTES
        del block.keys[position], block.values[position]
        if block.keys:
            target.firsts[number] = block.keys[0]
        else:
            del target.blocks[number], target.firsts[number]
        return True

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.delete(table, key)

    def commit(self) -> None:
        assert self._open, "the transaction has ended"
        store_point("store.before_commit", "<memory>")
        self._open = False
        self._store.commit(self._tables)
        disk_point("store.after_commit", "<memory>")

    def commit_in_background(self, report: Callable[[BaseException | None], None]) -> None:
        try:
            self.commit()
        except StorageError as error:
            report(error)
        else:
            report(None)

    def close(self) -> None:
        if self._open:
            self._open = False
            self._store.write_ended()

    def _own_table(self, name: str) -> _Table:
        table = self._table(name)
        if name not in self._own_tables:
            self._own_tables.add(name)
            table = self._tables[name] = table.copy()
        return table

    def _own_block(self, table: _Table, number: int) -> _Block:
        block = table.blocks[number]
        if block not in self._own_blocks:
            block = table.blocks[number] = _Block(block.keys.copy(), block.values.copy())
            self._own_blocks.add(block)
        return block

    def _split(self, table: _Table, number: int) -> None:
        block = table.blocks[number]
        half = len(block.keys) // 2
        upper = _Block(block.keys[half:], block.values[half:])
        del block.keys[half:], block.values[half:]
        self._own_blocks.add(upper)
        table.blocks.insert(number + 1, upper)
        table.firsts.insert(number + 1, upper.keys[0])


class MemoryStore:
    """An ordered store without a file (see `store.Store`)."""

    def __init__(self, tables: Sequence[TableSpec], *, capacity_bytes: int | None = None) -> None:
        """A commit that would exceed `capacity_bytes` fails with StoreFullError."""
        self._specs = {spec.name: spec for spec in tables}
        self._tables = {spec.name: _Table() for spec in tables}
        self._capacity_bytes = capacity_bytes
        self.is_verified = False
        self._writing = False
        self._closed = False

    @classmethod
    def from_image(cls, tables: Sequence[TableSpec], chunks: Iterable[bytes]) -> MemoryStore:
        """Loads an image written by `copy_into`. Raises StoreCorruptError if it is invalid."""
        store = cls(tables)
        txn = store.write()
        unpacker = msgpack.Unpacker(use_list=False)
        size_bytes = read_bytes = 0
        try:
            for chunk in chunks:
                unpacker.feed(chunk)
                size_bytes += len(chunk)
                for table, records in unpacker:
                    txn.put_many(table, records)
                    read_bytes = unpacker.tell()
        except (ValueError, TypeError, KeyError) as error:
            raise StoreCorruptError("<image>", "an image chunk", str(error)) from error
        if read_bytes != size_bytes:
            raise StoreCorruptError("<image>", "its end", "the last chunk is truncated")
        txn.commit()
        return store

    @property
    def engine(self) -> EngineInfo:
        """The storage engine's name and version."""
        return EngineInfo("memory", "1", 4096)

    def read(self) -> MemoryReadTxn:
        self._check_open()
        return MemoryReadTxn(self._tables)

    def write(self, *, long: bool = False) -> MemoryWriteTxn:
        self._check_open()
        assert not self._writing, "a write transaction is already open"
        self._writing = True
        return MemoryWriteTxn(self, self._tables.copy())

    def size_bytes(self) -> int:
        return sum(table.size_bytes for table in self._tables.values())

    def size_in_use_bytes(self) -> int:
        return self.size_bytes()

    def check_written(self) -> None:
        """Does nothing, because writes to memory cannot fail."""

    def verify_pages(self, unread: Sequence[str] = ()) -> None:
        """Does nothing, because there are no pages."""

    def sync(self) -> None:
        self._check_open()
        store_point("store.before_final_sync", "<memory>")
        store_point("store.after_final_sync", "<memory>")

    def copy_into(
        self,
        txn: ReadTxn,
        write: Callable[[bytes], object],
        *,
        stop: Callable[[], bool] = lambda: False,
    ) -> None:
        for name in self._specs:
            records: list[tuple[bytes, bytes]] = []
            for record in txn.scan(name):
                records.append(record)
                if len(records) == _IMAGE_RECORDS:
                    _write_chunk(name, records, write, stop)
            _write_chunk(name, records, write, stop)

    def image(self, txn: ReadTxn) -> _Image:
        chunks: list[bytes] = []
        self.copy_into(txn, chunks.append)
        return _Image(b"".join(chunks), lambda: self._closed)

    def copy_to(self, path: Path, *, stop: Callable[[], bool] = lambda: False) -> None:
        txn = self.read()
        try:
            with path.open("xb") as file:
                self.copy_into(txn, file.write, stop=stop)
        except CopyCanceledError:
            path.unlink(missing_ok=True)
            raise CopyCanceledError(path) from None
        finally:
            txn.close()

    def close(self) -> None:
        self._closed = True

    def check_key(self, table: str, key: bytes) -> None:
        """Raises ValueError if the table does not accept the key."""
        if not key:
            raise ValueError(f"empty key for table {table}")
        if len(key) > KEY_BYTES_MAX and not self._specs[table].long_keys:
            raise ValueError(
                f"table {table} accepts keys of up to {KEY_BYTES_MAX} bytes, not {len(key)}; "
                "declare it with long_keys"
            )

    def commit(self, tables: dict[str, _Table]) -> None:
        """Installs a write transaction's tables as the new state."""
        self._writing = False
        if self._capacity_bytes is not None:
            size_bytes = sum(table.size_bytes for table in tables.values())
            if size_bytes > max(self._capacity_bytes, self.size_bytes()):
                raise StoreFullError("<memory>", f"{size_bytes} bytes of {self._capacity_bytes}")
        self._tables = tables

    def write_ended(self) -> None:
        """Records that the write transaction was aborted."""
        self._writing = False

    def _check_open(self) -> None:
        if self._closed:
            raise StoreFailedError("<memory>", "using the store", "it is closed")


def take_values(values: Iterable[bytes | None], max_bytes: int) -> list[bytes | None]:
    """Returns the values up to and including the one that exceeds `max_bytes` in total."""
    taken: list[bytes | None] = []
    for value in values:
        taken.append(value)
        if value is not None and (max_bytes := max_bytes - len(value)) < 0:
            break
    return taken


def _up(table: _Table, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    number, position = table.find(start)
    while number < len(table.blocks):
        block = table.blocks[number]
        end = len(block.keys) if stop is None else bisect_left(block.keys, stop)
        yield from zip(block.keys[position:end], block.values[position:end], strict=True)
        if end < len(block.keys):
            return
        number, position = number + 1, 0


def _down(table: _Table, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    if not table.blocks:
        return
    number, end = len(table.blocks) - 1, len(table.blocks[-1].keys)
    if stop is not None:
        number, end = table.find(stop)
    while number >= 0:
        block = table.blocks[number]
        first = bisect_left(block.keys, start)
        for position in range(end - 1, first - 1, -1):
            yield block.keys[position], block.values[position]
        if first > 0:
            return
        number -= 1
        end = len(table.blocks[number].keys)


class _Image:
    """See `store.Image`."""

    def __init__(self, content: bytes, closed: Callable[[], bool]) -> None:
        self.size_bytes = len(content)
        self._left = content
        self._closed = closed

    def read(self) -> bytes:
        if self._closed():
            raise CopyCanceledError("<image>")
        chunk, self._left = self._left[:COPY_CHUNK_BYTES], self._left[COPY_CHUNK_BYTES:]
        return chunk

    def close(self) -> None:
        self._closed = lambda: True


def _write_chunk(
    table: str,
    records: list[tuple[bytes, bytes]],
    write: Callable[[bytes], object],
    stop: Callable[[], bool],
) -> None:
    if stop():
        raise CopyCanceledError("<image>")
    store_point("store.copy_piece", "<memory>")
    if records:
        write(msgpack.packb([table, records]))
        records.clear()
