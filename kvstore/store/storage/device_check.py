"""Tells a device that has stopped working from one with bad sectors.

Bad sectors stay unreadable, so a repair replaces their file. A device can come back with all its
data, so a repair must not discard anything because of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import DiskError, StorageError

_PAGE_BYTES: Final = 4096
_SAMPLES: Final = 16
_BAD_PAGES_MAX: Final = 3
"""More unreadable samples than this, and no readable one, are not taken for bad sectors."""


def require_working_device(disk: Disk, paths: Sequence[Path]) -> None:
    """Raises StorageError if no page in a sample of these files can be read."""
    errors: list[DiskError] = []
    for path in paths:
        with closing(disk.open(path)) as file:
            size = file.size()
            for offset in range(0, size, max(size // _SAMPLES, _PAGE_BYTES)):
                try:
                    file.read_at(offset, 1)
                except DiskError as error:
                    errors.append(error)
                else:
                    return
    if len(errors) > _BAD_PAGES_MAX:
        raise StorageError(
            f"no part of {', '.join(map(str, paths))} can be read ({errors[0].reason}). Check the "
            "disk, then restart the process. If the files stay unreadable, move them away, and "
            "the member repairs itself without them."
        )
