"""The thread that writes the audit log, so that requests never wait for its disk."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from typing import Final

from kvstore.extensions.audit.file import AuditFile

__all__ = ("AuditWriter",)

_LOG = logging.getLogger(__name__)
_WRITE_INTERVAL_S: Final = 0.25
_SYNC_INTERVAL_S: Final = 1.0
_BATCH_BYTES: Final = 256 << 10


class AuditWriter:
    """Writes queued lines in batches, and retries until the file accepts them.

    Each counter is modified by only one thread, so no lock is needed.
    """

    def __init__(self, file: AuditFile) -> None:
        self._file = file
        self.lines: deque[str] = deque()
        """The queue, with one or more ASCII lines per item. The producer limits its size."""
        self.written_lines = 0
        self.written_bytes = 0
        self.errors = 0
        self._batch = b""
        """The lines that the file holds for a retry."""
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit-writer", daemon=True)
        self._thread.start()

    def stop(self, timeout_s: float) -> int:
        """Writes the remaining lines, and returns the number that could not be written in time."""
        self._stopping.set()
        self._thread.join(timeout_s)
        return sum(each.count("\n") for each in self.lines.copy()) + self._batch.count(b"\n")

    def _run(self) -> None:
        synced_lines, synced_at = 0, time.monotonic()
        failing = stopping = False
        while not stopping:
            stopping = self._stopping.wait(_WRITE_INTERVAL_S)
            try:
                self._write()
                due = stopping or time.monotonic() - synced_at >= _SYNC_INTERVAL_S
                if due and synced_lines != self.written_lines:
                    self._file.sync()
                    synced_lines, synced_at = self.written_lines, time.monotonic()
            except OSError as error:
                self.errors += 1
                if not failing:
                    _LOG.error("cannot write the audit log, retrying: %s", error)
                failing = True
            else:
                if failing:
                    _LOG.info("the audit log is writable again")
                failing = False
        self._file.close()

    def _write(self) -> None:
        """Writes the lines that are queued now."""
        remaining = len(self.lines)
        while remaining or self._batch:
            if self._batch:
                self._file.append(b"")
            else:
                chunks, size = [], 0
                while remaining and size < _BATCH_BYTES:
                    chunks.append(self.lines.popleft())
                    size += len(chunks[-1])
                    remaining -= 1
                self._batch = "".join(chunks).encode()
                self._file.append(self._batch)
            self.written_bytes += len(self._batch)
            self.written_lines += self._batch.count(b"\n")
            self._batch = b""
