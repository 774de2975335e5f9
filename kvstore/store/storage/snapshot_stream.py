"""Streams a backup to a client, generating it from the store as it is read.

Nothing is written to the local disk. However, until the client has read everything, the store
cannot reuse pages that puts replace, so its file grows. For a slow client, the remainder is
therefore spilled to a file.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from pathlib import Path
from threading import Event
from typing import Protocol

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import CopyStopped, StoreFailed
from kvstore.store.storage.limits import GENTLE_READ_BYTES
from kvstore.store.storage.pace import Pieces

__all__ = ("Image", "SnapshotStream")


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
        self._pace = Pieces(self._stopped)
        self.give_back: Callable[[], None] = lambda: None
        """Gradually frees the space of the file written by `put_aside`. Call it after `close`."""
        self._image = image
        self.size_bytes = self._left_bytes = image.size_bytes
        self._pieces = self._drawn()
        self._is_aside = False

    def read(self) -> bytes:
        """Returns the next chunk, or b"" at the end. Throttled between chunks (see `pace`)."""
        with self._pace.piece():
            piece = next(self._pieces, b"")
        self._left_bytes -= len(piece)
        if self._left_bytes if not piece else self._left_bytes < 0:
            raise StoreFailed("of this member", "copying", f"{self._left_bytes} bytes are missing")
        return piece

    def put_aside(self, disk: Disk, path: Path) -> None:
        """Releases the store by spilling the remainder to a file and reading from there.

        The file is unlinked immediately. Further calls do nothing. If spilling fails, the next
        `read` fails too.
        """
        if self._is_aside:
            return
        self._is_aside = True
        left = self._pieces
        self._pieces = self._read_back(disk, path, left)
        next(self._pieces)

    def _read_back(
        self, disk: Disk, path: Path, left: Generator[bytes, None, None]
    ) -> Generator[bytes, None, None]:
        """Writes the remainder to the file, yields an empty chunk, and then reads the file back."""
        file = disk.create(path)
        try:
            self.give_back = disk.detach(path)
            position = 0
            for piece in left:
                if self._stopped.is_set():
                    raise CopyStopped(path)
                file.write_at(position, piece)
                position += len(piece)
            yield b""
            position = 0
            while piece := file.read_at(position, GENTLE_READ_BYTES):
                yield piece
                position += len(piece)
        finally:
            file.close()

    def stop(self) -> None:
        """Cancels any work in progress. Thread-safe."""
        self._stopped.set()
        self._image.stop()

    def close(self) -> None:
        """Releases everything except the spill file's space; see `give_back`."""
        self._pieces.close()
        self._image.close()

    def _drawn(self) -> Generator[bytes, None, None]:
        while piece := self._image.read():
            yield piece
        self._image.close()
