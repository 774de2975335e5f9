"""Finds out whether the file of a stopped etcd has everything that its log has.

etcd writes its file every 100 ms and when it ends. After a kill the last writes are in the log
alone, and whoever restores the file by itself would lose them without a word.

Every write in the log counts, committed or not: etcd records the commit index lazily, so an
acknowledged write may look uncommitted. etcd 3.4 advances the file's index only when a key changes,
so later requests are compared with the file's content (`etcd_effects`).

A log is a row of files. Each record has 8 bytes in front: its length in the lower seven, and in the
highest one how many zeros follow it. Each file begins with what was committed when it was begun.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.pb import etcd_files_pb2
from kvstore.store.backup.etcd_effects import missing_writes
from kvstore.store.backup.reading import BoltFile
from kvstore.store.storage.errors import SnapshotCorrupt

__all__ = ("log_segments", "refuse_behind_log")

_FRAME: Final = struct.Struct("<Q")
_LENGTH: Final = (1 << 56) - 1
_PADDING_BITS: Final = 0x7
_ENTRY: Final = 2
_NORMAL: Final = 0
"""The type of an entry that is no change of members."""


def log_segments(file: Path) -> list[Path]:
    """The log of the etcd data directory that contains `file`; empty if there is none."""
    directory = file.resolve().parent
    return sorted(directory.with_name("wal").glob("*.wal")) if directory.name == "snap" else []


def refuse_behind_log(file: Path, index: int, content: BoltFile | None = None) -> None:
    """Raises SnapshotCorrupt if `file` is in an etcd's directory and its log has later writes.

    `index` is the last entry that the file has. With `content`, requests whose effect is already in
    the file do not count.
    """
    again = "Start it once more and stop it, or run `etcdctl snapshot save` while it runs"
    try:
        writes = _writes_behind(index, log_segments(file))
        lacking = len(writes) if content is None else missing_writes(content, writes)
    except DecodeError as error:
        why = f"this etcd's log cannot be read, so there may be later writes in it. {again}"
        raise SnapshotCorrupt(file, 0, why) from error
    if lacking:
        why = f"this etcd's log has {lacking} later writes, since it did not end in order. {again}"
        why += " (with 3.4, only that helps if the last writes were denied or over the quota)"
        raise SnapshotCorrupt(file, 0, why)


def _writes_behind(index: int, segments: Iterable[Path]) -> list[etcd_files_pb2.Request]:
    """The writes with a higher index, in order. Raises DecodeError."""
    entries: list[etcd_files_pb2.Entry] = []
    for segment in segments:
        for record in _records(segment.read_bytes()):
            if record.type == _ENTRY:
                entry = etcd_files_pb2.Entry.FromString(record.data)
                while entries and entries[-1].index >= entry.index:
                    entries.pop()  # A later leader has overwritten it.
                if entry.index > index and entry.type == _NORMAL and _is_write(entry.data):
                    entries.append(entry)
    return [etcd_files_pb2.Request.FromString(entry.data) for entry in entries]


def _records(data: bytes) -> Iterator[etcd_files_pb2.LogRecord]:
    """The records up to the first that is incomplete. Behind them are zeros. Raises DecodeError."""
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
    """Whether an entry changes keys, leases or users.

    The others are the first one of each leader, which is empty, and what members say of themselves.
    """
    if not data:
        return False
    request = etcd_files_pb2.Request.FromString(data)
    return not request.old and bool(request.ListFields())
