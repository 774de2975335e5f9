"""Streams a backup to a client, generating it from the store as it is read.

Nothing is written to the local disk. However, until the client has read everything, the store
cannot reuse pages that puts replace, so its file grows. For a slow client, the remainder is
therefore spilled to a file.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Protocol

from kvstore.store.storage.disk import ChunkThrottle, Disk
from kvstore.store.storage.errors import CopyCanceledError, StoreFailedError
from kvstore.store.storage.limits import THROTTLED_READ_BYTES


class Image(Protocol):
    """A copy of the store that is read in chunks."""

    @property
    def size_bytes(self) -> int:
        """The total length, known in advance."""

    def read(self) -> bytes:
        """Returns up to COPY_CHUNK_BYTES; short at the end, then empty. Raises StorageError."""

    def stop(self) -> None:
        """Interrupts a `read` in progress. Thread-safe."""

    def close(self) -> None:
        """Discards the unread remainder. Idempotent."""


class SnapshotStream:
    """A throttled reader of an image. Only `stop` is thread-safe."""

    def __init__(self, image: Image) -> None:
        """Takes ownership of the image, closing it when it is exhausted or the stream is closed."""
        self._stopped = Event()
        self._throttle = ChunkThrottle(self._stopped)
        self.free_space: Callable[[], None] = lambda: None
        """Gradually frees the space of the file written by `spill`. Call it after `close`."""
        self._image = image
        self.size_bytes = self._left_bytes = image.size_bytes
        self._chunks = self._read_image()
        self._is_spilled = False

    def read(self) -> bytes:
        """Returns the next chunk, or b"" at the end. Throttled between chunks (see `pace`)."""
        with self._throttle.chunk():
            chunk = next(self._chunks, b"")
        self._left_bytes -= len(chunk)
        if self._left_bytes if not chunk else self._left_bytes < 0:
            raise StoreFailedError(
                "of this member", "copying", f"{self._left_bytes} bytes are missing"
            )
        return chunk

    def spill(self, disk: Disk, path: Path) -> None:
        """Releases the store by spilling the remainder to a file and reading from there.

        The file is unlinked immediately. Further calls do nothing. If spilling fails, the next
        `read` fails too.
        """
        if self._is_spilled:
            return
        self._is_spilled = True
        remainder = self._chunks
        self._chunks = self._read_back(disk, path, remainder)
        next(self._chunks)

    def _read_back(self, disk: Disk, path: Path, remainder: Generator[bytes]) -> Generator[bytes]:
        """Writes the remainder to the file, yields an empty chunk, and then reads the file back."""
        with closing(disk.create(path)) as file:
            self.free_space = disk.detach(path)
            position = 0
            for chunk in remainder:
                if self._stopped.is_set():
                    raise CopyCanceledError(path)
                file.write_at(position, chunk)
                position += len(chunk)
            yield b""
            position = 0
            while chunk := file.read_at(position, THROTTLED_READ_BYTES):
                yield chunk
                position += len(chunk)

    def stop(self) -> None:
        """Cancels any work in progress. Thread-safe."""
        self._stopped.set()
        self._image.stop()

    def close(self) -> None:
        """Releases everything except the spill file's space; see `free_space`."""
        self._chunks.close()
        self._image.close()

    def _read_image(self) -> Generator[bytes]:
        while chunk := self._image.read():
            yield chunk
        self._image.close()
