"""Tells a missing file from one that cannot be reached."""

from __future__ import annotations

from pathlib import Path


def exists(path: Path) -> bool:
    """Returns whether a file or directory exists. Raises OSError if that cannot be determined.

    `Path.exists` also returns False after a denied permission or an I/O error. Use this function
    wherever a missing file means that there is no state, or is replaced with a new one.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
