"""Verifies the content of a store file or of the image in a snapshot (see `lmdb_pages`).

A running member verifies large files in a subprocess, because a thread would compete with the event
loop for the GIL. The subprocess prints the first problem as JSON.
"""

from __future__ import annotations

import json
import mmap
import os
import sys
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from operator import eq
from pathlib import Path
from typing import Final
from zlib import crc32

from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import (
    DiskError,
    StoreCorruptError,
    StoreFailedError,
)
from kvstore.store.storage.layout import STORE_NAME
from kvstore.store.storage.lmdb_pages import (
    HEADER_BYTES_MAX,
    PageVerifier,
    Read,
    plausibility_check,
)
from kvstore.store.storage.store import TableSpec, database_names
from kvstore.store.storage.subprocesses import enter_background, run_module

_IN_THREAD_BYTES: Final = 4 * 1024**2
_START_IN_THREAD_BYTES: Final = 64 * 1024**2
"""Above this size, a subprocess is faster at a start, because the member is importing modules."""
_START, _ALL = "start", "all"
_READ_PAGES: Final = 30
_START_PAGES: Final = 1_000
"""The number of changed pages that a start verifies completely, in up to half a second."""
_SUMS_SUFFIX: Final = ".sum"
"""A CRC for each page. A wrong or outdated one only makes a check slower."""


@contextmanager
def open_image(path: Path) -> Iterator[Read]:
    """Yields a function that reads a store file, or the image if the file is a snapshot."""
    with closing(OsDisk().open(path)) as file:
        if snapshot.is_snapshot_name(path.name):
            yield snapshot.image_reader(file)
            file.drop_cache()
        else:
            yield file.read_at


def verify_content(
    path: Path, tables: Sequence[TableSpec], stop: Callable[[], bool] | None = None
) -> None:
    """Raises StoreCorruptError unless all pages and records are intact.

    A running member passes `stop`, which cancels the check with CopyCanceledError.
    """
    databases = database_names(tables)
    if stop is None or path.stat().st_size <= _IN_THREAD_BYTES:
        problem = _first_problem(path, databases)
    else:
        problem = json.loads(run_module(__name__, path, "verifying", stop, _ALL, *databases))
    if problem:
        raise StoreCorruptError(path, *problem)


def verify_for_start(path: Path, tables: Sequence[TableSpec]) -> bool:
    """Like `verify_content`, but in bounded time. Returns False if a complete check must follow.

    If many pages have changed, it verifies only what a read would not notice: that no page or
    record is missing. Every read verifies its records and their neighbors.
    """
    size, databases = path.stat().st_size, database_names(tables)
    is_complete: bool | None = None
    with suppress(OSError, DiskError, StoreFailedError):
        if size > _START_IN_THREAD_BYTES:
            is_complete = json.loads(
                run_module(__name__, path, "verifying", lambda: False, _START, *databases)
            )
        elif size > _IN_THREAD_BYTES:
            is_complete = _check_for_start(path, databases)
    if is_complete is None:
        verify_content(path, tables)
    return is_complete is not False


def _check_for_start(path: Path, databases: list[str]) -> bool | None:
    """Returns None if it finds a problem, and otherwise whether it has verified everything."""
    before = _stored_sums(path)
    sums, headers, usable = _read_pages(path, before, _START_PAGES)
    with open_image(path) as read:
        verifier = PageVerifier(read, databases, unchanged=usable, headers=headers)
        return None if sums != before and verifier.run() else sums is not None


def _first_problem(path: Path, databases: list[str]) -> list[str]:
    """Of a member's large store, this parses only the pages that have changed since it passed."""
    sums, headers, unchanged = None, b"", b""
    if path.name == STORE_NAME and path.stat().st_size > _IN_THREAD_BYTES:
        with suppress(OSError, DiskError):
            # This reads the file sequentially, which is much faster on a cold disk than key order.
            sums, headers, unchanged = _read_pages(path, _stored_sums(path))
    if sums == _stored_sums(path):
        return []
    with open_image(path) as read:
        unchanged = unchanged if 1 in unchanged else b""
        problems = PageVerifier(read, databases, unchanged=unchanged, headers=headers).run()
        if problems and unchanged:  # only a complete verification condemns a store
            problems = PageVerifier(read, databases).run()
    if sums and not problems:
        with suppress(OSError):
            path.with_suffix(_SUMS_SUFFIX).write_bytes(sums)
    return list(problems[0]) if problems else []


def _stored_sums(path: Path) -> array[int]:
    sums = array("I")
    with suppress(OSError, ValueError):
        sums.frombytes(path.with_suffix(_SUMS_SUFFIX).read_bytes())
    return sums


def _read_pages(
    path: Path, before: array[int], max_changed: int = sys.maxsize
) -> tuple[array[int] | None, bytes, bytes]:
    """Returns the pages' checksums, their headers, and a 1 for each that has not changed.

    Beyond `max_changed` changes it returns no checksums, and a 1 for every plausible page. Each
    record ends with its CRC-32C, so that of a page would not tell two records apart.
    """
    sums, headers, size = array("I"), bytearray(), mmap.PAGESIZE
    unchanged, plausible, changed = bytearray(), bytearray(), 0
    with closing(OsDisk().open(path)) as file:
        is_plausible = plausibility_check(file.read_at(0, size))
        for offset in range(0, file.size(), _READ_PAGES * size):
            data = memoryview(file.read_at(offset, _READ_PAGES * size))
            pages = [data[at : at + size] for at in range(0, len(data), size)]
            headers += b"".join([page[:HEADER_BYTES_MAX] for page in pages])
            same = b""
            if changed <= max_changed:
                known, found = before[len(sums) : len(sums) + len(pages)], list(map(crc32, pages))
                same = bytes(map(eq, known, found))
                sums.extend(found)
            same = same.ljust(len(pages), b"\0")
            unchanged += same
            changed += same.count(0)
            if max_changed < sys.maxsize:
                plausible += bytes(map(is_plausible, pages)) if 0 in same else same
    if changed > max_changed:
        return None, bytes(headers), bytes(plausible)
    return sums, bytes(headers), bytes(unchanged)


if __name__ == "__main__":
    enter_background()
    try:
        check = _check_for_start if sys.argv[2] == _START else _first_problem
        json.dump(check(Path(sys.argv[1]), sys.argv[3:]), sys.stdout)
    except KeyboardInterrupt:
        os._exit(1)
