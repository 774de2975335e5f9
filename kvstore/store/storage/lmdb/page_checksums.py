"""Keeps a checksum of every page of an open store in memory, because LMDB stores none.

`commit_pages` decides which pages are verified, and when.

The checksum is XXH64. A CRC-32C would be the same for any two records of one size, because each
ends with its own CRC-32C. XXH3 is faster by itself, but uses AVX-512, after which many Xeons run
all code more slowly for milliseconds.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NoReturn

from xxhash import xxh64_intdigest

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.page_format import PageFormat

_checksum: Final = xxh64_intdigest
_MAPPED_PAGES_MAX: Final = 4096
"""More pages are read from the file, which lets other threads run and keeps them out of the
process's resident size."""
_READ_PAGES_MAX: Final = 256
_SKIPPED_PAGES_MAX: Final = 4
"""Pages are read in runs, which may include short gaps, because a call costs as much as these."""


class PageChecksums:
    """The checksum of each page, and the transaction that wrote it."""

    def __init__(self, path: Path, fd: int, memory: memoryview, page_format: PageFormat) -> None:
        """`memory` has the bytes that LMDB reads."""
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

    def verify(self, number: int, transaction: int) -> None:
        """Verifies that a page is as it was after `transaction`."""
        start = number * self._page_bytes
        found = _checksum(self.memory[start : start + self._page_bytes])
        if found != self._checksums[number] or self._written_in[number] > transaction:
            self.reject(number, transaction)

    def verified(self, number: int, transaction: int) -> bytes:
        """Returns a copy of a page, after verifying it."""
        memory, expected, written_in = self.entry(number)
        page = memory.tobytes()
        if _checksum(page) != expected or written_in > transaction:
            self.reject(number, transaction)
        return page

    def entry(self, number: int) -> tuple[memoryview, int, int]:
        """Returns a page's memory, its checksum, and the transaction that wrote it."""
        start = number * self._page_bytes
        memory = self.memory[start : start + self._page_bytes]
        return memory, self._checksums[number], self._written_in[number]

    def verify_all(self, numbers: list[int], transaction: int) -> None:
        """Like `verify`, for any number of pages."""
        size = self._page_bytes
        for run, first, memory in self._load(numbers):
            for number in run:
                start = (number - first) * size
                found = _checksum(memory[start : start + size])
                if found != self._checksums[number] or self._written_in[number] > transaction:
                    self.reject(number, transaction)

    def add(self, numbers: list[int], transaction: int) -> None:
        """Computes the checksums of pages that `transaction` has written."""
        if numbers and (last := max(numbers)) >= self._file_pages:
            # Reading a mapped page beyond the end of the file would end the process.
            self._file_pages = os.fstat(self._fd).st_size // self._page_bytes
            if last >= self._file_pages:
                self.fail(f"page {last}", "it is beyond the end of the file")
            more = array("Q", [0]) * (self._file_pages - len(self._checksums))
            self._written_in.extend(more)
            self._checksums.extend(more)
        size = self._page_bytes
        for run, first, memory in self._load(numbers):
            for number in run:
                start = (number - first) * size
                self._checksums[number] = _checksum(memory[start : start + size])
                self._written_in[number] = transaction

    def reject(self, number: int, transaction: int) -> NoReturn:
        """Fails for a page that is not as it was after `transaction`."""
        if self._written_in[number] > transaction:
            self.fail(f"page {number}", "it was reused while a transaction was reading it")
        self.fail(f"page {number}", "page checksum mismatch")

    def _load(self, numbers: list[int]) -> Iterator[tuple[list[int], int, memoryview]]:
        """Yields groups of pages, each with memory that has them and the first page of that."""
        if len(numbers) <= _MAPPED_PAGES_MAX:
            yield numbers, 0, self.memory
            return
        for run in _runs(sorted(numbers)):
            yield run, run[0], self._read(run[0], run[-1])

    def _read(self, first: int, last: int) -> memoryview:
        """Returns pages of the file. Any that are missing then fail their verification."""
        size = self._page_bytes
        try:
            return memoryview(os.pread(self._fd, (last - first + 1) * size, first * size))
        except OSError as error:
            self.fail(f"pages {first} to {last}", f"reading failed: {error.strerror}")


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
