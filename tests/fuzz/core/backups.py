"""Fuzz targets for the files that a restore reads."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.extensions.backups.destination import compress, decompress
from kvstore.extensions.backups.encryption import Keyring
from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.objects import BackupError
from kvstore.pb import etcd_files_pb2
from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_format import BUCKET, PAGE_BYTES, pack_meta
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.bbolt_writer import BoltWriter
from kvstore.store.backup.etcd_log import check_not_behind_wal
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.backup.history import keys_at, read_history
from kvstore.store.backup.importing import import_file
from kvstore.store.backup.summary import summary
from kvstore.store.backup.time_marks import MARK
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.meta import FormatError
from kvstore.store.storage.errors import SnapshotCorruptError
from tests.fuzz.registry import Feed, Target
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench

__all__ = ("TARGETS",)


@contextmanager
def _restoring() -> Iterator[Feed]:
    with TemporaryDirectory() as directory:
        path = Path(directory) / "db"

        def feed(data: bytes) -> None:
            path.write_bytes(data)
            with BoltFile(path, len(data)) as file:
                file.last_key(buckets.KEY)
                summary(file, path)
                keys_at(file, path, b"k", read_history(file, path).newest)
                import_file(file, path, MemoryStore(StateMachine.TABLES))

        yield feed


def _files() -> list[bytes]:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    found = []
    for number in (1, 60):
        bench.apply(LeaseGrantRequest(ID=number, TTL=60))
        for each in range(number):
            bench.put(b"k%d" % each, b"value", lease=number)
        bench.delete(b"k0")
        with closing(bench.store.read()) as txn:
            found.append(b"".join(BoltWriter(exported_buckets(txn, MARK.pack(2, 9, 9))).chunks()))
    return found


def _repair_meta_pages(data: bytes) -> bytes:
    """Replaces the meta pages with ones that have valid checksums and the correct file size."""
    pages = max(len(data) // PAGE_BYTES, 3)
    return b"".join(pack_meta(number, 2, pages) for number in (0, 1)) + data[2 * PAGE_BYTES :]


@contextmanager
def _reading_wal() -> Iterator[Feed]:
    with TemporaryDirectory() as directory:
        log = Path(directory) / "wal" / "0-0.wal"
        log.parent.mkdir()

        def feed(data: bytes) -> None:
            log.write_bytes(data)
            check_not_behind_wal(Path(directory) / "snap" / "db", 3)

        yield feed


def _logs() -> list[bytes]:
    put = etcd_files_pb2.Request(put=b"any").SerializeToString()
    records = [(2, etcd_files_pb2.Entry(index=index, term=1, data=put)) for index in range(1, 6)]
    records.append((3, etcd_files_pb2.HardState(term=1, commit=5)))
    log = b""
    for kind, message in records:
        record = etcd_files_pb2.LogRecord(type=kind, data=message.SerializeToString())
        data = record.SerializeToString()
        padding = -len(data) % 8
        log += (len(data) | (0x80 | padding) << 56 if padding else len(data)).to_bytes(8, "little")
        log += data + bytes(padding)
    return [log, log[:60]]


_MANIFEST = Manifest("name", 1, 1.8e9, 9, 3, 100, "0" * 64, 4096, "0" * 16, "lineage")
_KEYS = Keyring([bytes(32)])


@contextmanager
def _reading_manifest() -> Iterator[Feed]:
    def feed(data: bytes) -> None:
        manifest = Manifest.decode("name", data)
        assert Manifest.decode("name", manifest.encode()) == manifest

    yield feed


@contextmanager
def _decoding() -> Iterator[Feed]:
    def feed(data: bytes) -> None:
        chunks = [data[:20], data[20:]]
        for _ in decompress(_KEYS.decrypt(chunks) if data.startswith(b"KV") else chunks):
            pass

    yield feed


def _encoded() -> list[bytes]:
    compressed = b"".join(compress([b"snapshot" * 50]))
    return [compressed, b"".join(_KEYS.encrypt([compressed]))]


TARGETS = (
    Target(
        "backup manifest",
        _reading_manifest,
        (BackupError,),
        lambda: [_MANIFEST.encode()],
        (b"null", b"NaN", b"true", b"[]", b"-1", b"1e999"),
    ),
    Target("encrypted backup", _decoding, (BackupError,), _encoded, (b"KVBKENC1",)),
    Target(
        "etcd's file",
        _restoring,
        (SnapshotCorruptError, FormatError),
        _files,
        (buckets.KEY, buckets.META, buckets.KVSTORE, BUCKET.pack(3, 0), b"\1\0\2\0", b"_", b"t"),
        repair=_repair_meta_pages,
        cost=8,
    ),
    Target(
        "etcd's log",
        _reading_wal,
        (SnapshotCorruptError,),
        _logs,
        (b"\2\0", b"\3\0", bytes(8)),
        cost=2,
    ),
)
