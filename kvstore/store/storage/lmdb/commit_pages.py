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
from collections.abc import Iterable
from typing import Final

from kvstore.store.storage.lmdb.engine import table_name
from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import PageFormat, Tree

_EMPTY: Final = Tree(0, 0)
_LEAVES: Final = 1
_OVERFLOW: Final = 0
"""The lowest levels of a tree. Levels count upward, because a tree grows at its root."""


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
        try:
            self._add_pages(before)
        except (IndexError, UnicodeDecodeError, struct.error) as error:
            checksums.fail("its page structure", f"a page cannot be decoded ({error})")

    def verify_range(self, database: str, low: bytes, high: bytes | None) -> bytes | None:
        """Verifies the pages on which the keys from `low` up to and including `high` belong.

        Returns the lowest key that belongs on a later leaf, or None if there is none.
        """
        self.verify_table_records()
        tree = self._tables[database]
        return self._verify_subtree(tree.root, tree.depth, low, high) if tree.depth else None

    def leaf_start(self, database: str, key: bytes) -> bytes:
        """Returns the lowest key that belongs on the same leaf as `key`."""
        tree, start = self._tables[database], b""
        number = tree.root
        for _ in range(tree.depth - _LEAVES):
            page = self._checksums.verified(number, self.transaction)
            if index := self._format.search(page, key):
                start = self._format.key(page, index)
            number = self._format.child(page, index)
        return start

    def verify_table_records(self) -> None:
        """Verifies the pages that have each table's root and number of records."""
        for number in self._main_pages:
            self._checksums.verified(number, self.transaction)

    def verify_free_list(self) -> None:
        """Verifies the list from which the next commit takes its pages."""
        for number in self._free_list_pages:
            self._checksums.verified(number, self.transaction)

    def verify_all(self) -> None:
        """Verifies every page that has a checksum."""
        self.verify_table_records()
        self.verify_free_list()
        for tree in self._tables.values():
            numbers = {tree.root}
            for level in range(tree.depth, _OVERFLOW, -1):
                pages = self._checksums.read_verified(numbers, self.transaction)
                numbers = self._children(pages, level, _LEAVES)

    def _verify_subtree(
        self, number: int, level: int, low: bytes, high: bytes | None
    ) -> bytes | None:
        page = self._checksums.verified(number, self.transaction)
        if level == _LEAVES:
            return None
        page_format = self._format
        index, count = page_format.search(page, low), page_format.count(page)
        while True:
            end = self._verify_subtree(page_format.child(page, index), level - 1, low, high)
            index += 1
            if end is not None or index == count:
                return end
            end = page_format.key(page, index)
            if high is not None and high < end:
                return end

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
        changed: set[int] = set()
        old_pages: set[int] = set()
        new_pages: set[int] = set()
        for level in range(max(old.depth, new.depth), lowest - 1, -1):
            if level == old.depth > 0:
                old_pages.add(old.root)
            if level == new.depth > 0:
                new_pages.add(new.root)
            different = old_pages ^ new_pages
            changed |= different
            replaced = (checksums.verified(each, transaction - 1) for each in different & old_pages)
            added = checksums.add(different & new_pages, transaction)
            old_pages = self._children(replaced, level, lowest)
            new_pages = self._children(added, level, lowest)
        return changed

    def _children(self, pages: Iterable[bytes], level: int, lowest: int) -> set[int]:
        """Consumes the pages of one level, and returns those of the next, down to `lowest`."""
        children: set[int] = set()
        for page in pages:
            if level > _LEAVES:
                children.update(self._format.children(page))
            elif level > lowest:
                children.update(self._format.overflow_pages(page))
        return children
