"""Writes a bbolt file sequentially, with its length known in advance.

The first pages refer to the tree roots, which are written last, so the records are scanned twice.
The first pass sums their sizes to compute the page count of each tree, and the second builds the
pages. Only the first key of each leaf is held in memory.

Records arrive in key order, so each page is filled before the next is started.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

from kvstore.store.backup.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_FLAG,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    PAGE_BYTES,
    pack_meta,
)

__all__ = ("BoltWriter", "Bucket", "Record", "in_memory")

Record = tuple[bytes, bytes]

_FIRST_PAGE: Final = 2
_LEAF_ROOM: Final = 4 * PAGE_BYTES - HEADER.size
"""The capacity of a four-page leaf. With single pages, 1 KB values would waste a quarter of
each."""
_FEWEST_BELOW: Final = 4
"""The minimum capacity of a branch, in child pages. bbolt requires at least two children."""


class Bucket(NamedTuple):
    """A bucket to write. Both functions must cover the same records."""

    name: bytes
    longest_key: int
    sizes: Callable[[], Iterator[Sequence[int]]]
    """Yields the combined key and value size of each record in batches, last record first."""
    records: Callable[[], Iterator[Record]]


def in_memory(name: bytes, records: Sequence[Record]) -> Bucket:
    """Creates a bucket from a small, unsorted list of records."""
    found = sorted(records)

    def sizes() -> Iterator[Sequence[int]]:
        yield [len(key) + len(value) for key, value in reversed(found)]

    return Bucket(name, max((len(key) for key, _ in found), default=0), sizes, lambda: iter(found))


class BoltWriter:
    """Serializes buckets as a bbolt file."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        """Computes the layout from the sizes of all records."""
        self._trees: list[_Tree] = []
        directory: list[tuple[bytes, bytes]] = []
        # The bucket directory is a leaf that precedes all buckets. A few entries always take a
        # single page, regardless of their values.
        listed = sum(len(bucket.name) + len(_EMPTY) + LEAF_ELEMENT.size for bucket in buckets)
        assert HEADER.size + listed <= PAGE_BYTES, "too many buckets for this writer"
        number = _FIRST_PAGE + 1
        for bucket in sorted(buckets, key=lambda each: each.name):
            tree = _Tree(bucket, number)
            number = tree.end
            if tree.is_empty:
                directory.append((bucket.name, _EMPTY))
            else:
                self._trees.append(tree)
                directory.append((bucket.name, BUCKET.pack(tree.root, 0)))
        self._directory = _leaf(_FIRST_PAGE, directory, BUCKET_FLAG)
        self._pages = number

    @property
    def size_bytes(self) -> int:
        return self._pages * PAGE_BYTES

    def pieces(self) -> Iterator[bytes]:
        """Yields the file in chunks of whole pages."""
        yield from (pack_meta(number, _FIRST_PAGE, self._pages) for number in (0, 1))
        yield self._directory
        for tree in self._trees:
            yield from tree.pages()


class _Tree:
    """The pages of one bucket: all leaves, then each level of branches, and finally the root."""

    def __init__(self, bucket: Bucket, start: int) -> None:
        self._bucket = bucket
        self._start = start
        self._counts = array("H")
        """The number of records in each leaf."""
        leaf_pages = self._count(bucket.sizes())
        self.is_empty = not self._counts
        wide = BRANCH_ELEMENT.size + bucket.longest_key
        self._most_below = max((PAGE_BYTES - HEADER.size) // wide, _FEWEST_BELOW)
        self._branch_pages = _pages(HEADER.size + self._most_below * wide)
        branches = 0
        level = len(self._counts)
        while level > 1:
            level = -(-level // self._most_below)
            branches += level
        self.end = start + leaf_pages + branches * self._branch_pages
        """The page number after the last page."""
        self.root = self.end - self._branch_pages if branches else start

    def _count(self, sizes: Iterator[Sequence[int]]) -> int:
        """Assigns records to leaves, last record first. Returns the number of pages they occupy."""
        pages = 0
        waiting: list[int] = []
        for some in chain(sizes, (None,)):
            waiting += some or ()
            ends = list(accumulate((size + LEAF_ELEMENT.size for size in waiting), initial=0))
            first = 0
            while ends[-1] - ends[first] > (_LEAF_ROOM if some is not None else 0):
                behind = max(bisect_right(ends, ends[first] + _LEAF_ROOM) - 1, first + 1)
                self._counts.append(behind - first)
                pages += _pages(HEADER.size + ends[behind] - ends[first])
                first = behind
            waiting = waiting[first:]
        self._counts.reverse()
        return pages

    def pages(self) -> Iterator[bytes]:
        """Yields all pages in order."""
        number = self._start
        below: list[tuple[bytes, int]] = []
        records = self._bucket.records()
        for count in self._counts:
            held = list(islice(records, count))
            page = _leaf(number, held)
            yield page
            below.append((held[0][0], number))
            number += len(page) // PAGE_BYTES
        while len(below) > 1:
            above: list[tuple[bytes, int]] = []
            branches = -(-len(below) // self._most_below)
            for at in range(branches):
                # Distribute children evenly, so that no branch has only one.
                held_below = below[at * len(below) // branches : (at + 1) * len(below) // branches]
                yield _branch(number, held_below, self._branch_pages)
                above.append((held_below[0][0], number))
                number += self._branch_pages
            below = above
        assert number == self.end, "the records changed between the two passes"


def _pages(size: int) -> int:
    return -(-size // PAGE_BYTES)


def _leaf(number: int, records: Sequence[Record], flags: int = 0) -> bytes:
    place = len(records) * LEAF_ELEMENT.size
    elements = []
    for key, value in records:
        elements.append(LEAF_ELEMENT.pack(flags, place, len(key), len(value)))
        place += len(key) + len(value) - LEAF_ELEMENT.size
    return _page(number, LEAF, elements, chain.from_iterable(records))


def _branch(number: int, below: Sequence[tuple[bytes, int]], pages: int) -> bytes:
    place = len(below) * BRANCH_ELEMENT.size
    elements = []
    for key, page in below:
        elements.append(BRANCH_ELEMENT.pack(place, len(key), page))
        place += len(key) - BRANCH_ELEMENT.size
    return _page(number, BRANCH, elements, (key for key, _ in below), pages)


def _page(
    number: int, kind: int, elements: Sequence[bytes], data: Iterator[bytes], pages: int = 0
) -> bytes:
    body = b"".join(chain(elements, data))
    pages = max(pages, _pages(HEADER.size + len(body)))
    head = HEADER.pack(number, kind, len(elements), pages - 1)
    return (head + body).ljust(pages * PAGE_BYTES, b"\0")


_EMPTY: Final = BUCKET.pack(0, 0) + HEADER.pack(0, LEAF, 0, 0)
"""The value of an empty bucket: an inline leaf."""
