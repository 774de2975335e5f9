"""Reads a whole table with as little work per record as possible, for backups.

It splits the leaves itself, because an LMDB cursor releases the GIL for every record, which takes
about as long as all other work.

The checksums, the order of the keys and the number of records together prove that every record is
intact and that none is missing, so the table's pages need no separate verification.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final, NoReturn

import google_crc32c

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.checksummed import CRC_BYTES, RESIDUE
from kvstore.store.storage.lmdb.engine import engine_version, table_name
from kvstore.store.storage.lmdb.mapping import mapped_memory
from kvstore.store.storage.lmdb.page_format import PageFormat

_extend: Final = google_crc32c.extend
_PAYLOAD_END: Final = -CRC_BYTES
_DEPTH_MAX: Final = 32


class BulkScan:
    """One table as a read transaction sees it.

    The iterators raise StoreCorruptError. They read the store's mapping, so they must not be used
    after the transaction has ended.
    """

    def __init__(self, raw: Any, table: Any) -> None:
        """Takes an LMDB transaction and an `LmdbTable`. Raises lmdb.Error."""
        env = table.env
        self._table: Final = table
        self._page_bytes: Final[int] = env.stat()["psize"]
        major_version = int(engine_version(env).partition(".")[0])
        self._format: Final = PageFormat(major_version, self._page_bytes)
        file_bytes = (env.info()["last_pgno"] + 1) * self._page_bytes
        self._memory: Final = mapped_memory(env)[:file_bytes]
        records = {table_name(name): record for name, record in raw.cursor()}
        self._tree, self._expected = self._format.table(records[table.name.encode()])

    def value_sizes(self) -> Iterator[int]:
        """Implements `ReadTxn.value_sizes`."""
        return chain.from_iterable(self._sizes_by_leaf())

    def _sizes_by_leaf(self) -> Iterator[list[int]]:
        try:
            for leaf in self._leaves():
                yield self._format.value_sizes(leaf, CRC_BYTES)
        except (IndexError, struct.error) as error:
            self._raise_corrupt(f"a page cannot be decoded ({error})")

    def batches(self, counts: Iterable[int]) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Implements `ReadTxn.scan_batches`."""
        keys: list[bytes] = []
        records: list[bytes] = []
        last_key, found, leaves = b"", 0, self._leaves()
        leaf, position = b"", 0
        try:
            for count in counts:
                while len(keys) < count:
                    if not position and not (leaf := next(leaves, b"")):
                        self._raise_corrupt("records are missing")
                    position = self._format.add_records(
                        leaf, position, self._memory, keys, records, wanted=count
                    )
                batch = keys[:count]
                values = self._verified_values(batch, records[:count], last_key)
                keys, records = keys[count:], records[count:]
                last_key, found = batch[-1], found + count
                yield batch, values
            if found != self._expected or keys or position or next(leaves, b""):
                self._raise_corrupt(f"it should have {self._expected} records")
        except (IndexError, struct.error) as error:
            self._raise_corrupt(f"a page cannot be decoded ({error})")

    def _leaves(self) -> Iterator[bytes]:
        """Yields the leaves in key order. It ends even if the tree is corrupt."""
        depth, root = self._tree
        if depth > _DEPTH_MAX:
            self._raise_corrupt(f"its depth is {depth}")
        pending = [(root, depth)] if depth else []
        pages_left = len(self._memory) // self._page_bytes
        while pending:
            number, level = pending.pop()
            start = number * self._page_bytes
            page = self._memory[start : start + self._page_bytes].tobytes()
            pages_left -= 1
            if not page or pages_left < 0 or self._format.is_leaf(page) != (level == 1):
                self._raise_corrupt(f"page {number} is not part of it")
            if level == 1:
                yield page
            else:
                pending += [(child, level - 1) for child in reversed(self._format.children(page))]

    def _verified_values(
        self, keys: list[bytes], records: list[bytes], last_key: bytes
    ) -> list[bytes]:
        """Returns the payloads of records that must follow `last_key`."""
        if _extend(self._table.seed, self._table.crc_reset.join(records)) != RESIDUE:
            self._raise_corrupt(f"record checksum mismatch from key {keys[0][:64].hex()} (hex) on")
        values: list[bytes] = []
        for at, key in enumerate(keys):
            if key <= last_key:
                self._raise_corrupt(f"key {key[:64].hex()} (hex) is out of order")
            values.append(records[at][len(key) : _PAYLOAD_END])
            last_key = key
        return values

    def _raise_corrupt(self, reason: str) -> NoReturn:
        raise StoreCorruptError(self._table.path, f"table {self._table.name}", reason)
