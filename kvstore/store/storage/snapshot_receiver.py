"""Writes a snapshot that arrives from another member, and extracts its store at the same time.

One thread writes and syncs the file. A second one follows it: it reads the synced part back from
the device, verifies its checksums, and writes the image. A single pass thus covers the network, the
disk and the extraction.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from kvstore.store.storage.disk import Disk, File
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.limits import SNAPSHOT_CHUNK_BYTES_MAX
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


class SnapshotReceiver(TempSnapshot):
    """A context manager that removes the snapshot and the store unless `finish` has succeeded.

    Call `write` and `sync` from one thread, and `extract` and `finish` from one thread.
    """

    def __init__(
        self, disk: Disk, directory: Path, store: Path | None, *, index: int, term: int
    ) -> None:
        """`store` is the path to which the image is written, if any. That file is not synced."""
        super().__init__(disk, directory, snapshot_name(index, term))
        self._store_path = store
        self._store: File | None = None
        self._store_bytes = 0
        self._header: SnapshotHeader | None = None
        self._read_bytes = 0
        try:
            self._reader = disk.open(self._temp_path)
        except BaseException:
            super().__exit__()
            raise
        self._payloads = read_frames(self._reader, self._temp_path)

    def __exit__(self, *failure: object) -> None:
        self._reader.close()
        if self._store is not None:
            self._store.close()
            if not self._published:
                self._disk.unlink(self._store.path)
        super().__exit__(*failure)

    def write(self, raw: bytes) -> bool:
        """Appends bytes to the snapshot. Returns whether more of it can now be extracted."""
        before = self._synced
        self._append(raw)
        return self._synced > before

    def extract(self) -> None:
        """Extracts the part that has been synced. Raises StorageError."""
        end = self._synced - _LOOKAHEAD_BYTES
        self._reader.drop_cache()
        while self._read_bytes < end and self._extract_frame():
            pass

    def finish(self) -> tuple[Path, SnapshotHeader]:
        """Extracts the rest after `sync`, and publishes the snapshot.

        Raises StorageError, also if it is not the snapshot that was announced.
        """
        self._reader.drop_cache()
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
        self._read_bytes += FRAME_HEADER_BYTES + len(payload)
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
