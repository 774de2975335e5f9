"""Extracts a backup from gzip, zstd, bzip2, xz, zip and tar files, in any combination.

Formats are recognized by content, not by name. Names inside an archive are never used as paths.
Each layer is streamed to a temporary file, within limits on its size and on the number of layers.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import shutil
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Final, cast

from kvstore.store.backup.bbolt_format import META_BYTES, unpack_meta

ENCRYPTED_MAGIC: Final = b"KVBKENC1"
"""The prefix of an encrypted backup. The digit is the format version."""
MAX_UNPACKED_BYTES: Final = 16 * 1024**3
"""The limit for each layer: twice the largest quota that etcd recommends."""
_BASE_BYTES: Final = 256 * 1024**2
_MAX_RATIO: Final = 1100
"""The maximum expansion of a layer beyond the base size. A single gzip pass stays below it."""
_INNER_DIVISOR: Final = 32
"""Divides the limit for an inner layer that is itself compressed. Such a layer can be slow to read
while producing no output, and legitimate ones barely shrink when compressed again."""
_MAX_LAYERS: Final = 4
_MAX_ENTRIES: Final = 10_000
_MAX_TAR_HEADER_BYTES: Final = 16 * 1024**2
_RESERVED_BYTES: Final = 64 * 1024**2
"""Extraction stops before free disk space falls below this."""
_CHUNK_BYTES: Final = 1 << 20
_HEAD_BYTES: Final = 512
_SLACK_BYTES: Final = 1024**3
"""bbolt preallocates less than this beyond the pages in use."""
_SNAPSHOT_MAGIC: Final = b"KVSNAP\r\n"
_MANUALLY: Final = "unpack it manually and pass the backup itself"
_ERRORS: Final = (
    EOFError,
    OSError,
    RuntimeError,  # zipfile: encrypted, or an unknown compression method
    ValueError,
    lzma.LZMAError,
    tarfile.TarError,
    zipfile.BadZipFile,
    zlib.error,
    zstd.ZstdError,
)

_ArchiveEntry = tuple[str, Callable[[], IO[bytes]]]


class UnpackError(Exception):
    """A compressed file or archive does not contain exactly one usable backup."""


def _format_of(head: bytes) -> str:
    if unpack_meta(head) or head.startswith(_SNAPSHOT_MAGIC):
        return "backup"
    if head[257:262] == b"ustar":
        return "tar"
    if head[1:4] == b"\x2a\x4d\x18" and head[0] >> 4 == 5:
        return "zstd"  # pzstd begins with a skippable frame.
    magics = {
        b"\x1f\x8b": "gzip",
        b"\x28\xb5\x2f\xfd": "zstd",
        b"BZh": "bzip2",
        b"\xfd7zXZ\0": "xz",
        b"PK\3\4": "zip",
    }
    return next((name for magic, name in magics.items() if head.startswith(magic)), "")


def _format_at(path: Path) -> str:
    with path.open("rb") as file:
        return _format_of(file.read(_HEAD_BYTES))


def is_packed(path: Path) -> bool:
    """Returns whether a file is compressed or an archive."""
    return _format_at(path) not in ("", "backup")


def unpack(source: Path | IO[bytes], directory: Path) -> Path:
    """Extracts the backup from a file or stream, using `directory` for temporary files.

    A file that needs no extraction is returned unchanged. Raises UnpackError.
    """
    if isinstance(source, Path):
        path = source
    else:
        path = directory / "input"
        _write(source.read(_HEAD_BYTES), source, path, limit_bytes=sys.maxsize)
    with path.open("rb") as file:
        if file.read(len(ENCRYPTED_MAGIC)) == ENCRYPTED_MAGIC:
            raise UnpackError("it is encrypted; specify the key file with --encryption-key-file")
    input_bytes = path.stat().st_size
    for layer in range(_MAX_LAYERS):
        if not is_packed(path):
            return path
        kind, target = _format_at(path), directory / f"layer-{layer}"
        try:
            with _opened(kind, path) as content:
                head = content.read(_HEAD_BYTES)
                if not _format_of(head):
                    raise UnpackError(f"the {kind} file does not contain a backup")
                _write(head, content, target, _limit_bytes(head, input_bytes))
        except _ERRORS as error:
            raise UnpackError(f"cannot unpack the {kind} file ({error}); {_MANUALLY}") from error
        if path != source:
            path.unlink()
        path = target
    if is_packed(path):
        raise UnpackError(
            f"the file has more than {_MAX_LAYERS} layers of compression or archiving; {_MANUALLY}"
        )
    return path


def _limit_bytes(head: bytes, input_bytes: int) -> int:
    limit = _BASE_BYTES + _MAX_RATIO * input_bytes
    if meta := unpack_meta(head[:META_BYTES]):
        limit = min(limit, meta.pages * meta.page_bytes + _SLACK_BYTES)
    elif _format_of(head) not in ("backup", "tar"):
        limit //= _INNER_DIVISOR
    return min(limit, MAX_UNPACKED_BYTES)


def _write(head: bytes, rest: IO[bytes], target: Path, limit_bytes: int) -> None:
    """Writes a stream to a file. Runs of zeros become holes, and take no disk space."""
    with target.open("xb") as file:
        chunk = head
        while chunk:
            if file.tell() + len(chunk) > limit_bytes:
                raise UnpackError(
                    f"the file unpacks to more than {limit_bytes:,} bytes; {_MANUALLY}"
                )
            if chunk == bytes(len(chunk)):
                file.seek(len(chunk), 1)
            elif shutil.disk_usage(target.parent).free < _RESERVED_BYTES:
                raise UnpackError(
                    f"no space to unpack the file in {target.parent.parent}; free some disk space"
                )
            else:
                file.write(chunk)
            chunk = rest.read(_CHUNK_BYTES)
        file.truncate()


@contextmanager
def _opened(kind: str, path: Path) -> Iterator[IO[bytes]]:
    """Opens the content of a compressed file, or the backup in an archive."""
    if kind == "zip":
        with zipfile.ZipFile(path) as archive, _only_backup(_zip_entries(archive)) as content:
            yield content
    elif kind == "tar":
        with _TarReader(path) as file, tarfile.open(fileobj=file, mode="r:") as tar:
            content = _only_backup(_tar_entries(tar))
            file.left_bytes = sys.maxsize
            yield content
    else:
        openers: dict[str, Callable[[Path], object]] = {
            "gzip": gzip.open,
            "zstd": zstd.open,
            "bzip2": bz2.open,
            "xz": lzma.open,
        }
        with cast("IO[bytes]", openers[kind](path)) as content:
            yield content


class _TarReader(io.FileIO):
    """Limits what `tarfile` reads to list an archive: it loads extended headers of any size."""

    left_bytes = _MAX_TAR_HEADER_BYTES

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= self.left_bytes:
            raise UnpackError(f"the headers of the tar file are too large; {_MANUALLY}")
        self.left_bytes -= size
        return super().read(size)


def _zip_entries(archive: zipfile.ZipFile) -> Iterator[_ArchiveEntry]:
    for info in archive.infolist():
        # With other methods, `zipfile` decompresses without a memory limit.
        if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise UnpackError(f"the zip file uses method {info.compress_type}; {_MANUALLY}")
        yield info.filename, partial(archive.open, info)


def _tar_entries(archive: tarfile.TarFile) -> Iterator[_ArchiveEntry]:
    for info in archive:
        if info.isfile():
            yield info.name, cast("Callable[[], IO[bytes]]", partial(archive.extractfile, info))


def _only_backup(entries: Iterator[_ArchiveEntry]) -> IO[bytes]:
    """Opens the only entry that is a backup or a nested archive. Other files are ignored."""
    found: list[_ArchiveEntry] = []
    for count, (name, open_entry) in enumerate(entries):
        if count >= _MAX_ENTRIES:
            raise UnpackError(f"the archive has more than {_MAX_ENTRIES:,} files; {_MANUALLY}")
        if name.endswith(".wal"):
            # Taking the database alone would skip the check against the log.
            raise UnpackError(
                "the archive contains a data directory; unpack it and pass etcd's member/snap/db"
                " in place, so that it can be checked against the log"
            )
        with open_entry() as content:
            if _format_of(content.read(_HEAD_BYTES)):
                found.append((name, open_entry))
    if not found:
        raise UnpackError("the archive does not contain a backup")
    if len(found) > 1:
        names = ", ".join(repr(name) for name, _ in found[:5])
        raise UnpackError(f"the archive may contain several backups ({names}); {_MANUALLY}")
    return found[0][1]()
