"""Verifies the content of a store file or of the image in a snapshot (see `pages`).

A running member verifies large files in a subprocess, because a thread would compete with the event
loop for the GIL. The subprocess prints its result as a last line of JSON.
"""

from __future__ import annotations

import json
import mmap
import os
import sys
from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from itertools import count
from operator import eq
from pathlib import Path
from threading import Thread
from typing import Any, Final

from xxhash import xxh32_intdigest

from kvstore.base.atomic_files import file_stamp
from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import (
    DiskError,
    StorageError,
    StoreCorruptError,
    StoreFailedError,
)
from kvstore.store.storage.layout import NEXT_STORE_NAME, STORE_NAME
from kvstore.store.storage.lmdb.pages import Leaf, PageVerifier, Read, leaf_summarizer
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
"""A checksum of each page. A wrong or outdated one only makes a check slower."""
_early_checks: Final[dict[tuple[int, ...], Future[bool | None]]] = {}
"""The checks that `verify_early` has started, by the stamp of the file."""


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
        problem = _in_subprocess(_ALL, path, databases, stop)
    if problem:
        raise StoreCorruptError(path, *problem)


def verify_in_full(path: Path, tables: Sequence[TableSpec], without: Collection[str] = ()) -> None:
    """Like `verify_content`, but parses unchanged pages too, and skips the tables in `without`."""
    with open_image(path) as read:
        if problems := PageVerifier(read, database_names(tables), without=without).run():
            raise StoreCorruptError(path, *problems[0])


def verify_for_start(
    path: Path, tables: Sequence[TableSpec], meanwhile: Callable[[], None] = lambda: None
) -> bool:
    """Like `verify_content`, but in bounded time. Returns False if a complete check must follow.

    If many pages have changed, it verifies only what a read would not notice: that no page or
    record is missing or out of place. Every read verifies its records and their neighbors.

    While a subprocess checks a large store, this calls `meanwhile`, and ignores its StorageError.
    """
    size, databases = path.stat().st_size, database_names(tables)
    is_complete: bool | None = None
    with suppress(OSError, DiskError, StoreFailedError):
        if size > _START_IN_THREAD_BYTES:
            checking = _early_checks.pop(file_stamp(path), None) or _start_check(path, databases)
            with suppress(StorageError):
                meanwhile()
            is_complete = checking.result()
        elif size > _IN_THREAD_BYTES:
            is_complete = _check_for_start(path, databases)
    if is_complete is None:
        verify_content(path, tables)
    return is_complete is not False


def verify_early(path: Path, tables: Sequence[TableSpec]) -> None:
    """Starts the check of a large store before the process has imported the rest of the member.

    The directory is not locked yet, so `verify_for_start` uses the result only if the file has
    not changed since.
    """
    with suppress(OSError, ValueError):
        if path.stat().st_size > _START_IN_THREAD_BYTES:
            stamp = file_stamp(path)
            _early_checks[stamp] = _start_check(path, database_names(tables))


def _start_check(path: Path, databases: list[str]) -> Future[bool | None]:
    """Waits in a daemon thread, so that a process with an invalid flag exits without waiting."""
    result: Future[bool | None] = Future()

    def check() -> None:
        try:
            result.set_result(_in_subprocess(_START, path, databases, lambda: False))
        except Exception as error:
            result.set_exception(error)

    Thread(target=check, daemon=True).start()
    return result


def _in_subprocess(check: str, path: Path, databases: list[str], stop: Callable[[], bool]) -> Any:
    """Returns the result of a check. A hook such as `sitecustomize` may print other lines first."""
    output = run_module(__name__, path, "verifying", stop, check, *databases)
    return json.loads(output.rpartition(b"\n")[2])


def _check_for_start(path: Path, databases: list[str]) -> bool | None:
    """Returns None if it finds a problem, and otherwise whether it has verified everything."""
    before = _stored_sums(path)
    sums, leaves, unchanged = _read_pages(path, before, _START_PAGES)
    with open_image(path) as read:
        verifier = PageVerifier(read, databases, unchanged=unchanged, leaves=leaves)
        return None if sums != before and verifier.run() else sums is not None


def _first_problem(path: Path, databases: list[str]) -> list[str]:
    """Of a member's large store, this parses only the pages that have changed since it passed."""
    before, sums, unchanged = _stored_sums(path), None, b""
    leaves: Sequence[Leaf | None] = ()
    if path.name == STORE_NAME and path.stat().st_size > _IN_THREAD_BYTES:
        with suppress(OSError, DiskError):
            # This reads the file sequentially, which is much faster on a cold disk than key order.
            sums, leaves, unchanged = _read_pages(path, before)
    if sums == before:
        return []
    with open_image(path) as read:
        unchanged = unchanged if 1 in unchanged else b""
        problems = PageVerifier(read, databases, unchanged=unchanged, leaves=leaves).run()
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
) -> tuple[array[int] | None, list[Leaf | None], bytes]:
    """Returns each page's checksum and, if it is unchanged, its record count as a leaf and a 1.

    Beyond `max_changed` changes it returns no checksums, summarizes the keys of every leaf, and
    treats all pages as unchanged. The checksum is XXH32: each record ends with its CRC-32C, so that
    of a page would not tell two records apart.
    """
    sums, unchanged, changed, size = array("I"), bytearray(), 0, mmap.PAGESIZE
    leaves: list[Leaf | None] = []
    with closing(OsDisk().open(path)) as file:
        summarize = leaf_summarizer(file.read_at(0, size))
        for offset in range(0, file.size(), _READ_PAGES * size):
            data = file.read_at(offset, _READ_PAGES * size)
            # A truncated page is omitted.
            pages = [data[at : at + size] for at in range(0, len(data) - size + 1, size)]
            same = b""
            if changed <= max_changed:
                known, found = (
                    before[len(sums) : len(sums) + len(pages)],
                    list(map(xxh32_intdigest, pages)),
                )
                same = bytes(map(eq, known, found, strict=False))
                sums.extend(found)
            same = same.ljust(len(pages), b"\0")
            unchanged += same
            changed += same.count(0)
            if changed > max_changed and before:  # The keys of unchanged leaves are needed too.
                return _read_pages(path, array("I"), max_changed)
            leaves += [
                summarize(page, number, "none" if is_same else "all")
                if is_same or max_changed < sys.maxsize
                else None
                for number, page, is_same in zip(count(len(leaves)), pages, same)
            ]
    if changed > max_changed:
        return None, leaves, b"\1" * len(leaves)
    leaves = [leaf if is_same else None for leaf, is_same in zip(leaves, unchanged, strict=True)]
    return sums, leaves, bytes(unchanged)


if __name__ == "__main__":
    enter_background(is_awaited=sys.argv[2] == _START or Path(sys.argv[1]).name == NEXT_STORE_NAME)
    try:
        check = _check_for_start if sys.argv[2] == _START else _first_problem
        os.write(1, b"\n" + json.dumps(check(Path(sys.argv[1]), sys.argv[3:])).encode())
        os._exit(0)  # Exit handlers and buffers could print more.
    except KeyboardInterrupt:
        os._exit(1)
