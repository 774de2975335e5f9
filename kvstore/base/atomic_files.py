"""Replaces files atomically, so that readers see either the old content or all of the new."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO


def create_new(path: Path, mode: int) -> BinaryIO:
    """Creates a file whose permissions are never wider than `mode`. It must not exist yet."""
    return open(path, "xb", opener=partial(os.open, mode=mode))


def sync_file(file: BinaryIO) -> None:
    """Waits until the file's content is on disk."""
    file.flush()
    os.fsync(file.fileno())


def sync_directory(directory: Path) -> None:
    """Waits until the names in a directory are on disk."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some network file systems cannot sync a directory.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


@contextmanager
def replacing(path: Path, temporary: BinaryIO) -> Iterator[BinaryIO]:
    """Renames a file from `create_new` to `path` after the block, or removes it if the block fails.

    The file is closed last, so that a lock on it is held throughout. The exception is Windows,
    which can neither rename nor remove an open file.
    """
    with temporary:
        try:
            with temporary if os.name == "nt" else nullcontext():
                yield temporary
                temporary.flush()
            Path(temporary.name).replace(path)
        except BaseException:
            with suppress(OSError):
                os.unlink(temporary.name)
            raise


def write_atomic(path: Path, data: bytes, mode: int, *, sync: bool = True) -> None:
    """Writes a file that has one writer. Without `sync`, a power failure may leave it empty."""
    write_atomic_many(((path, data, mode),), sync=sync)


def write_atomic_many(files: Iterable[tuple[Path, bytes, int]], *, sync: bool = True) -> None:
    """Writes several (path, content, mode) files, and replaces them in this order.

    All files are synced before the first is renamed, so they change in quick succession.
    """
    with ExitStack() as stack:
        for path, data, mode in reversed(list(files)):
            temporary = path.with_name(path.name + ".new")
            temporary.unlink(missing_ok=True)
            file = stack.enter_context(replacing(path, create_new(temporary, mode)))
            file.write(data)
            if sync:
                sync_file(file)


def file_stamp(path: str | Path) -> tuple[int, ...]:
    """Returns a value that changes whenever the file does; empty if the file is missing.

    Follows symbolic links, because Kubernetes updates mounted secrets by replacing them.
    """
    try:
        found = os.stat(path)
    except OSError, ValueError:
        return ()
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
