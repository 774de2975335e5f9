"""Reads a bbolt file, treating its contents as untrusted.

A file from a data directory has no checksum, so every page must be consistent with its parent and
keys must be strictly ascending. Any violation raises SnapshotCorruptError.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvstore.store.backup.bbolt_format import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_FLAG,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    META_BYTES,
    Meta,
    unpack_meta,
)
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import SnapshotCorruptError

_PAGE_BYTES_MAX: Final = 65536
_META_OFFSETS: Final = (0, 1024, 2048, 4096, 8192, 16384, 32768, _PAGE_BYTES_MAX)
"""A meta page is at the start, or after one page of any possible size."""
_DEPTH_MAX: Final = 64


def is_bolt(disk: Disk, path: Path) -> bool:
    """Returns whether a file has a bbolt meta page. The rest of the file is not checked."""
    with closing(disk.open(path)) as file:
        return any(map(unpack_meta, _meta_candidates(file.read_at(0, 2 * _PAGE_BYTES_MAX))))


def _meta_candidates(data: bytes | mmap.mmap) -> Iterator[bytes]:
    return (data[offset : offset + META_BYTES] for offset in _META_OFFSETS)


class BoltFile:
    """An open bbolt file. Use it as a context manager."""

    def __init__(self, path: Path, length: int) -> None:
        """Maps the first `length` bytes. Raises SnapshotCorruptError."""
        self.path = path
        with path.open("rb") as file:
            if length < 2 * META_BYTES:
                self._raise_corrupt(0, "the file is too short to contain the meta pages")
            self._data = mmap.mmap(file.fileno(), length, access=mmap.ACCESS_READ)
        metas = [meta for start in _meta_candidates(self._data) if (meta := unpack_meta(start))]
        if not metas:
            self._raise_corrupt(0, "both meta pages are invalid")
        self._meta: Meta = max(metas, key=lambda meta: meta.transaction)
        missing = self._meta.pages * self._meta.page_bytes - length
        if missing > 0:
            self._raise_corrupt(length, f"the file is truncated: {missing:,} bytes are missing")
        if self._meta.page_bytes < META_BYTES:
            self._raise_corrupt(0, f"page size of {self._meta.page_bytes} bytes is too small")
        self._owners: dict[int, bytes] = {}
        """The bucket that owns each page read so far; empty for the bucket directory."""
        self._buckets = dict(self._list_buckets())

    def __enter__(self) -> BoltFile:
        return self

    def __exit__(self, *failure: object) -> None:
        # After a failed read, the exception still references part of the mapping.
        with suppress(BufferError):
            self._data.close()

    @property
    def names(self) -> list[bytes]:
        """The sorted names of all buckets."""
        return sorted(self._buckets)

    def records(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields a bucket's records in key order; nothing if the bucket does not exist."""
        value = self._buckets.get(bucket)
        if value is None:
            return
        previous_key = None
        root, _ = BUCKET.unpack_from(value)
        found = self._walk(root, bucket, set()) if root else self._elements(value[BUCKET.size :], 0)
        for flags, key, record in found:
            if flags:
                self._raise_corrupt(0, f"bucket {bucket!r} contains a nested bucket")
            if previous_key is not None and key <= previous_key:
                self._raise_corrupt(
                    0, f"the keys of bucket {bucket!r} are out of order at {key.hex()}"
                )
            previous_key = key
            yield key, record

    def last_key(self, bucket: bytes) -> bytes:
        """Returns a bucket's greatest key without scanning it, or b"" if it has none."""
        value = self._buckets.get(bucket)
        number = BUCKET.unpack_from(value)[0] if value else 0
        if not number:
            return max((key for key, _ in self.records(bucket)), default=b"")
        seen: set[int] = set()
        while True:
            page = self._page(number, bucket, seen)
            _, kind, count, _ = HEADER.unpack_from(page)
            end = HEADER.size + count * BRANCH_ELEMENT.size
            if kind != BRANCH or not count or end > len(page):
                return max((key for _, key, _ in self._elements(page, number)), default=b"")
            number = BRANCH_ELEMENT.unpack_from(page, end - BRANCH_ELEMENT.size)[2]

    def _list_buckets(self) -> Iterator[tuple[bytes, bytes]]:
        for flags, name, value in self._walk(self._meta.root, b"", set()):
            if flags != BUCKET_FLAG or len(value) < BUCKET.size:
                self._raise_corrupt(0, f"{name!r} is not a bucket")
            yield name, value

    def _walk(
        self, number: int, bucket: bytes, seen: set[int], depth: int = 0
    ) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields (flags, key, value) for each record in a subtree. `seen` holds the visited
        pages."""
        page = self._page(number, bucket, seen)
        _, kind, count, _ = HEADER.unpack_from(page)
        if kind == LEAF:
            yield from self._elements(page, number)
            return
        if kind != BRANCH or depth > _DEPTH_MAX:
            self._raise_corrupt(self._offset(number), f"page {number} has unexpected type {kind}")
        if HEADER.size + count * BRANCH_ELEMENT.size > len(page):
            self._raise_corrupt(
                self._offset(number), f"page {number} is too short for its elements"
            )
        for at in range(count):
            _, _, child = BRANCH_ELEMENT.unpack_from(page, HEADER.size + at * BRANCH_ELEMENT.size)
            yield from self._walk(child, bucket, seen, depth + 1)

    def _page(self, number: int, bucket: bytes, seen: set[int]) -> bytes:
        size, pages = self._meta.page_bytes, self._meta.pages
        if not 1 < number < pages:
            self._raise_corrupt(0, f"reference to invalid page {number} in a file of {pages} pages")
        start = number * size
        own_number, _, _, overflow = HEADER.unpack_from(self._data, start)
        if own_number != number or number + overflow >= pages:
            self._raise_corrupt(
                start,
                f"page {number} has an invalid header: page number {own_number}, {overflow} "
                "overflow pages",
            )
        # Every page has one parent, so the work is bounded by the size of the file.
        for each in range(number, number + overflow + 1):
            if each in seen or self._owners.setdefault(each, bucket) != bucket:
                self._raise_corrupt(start, f"page {each} is referenced more than once")
            seen.add(each)
        return self._data[start : start + (overflow + 1) * size]

    def _elements(self, page: bytes, number: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yields the records of a leaf. `number` is used only in error messages."""
        if len(page) < HEADER.size:
            self._raise_corrupt(self._offset(number), "an inline bucket is truncated")
        _, kind, count, _ = HEADER.unpack_from(page)
        first, size = HEADER.size, LEAF_ELEMENT.size
        if kind != LEAF or first + count * size > len(page):
            self._raise_corrupt(
                self._offset(number), f"page {number} is not a valid leaf with {count} records"
            )
        end = first + count * size
        for at in range(first, first + count * size, size):
            flags, offset, key_bytes, value_bytes = LEAF_ELEMENT.unpack_from(page, at)
            begin = at + offset
            if begin < end:
                self._raise_corrupt(self._offset(number), f"the records of page {number} overlap")
            middle = begin + key_bytes
            end = middle + value_bytes
            if end > len(page) or not key_bytes:
                self._raise_corrupt(
                    self._offset(number), f"a record of page {number} is out of bounds"
                )
            yield flags, page[begin:middle], page[middle:end]

    def _offset(self, number: int) -> int:
        return number * self._meta.page_bytes

    def _raise_corrupt(self, offset: int, reason: str) -> None:
        raise SnapshotCorruptError(self.path, offset, reason)
