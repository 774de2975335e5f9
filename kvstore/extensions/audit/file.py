"""The audit log's file, with rotation. After it is opened, only the writer thread uses it."""

from __future__ import annotations

import logging
import os
import stat

from kvstore.base.log_rotation import rotate_log
from kvstore.extensions.audit.flags import AuditSettings

_LOG = logging.getLogger(__name__)


class AuditFile:
    """An append-only file, pipe or device. All methods raise OSError."""

    def __init__(self, settings: AuditSettings) -> None:
        self._settings = settings
        self._path = settings.path
        self._descriptor = -1
        self._regular = False
        self._rotation_failed = False
        self._batch = b""
        self._offset = 0
        """The number of bytes of `_batch` that have been written."""
        self._open()
        if self._regular and os.fstat(self._descriptor).st_mode & 0o007:
            _LOG.warning("the audit log is accessible to all users; restrict it with chmod 600")

    def _open(self) -> None:
        # Without O_NONBLOCK, opening a pipe would wait for a reader.
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK
        descriptor = os.open(self._path, flags, 0o600)
        os.set_blocking(descriptor, True)
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = descriptor
        status = os.fstat(descriptor)
        self._regular = stat.S_ISREG(status.st_mode)
        # A line that was partly written to the previous file is written again.
        self._batch = self._batch[self._batch.rfind(b"\n", 0, self._offset) + 1 :]
        self._offset = 0
        if self._regular and status.st_size and os.access(self._path, os.R_OK):
            with self._path.open("rb") as existing:
                existing.seek(-1, os.SEEK_END)
                if existing.read(1) != b"\n":  # a crash truncated the last line
                    self._batch = b"\n" + self._batch

    def append(self, lines: bytes) -> None:
        """Writes complete lines. After an error they are retained, and the next call continues."""
        self._batch += lines
        if self._regular:
            emptied = self._offset and not os.fstat(self._descriptor).st_size  # to free the disk
            if emptied or self._was_moved():
                self._open()
            limit = self._settings.max_bytes
            if limit and not self._offset and os.fstat(self._descriptor).st_size >= limit:
                self._rotate()
        while self._offset < len(self._batch):
            self._offset += os.write(self._descriptor, memoryview(self._batch)[self._offset :])
        self._batch, self._offset = b"", 0

    def sync(self) -> None:
        """Makes the written lines durable."""
        if self._regular:
            os.fsync(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)

    def _was_moved(self) -> bool:
        try:
            return not os.path.samestat(self._path.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:
            return True

    def _rotate(self) -> None:
        """Renames the file and starts a new one. On failure, the current file stays in use."""
        try:
            self.sync()
            rotate_log(self._path, self._open, max_backups=self._settings.max_backups)
        except OSError as error:
            if not self._rotation_failed:
                _LOG.error("cannot rotate the audit log, continuing without rotation: %s", error)
            self._rotation_failed = True
        else:
            self._rotation_failed = False
