"""Keeps a member from writing to files that it shares with a copy made by `cp -al`.

Most files are never changed once they have their name. The exceptions are copied at the start if
they have another link, so that the linked copy of a stopped member stays a complete backup.
"""

from __future__ import annotations

import logging
import shutil
from pathlib import Path

from kvstore.base.atomic_files import create_new, replacing, sync_directory, sync_file
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.layout import Layout
from kvstore.store.storage.wal.remains import segment_files
from kvstore.store.storage.wal.witness import WITNESS_NAME

_LOG = logging.getLogger(__name__)


def unshare_files(layout: Layout) -> None:
    """Gives the locked directory its own copy of each linked file that a member writes to."""
    _unshare(layout.store, layout.next_store)
    for path in (*segment_files(OsDisk(), layout.wal)[-1:], layout.wal / WITNESS_NAME):
        _unshare(path, path.with_name(path.name + ".tmp"))


def _unshare(path: Path, temporary: Path) -> None:
    try:
        if path.stat().st_nlink == 1:
            return
        temporary.unlink(missing_ok=True)
        with path.open("rb") as source, replacing(path, create_new(temporary, 0o600)) as copy:
            shutil.copyfileobj(source, copy)
            sync_file(copy)
        sync_directory(path.parent)
    except FileNotFoundError:
        return
    except OSError as error:
        _LOG.warning("cannot copy %s, so its other hard links will change too: %s", path, error)
