"""Keeps a checksum of every page of an open store in memory, because LMDB stores none.

`commit_pages` decides which pages are verified, and when. The checksum is XXH3. A CRC-32C would be
the same for any two records of one size, because each ends with its own CRC-32C.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

from xxhash import xxh3_64_intdigest

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.page_format import PageFormat

_checksum: Final = xxh3_64_intdigest
_MAPPED_PAGES_MAX: Final = 4096
"""More pages are read from the file, which lets other threads run and keeps them out of the
process's resident size."""
_READ_PAGES_MAX: Final = 256
_SKIPPED_PAGES_MAX: Final = 4
"""Pages are read in runs, which may include short gaps, because a call costs as much as these."""


class PageChecksums:
    """The checksum of each page, and the transaction that wrote it."""

    def __init__(self, path: Path, fd: int, memory: Any, page_format: PageFormat) -> None:
        """Slices of `memory` are the bytes that LMDB reads."""
        self.format: Final = page_format
        self.memory = memory
        self.failure: tuple[str, str] | None = None
        """The location of and the reason for the corruption that has been found, if any."""
        self._path: Final = path
        self._fd: Final = fd
        self._page_bytes: Final = page_format.page_bytes
        self._file_pages = 0
        self._checksums: Final = array("Q")
        self._written_in: Final = array("Q")

    def fail(self, location: str, reason: str) -> NoReturn:
        """Records and raises StoreCorruptError."""
        self.failure = location, reason
        raise StoreCorruptError(self._path, location, reason)

    def verified(self, number: int, transaction: int) -> bytes:
        """Returns a page, which must be as it was after `transaction`."""
        start = number * self._page_bytes
        page: bytes = self.memory[start : start + self._page_bytes]
        if _checksum(page) != self._checksums[number] or self._written_in[number] > transaction:
            self._reject(number, transaction)
        return page

    def all_verified(self, numbers: set[int], transaction: int) -> Iterator[tuple[int, bytes]]:
        """Like `verified`, but yields many pages with their numbers."""
        for number, page in self._pages(numbers):
            if _checksum(page) != self._checksums[number] or self._written_in[number] > transaction:
                self._reject(number, transaction)
            yield number, page

    def add(self, numbers: set[int], transaction: int) -> Iterator[tuple[int, bytes]]:
        """Computes the checksums of pages that `transaction` has written, and yields them."""
        if numbers and (last := max(numbers)) >= self._file_pages:
            # Reading a mapped page beyond the end of the file would end the process.
            self._file_pages = os.fstat(self._fd).st_size // self._page_bytes
            if last >= self._file_pages:
                self.fail(f"page {last}", "it is beyond the end of the file")
            more = array("Q", [0]) * (self._file_pages - len(self._checksums))
            self._written_in.extend(more)
            self._checksums.extend(more)
        for number, page in self._pages(numbers):
            self._checksums[number] = _checksum(page)
            self._written_in[number] = transaction
            yield number, page

    def _reject(self, number: int, transaction: int) -> NoReturn:
        if self._written_in[number] > transaction:
            self.fail(f"page {number}", "it was reused while a transaction was reading it")
        self.fail(f"page {number}", "page checksum mismatch")

    def _pages(self, numbers: set[int]) -> Iterable[tuple[int, bytes]]:
        if len(numbers) > _MAPPED_PAGES_MAX:
            return self._read(numbers)
        memory, size = self.memory, self._page_bytes
        return ((number, memory[number * size : (number + 1) * size]) for number in numbers)

    def _read(self, numbers: set[int]) -> Iterator[tuple[int, bytes]]:
        size = self._page_bytes
        for run in _runs(sorted(numbers)):
            first, wanted_bytes = run[0], (run[-1] - run[0] + 1) * size
            try:
                data = os.pread(self._fd, wanted_bytes, first * size)
            except OSError as error:
                self.fail(f"pages {first} to {run[-1]}", f"reading failed: {error.strerror}")
            if len(data) < wanted_bytes:
                self.fail(f"page {run[-1]}", "it is beyond the end of the file")
            for number in run:
                start = (number - first) * size
                yield number, data[start : start + size]


def _runs(numbers: list[int]) -> list[list[int]]:
    """Groups ascending page numbers that are worth reading together."""
    runs: list[list[int]] = []
    run: list[int] = []
    for number in numbers:
        if not run or number - run[-1] > _SKIPPED_PAGES_MAX or number - run[0] >= _READ_PAGES_MAX:
            run = []
            runs.append(run)
        run.append(number)
    return runs
