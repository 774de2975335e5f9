"""Computes the output of `etcdutl snapshot status` for a backup."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from google_crc32c import extend

from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.history import compacted_revision, decode_record, is_tombstone
from kvstore.store.storage.backup import verify_hash
from kvstore.store.storage.disk import OsDisk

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
                change = live_keys.discard if is_tombstone(key) else live_keys.add
                change(hash(decode_record(value, path).key))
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
        compacted = compacted_revision(file)
        newest = int.from_bytes(file.last_key(buckets.KEY)[:8])
    return compacted, max(newest, compacted, 1)
