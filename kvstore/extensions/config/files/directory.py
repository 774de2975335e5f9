"""Reads and writes a directory with one file for each key, whose content is exactly the value.

A file name is a segment of a name, percent-encoded where a file system or Git needs that. The
suffix `%_` stands for nothing. It names an empty segment, and a key that is also a directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.parse import unquote

from kvstore.base.parsing.strict_yaml import DocumentError, read_limited
from kvstore.extensions.config.limits import FILE_BYTES_MAX, KEYS_MAX

_NOTHING: Final = "%_"
_NO_KEYS: Final = ".gitkeep"
"""Shows that a directory is empty on purpose, and not because a checkout has failed."""
_FILE_NAME_BYTES_MAX: Final = 255
_IGNORED: Final = re.compile(
    r"\.git(ignore|attributes|keep)?|\.DS_Store|Thumbs\.db|desktop\.ini|\.[._#].*|\..*\.sw[op]|.*~",
    re.DOTALL,
)
"""What Git, file managers, editors and Kubernetes' volumes leave in a directory."""
_UNSAFE: Final = re.compile(r'[\x00-\x1f%\\:*?"<>|\udc80-\udcff]')


def read_directory(root: Path) -> dict[str, bytes]:
    """Returns the content of each file under `root`, by name."""
    values: dict[str, bytes] = {}
    left_bytes = FILE_BYTES_MAX
    for name, path in _files(root, "", (root.resolve(strict=True),)):
        if name in values:
            raise DocumentError(f"{path}: another file is already the key {name!r:.200}")
        values[name] = read_limited(path, FILE_BYTES_MAX)
        left_bytes -= len(values[name])
        if left_bytes < 0 or len(values) > KEYS_MAX:
            raise DocumentError(
                f"{root}: the directory has more than {KEYS_MAX} files or {FILE_BYTES_MAX} bytes"
            )
    if not values and not (root / _NO_KEYS).exists():
        raise DocumentError(f"{root}: the directory has no files; for no keys, create {_NO_KEYS}")
    return values


def _files(folder: Path, start: str, parents: tuple[Path, ...]) -> Iterator[tuple[str, Path]]:
    """Yields names and paths. `parents` has the real paths of the root, `folder` and those between.

    A link may neither leave the root nor lead into .git, or a pull request could publish the
    credentials of the host that applies it.
    """
    for entry in _entries(folder):
        path, name = Path(entry.path), start + _segment_of(entry.name)
        if entry.is_symlink() and not _is_inside(path.resolve(), parents[0]):
            raise DocumentError(
                f"{path}: the link leads out of the directory's files; copy its target"
            )
        if entry.is_file():
            yield name, path
        elif entry.is_dir() and (real := path.resolve()) not in parents:
            yield from _files(path, name + "/", (*parents, real))
        else:
            raise DocumentError(f"{path}: not a regular file, or a broken or circular link")


def _is_inside(target: Path, root: Path) -> bool:
    return target.is_relative_to(root) and ".git" not in target.relative_to(root).parts


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        return [each for each in entries if not _IGNORED.fullmatch(each.name)]


def has_files(root: Path) -> bool:
    """Returns whether a directory exists and has anything that `write_directory` would replace."""
    return root.exists() and bool(_entries(root))


def write_directory(values: Mapping[str, bytes], root: Path) -> None:
    """Replaces the files under `root`. All new ones are written before an old one goes."""
    paths = {name: "/".join(map(_file_name, name.split("/"))) for name in values}
    folders = {str(parent) for path in paths.values() for parent in Path(path).parents}
    root.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="..export-", dir=root) as scratch:
        new, old = Path(scratch, "new"), Path(scratch, "old")
        for folder in (old, new, *(new / each for each in sorted(folders - {"."}))):
            folder.mkdir()
        for name, path in paths.items():
            # Exclusive creation fails if the file system ignores the case of two names.
            with (new / (path + _NOTHING if path in folders else path)).open("xb") as file:
                file.write(values[name])
        for source, target in ((root, old), (new, root)):
            for entry in _entries(source):
                os.rename(entry.path, target / entry.name)
    if not values:
        (root / _NO_KEYS).touch()


def _file_name(segment: str) -> str:
    name = _UNSAFE.sub(lambda found: _percent(found[0]), segment)
    if name.endswith("~"):
        name = name[:-1] + _percent("~")
    if name == "." or _IGNORED.fullmatch(name):
        name = _percent(name[0]) + name[1:]
    if len(name.encode()) + len(_NOTHING) > _FILE_NAME_BYTES_MAX:
        raise DocumentError(f"{segment!r:.100} is too long for a file name; use another format")
    return name or _NOTHING


def _percent(character: str) -> str:
    return f"%{character.encode(errors='surrogateescape')[0]:02X}"


def _segment_of(file_name: str) -> str:
    return unquote(file_name.replace(_NOTHING, ""), errors="surrogateescape")
