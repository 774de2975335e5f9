"""The storage interface below a backup destination: a flat set of named files."""

from __future__ import annotations

import io
import re
from collections.abc import Generator, Iterable, Iterator
from typing import Any, BinaryIO, Final, Protocol

CHUNK_BYTES: Final = 1 << 20
MAX_READERS: Final = 16
"""The number of threads that may call `get` at a time."""


class ObjectStore(Protocol):
    """All methods block, and raise BackupError if the storage fails."""

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        """Writes an object durably. It becomes visible only when it is complete."""

    def get(self, name: str) -> Generator[bytes]:
        """Yields an object's content. Raises MissingObjectError or UnreadableObjectError."""

    def names(self) -> list[str]:
        """Lists the complete objects."""

    def delete(self, name: str, needed_by: str = "") -> None:
        """Deletes an object, if it exists. A store with versions deletes them too, unless it has a
        version of the object `needed_by`, which an operator could then still recover."""

    def unfinished(self) -> list[str]:
        """Lists the objects whose `put` is in progress or was interrupted."""

    def abort(self, name: str) -> None:
        """Discards the data of an unfinished `put`."""


def read_chunks(file: BinaryIO) -> Generator[bytes]:
    while chunk := file.read(CHUNK_BYTES):
        yield chunk


def split_stream(chunks: Iterable[bytes], size: int) -> Iterator[tuple[bytes, bool]]:
    """Yields at least one part, each with whether it is the last. The others have `size` bytes."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) > size:
            yield bytes(buffer[:size]), False
            del buffer[:size]
    yield bytes(buffer), True


def as_file(chunks: Iterable[bytes]) -> BinaryIO:
    """Returns a readable file with the content of the chunks."""
    return io.BufferedReader(_ChunkReader(chunks))


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(rest))
        buffer[:size], self._rest = rest[:size], rest[size:]
        return size


def is_url(location: str) -> bool:
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]*://", location) is not None


# ---- errors -------------------------------------------------------------------------------------
# The errors of backup destinations. Their messages are addressed to the operator.


class BackupError(Exception):
    """A backup or its destination cannot be used."""


class CorruptBackupError(BackupError):
    """A backup or its manifest is truncated or modified."""


class MissingObjectError(BackupError):
    """A file does not exist in the destination."""


class UnreadableObjectError(BackupError):
    """The destination responds, but one file cannot be read, as when another user owns it."""


class UnavailableObjectError(UnreadableObjectError):
    """A file cannot be read for a reason that may be an outage, such as an internal error."""
