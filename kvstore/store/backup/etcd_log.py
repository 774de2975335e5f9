"""Checks that the database of a stopped etcd member contains all writes in its WAL.

etcd commits its database every 100 ms and at shutdown. After a kill, the latest writes exist only
in the WAL, and restoring just the database would silently lose them.

Uncommitted writes are included: etcd records the commit index lazily, so an acknowledged write may
look uncommitted. etcd 3.4 advances the database's index only when a key changes, so later requests
are compared with the file's contents (`etcd_effects`).

The WAL is a sequence of segment files. Each record has an 8-byte header: the low seven bytes hold
its length, and the high byte holds the number of zero padding bytes after it. Each segment starts
with the commit state at the time of its creation.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.pb import etcd_files_pb2
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.etcd_effects import missing_writes
from kvstore.store.storage.errors import SnapshotCorruptError

_FRAME: Final = struct.Struct("<Q")
_LENGTH: Final = (1 << 56) - 1
_PADDING_BITS: Final = 0x7
_ENTRY: Final = 2
_NORMAL: Final = 0
"""The type of an entry that is not a membership change."""


def log_segments(file: Path) -> list[Path]:
    """Returns the WAL segments of the etcd data directory that contains `file`, if any."""
    directory = file.resolve().parent
    return sorted(directory.with_name("wal").glob("*.wal")) if directory.name == "snap" else []


def check_not_behind_wal(file: Path, index: int, content: BoltFile | None = None) -> None:
    """Raises SnapshotCorruptError if `file` is in an etcd data directory whose WAL has later
    writes.

    `index` is the last entry applied to the file. If `content` is given, requests that it already
    reflects are ignored.
    """
    remedy = "Start etcd and stop it cleanly, or run `etcdctl snapshot save` while it is running"
    try:
        writes = _writes_after(index, log_segments(file))
        missing = len(writes) if content is None else missing_writes(content, writes)
    except DecodeError as error:
        reason = f"cannot read etcd's WAL, which may contain later writes. {remedy}"
        raise SnapshotCorruptError(file, 0, reason) from error
    if missing:
        reason = (
            f"etcd's WAL has {missing} later writes because etcd did not shut down cleanly. "
            f"{remedy} (with 3.4, only the latter helps if the last writes were denied or exceeded "
            "the quota)"
        )
        raise SnapshotCorruptError(file, 0, reason)


def _writes_after(index: int, segments: Iterable[Path]) -> list[etcd_files_pb2.Request]:
    """Returns the writes after `index`, in order. Raises DecodeError."""
    entries: list[etcd_files_pb2.Entry] = []
    for segment in segments:
        for record in _records(segment.read_bytes()):
            if record.type == _ENTRY:
                entry = etcd_files_pb2.Entry.FromString(record.data)
                while entries and entries[-1].index >= entry.index:
                    entries.pop()  # Overwritten by a later leader.
                if entry.index > index and entry.type == _NORMAL and _is_write(entry.data):
                    entries.append(entry)
    return [etcd_files_pb2.Request.FromString(entry.data) for entry in entries]


def _records(data: bytes) -> Iterator[etcd_files_pb2.LogRecord]:
    """Yields records up to the first incomplete one or the zero fill. Raises DecodeError."""
    at = 0
    while at + _FRAME.size <= len(data):
        (frame,) = _FRAME.unpack_from(data, at)
        size = frame & _LENGTH
        begin = at + _FRAME.size
        at = begin + size + (frame >> 56 & _PADDING_BITS)
        if not size or at > len(data):
            return
        yield etcd_files_pb2.LogRecord.FromString(data[begin : begin + size])


def _is_write(data: bytes) -> bool:
    """Returns whether an entry changes keys, leases or users.

    Other entries are each leader's initial empty entry and the attributes that members publish.
    """
    request = etcd_files_pb2.Request.FromString(data)
    return not request.old and bool(request.ListFields())
