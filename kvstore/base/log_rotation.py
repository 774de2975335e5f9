"""Rotates a log file by renaming it with a timestamp, and removes old rotated files."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

_STAMP: Final = "%Y-%m-%dT%H-%M-%S.%f"
_STAMP_PATTERN: Final = r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{6}"
_DESCRIPTOR: Final = re.compile(r"/dev/(std|fd/)|/proc/")


def rotate_log(
    path: Path,
    reopen: Callable[[], None],
    *,
    max_backups: int,
    max_age_s: float = 0,
    local_time: bool = False,
) -> None:
    """Renames the file, calls `reopen` and applies the limits, of which 0 keeps all files.

    If `path` is a symbolic link, the file that it points to is rotated. Raises OSError.
    """
    link = path.readlink() if path.is_symlink() else path
    if _DESCRIPTOR.match(str(path)) or _DESCRIPTOR.match(str(link)):
        return  # the file belongs to whatever redirected the descriptor
    path = Path(os.path.realpath(path))
    now = datetime.now(None if local_time else UTC)
    with contextlib.suppress(FileNotFoundError):  # the file has been deleted
        path.rename(path.with_stem(f"{path.stem}-{now:{_STAMP}}"))
    reopen()
    _remove_old(path, max_backups, max_age_s)


def _remove_old(path: Path, max_backups: int, max_age_s: float) -> None:
    """Removes expired and surplus rotated files, ignoring other files with a similar name."""
    own = re.compile(re.escape(f"{path.stem}-") + _STAMP_PATTERN + re.escape(path.suffix))
    backups = [each for each in path.parent.iterdir() if own.fullmatch(each.name)]
    for position, backup in enumerate(sorted(backups, reverse=True)):
        is_surplus = max_backups and position >= max_backups
        is_expired = max_age_s and time.time() - backup.stat().st_mtime > max_age_s
        if is_surplus or is_expired:
            backup.unlink(missing_ok=True)
