"""Streams a backup of the live store from a subprocess.

A thread would compete with the event loop for the GIL, and exporting a gigabyte takes seconds. The
subprocess uses a read transaction, so it sees a consistent state while the member keeps writing.
Its input is the time marks to include, and its output is the length of the file followed by the
file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvstore.store.backup.buckets import NUMBER
from kvstore.store.storage.errors import CopyCanceledError, StorageError, StoreFailedError
from kvstore.store.storage.limits import COPY_CHUNK_BYTES, COPY_PIPE_BYTES
from kvstore.store.storage.lmdb.store import LmdbStore, read_all
from kvstore.store.storage.subprocesses import enter_background, start_module

_WRITE_BYTES: Final = 256 * 1024


class ExportedStore:
    """The reading side of an export. Implements `snapshot_stream.Image`."""

    def __init__(
        self, path: Path, on_exit: Callable[[], None] = lambda: None, time_marks: bytes = b""
    ) -> None:
        """Starts exporting the store file at `path`. Calls `on_exit` after the subprocess has
        exited."""
        self._path = path
        self._on_exit = on_exit
        self._lock = threading.Lock()
        self._is_stopped = False
        try:
            self._process = start_module(__name__, str(path))
        except OSError as error:
            raise StoreFailedError(path, "creating a backup", str(error)) from error
        assert self._process.stdout is not None
        self._stdout_fd = self._process.stdout.fileno()
        with contextlib.suppress(OSError):  # a larger pipe is only an optimization
            fcntl.fcntl(self._stdout_fd, fcntl.F_SETPIPE_SZ, COPY_PIPE_BYTES)
        try:
            self._send(time_marks)
            (self.size_bytes,) = NUMBER.unpack(
                read_all(self._stdout_fd, NUMBER.size).rjust(NUMBER.size, b"\0")
            )
            if not self.size_bytes:
                self._raise_if_failed()
        except BaseException:
            self.close()
            raise

    def _send(self, data: bytes) -> None:
        """Writes all of the subprocess's input. If it has exited, reading reports the reason."""
        stdin, self._process.stdin = self._process.stdin, None
        assert stdin is not None
        with contextlib.suppress(BrokenPipeError), stdin:
            stdin.write(data)

    def read(self) -> bytes:
        with self._lock:
            if self._is_stopped:
                raise CopyCanceledError(self._path)
            chunk = read_all(self._stdout_fd, COPY_CHUNK_BYTES)
        if not chunk:
            self._raise_if_failed()
        return chunk

    def _raise_if_failed(self) -> None:
        """Raises the subprocess's error if it failed."""
        if self._is_stopped:
            raise CopyCanceledError(self._path)
        _, stderr = self._process.communicate()
        if self._process.returncode:
            reason = (
                stderr.decode(errors="replace").strip() or f"exit code {self._process.returncode}"
            )
            raise StoreFailedError(self._path, "creating a backup", reason.splitlines()[-1])

    def stop(self) -> None:
        self._is_stopped = True
        self._process.kill()

    def close(self) -> None:
        self.stop()
        with self._lock:
            for pipe in (self._process.stdout, self._process.stderr):
                assert pipe is not None
                pipe.close()
            self._process.wait()
        self._on_exit()


def _main(path: Path) -> int:
    """Writes the length of the backup file and then the file to standard output."""
    from kvstore.store.backup.bbolt_writer import BoltWriter
    from kvstore.store.backup.exporting import exported_buckets
    from kvstore.store.statemachine import StateMachine
    from kvstore.store.storage.lmdb.verification import verify_content

    enter_background()
    time_marks = sys.stdin.buffer.read()
    try:
        with (
            contextlib.closing(LmdbStore(path, StateMachine.TABLES, read_only=True)) as store,
            contextlib.closing(store.read()) as txn,
            open(sys.stdout.fileno(), "wb", _WRITE_BYTES, closefd=False) as out,
        ):
            verify_content(path, StateMachine.TABLES)
            writer = BoltWriter(exported_buckets(txn, time_marks))
            out.write(NUMBER.pack(writer.size_bytes))
            out.writelines(writer.chunks())
    except StorageError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    try:
        sys.exit(_main(Path(sys.argv[1])))
    except BrokenPipeError, KeyboardInterrupt:
        os._exit(1)  # the reader has gone away
