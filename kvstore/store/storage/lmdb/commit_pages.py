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
from collections.abc import Collection
from typing import Final

from kvstore.store.storage.lmdb.branch_cache import BranchCache, Leaf
from kvstore.store.storage.lmdb.engine import table_name
from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.page_format import PageFormat, Tree

_EMPTY: Final[Tree] = (0, 0)
_AFTER_ALL_KEYS: Final = b"\xff" * 511
_LEAVES: Final = 1
_OVERFLOW: Final = 0
"""The lowest levels of a tree. Levels count upward, because a tree grows at its root."""


class CopiedLeaves:
    """The leaves that the write transaction has verified after deleting records from them.

    It reads its own copies from then on. If it verified them again, each search for the first
    remaining record would take longer than the last.
    """

    def __init__(self) -> None:
        self._ends: Final[dict[tuple[str, bytes], bytes | None]] = {}
        """Where a run of such leaves ends, by its database and the start of its first leaf."""

    def add(self, database: str, leaf: Leaf) -> None:
        """Records a leaf."""
        self._ends.setdefault((database, leaf[1]), leaf[2])

    def skip(self, database: str, start: bytes) -> bytes | None:
        """Returns the start of the first other leaf from `start` on, or None if there is none."""
        passed: list[bytes] = []
        end: bytes | None = start
        while end is not None and (database, end) in self._ends:
            passed.append(end)
            end = self._ends[database, end]
        for each in passed:
            self._ends[database, each] = end
        return end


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
        self._branches: BranchCache = BranchCache(checksums) if before is None else before._branches
        try:
            self._add_pages(before)
        except (IndexError, UnicodeDecodeError, struct.error) as error:
            checksums.fail("its page structure", f"a page cannot be decoded ({error})")

    def verify_range(
        self, database: str, low: bytes, high: bytes | None, copied: CopiedLeaves | None
    ) -> Leaf:
        """Verifies the pages on which the keys from `low` up to and including `high` belong, from
        the database's root down. Returns the last leaf."""
        tree = self._tables[database]
        while True:
            leaf = self._branches.verify_path(tree, low, self.transaction)
            end = leaf[2]
            if end is None or (high is not None and high < end):
                return leaf
            if copied is not None:
                end = copied.skip(database, end)
                if end is None or (high is not None and high < end):
                    return leaf[0], leaf[1], end
            low = end

    def verify_page(self, number: int) -> None:
        """Verifies one page."""
        self._checksums.verify(number, self.transaction)

    def verify_table_records(self) -> None:
        """Verifies the pages that have each table's root and number of records."""
        for number in self._main_pages:
            self.verify_page(number)

    def verify_free_list(self) -> None:
        """Verifies the list from which the next commit takes its pages."""
        self._checksums.verify_all(list(self._free_list_pages), self.transaction)

    def verify_all(self, skipped: Collection[str]) -> None:
        """Verifies every page that has a checksum, but only the last leaf of a `skipped` database.

        That leaf both gains and loses records, so their number cannot show that it is outdated.
        """
        self.verify_table_records()
        self.verify_free_list()
        for name in skipped:
            self.verify_range(name, _AFTER_ALL_KEYS, None, None)
        for depth, root in [tree for name, tree in self._tables.items() if name not in skipped]:
            numbers = [root]
            for _ in range(depth - _LEAVES):
                pages = [self._checksums.verified(each, self.transaction) for each in numbers]
                numbers = [child for page in pages for child in self._format.children(page)]
            if depth:
                self._checksums.verify_all(numbers, self.transaction)

    def _add_pages(self, before: CommitPages | None) -> None:
        old_main = old_free_list = _EMPTY
        old_tables: dict[str, Tree] = {}
        if before is not None:
            old_main, old_free_list, old_tables = before._main, before._free_list, before._tables
            self._main_pages, self._free_list_pages = before._main_pages, before._free_list_pages

        changed = self._replace(old_free_list, self._free_list, _OVERFLOW)
        self._free_list_pages = self._free_list_pages ^ set(changed)
        changed = self._replace(old_main, self._main, _LEAVES)
        self._main_pages = list(set(self._main_pages) ^ set(changed))
        for number in self._main_pages:
            page = self._checksums.verified(number, self.transaction)
            for name, tree in self._format.tables(page).items():
                self._tables[table_name(name).decode()] = tree
        for database, tree in self._tables.items():
            old = old_tables.get(database, _EMPTY)
            if tree != old:
                self._replace(old, tree, _LEAVES)

    def _replace(self, old: Tree, new: Tree, lowest: int) -> list[int]:
        """Verifies the pages that only the old tree has, and adds those that only the new one has.

        Returns both kinds.
        """
        checksums, transaction = self._checksums, self.transaction
        (old_depth, old_root), (new_depth, new_root) = old, new
        changed: list[int] = []
        old_pages: set[int] = set()
        new_pages: list[int] = []
        for level in range(max(old_depth, new_depth), lowest - 1, -1):
            if level == old_depth > 0:
                old_pages.add(old_root)
            if level == new_depth > 0:
                new_pages.append(new_root)
            added = [number for number in new_pages if number not in old_pages]
            old_pages.difference_update(new_pages)
            replaced = list(old_pages)
            changed += replaced
            changed += added
            checksums.verify_all(replaced, transaction - 1)
            checksums.add(added, transaction)
            old_pages, new_pages = set(), []
            if level > _LEAVES:
                for number in replaced:
                    old_pages.update(self._branches.remove(number, transaction - 1))
                for number in added:
                    new_pages += self._branches.add(number, transaction)
            elif level > lowest:
                old_pages.update(self._overflow_pages(replaced, transaction - 1))
                new_pages = self._overflow_pages(added, transaction)
        return changed

    def _overflow_pages(self, leaves: list[int], transaction: int) -> list[int]:
        pages = (self._checksums.verified(number, transaction) for number in leaves)
        return [number for page in pages for number in self._format.overflow_pages(page)]
