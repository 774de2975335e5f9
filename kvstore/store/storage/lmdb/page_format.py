"""Finds keys, children and records in LMDB pages that are known to be intact.

`pages` describes the format, and verifies pages that may not be. Reads search branch pages here, so
numbers are assembled from their little-endian bytes, which is native code in the compiled build.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

_META: Final = struct.Struct("=24x48s48s8xQ")
_TREE: Final = struct.Struct("=6xH32xQ")
_NODE: Final = struct.Struct("=IHH")
_NUMBER: Final = struct.Struct("=Q")
_NODE_BYTES: Final = 8
_BIG_VALUE: Final = 1
_LEAF: Final = 2


class Tree(NamedTuple):
    """A database's number of levels, which is 0 if it is empty, and its root page."""

    depth: int
    root: int


class Meta(NamedTuple):
    """The content of a meta page."""

    transaction: int
    free_list: Tree
    main: Tree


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

    def meta(self, page: bytes) -> Meta:
        """Decodes a meta page."""
        free_list, main, transaction = _META.unpack_from(page, self._header_bytes)
        return Meta(transaction, _tree(free_list, 0), _tree(main, 0))

    def count(self, page: bytes) -> int:
        """Returns the number of nodes in a branch or leaf page."""
        header = self._header_bytes
        return ((page[header - 4] | page[header - 3] << 8) + self._base - header) >> 1

    def key_offset(self, page: bytes, index: int) -> int:
        """Returns where a node's key starts in its page."""
        return self._node(page, index) + _NODE_BYTES

    def key(self, page: bytes, index: int) -> bytes:
        """Returns a node's key. The first key of a branch page has no meaning."""
        start = self._node(page, index) + _NODE_BYTES
        return page[start : start + (page[start - 2] | page[start - 1] << 8)]

    def child(self, page: bytes, index: int) -> int:
        """Returns the page to which a node of a branch page points."""
        at = self._node(page, index)
        return page[at] | page[at + 1] << 8 | page[at + 2] << 16 | page[at + 3] << 24

    def children(self, page: bytes) -> list[int]:
        """Returns all pages to which a branch page points."""
        return [self.child(page, index) for index in range(self.count(page))]

    def search(self, page: bytes, key: bytes) -> int:
        """Returns the index of the node of a branch page below which `key` belongs."""
        low, high = 0, self.count(page) - 1
        while low < high:
            middle = (low + high + 1) >> 1
            if key < self.key(page, middle):
                high = middle - 1
            else:
                low = middle
        return low

    def tables(self, page: bytes) -> dict[bytes, Tree]:
        """Returns the databases in a page of the main database, by their stored names."""
        if not page[self._header_bytes - 6] & _LEAF:
            return {}
        return {
            self.key(page, index): _tree(page, self._value_offset(page, index))
            for index in range(self.count(page))
        }

    def overflow_pages(self, page: bytes) -> list[int]:
        """Returns the pages of the values that are too large for their leaf."""
        pages: list[int] = []
        for index in range(self.count(page)):
            size, flags, _ = _NODE.unpack_from(page, self._node(page, index))
            if flags & _BIG_VALUE:
                (first,) = _NUMBER.unpack_from(page, self._value_offset(page, index))
                last = first + (self._header_bytes + size - 1) // self.page_bytes
                pages += range(first, last + 1)
        return pages

    def _node(self, page: bytes, index: int) -> int:
        at = self._header_bytes + 2 * index
        return self._base + (page[at] | page[at + 1] << 8)

    def _value_offset(self, page: bytes, index: int) -> int:
        key_bytes = len(self.key(page, index))
        return self.key_offset(page, index) + key_bytes + (key_bytes & self._key_padding)


def _tree(data: bytes, offset: int) -> Tree:
    depth, root = _TREE.unpack_from(data, offset)
    return Tree(depth, root)
