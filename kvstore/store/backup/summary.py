"""Computes the output of `etcdutl snapshot status` for a backup."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError
from google_crc32c import extend

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.statemachine.tables import TOMBSTONE_MARK
from kvstore.store.storage.backup import verify_hash
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import SnapshotCorruptError

_BATCH_RECORDS: Final = 1_000


class Summary(NamedTuple):
    """The status of a backup file."""

    hash: int
    """The CRC-32C of all bucket names, keys and values."""
    revision: int
    keys: int
    """The number of live keys at that revision. Before 3.7, etcd counts the records of all
    buckets."""
    version: str
    """The storage version, which etcd writes since 3.6."""


def summary(file: BoltFile, path: Path) -> Summary:
    """Scans the whole file and returns its status."""
    crc, revision = 0, 0
    live_keys: set[int] = set()
    """Hashes of the live keys, because the keys themselves may take gigabytes."""
    for name in file.names:
        parts = [name]
        for key, value in file.records(name):
            parts += (key, value)
            if name == buckets.KEY:
                revision = int.from_bytes(key[:8])
                change = live_keys.discard if key.endswith(TOMBSTONE_MARK) else live_keys.add
                change(hash(_key_of(value, path)))
            if len(parts) > 2 * _BATCH_RECORDS:
                crc = extend(crc, b"".join(parts))
                parts.clear()
        crc = extend(crc, b"".join(parts))
    version = dict(file.records(buckets.META)).get(buckets.STORAGE_VERSION, b"")
    return Summary(crc, revision, len(live_keys), version.decode(errors="replace"))


def revision_range(path: Path) -> tuple[int, int]:
    """Verifies a backup's SHA-256. Returns its compacted revision, or 0, and its revision."""
    length, _ = verify_hash(OsDisk(), path)
    with BoltFile(path, length) as file:
        meta = dict(file.records(buckets.META))
        newest = int.from_bytes(file.last_key(buckets.KEY)[:8])
    compacted = max(
        int.from_bytes(meta.get(name, b"")[:8]) for name in (buckets.COMPACTION, buckets.COMPACTED)
    )
    return compacted, max(newest, compacted, 1)


def _key_of(value: bytes, path: Path) -> bytes:
    try:
        return KeyValue.FromString(value).key
    except DecodeError as error:
        raise SnapshotCorruptError(path, 0, f"cannot decode a record ({error})") from error
