"""Reads a whole table with as little work per record as possible, for backups.

The checksums, the order of the keys and the number of records together prove that every record is
intact and that none is missing, so the table's pages need no separate verification.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from operator import itemgetter, lt, sub
from typing import Any, Final, NoReturn

import google_crc32c
import lmdb

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.checksummed import CRC_BYTES, RESIDUE

_extend: Final = google_crc32c.extend
_without_checksum: Final = itemgetter(slice(-CRC_BYTES))


def value_sizes(raw: Any, table: Any, fail: Callable[[str, lmdb.Error], NoReturn]) -> Iterator[int]:
    """Implements `ReadTxn.value_sizes` for an LMDB transaction and an `LmdbTable`."""
    try:
        # The limit ends the scan of a corrupt tree, which `scan_batches` then rejects.
        records = raw.stat(table.root)["entries"]
        values = islice(raw.cursor(table.root).iternext(keys=False), records + 1)
        yield from map(sub, map(len, values), repeat(CRC_BYTES))
    except lmdb.Error as error:
        fail(f"scanning table {table.name}", error)


def scan_batches(
    raw: Any, table: Any, fail: Callable[[str, lmdb.Error], NoReturn], counts: Iterable[int]
) -> Iterator[tuple[list[bytes], list[bytes]]]:
    """Implements `ReadTxn.scan_batches`."""
    last_key, found = b"", 0
    try:
        expected = raw.stat(table.root)["entries"]
        items = raw.cursor(table.root).iternext()
        for count in counts:
            batch = list(islice(items, count))
            if len(batch) < count:
                _raise_corrupt(table, "records are missing")
            keys, values = _verified(table, batch, last_key)
            last_key, found = keys[-1], found + count
            yield keys, values
        if found != expected or next(items, None) is not None:
            _raise_corrupt(table, f"it should have {expected} records")
    except lmdb.Error as error:
        fail(f"scanning table {table.name}", error)


def _verified(
    table: Any, items: list[tuple[bytes, bytes]], last_key: bytes
) -> tuple[list[bytes], list[bytes]]:
    """Returns the keys and payloads of records that must follow `last_key`."""
    keys, values = [key for key, _ in items], [value for _, value in items]
    parts = [table.crc_reset] * (3 * len(items) - 1)
    parts[0::3], parts[1::3] = keys, values
    if _extend(table.seed, b"".join(parts)) != RESIDUE:
        _raise_corrupt(table, f"record checksum mismatch from key {keys[0][:64].hex()} (hex) on")
    if not all(map(lt, [last_key, *keys], keys, strict=False)):
        _raise_corrupt(table, f"keys are out of order from key {keys[0][:64].hex()} (hex) on")
    return keys, list(map(_without_checksum, values))


def _raise_corrupt(table: Any, reason: str) -> NoReturn:
    raise StoreCorruptError(table.path, f"table {table.name}", reason)
