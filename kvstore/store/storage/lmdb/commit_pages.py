"""Verifies the pages of a commit that a read depends on, against their checksums.

A record's own checksum cannot show that a search has missed it, or has found an outdated copy. That
depends on the pages that lead to the record, so each read also verifies those pages. It does so
after LMDB's search, so that corruption cannot arise unnoticed in between.

LMDB never changes a page that is in use. A commit writes new pages and frees those that they
replace, so comparing two commits' trees from the root visits only these pages. The new ones get
their checksums. The replaced ones are verified, because their content has been copied. For the same
reason, a read in the write transaction verifies the pages of the last commit.

The overflow pages of a table need no checksum here, because each belongs to one record.
"""

from __future__ import annotations

import struct
from collections.abc import Container
from typing import Final

from kvstore.store.storage.lmdb.engine import table_name
from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import PageFormat, Tree

_EMPTY: Final[Tree] = (0, 0)
_LEAVES: Final = 1
_OVERFLOW: Final = 0
"""The lowest levels of a tree. Levels count upward, because a tree grows at its root."""
_CACHED_BRANCHES_MAX: Final = 1024
"""The number of branch pages whose children stay decoded until a commit replaces them."""


class CommitPages:
    """The pages of one commit. All methods raise StoreCorruptError if one of them has changed."""

    def __init__(self, checksums: PageChecksums, meta: bytes, before: CommitPages | None) -> None:
        """Adds the checksums of the pages that are not part of the commit `before`."""
        self._checksums: Final = checksums
        self._format: Final[PageFormat] = checksums.format
        self.meta: Final = meta
        """The used part of the commit's meta page."""
        transaction, free_list, main = self._format.meta(meta)
        self.transaction: Final[int] = transaction
        self._free_list: Final[Tree] = free_list
        self._main: Final[Tree] = main
        self._free_list_pages: set[int] = set()
        self._main_pages: list[int] = []
        """The pages of the main database, which has the record of each table."""
        self._tables: dict[str, Tree] = {}
        self._last_path: tuple[str, bytes, bytes | None, list[int]] = "", b"", None, []
        """The database, bounds and pages of the last leaf, which the next read often needs too."""
        self._branches: dict[int, list[int]] = {} if before is None else before._branches
        try:
            self._add_pages(before)
        except (IndexError, UnicodeDecodeError, struct.error) as error:
            checksums.fail("its page structure", f"a page cannot be decoded ({error})")

    def verify_range(self, database: str, low: bytes, high: bytes | None) -> bytes | None:
        """Verifies the pages on which the keys from `low` up to and including `high` belong.

        Returns the lowest key that belongs on a later leaf, or None if there is none.
        """
        self.verify_table_records()
        end = self.verify_leaf(database, low)[1]
        while end is not None and (high is None or end <= high):
            end = self.verify_leaf(database, end)[1]
        return end

    def verify_leaf(self, database: str, key: bytes) -> tuple[bytes, bytes | None]:
        """Verifies the pages from the root to the leaf on which `key` belongs.

        Returns the lowest key that belongs on that leaf, and the lowest that belongs on the next.
        """
        checksums, transaction = self._checksums, self.transaction
        last_database, start, end, path = self._last_path
        if database == last_database and start <= key and (end is None or key < end):
            for number in path:
                checksums.verified(number, transaction)
            return start, end
        depth, number = self._tables[database]
        start, end, path = b"", None, []
        for level in range(depth, _OVERFLOW, -1):
            page = checksums.verified(number, transaction)
            path.append(number)
            if level > _LEAVES:
                number, start, end = self._format.search(page, key, start, end)
        self._last_path = database, start, end, path
        return start, end

    def verify_table_records(self) -> None:
        """Verifies the pages that have each table's root and number of records."""
        for number in self._main_pages:
            self._checksums.verified(number, self.transaction)

    def verify_free_list(self) -> None:
        """Verifies the list from which the next commit takes its pages."""
        for number in self._free_list_pages:
            self._checksums.verified(number, self.transaction)

    def verify_all(self, skipped: Container[str]) -> None:
        """Verifies every page that has a checksum, except those of the `skipped` databases."""
        self.verify_table_records()
        self.verify_free_list()
        for depth, root in [tree for name, tree in self._tables.items() if name not in skipped]:
            numbers = {root}
            for level in range(depth, _OVERFLOW, -1):
                pages, numbers = self._checksums.all_verified(numbers, self.transaction), set()
                for _, page in pages:
                    if level > _LEAVES:
                        numbers.update(self._format.children(page))

    def _add_pages(self, before: CommitPages | None) -> None:
        old_main = old_free_list = _EMPTY
        old_tables: dict[str, Tree] = {}
        if before is not None:
            old_main, old_free_list, old_tables = before._main, before._free_list, before._tables
            self._main_pages, self._free_list_pages = before._main_pages, before._free_list_pages

        changed = self._replace(old_free_list, self._free_list, _OVERFLOW)
        self._free_list_pages = self._free_list_pages ^ changed
        changed = self._replace(old_main, self._main, _LEAVES)
        self._main_pages = list(changed.symmetric_difference(self._main_pages))
        for number in self._main_pages:
            page = self._checksums.verified(number, self.transaction)
            for name, tree in self._format.tables(page).items():
                self._tables[table_name(name).decode()] = tree
        for database, tree in self._tables.items():
            old = old_tables.get(database, _EMPTY)
            if tree != old:
                self._replace(old, tree, _LEAVES)

    def _replace(self, old: Tree, new: Tree, lowest: int) -> set[int]:
        """Verifies the pages that only the old tree has, and adds those that only the new one has.

        Returns both kinds.
        """
        checksums, transaction = self._checksums, self.transaction
        (old_depth, old_root), (new_depth, new_root) = old, new
        changed: set[int] = set()
        old_pages: set[int] = set()
        new_pages: set[int] = set()
        for level in range(max(old_depth, new_depth), lowest - 1, -1):
            if level == old_depth > 0:
                old_pages.add(old_root)
            if level == new_depth > 0:
                new_pages.add(new_root)
            replaced, added = old_pages - new_pages, new_pages - old_pages
            changed.update(replaced, added)
            old_pages, new_pages = set(), set()
            for number, page in checksums.all_verified(replaced, transaction - 1):
                if level > lowest:
                    old_pages.update(self._branches.pop(number, None) or self._below(page, level))
            for number, page in checksums.add(added, transaction):
                if level > lowest:
                    if len(self._branches) >= _CACHED_BRANCHES_MAX:
                        self._branches.clear()
                    children = self._branches[number] = self._below(page, level)
                    new_pages.update(children)
        return changed

    def _below(self, page: bytes, level: int) -> list[int]:
        return self._format.children(page) if level > _LEAVES else self._format.overflow_pages(page)
