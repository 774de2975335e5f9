"""Verifies the content of a store file or of the image in a snapshot (see `lmdb_pages`).

A running member verifies large files in a subprocess, because a thread would compete with the event
loop for the GIL. The subprocess prints the first problem as JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import google_crc32c

from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import (
    CopyCanceledError,
    DiskError,
    StoreCorruptError,
    StoreFailedError,
)
from kvstore.store.storage.lmdb_pages import PageVerifier, Read
from kvstore.store.storage.subprocesses import lower_priority, start_module

_IN_THREAD_BYTES: Final = 4 * 1024**2
_READ_BYTES: Final = 120 * 1024
_SEAL_SUFFIX: Final = ".sum"
_SEALED_BYTES_MAX: Final = 1024**3
_POLL_S: Final = 0.05


@contextmanager
def open_image(path: Path) -> Iterator[Read]:
    """Yields a function that reads a store file, or the image if the file is a snapshot."""
    with closing(OsDisk().open(path)) as file:
        if snapshot.is_snapshot_name(path.name):
            yield snapshot.image_reader(file)
            file.drop_cache()
        else:
            yield file.read_at


def verify_content(path: Path, stop: Callable[[], bool] | None = None) -> None:
    """Raises StoreCorruptError unless all pages and records are intact, or unchanged since `seal`.

    A running member passes `stop`, which cancels the check with CopyCanceledError.
    """
    # This reads the file sequentially, which is much faster on a cold disk than in key order.
    if stop is None and _matches_seal(path):
        return
    if stop is None or path.stat().st_size <= _IN_THREAD_BYTES:
        problem = _first_problem(path)
    else:
        problem = _in_subprocess(path, stop)
    if problem:
        raise StoreCorruptError(path, *problem)


def seal(path: Path) -> None:
    """Records the checksum of a closed store, so that the next start need not parse its pages.

    Small files do not need it, and very large ones would delay the shutdown.
    """
    with suppress(OSError, DiskError):
        if _IN_THREAD_BYTES < path.stat().st_size <= _SEALED_BYTES_MAX:
            path.with_suffix(_SEAL_SUFFIX).write_bytes(_checksum(path))


def _matches_seal(path: Path) -> bool:
    with suppress(OSError, DiskError):
        return _checksum(path) == path.with_suffix(_SEAL_SUFFIX).read_bytes()
    return False


def _checksum(path: Path) -> bytes:
    crc = 0
    with closing(OsDisk().open(path)) as file:
        for offset in range(0, file.size(), _READ_BYTES):
            crc = google_crc32c.extend(crc, file.read_at(offset, _READ_BYTES))
        return b"%d %08x\n" % (file.size(), crc)


def _first_problem(path: Path) -> list[str]:
    with open_image(path) as read:
        problems = PageVerifier(read).run()
    return list(problems[0]) if problems else []


def _in_subprocess(path: Path, stop: Callable[[], bool]) -> list[str]:
    try:
        process = start_module(__name__, str(path))
    except OSError as error:
        raise StoreFailedError(path, "verifying", str(error)) from error
    with process:
        while not stop():
            with suppress(subprocess.TimeoutExpired):
                output, errors = process.communicate(timeout=_POLL_S)
                break
        else:
            process.kill()
            raise CopyCanceledError(path)
    if process.returncode:
        reason = errors.decode(errors="replace").strip() or f"exit code {process.returncode}"
        raise StoreFailedError(path, "verifying", reason.splitlines()[-1])
    problem: list[str] = json.loads(output)
    return problem


if __name__ == "__main__":
    lower_priority()
    try:
        json.dump(_first_problem(Path(sys.argv[1])), sys.stdout)
    except KeyboardInterrupt:
        os._exit(1)
