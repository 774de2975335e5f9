"""Writes a snapshot that arrives from another member, and extracts its store at the same time.

One thread writes and syncs the file, while a second one verifies the checksums of the same bytes
and writes the image. The file is not read back: the sender still has the data, and the member
verifies the file before it sends it or rebuilds its store from it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import RECEIVED_SYNC_BYTES, RECEIVED_WRITE_BYTES
from kvstore.store.storage.snapshot import (
    FrameDecoder,
    SnapshotHeader,
    TempSnapshot,
    parse_header,
    snapshot_name,
)


class SnapshotReceiver(TempSnapshot):
    """A context manager that removes the snapshot and the store unless `finish` has succeeded.

    Pass all chunks to both `write` and `extract`. Call `write` and `sync` from one thread, and
    `extract` and `finish` from one thread.
    """

    def __init__(
        self, disk: Disk, directory: Path, store: Path | None, *, index: int, term: int
    ) -> None:
        """`store` is the path to which the image is written, if any. That file is not synced."""
        super().__init__(
            disk,
            directory,
            snapshot_name(index, term),
            write_bytes=RECEIVED_WRITE_BYTES,
            sync_bytes=RECEIVED_SYNC_BYTES,
        )
        self._store_path = store
        self._store: File | None = None
        self._store_bytes = 0
        self._header: SnapshotHeader | None = None
        self._frames = FrameDecoder(self._temp_path)

    def __exit__(self, *failure: object) -> None:
        if self._store is not None:
            self._store.close()
            if not self._published:
                self._disk.unlink(self._store.path)
        super().__exit__(*failure)

    def write(self, chunks: Sequence[bytes | memoryview]) -> None:
        """Appends to the snapshot file. Raises StorageError."""
        for chunk in chunks:
            self._append(chunk)

    def extract(self, chunks: Sequence[bytes | memoryview]) -> None:
        """Verifies and extracts the frames that the chunks complete. Raises StorageError."""
        for chunk in chunks:
            for payload in self._frames.feed(chunk):
                self._extract_payload(payload)

    def finish(self) -> tuple[Path, SnapshotHeader]:
        """Publishes the snapshot, after `sync`.

        Raises StorageError, also if it is not the snapshot that was announced.
        """
        self._frames.finish()
        assert self._header is not None, "a file without a header has been rejected"
        if self._store is not None:
            disk_point("rebuild.after", self._store.path)
        self._publish(self._header)
        return self._path, self._header

    def _extract_payload(self, parts: list[memoryview]) -> None:
        if self._header is None:
            self._header = parse_header(self._temp_path, b"".join(parts))
            if self._store_path is not None:
                disk_point("rebuild.before", self._store_path)
                self._disk.unlink(self._store_path)
                self._store = self._disk.create(self._store_path)
        elif self._store is not None:
            for part in parts:
                self._store.write_at(self._store_bytes, part)
                self._store_bytes += len(part)
            disk_point("rebuild.piece", self._store.path)
