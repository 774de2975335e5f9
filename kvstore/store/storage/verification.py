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
)
from kvstore.store.storage.layout import STORE_NAME
from kvstore.store.storage.lmdb_pages import HEADER_BYTES_MAX, PageVerifier, Read
from kvstore.store.storage.store import TableSpec, database_names
from kvstore.store.storage.subprocesses import lower_priority, run_module

_IN_THREAD_BYTES: Final = 4 * 1024**2
_READ_PAGES: Final = 30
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
        problem = json.loads(run_module(__name__, path, "verifying", stop, *databases))
    if problem:
        raise StoreCorruptError(path, *problem)


def _first_problem(path: Path, databases: list[str]) -> list[str]:
    """Of a member's large store, this parses only the pages that have changed since it passed."""
    sums_path, headers = path.with_suffix(_SUMS_SUFFIX), b""
    sums, before = array("I"), array("I")
    if path.name == STORE_NAME and path.stat().st_size > _IN_THREAD_BYTES:
        with suppress(OSError, DiskError, ValueError):
            # This reads the file sequentially, which is much faster on a cold disk than key order.
            sums, headers = _read_pages(path)
            before.frombytes(sums_path.read_bytes())
    if before and before == sums:
        return []
    with open_image(path) as read:
        unchanged = bytes(map(eq, before, sums))
        problems = PageVerifier(read, databases, unchanged=unchanged, headers=headers).run()
        if problems and unchanged:  # only a complete verification condemns a store
            problems = PageVerifier(read, databases).run()
    if sums and not problems:
        with suppress(OSError):
            sums_path.write_bytes(sums)
    return list(problems[0]) if problems else []


def _read_pages(path: Path) -> tuple[array[int], bytes]:
    """Returns the pages' checksums and headers.

    Each record ends with its CRC-32C, so that of a page would not tell two records apart.
    """
    sums, headers, size = array("I"), bytearray(), mmap.PAGESIZE
    with closing(OsDisk().open(path)) as file:
        for offset in range(0, file.size(), _READ_PAGES * size):
            data = memoryview(file.read_at(offset, _READ_PAGES * size))
            starts = range(0, len(data), size)
            sums.extend([crc32(data[at : at + size]) for at in starts])
            headers += b"".join([data[at : at + HEADER_BYTES_MAX] for at in starts])
    return sums, bytes(headers)


if __name__ == "__main__":
    lower_priority()
    try:
        json.dump(_first_problem(Path(sys.argv[1]), sys.argv[2:]), sys.stdout)
    except KeyboardInterrupt:
        os._exit(1)
