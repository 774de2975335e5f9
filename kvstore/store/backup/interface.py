"""Inspecting backups and their time marks, for extensions."""

from kvstore.store.backup.summary import revision_range
from kvstore.store.backup.time_marks import MARK, MAX_GAP_MS, TimeMark, unpack_marks
from kvstore.store.storage.errors import StorageError

__all__ = (
    "MARK",
    "MAX_GAP_MS",
    "StorageError",
    "TimeMark",
    "revision_range",
    "unpack_marks",
)
