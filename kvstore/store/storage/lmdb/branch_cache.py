"""Searches an open store's branch pages, and keeps those that are used often decoded.

Decoding a page takes as long as a dozen searches of its bytes. Under a load of writes, most branch
pages are replaced after a few searches, so a page is decoded only when it has had that many.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import Tree

_PAGES_MAX: Final = 1024
"""Enough for the index of several million keys, in about 10 MiB."""
_SEARCHES_BEFORE_DECODING: Final = 12


class _Branch:
    """What is known of one branch page."""

    __slots__ = ("children", "keys", "searches")

    def __init__(self) -> None:
        self.children: list[int] = []
        self.keys: list[bytes] | None = None
        """The keys that separate the children. Once they are set, so are the children."""
        self.searches = 0


class BranchCache:
    """The branch pages of all commits that are in use. Any thread may search them."""

    def __init__(self, checksums: PageChecksums) -> None:
        self._checksums: Final = checksums
        self._format: Final = checksums.format
        self._branches: Final[dict[int, _Branch]] = {}

    def find_leaf(
        self, tree: Tree, key: bytes, transaction: int, path: list[int]
    ) -> tuple[bytes, bytes | None]:
        """Appends the pages from the root to the leaf on which `key` belongs to `path`.

        Returns the lowest key that belongs on that leaf, and the lowest that belongs on the next.
        """
        depth, number = tree
        start = b""
        end: bytes | None = None
        while depth:
            path.append(number)
            depth -= 1
            if not depth:
                break
            branch = self._branches.get(number) or self._new_branch(number)
            keys = branch.keys
            if keys is None:
                page = self._checksums.verified(number, transaction)
                self._count_search(branch, page)
                number, start, end = self._format.search(page, key, start, end)
                continue
            index = bisect_right(keys, key)
            number = branch.children[index]
            if index:
                start = keys[index - 1]
            if index < len(keys):
                end = keys[index]
        return start, end

    def add(self, number: int, page: bytes) -> list[int]:
        """Returns the children of a page that a commit has written."""
        children = self._new_branch(number).children = self._format.children(page)
        return children

    def remove(self, number: int, page: bytes) -> list[int]:
        """Returns the children of a page that a commit has replaced."""
        branch = self._branches.pop(number, None)
        return branch.children if branch and branch.children else self._format.children(page)

    def _new_branch(self, number: int) -> _Branch:
        if len(self._branches) >= _PAGES_MAX:
            self._branches.clear()
        branch = self._branches[number] = _Branch()
        return branch

    def _count_search(self, branch: _Branch, page: bytes) -> None:
        branch.searches += 1
        if branch.searches >= _SEARCHES_BEFORE_DECODING:
            branch.children = branch.children or self._format.children(page)
            branch.keys = self._format.keys(page)
