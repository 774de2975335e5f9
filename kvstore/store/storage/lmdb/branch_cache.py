"""Verifies the path to a key, and keeps the branch pages that are used often decoded.

Decoding a page takes as long as many searches of its bytes. Under a load of writes, most branch
pages are replaced after a few searches, so a page is decoded only when it has had more. It is then
verified against a copy that matched its checksum, because comparing is faster than hashing.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import Tree

Leaf = tuple[int, bytes, bytes | None]
"""A leaf's page, the lowest key that belongs on it, and the lowest that belongs on a later one, if
there is one. The page is 0 in an empty tree."""

_NO_MEMORY: Final = memoryview(b"")
_PAGES_MAX: Final = 1024
"""Enough for the index of several million keys, in about 14 MiB."""
_SEARCHES_BEFORE_DECODING: Final = 24


class _Branch:
    """What is known of one branch page."""

    __slots__ = ("children", "copy", "keys", "memory", "searches", "written_in")

    def __init__(self) -> None:
        self.children: list[int] = []
        self.keys: list[bytes] | None = None
        """The keys that separate the children. Once they are set, so is everything else."""
        self.memory = _NO_MEMORY
        self.written_in = 0
        """These are from `PageChecksums`, and save every read a call for each level."""
        self.copy = b""
        """The bytes that `memory` had when it was verified."""
        self.searches = 0


class BranchCache:
    """The branch pages of all commits that are in use. Any thread may search them."""

    def __init__(self, checksums: PageChecksums) -> None:
        self._checksums: Final = checksums
        self._format: Final = checksums.format
        self._branches: Final[dict[int, _Branch]] = {}

    def verify_path(self, tree: Tree, key: bytes, transaction: int) -> Leaf:
        """Verifies the pages from the root to the leaf on which `key` belongs, and returns that."""
        depth, number = tree
        start = b""
        end: bytes | None = None
        if not depth:
            return 0, start, end
        while depth := depth - 1:
            branch = self._branches.get(number) or self._new_branch(number)
            keys = branch.keys
            if keys is None:
                page = self._checksums.verified(number, transaction)
                self._count_search(branch, number, page)
                number, start, end = self._format.search(page, key, start, end)
                continue
            # The sizes are equal, and `==` would compare a memoryview item by item.
            if not branch.copy.startswith(branch.memory) or branch.written_in > transaction:
                self._checksums.reject(number, transaction)
            index = bisect_right(keys, key)
            number = branch.children[index]
            if index:
                start = keys[index - 1]
            if index < len(keys):
                end = keys[index]
        self._checksums.verify(number, transaction)
        return number, start, end

    def add(self, number: int, transaction: int) -> list[int]:
        """Returns the children of a page that a commit has written."""
        children = self._new_branch(number).children = self._children(number, transaction)
        return children

    def remove(self, number: int, transaction: int) -> list[int]:
        """Returns the children of a page that a commit has replaced."""
        branch = self._branches.pop(number, None)
        return (
            branch.children if branch and branch.children else self._children(number, transaction)
        )

    def _children(self, number: int, transaction: int) -> list[int]:
        return self._format.children(self._checksums.verified(number, transaction))

    def _new_branch(self, number: int) -> _Branch:
        if len(self._branches) >= _PAGES_MAX:
            self._branches.clear()
        branch = self._branches[number] = _Branch()
        return branch

    def _count_search(self, branch: _Branch, number: int, page: bytes) -> None:
        branch.searches += 1
        if branch.searches >= _SEARCHES_BEFORE_DECODING:
            branch.children = branch.children or self._format.children(page)
            branch.memory, _, branch.written_in = self._checksums.entry(number)
            branch.copy = page
            branch.keys = self._format.keys(page)
