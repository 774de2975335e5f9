"""Writes a snapshot that arrives from another member, and extracts its store at the same time.

One thread writes and syncs the file, while a second one verifies the checksums of the same bytes
and writes the image. The file is not read back: the sender still has the data, and the member
verifies the file before it sends it or rebuilds its store from it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_SYNC_BYTES
from kvstore.store.storage.snapshot import (
    FRAME_HEADER_BYTES,
    SnapshotHeader,
    TempSnapshot,
    parse_header,
    read_frames,
    snapshot_name,
)

_LOOKAHEAD_BYTES: Final = SNAPSHOT_CHUNK_BYTES_MAX + 3 * FRAME_HEADER_BYTES
"""The most that reading one more frame can need: the magic number, the frame and the next one's
header."""


class _ArrivedBytes:
    """The part of a file that has arrived but has not been read. Implements `FrameSource`."""

    def __init__(self) -> None:
        self._chunks: deque[memoryview] = deque()
        self._position = 0
        self.unread_bytes = 0

    def append(self, chunk: bytes) -> None:
        self._chunks.append(memoryview(chunk))
        self.unread_bytes += len(chunk)

    def size(self) -> int:
        return self._position + self.unread_bytes

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        assert offset == self._position, "frames are read in order"
        parts = []
        while size_bytes and self._chunks:
            chunk = self._chunks.popleft()
            if len(chunk) > size_bytes:
                self._chunks.appendleft(chunk[size_bytes:])
            parts.append(chunk[:size_bytes])
            size_bytes -= len(parts[-1])
        data = b"".join(parts)
        self._position += len(data)
        self.unread_bytes -= len(data)
        return data


class SnapshotReceiver(TempSnapshot):
    """A context manager that removes the snapshot and the store unless `finish` has succeeded.

    Pass all chunks to both `write` and `extract`. Call `write` and `sync` from one thread, and
    `extract` and `finish` from one thread.
    """

    def __init__(
        self, disk: Disk, directory: Path, store: Path | None, *, index: int, term: int
    ) -> None:
        """`store` is the path to which the image is written, if any. That file is not synced."""
        super().__init__(disk, directory, snapshot_name(index, term), SNAPSHOT_SYNC_BYTES)
        self._store_path = store
        self._store: File | None = None
        self._store_bytes = 0
        self._header: SnapshotHeader | None = None
        self._arrived = _ArrivedBytes()
        self._payloads = read_frames(self._arrived, self._temp_path)

    def __exit__(self, *failure: object) -> None:
        if self._store is not None:
            self._store.close()
            if not self._published:
                self._disk.unlink(self._store.path)
        super().__exit__(*failure)

    def write(self, chunks: Sequence[bytes]) -> None:
        """Appends to the snapshot file. Raises StorageError."""
        for chunk in chunks:
            self._append(chunk)

    def extract(self, chunks: Sequence[bytes]) -> None:
        """Verifies and extracts the frames that are certain to be complete. Raises StorageError."""
        for chunk in chunks:
            self._arrived.append(chunk)
        while self._arrived.unread_bytes > _LOOKAHEAD_BYTES and self._extract_frame():
            pass

    def finish(self) -> tuple[Path, SnapshotHeader]:
        """Extracts the rest after `sync`, and publishes the snapshot.

        Raises StorageError, also if it is not the snapshot that was announced.
        """
        while self._extract_frame():
            pass
        assert self._header is not None, "a file without a header has been rejected"
        if self._store is not None:
            disk_point("rebuild.after", self._store.path)
        self._publish(self._header)
        return self._path, self._header

    def _extract_frame(self) -> bool:
        """Returns False at the end of the snapshot."""
        payload = next(self._payloads, None)
        if payload is None:
            return False
        if self._header is None:
            self._header = parse_header(self._temp_path, payload)
            if self._store_path is not None:
                disk_point("rebuild.before", self._store_path)
                self._disk.unlink(self._store_path)
                self._store = self._disk.create(self._store_path)
        elif self._store is not None:
            self._store.write_at(self._store_bytes, payload)
            self._store_bytes += len(payload)
            disk_point("rebuild.piece", self._store.path)
        return True
