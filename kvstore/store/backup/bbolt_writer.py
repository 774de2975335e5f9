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

from kvstore.store.backup.bbolt_format import (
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

Record = tuple[bytes, bytes]

_FIRST_PAGE: Final = 2
_LEAF_CAPACITY: Final = 4 * PAGE_BYTES - HEADER.size
"""The capacity of a four-page leaf. With single pages, 1 KB values would waste a quarter of
each."""
_MIN_FANOUT: Final = 4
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
    ordered = sorted(records)

    def sizes() -> Iterator[Sequence[int]]:
        yield [len(key) + len(value) for key, value in reversed(ordered)]

    return Bucket(
        name, max((len(key) for key, _ in ordered), default=0), sizes, lambda: iter(ordered)
    )


class BoltWriter:
    """Serializes buckets as a bbolt file."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        """Computes the layout from the sizes of all records."""
        self._trees: list[_Tree] = []
        directory: list[tuple[bytes, bytes]] = []
        # The bucket directory is a leaf that precedes all buckets. A few entries always take a
        # single page, regardless of their values.
        directory_bytes = sum(
            len(bucket.name) + len(_EMPTY) + LEAF_ELEMENT.size for bucket in buckets
        )
        assert HEADER.size + directory_bytes <= PAGE_BYTES, "too many buckets for this writer"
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
        self.size_bytes = number * PAGE_BYTES

    def chunks(self) -> Iterator[bytes]:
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
        element_bytes = BRANCH_ELEMENT.size + bucket.longest_key
        self._fanout = max((PAGE_BYTES - HEADER.size) // element_bytes, _MIN_FANOUT)
        self._branch_pages = _pages(HEADER.size + self._fanout * element_bytes)
        branches = 0
        level = len(self._counts)
        while level > 1:
            level = -(-level // self._fanout)
            branches += level
        self.end = start + leaf_pages + branches * self._branch_pages
        """The page number after the last page."""
        self.root = self.end - self._branch_pages if branches else start

    def _count(self, sizes: Iterator[Sequence[int]]) -> int:
        """Assigns records to leaves, last record first. Returns the number of pages they occupy."""
        pages = 0
        pending: list[int] = []
        for batch in chain(sizes, (None,)):
            pending += batch or ()
            ends = list(accumulate((size + LEAF_ELEMENT.size for size in pending), initial=0))
            first = 0
            while ends[-1] - ends[first] > (_LEAF_CAPACITY if batch is not None else 0):
                stop = max(bisect_right(ends, ends[first] + _LEAF_CAPACITY) - 1, first + 1)
                self._counts.append(stop - first)
                pages += _pages(HEADER.size + ends[stop] - ends[first])
                first = stop
            pending = pending[first:]
        self._counts.reverse()
        return pages

    def pages(self) -> Iterator[bytes]:
        """Yields all pages in order."""
        number = self._start
        children: list[tuple[bytes, int]] = []
        records = self._bucket.records()
        for count in self._counts:
            leaf_records = list(islice(records, count))
            page = _leaf(number, leaf_records)
            yield page
            children.append((leaf_records[0][0], number))
            number += len(page) // PAGE_BYTES
        while len(children) > 1:
            parents: list[tuple[bytes, int]] = []
            branches = -(-len(children) // self._fanout)
            for at in range(branches):
                # Distribute children evenly, so that no branch has only one.
                branch_children = children[
                    at * len(children) // branches : (at + 1) * len(children) // branches
                ]
                yield _branch(number, branch_children, self._branch_pages)
                parents.append((branch_children[0][0], number))
                number += self._branch_pages
            children = parents
        assert number == self.end, "the records changed between the two passes"


def _pages(size: int) -> int:
    return -(-size // PAGE_BYTES)


def _leaf(number: int, records: Sequence[Record], flags: int = 0) -> bytes:
    offset = len(records) * LEAF_ELEMENT.size
    elements = []
    for key, value in records:
        elements.append(LEAF_ELEMENT.pack(flags, offset, len(key), len(value)))
        offset += len(key) + len(value) - LEAF_ELEMENT.size
    return _page(number, LEAF, elements, chain.from_iterable(records))


def _branch(number: int, children: Sequence[tuple[bytes, int]], pages: int) -> bytes:
    offset = len(children) * BRANCH_ELEMENT.size
    elements = []
    for key, page in children:
        elements.append(BRANCH_ELEMENT.pack(offset, len(key), page))
        offset += len(key) - BRANCH_ELEMENT.size
    return _page(number, BRANCH, elements, (key for key, _ in children), pages)


def _page(
    number: int, kind: int, elements: Sequence[bytes], data: Iterator[bytes], pages: int = 0
) -> bytes:
    body = b"".join(chain(elements, data))
    pages = max(pages, _pages(HEADER.size + len(body)))
    head = HEADER.pack(number, kind, len(elements), pages - 1)
    return (head + body).ljust(pages * PAGE_BYTES, b"\0")


_EMPTY: Final = BUCKET.pack(0, 0) + HEADER.pack(0, LEAF, 0, 0)
"""The value of an empty bucket: an inline leaf."""
