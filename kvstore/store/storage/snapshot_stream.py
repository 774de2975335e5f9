"""Streams a backup or a snapshot, generating it from the store as it is read.

Nothing is written to the local disk. However, until the receiver has read everything, the store
cannot reuse pages that puts replace, so its file grows. For a slow receiver, the remainder is
therefore spilled to a file.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Protocol

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.errors import CopyCanceledError, StoreFailedError
from kvstore.store.storage.limits import STREAM_BLOCK_BYTES
from kvstore.store.storage.snapshot import FrameEncoder, SnapshotHeader, framed_bytes


class Image(Protocol):
    """A copy of the store that is read in chunks."""

    @property
    def size_bytes(self) -> int:
        """The total length, known in advance."""

    def read(self) -> bytes:
        """Returns the next block, or b"" at the end. Raises StorageError."""

    def stop(self) -> None:
        """Interrupts a `read` in progress. Thread-safe."""

    def close(self) -> None:
        """Discards the unread remainder. Idempotent."""


class FramedImage:
    """The bytes of a snapshot file with this header and image. Implements `Image`.

    The image's blocks, except the last, must be multiples of STREAM_BLOCK_BYTES.
    """

    def __init__(self, header: SnapshotHeader, image: Image) -> None:
        self.header = header
        self.size_bytes = framed_bytes(header, image.size_bytes, STREAM_BLOCK_BYTES)
        self.stop, self.close = image.stop, image.close
        self._image = image
        self._blocks = self._frame_blocks()

    def read(self) -> bytes:
        return next(self._blocks, b"")

    def _frame_blocks(self) -> Generator[bytes]:
        frames = FrameEncoder()
        yield frames.begin(self.header)
        while block := self._image.read():
            for start in range(0, len(block), STREAM_BLOCK_BYTES):
                chunk = block[start : start + STREAM_BLOCK_BYTES]
                yield frames.chunk_header(chunk)  # Joining them would copy the chunk.
                yield chunk
        yield frames.end()


class SnapshotStream:
    """A reader of an image. Only `stop` is thread-safe."""

    def __init__(self, image: Image) -> None:
        """Takes ownership of the image, closing it when it is exhausted or the stream is closed."""
        self._stopped = Event()
        self.free_space: Callable[[], None] = lambda: None
        """Gradually frees the space of the file written by `spill`. Call it after `close`."""
        self._image = image
        self.size_bytes = self._left_bytes = image.size_bytes
        self._chunks = self._read_image()
        self._is_spilled = False

    def read(self) -> bytes:
        """Returns the next chunk, or b"" at the end."""
        chunk = next(self._chunks, b"")
        self._left_bytes -= len(chunk)
        if self._left_bytes if not chunk else self._left_bytes < 0:
            raise StoreFailedError(
                "of this member", "copying", f"{self._left_bytes} bytes are missing"
            )
        return chunk

    @property
    def unspilled_bytes(self) -> int:
        """How much `spill` would write."""
        return 0 if self._is_spilled else self._left_bytes

    def spill(self, disk: Disk, path: Path) -> None:
        """Releases the store by spilling the remainder to a file and reading from there.

        The file is unlinked immediately. Further calls do nothing. If spilling fails, the store is
        released as well, and the next `read` fails.
        """
        if self._is_spilled:
            return
        self._is_spilled = True
        remainder = self._chunks
        self._chunks = self._read_back(disk, path, remainder)
        try:
            next(self._chunks)
        finally:
            self._image.close()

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
            while chunk := file.read_at(position, STREAM_BLOCK_BYTES):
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


class LiveSnapshot(SnapshotStream):
    """A stream of a snapshot that is not written to a file."""

    def __init__(self, image: FramedImage) -> None:
        super().__init__(image)
        self.header = image.header


class FileImage:
    """Reads a snapshot file in blocks. Call all methods from one thread."""

    def __init__(self, disk: Disk, path: Path) -> None:
        self._disk = disk
        self._path = path
        self._file: File | None = None
        self._position = self.size_bytes = 0

    def open(self) -> None:
        """Opens the file and sets `size_bytes`."""
        self._file = self._disk.open(self._path)
        self.size_bytes = self._file.size()

    def read(self) -> bytes:
        """Returns the next block, or b"" at the end."""
        assert self._file is not None, "the file is not open"
        block = self._file.read_at(self._position, STREAM_BLOCK_BYTES)
        self._position += len(block)
        return block

    def close(self) -> None:
        """Closes the file if it is open."""
        if self._file is not None:
            self._file.close()
