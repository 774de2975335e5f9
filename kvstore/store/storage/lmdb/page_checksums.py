"""Keeps a checksum of every page of an open store in memory, because LMDB stores none.

`commit_pages` decides which pages are verified, and when. The checksum is XXH3. A CRC-32C would be
the same for any two records of one size, because each ends with its own CRC-32C.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NoReturn

from xxhash import xxh3_64_intdigest

from kvstore.store.storage.errors import StoreCorruptError
from kvstore.store.storage.lmdb.page_format import PageFormat

_checksum: Final = xxh3_64_intdigest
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
        self._verify(number, page, transaction)
        return page

    def read_verified(self, numbers: set[int], transaction: int) -> Iterator[bytes]:
        """Like `verified`, for pages that need not become resident in this process."""
        for number, page in self._read(numbers):
            self._verify(number, page, transaction)
            yield page

    def add(self, numbers: set[int], transaction: int) -> Iterator[bytes]:
        """Computes the checksums of pages that `transaction` has written, and yields them."""
        for number, page in self._read(numbers):
            if number >= len(self._checksums):
                more = array("Q", [0]) * (number + _READ_PAGES_MAX - len(self._checksums))
                self._written_in.extend(more)
                self._checksums.extend(more)
            self._checksums[number] = _checksum(page)
            self._written_in[number] = transaction
            yield page

    def _verify(self, number: int, page: bytes, transaction: int) -> None:
        if _checksum(page) != self._checksums[number]:
            self.fail(f"page {number}", "page checksum mismatch")
        if self._written_in[number] > transaction:
            self.fail(f"page {number}", "it was reused while a transaction was reading it")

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
