"""Reads a copy of the live store that a subprocess produces.

A thread would compete with the event loop for the GIL. The subprocess uses a read transaction, so
it sees a consistent state while the member keeps writing. It prints a preamble and then the copy.
The copy is valid only if the subprocess then exits successfully, so its end is withheld until then.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from kvstore.store.storage.errors import CopyCanceledError, StorageError, StoreFailedError
from kvstore.store.storage.limits import COPY_PIPE_BYTES, STREAM_BLOCK_BYTES
from kvstore.store.storage.subprocesses import enter_background, start_module

_PREAMBLE: Final = struct.Struct(">QI")
"""The lengths of the copy and of the metadata that precedes it."""


class ProcessImage:
    """The member's side. Implements `snapshot_stream.Image`."""

    def __init__(
        self, module: str, path: Path, action: str, on_exit: Callable[[], None], request: bytes
    ) -> None:
        """Runs `module` on the store at `path`, with `request` as its input, and waits until it has
        begun its transaction. Calls `on_exit` after it has exited. Raises StoreFailedError."""
        self._path = path
        self._action = action
        self._on_exit = on_exit
        self._lock = threading.Lock()
        self._is_stopped = False
        try:
            self._process = start_module(module, str(path))
        except OSError as error:
            raise StoreFailedError(path, action, str(error)) from error
        assert self._process.stdout is not None
        self._output = self._process.stdout
        with contextlib.suppress(OSError):  # a larger pipe is only an optimization
            fcntl.fcntl(self._output, fcntl.F_SETPIPE_SZ, COPY_PIPE_BYTES)
        try:
            self._send(request)
            size_bytes, metadata_bytes = _PREAMBLE.unpack(self._read_exactly(_PREAMBLE.size))
            self.metadata = self._read_exactly(metadata_bytes)
        except BaseException:
            self.close()
            raise
        self.size_bytes: int = size_bytes
        self._left_bytes: int = size_bytes

    def _send(self, data: bytes) -> None:
        """Writes all of the subprocess's input. If it has exited, reading reports the reason."""
        stdin, self._process.stdin = self._process.stdin, None
        assert stdin is not None
        with contextlib.suppress(BrokenPipeError), stdin:
            stdin.write(data)

    def read(self) -> bytes:
        if not self._left_bytes:
            return b""
        block = self._read_exactly(min(self._left_bytes, STREAM_BLOCK_BYTES))
        self._left_bytes -= len(block)
        if not self._left_bytes:
            if self._read(1):
                raise StoreFailedError(self._path, self._action, "the copy is too long")
            self._require_success()
        return block

    def _read(self, size_bytes: int) -> bytes:
        with self._lock:
            if self._is_stopped:
                raise CopyCanceledError(self._path)
            return self._output.read(size_bytes)

    def _read_exactly(self, size_bytes: int) -> bytes:
        data = self._read(size_bytes)
        if len(data) < size_bytes:
            self._require_success()
            raise StoreFailedError(self._path, self._action, "the copy is too short")
        return data

    def _require_success(self) -> None:
        """Waits for the subprocess, whose output has ended, and raises its error."""
        _, stderr = self._process.communicate()
        if self._is_stopped:
            raise CopyCanceledError(self._path)
        if code := self._process.returncode:
            reason = stderr.decode(errors="replace").strip() or f"exit code {code}"
            raise StoreFailedError(self._path, self._action, reason.splitlines()[-1])

    def stop(self) -> None:
        self._is_stopped = True
        self._process.kill()

    def close(self) -> None:
        self.stop()
        with self._lock:
            for pipe in (self._output, self._process.stderr):
                assert pipe is not None
                pipe.close()
            self._process.wait()
        self._on_exit()


def announce(size_bytes: int, metadata: bytes = b"") -> None:
    """Prints the preamble of a copy of this length, in the subprocess."""
    sys.stdout.buffer.write(_PREAMBLE.pack(size_bytes, len(metadata)) + metadata)
    sys.stdout.buffer.flush()


def produce(write_copy: Callable[[Path, bytes], None]) -> NoReturn:
    """The main function of the subprocess. Calls `write_copy` with the store and the request."""
    enter_background(is_awaited=True)
    try:
        write_copy(Path(sys.argv[1]), sys.stdin.buffer.read())
    except StorageError as error:
        fail(error)
    except BrokenPipeError, KeyboardInterrupt:
        os._exit(1)  # The reader has gone away.
    os._exit(0)


def fail(error: BaseException) -> NoReturn:
    """Ends the subprocess at once, from any of its threads."""
    os.write(sys.stderr.fileno(), f"{error}\n".encode())
    os._exit(1)
