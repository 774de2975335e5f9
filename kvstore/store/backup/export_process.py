"""The subprocess that converts the live store to a backup (see `process_image`).

Its input is the time marks to include.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvstore.store.storage.process_image import ProcessImage, announce, produce

_WRITE_BYTES: Final = 256 * 1024


class ExportedStore(ProcessImage):
    """A backup of the store file at `path`, without its SHA-256."""

    def __init__(
        self, path: Path, on_exit: Callable[[], None] = lambda: None, time_marks: bytes = b""
    ) -> None:
        super().__init__(__name__, path, "creating a backup", on_exit, time_marks)


def _write_backup(path: Path, time_marks: bytes) -> None:
    from kvstore.store.backup.bbolt_writer import BoltWriter
    from kvstore.store.backup.exporting import exported_buckets
    from kvstore.store.statemachine.tables import KEYS, REVISIONS, TABLES
    from kvstore.store.storage.lmdb.store import LmdbStore
    from kvstore.store.storage.lmdb.verification import verify_in_full

    gc.disable()  # The export allocates millions of tuples, and creates no cycles.
    with (
        contextlib.closing(LmdbStore(path, TABLES, read_only=True)) as store,
        contextlib.closing(store.read()) as txn,
        open(sys.stdout.fileno(), "wb", _WRITE_BYTES, closefd=False) as out,
    ):
        # The export verifies the revisions as it reads them, and does not contain their index.
        verify_in_full(path, TABLES, without=(REVISIONS, KEYS))
        writer = BoltWriter(exported_buckets(txn, time_marks))
        announce(writer.size_bytes)
        out.writelines(writer.chunks())


if __name__ == "__main__":
    produce(_write_backup)
