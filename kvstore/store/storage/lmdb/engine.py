"""Selects the LMDB engine for a store file, because 0.9 and 1.0 use incompatible formats.

The `lmdb` package may ship either engine or both, and its default can change with its version or an
environment variable. This module therefore chooses explicitly. An existing file is opened with the
engine identified in its first page. A new file is created with the oldest installed engine, which
every kvstore version can read. A file that no installed engine supports is rejected and left
unchanged.
"""

from __future__ import annotations

import struct
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import lmdb

from kvstore.store.storage.disk import Disk, OsDisk
from kvstore.store.storage.errors import DiskError, IncompatibleEngineError

_ENGINES: Final = {1: "LMDB 0.9", 2: "a development version of LMDB", 3: "LMDB 1.0"}
"""The engine for each file format version."""

_MAGIC: Final = struct.pack("=I", 0xBEEFC0DE)
_MAGIC_OFFSETS: Final = (16, 24)
"""The offsets of the magic number, after the first page's header, in 0.9 and 1.0 files."""
_HEAD_BYTES: Final = 64
_PAGE_BYTES_AFTER_MAGIC: Final = 24
_PAGE_BYTES_MAX: Final = 65536


def _installed() -> dict[int, dict[str, Any]]:
    """Returns the options that select each installed engine, by format version, oldest first."""
    found: dict[int, dict[str, Any]] = {}
    for major, number in ((0, 1), (1, 3)):
        try:
            lmdb.version(lib_version=major)
        except TypeError:  # This version of the library has a single engine and no selector.
            return {3 if lmdb.version()[0] == 1 else 1: {}}
        except lmdb.Error:
            continue
        found[number] = {"lib_version": major}
    return found


_INSTALLED: Final = _installed()


def open_file(path: Path, **options: Any) -> lmdb.Environment:
    """Opens a file with the engine that wrote it, or creates it with the oldest engine.

    Raises IncompatibleEngineError, or lmdb.Error for any other failure.
    """
    disk = OsDisk()
    check_engine(disk, path)
    number = _format(disk, path) or next(iter(_INSTALLED), 0)
    env = lmdb.open(str(path), subdir=False, **_INSTALLED.get(number, {}), **options)
    try:
        # A new file now has its meta pages. Fail now if the next start would reject it.
        check_engine(disk, path)
    except IncompatibleEngineError:
        env.close()
        raise
    return env


def check_engine(disk: Disk, path: Path) -> None:
    """Raises IncompatibleEngineError if the file was written by an engine that is not installed.

    Does not raise for a corrupt or missing file.
    """
    number = _format(disk, path)
    if number and number not in _INSTALLED:
        installed = " and ".join(_ENGINES[version] for version in _INSTALLED) or "no known engine"
        raise IncompatibleEngineError(path, engine_name(disk, path), installed)


def engine_name(disk: Disk, path: Path) -> str:
    """Returns the display name of the engine that wrote the file, or "" if it is unknown."""
    number = _format(disk, path)
    return _ENGINES.get(number, f"an LMDB with file format {number}") if number else ""


def engine_version(env: lmdb.Environment) -> str:
    """Returns the exact version of the engine that opened the environment."""
    numbers = env.lib_version() if hasattr(env, "lib_version") else lmdb.version()
    return ".".join(str(number) for number in numbers)


def table_name(stored: bytes) -> bytes:
    """Returns a table name without the trailing NUL that LMDB 1.0 stores."""
    return stored.removesuffix(b"\0")


def _format(disk: Disk, path: Path) -> int:
    """Returns the file's format version, or 0 if it is missing or unreadable.

    Both meta pages contain the version. If they disagree, one is corrupt, so this returns 0 and
    leaves the decision to LMDB.
    """
    try:
        with suppress(FileNotFoundError), closing(disk.open(path)) as file:
            head = file.read_at(0, _HEAD_BYTES)
            for offset in _MAGIC_OFFSETS:
                if head[offset : offset + 4] == _MAGIC:
                    at = offset + _PAGE_BYTES_AFTER_MAGIC
                    page_bytes = int.from_bytes(head[at : at + 4], "little")
                    if page_bytes > _PAGE_BYTES_MAX:
                        return 0
                    second = file.read_at(page_bytes + offset, 8)
                    same = second == head[offset : offset + 8]
                    return struct.unpack("=I", second[4:])[0] if same else 0
    except DiskError as error:
        if not error.is_unreadable:
            raise
    return 0
