"""Streams a backup of the live store from a subprocess.

A thread would compete with the event loop for the GIL, and exporting a gigabyte takes seconds. The
subprocess uses a read transaction, so it sees a consistent state while the member keeps writing.
Its output is the length of the file followed by the file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import kvstore
from kvstore.store.backup.buckets import NUMBER
from kvstore.store.storage.errors import CopyStopped, StorageError, StoreFailed
from kvstore.store.storage.limits import COPY_CHUNK_BYTES, COPY_PIPE_BYTES
from kvstore.store.storage.lmdb_image import read_all

__all__ = ("ExportedStore",)

_NICE: Final = 5
"""Lowers the subprocess's priority in favor of client requests."""
_WRITE_BYTES: Final = 256 * 1024


class ExportedStore:
    """The reading side of an export. Implements `snapshot_stream.Image`."""

    def __init__(self, path: Path, ended: Callable[[], None] = lambda: None) -> None:
        """Starts exporting the store file at `path`. Calls `ended` after the subprocess has
        exited."""
        self._path = path
        self._ended = ended
        self._lock = threading.Lock()
        self._is_stopped = False
        root = Path(kvstore.__file__).parents[1]
        settings = {key: v for key, v in os.environ.items() if not key.startswith("KVSTORE_")}
        settings["PYTHONPATH"] = os.pathsep.join(
            filter(None, (str(root), os.environ.get("PYTHONPATH", "")))
        )
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(path)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=settings,
            )
        except OSError as error:
            raise StoreFailed(path, "creating a backup", str(error)) from error
        assert self._process.stdout is not None
        self._reading = self._process.stdout.fileno()
        with contextlib.suppress(OSError):  # a larger pipe is only an optimization
            fcntl.fcntl(self._reading, fcntl.F_SETPIPE_SZ, COPY_PIPE_BYTES)
        try:
            (self.size_bytes,) = NUMBER.unpack(
                read_all(self._reading, NUMBER.size).rjust(NUMBER.size, b"\0")
            )
            if not self.size_bytes:
                self._complain()
        except BaseException:
            self.close()
            raise

    def read(self) -> bytes:
        with self._lock:
            if self._is_stopped:
                raise CopyStopped(self._path)
            piece = read_all(self._reading, COPY_CHUNK_BYTES)
        if not piece:
            self._complain()
        return piece

    def _complain(self) -> None:
        """Raises the subprocess's error if it failed."""
        if self._is_stopped:
            raise CopyStopped(self._path)
        _, said = self._process.communicate()
        if self._process.returncode:
            why = said.decode(errors="replace").strip() or f"exit code {self._process.returncode}"
            raise StoreFailed(self._path, "creating a backup", why.splitlines()[-1])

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
        self._ended()


def _main(path: Path) -> int:
    """Writes the length of the backup file and then the file to standard output."""
    from kvstore.store.backup.exporting import exported_buckets
    from kvstore.store.backup.writing import BoltWriter
    from kvstore.store.machine import Machine
    from kvstore.store.storage.lmdb_store import LmdbStore

    os.nice(_NICE)
    try:
        with (
            contextlib.closing(LmdbStore(path, Machine.TABLES, read_only=True)) as store,
            contextlib.closing(store.read()) as txn,
            open(sys.stdout.fileno(), "wb", _WRITE_BYTES, closefd=False) as out,
        ):
            writer = BoltWriter(exported_buckets(txn))
            out.write(NUMBER.pack(writer.size_bytes))
            out.writelines(writer.pieces())
    except StorageError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    try:
        sys.exit(_main(Path(sys.argv[1])))
    except (BrokenPipeError, KeyboardInterrupt):
        os._exit(1)  # the reader has gone away
