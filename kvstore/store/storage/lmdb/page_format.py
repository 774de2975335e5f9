"""Finds keys, children and records in LMDB pages, and verifies nothing.

A corrupt page gives wrong results, IndexError or struct.error. `pages` describes the format, and
verifies it.
"""

from __future__ import annotations

import struct
from typing import Final

Tree = tuple[int, int]
"""A database's number of levels, which is 0 if it is empty, and its root page."""
Node = tuple[int, int, int]
"""The header of a record: its value size, flags and key size."""

_META: Final = struct.Struct("=30xH32xQ6xH32xQ8xQ")
_unpack_tree: Final = struct.Struct("=6xH32xQ").unpack_from
_unpack_node: Final = struct.Struct("=IHH").unpack_from
_unpack_child: Final = struct.Struct("=I").unpack_from
_unpack_flags: Final = struct.Struct("=H").unpack_from
_unpack_number: Final = struct.Struct("=Q").unpack_from
_join: Final = b"".join
_NODE_BYTES: Final = 8
_FLAGS_FROM_END: Final = 6
_RECORD_COUNT_AT: Final = 32
_BIG_VALUE: Final = 1
_LEAF: Final = 2


class PageFormat:
    """The page layout of one file."""

    def __init__(self, major_version: int, page_bytes: int) -> None:
        self.page_bytes: Final = page_bytes
        self._header_bytes: Final = 24 if major_version else 16
        self._base: Final = 24 if major_version else 0
        """What offsets in a page count from."""
        self._key_padding: Final = 1 if major_version else 0
        self.meta_bytes: Final = self._header_bytes + _META.size
        """The size of the part of a meta page that is used."""

    def meta(self, page: bytes) -> tuple[int, Tree, Tree]:
        """Returns a meta page's transaction, free list and main database."""
        free_depth, free_root, depth, root, number = _META.unpack_from(page, self._header_bytes)
        return number, (free_depth, free_root), (depth, root)

    def search(
        self, page: bytes, key: bytes, start: bytes, end: bytes | None
    ) -> tuple[int, bytes, bytes | None]:
        """Returns the child of a branch page on which `key` belongs, and that child's bounds.

        The page's keys are at least `start` and less than `end`.
        """
        header, key_offset = self._header_bytes, self._base + _NODE_BYTES
        first = header >> 1
        words = memoryview(page).cast("H")
        low: int = first
        high: int = ((words[first - 2] + self._base) >> 1) - 1
        while low < high:
            middle = (low + high + 1) >> 1
            at: int = words[middle] + key_offset
            found = page[at : at + words[(at >> 1) - 1]]
            if key < found:
                high, end = middle - 1, found
            else:
                low, start = middle, found
        return _unpack_child(page, words[low] + self._base)[0], start, end

    def keys(self, page: bytes) -> list[bytes]:
        """Returns the keys that separate the children of a branch page."""
        body, sizes = page[self._base + _NODE_BYTES :], memoryview(page).cast("H")
        first = (self._base + _NODE_BYTES - 2) >> 1
        return [body[at : at + sizes[first + (at >> 1)]] for at in self._offsets(page)[1:]]

    def children(self, page: bytes) -> list[int]:
        """Returns all pages to which a branch page points."""
        body = page[self._base :]
        return [_unpack_child(body, at)[0] for at in self._offsets(page)]

    def is_leaf(self, page: bytes) -> bool:
        """Returns whether a page has records."""
        return bool(_unpack_flags(page, self._header_bytes - _FLAGS_FROM_END)[0] & _LEAF)

    def value_sizes(self, page: bytes, excluded_bytes: int) -> list[int]:
        """Returns the size of each value of a leaf, less `excluded_bytes`."""
        return [size - excluded_bytes for size in self.children(page)]  # They share a field.

    def add_records(
        self,
        page: bytes,
        first: int,
        file: memoryview,
        keys: list[bytes],
        records: list[bytes],
        *,
        wanted: int,
    ) -> int:
        """Appends each key of a leaf from position `first` on to `keys`, and that key followed by
        its value to `records`.

        A leaf can point to a hundred large values, so this stops before one if there are `wanted`
        keys. Returns the position at which to continue, or 0 at the end of the leaf.
        """
        body, padding, skipped = page[self._base :], self._key_padding, first - len(keys)
        for at in self._offsets(page)[first:]:
            node: Node = _unpack_node(body, at)
            size, flags, key_bytes = node
            if flags & _BIG_VALUE and len(keys) >= wanted:
                return skipped + len(keys)
            key_end = at + _NODE_BYTES + key_bytes
            key = body[at + _NODE_BYTES : key_end]
            keys.append(key)
            start = key_end + (key_bytes & padding)
            if flags & _BIG_VALUE:
                number: int = _unpack_number(body, start)[0]
                start = number * self.page_bytes + self._header_bytes
                records.append(_join((key, file[start : start + size])))
            elif start == key_end:
                records.append(body[at + _NODE_BYTES : start + size])
            else:
                records.append(key + body[start : start + size])
        return 0

    def table(self, record: bytes) -> tuple[Tree, int]:
        """Returns the tree that a record of the main database describes, and its record count."""
        depth, root = _unpack_tree(record)
        return (depth, root), _unpack_number(record, _RECORD_COUNT_AT)[0]

    def tables(self, page: bytes) -> dict[bytes, Tree]:
        """Returns the databases in a page of the main database, by their stored names."""
        tables: dict[bytes, Tree] = {}
        if self.is_leaf(page):
            body = page[self._base :]
            for at in self._offsets(page):
                key_bytes: int = _unpack_node(body, at)[2]
                end = at + _NODE_BYTES + key_bytes
                tree = _unpack_tree(body, end + (key_bytes & self._key_padding))
                tables[body[end - key_bytes : end]] = tree
        return tables

    def overflow_pages(self, page: bytes) -> list[int]:
        """Returns the pages of the values that are too large for their leaf of the free list."""
        pages: list[int] = []
        body = page[self._base :]
        for at in self._offsets(page):
            size, flags, key_bytes = _unpack_node(body, at)
            if flags & _BIG_VALUE:
                (first,) = _unpack_number(body, at + _NODE_BYTES + key_bytes)
                last = first + (self._header_bytes + size - 1) // self.page_bytes
                pages += range(first, last + 1)
        return pages

    def _offsets(self, page: bytes) -> list[int]:
        """Returns where the nodes of a branch or leaf page are, in key order."""
        first, words = self._header_bytes >> 1, memoryview(page).cast("H")
        return words[first : (words[first - 2] + self._base) >> 1].tolist()
