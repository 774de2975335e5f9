"""Writes a bbolt file sequentially, with its length known in advance.

The first pages refer to the tree roots, which are written last, so the records are scanned twice.
The first pass sums their sizes to compute the page count of each tree, and the second builds the
pages. Only the first key of each leaf is held in memory.

Records arrive in key order, so each page is filled before the next is started.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from kvstore.store.backup.bbolt_format import (
    BRANCH_ELEMENT,
    BUCKET,
    BUCKET_FLAG,
    HEADER,
    LEAF,
    LEAF_ELEMENT,
    PAGE_BYTES,
    pack_meta,
)
from kvstore.store.backup.bbolt_pages import assign_leaves, branch, leaf, pages_for

Record = tuple[bytes, bytes]
Batch = tuple[list[bytes], list[bytes]]
"""The keys and the values of consecutive records."""

_FIRST_PAGE: Final = 2
_MIN_FANOUT: Final = 4
"""The minimum capacity of a branch, in child pages. bbolt requires at least two children."""


class Bucket(NamedTuple):
    """A bucket to write. Both functions must cover the same records."""

    name: bytes
    longest_key: int
    value_sizes: Callable[[], Iterator[int]]
    batches: Callable[[Iterable[int]], Iterator[Batch]]
    """Yields the records in batches of the given lengths."""


def in_memory(name: bytes, records: Sequence[Record]) -> Bucket:
    """Creates a bucket from a small, unsorted list of records."""
    ordered = sorted(records)

    def batches(counts: Iterable[int]) -> Iterator[Batch]:
        for start, end in pairwise(accumulate(counts, initial=0)):
            yield [key for key, _ in ordered[start:end]], [value for _, value in ordered[start:end]]

    longest_key = max((len(key) for key, _ in ordered), default=0)
    return Bucket(name, longest_key, lambda: (len(value) for _, value in ordered), batches)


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
            self._trees.append(tree)
            if tree.is_empty:
                directory.append((bucket.name, _EMPTY))
            else:
                directory.append((bucket.name, BUCKET.pack(tree.root, 0)))
        names, values = [name for name, _ in directory], [value for _, value in directory]
        self._directory = leaf(_FIRST_PAGE, 1, names, values, BUCKET_FLAG)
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
        self._counts, self._leaf_pages = assign_leaves(bucket.value_sizes(), bucket.longest_key)
        """The number of records and the number of pages of each leaf."""
        self.is_empty = not self._counts
        element_bytes = BRANCH_ELEMENT.size + bucket.longest_key
        self._fanout = max((PAGE_BYTES - HEADER.size) // element_bytes, _MIN_FANOUT)
        self._branch_pages = pages_for(HEADER.size + self._fanout * element_bytes)
        branches = 0
        level = len(self._counts)
        while level > 1:
            level = -(-level // self._fanout)
            branches += level
        self.end = start + sum(self._leaf_pages) + branches * self._branch_pages
        """The page number after the last page."""
        self.root = self.end - self._branch_pages if branches else start

    def pages(self) -> Iterator[bytes]:
        """Yields all pages in order."""
        number = self._start
        children: list[tuple[bytes, int]] = []
        batches = self._bucket.batches(self._counts)
        for (keys, values), pages in zip(batches, self._leaf_pages, strict=True):
            yield leaf(number, pages, keys, values, 0)
            children.append((keys[0], number))
            number += pages
        while len(children) > 1:
            parents: list[tuple[bytes, int]] = []
            branches = -(-len(children) // self._fanout)
            for at in range(branches):
                # Distribute children evenly, so that no branch has only one.
                branch_children = children[
                    at * len(children) // branches : (at + 1) * len(children) // branches
                ]
                yield branch(number, self._branch_pages, branch_children)
                parents.append((branch_children[0][0], number))
                number += self._branch_pages
            children = parents
        assert number == self.end, "the records changed between the two passes"


_EMPTY: Final = BUCKET.pack(0, 0) + HEADER.pack(0, LEAF, 0, 0)
"""The value of an empty bucket: an inline leaf."""
