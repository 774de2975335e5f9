"""Reads files that are mostly preallocated zeros, such as WAL segments."""

from __future__ import annotations

from functools import partial
from pathlib import Path

__all__ = ("ZEROS", "read_condensed")

ZEROS = bytes(65_536)


def read_condensed(path: Path) -> bytes:
    """Returns a file's content, with each chunk of zeros shortened to 64 bytes."""
    with path.open("rb") as file:
        chunks = iter(partial(file.read, len(ZEROS)), b"")
        return b"".join(each[:64] if each == ZEROS else each for each in chunks)
