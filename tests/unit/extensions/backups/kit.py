"""Snapshots and key files for the tests of backup destinations."""

from __future__ import annotations

import base64
import hashlib
import random
from contextlib import closing
from pathlib import Path

from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.store.backup.bbolt_writer import BoltWriter
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.statemachine import StateMachine
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench

NOON = 1_800_014_400.0
"""2027-01-15T12:00:00Z."""


def write_snapshot(path: Path, puts: int = 1, value_bytes: int = 8, compact: int = 0) -> Path:
    """Writes a snapshot at revision `puts` + 1, with incompressible values."""
    bench, rng = Bench(MemoryStore(StateMachine.TABLES)), random.Random(0)
    for number in range(puts):
        bench.put(b"key%d" % number, rng.randbytes(value_bytes))
    if compact:
        bench.apply(CompactionRequest(revision=compact))
    return export(bench, path)


def export(bench: Bench, path: Path) -> Path:
    with closing(bench.store.read()) as txn:
        content = b"".join(BoltWriter(exported_buckets(txn)).chunks())
    path.write_bytes(content + hashlib.sha256(content).digest())
    return path


def write_keys(path: Path, *keys: int) -> str:
    path.write_bytes(b"".join(base64.b64encode(bytes([key]) * 32) + b"\n" for key in keys))
    return str(path)


def read_backup(destination, manifest) -> bytes:
    """Returns the snapshot in a backup, as a restore reads it."""
    with destination.open(manifest) as file:
        return file.read()
