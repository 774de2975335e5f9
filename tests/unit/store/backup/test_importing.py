"""Tests for the import of records that only etcd's tools write, and of invalid ones."""

from __future__ import annotations

import hashlib
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from kvstore.pb.etcd_files_pb2 import Lease
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.bbolt_writer import BoltWriter, in_memory
from kvstore.store.backup.history import keys_at
from kvstore.store.backup.importing import import_file
from kvstore.store.member.data.restore import RestoreError, restore, snapshot_status
from kvstore.store.statemachine import StateMachine, run
from kvstore.store.statemachine.tables import REVISIONS, revision_key
from tests.support.memory_store import MemoryStore
from tests.unit.extensions.backups.kit import write_snapshot
from tests.unit.store.statemachine.kit import Bench, force_key_sweep


def put(create: int, mod: int, version: int, key: bytes = b"a") -> bytes:
    kv = KeyValue(key=key, create_revision=create, mod_revision=mod, version=version)
    return kv.SerializeToString()


def write_database(path: Path, records: dict[int, bytes], compacted: int = 0) -> Path:
    def stored(main: int) -> bytes:
        return buckets.stored_revision(revision_key(main, 0))

    keys = in_memory(buckets.KEY, [(stored(main), kv) for main, kv in records.items()])
    meta = in_memory(buckets.META, [(buckets.COMPACTION, stored(compacted))])
    content = b"".join(BoltWriter([keys, meta]).chunks())
    path.write_bytes(content + hashlib.sha256(content).digest())
    return path


def write_bumped_twice(path: Path) -> Path:
    """Writes what two runs of `etcdutl snapshot restore --bump-revision` leave behind."""
    records = {2: put(2, 2, 1), 100: b"", 101: put(2, 101, 2), 200: b"", 201: put(2, 201, 3)}
    return write_database(path, records, 200)


@pytest.mark.parametrize(
    "strategy", [nullcontext, pytest.param(force_key_sweep, marks=pytest.mark.patches)]
)
def test_placeholders_are_swept_and_hashed_but_never_read(tmp_path: Path, strategy) -> None:
    path, store = write_bumped_twice(tmp_path / "db"), MemoryStore(StateMachine.TABLES)
    with BoltFile(path, path.stat().st_size - 32) as file:
        import_file(file, path, store)
        assert list(keys_at(file, path, b"", 201)) == [b"a"]
    bench = Bench(store)
    hashes = bench.hash_kv(), bench.hash()
    with strategy():
        bench.sweep(1)
    assert (bench.hash_kv(), bench.hash()) == hashes
    with closing(store.read()) as txn:
        assert [int.from_bytes(at[:8]) for at, _ in txn.scan(REVISIONS)] == [101, 200, 201]
    with bench.machine.view() as view:
        assert [change.key for change in view.changes(200, 202)] == [b"a"]
        assert [key for key, _ in run(view.key_sizes(b""))[0]] == [b"a"]
        assert [key for key, _ in run(view.list_level((b"", None), 0, b"/", 9)).keys] == [b"a"]
    bench.put(b"\0")
    assert list(bench.pairs()) == [b"\0", b"a"]


def restore_alone(backup: Path, bump: int = 0) -> int:
    urls = ("http://127.0.0.1:2380",)
    return restore(
        backup,
        name="a",
        data_dir=backup.with_name("data"),
        wal_dir=None,
        initial_cluster={"a": urls},
        token="",
        advertise_peer_urls=urls,
        bump_revision=bump,
    ).revision


@pytest.mark.parametrize(
    "record", [put(0, 0, 0), put(0, 5, 1), put(5, 5, 0), put(5, 500, 1), put(5, 5, 1, b"")]
)
def test_a_record_that_the_member_could_not_sweep_is_rejected(tmp_path: Path, record) -> None:
    with pytest.raises(RestoreError, match="revision 5 has an invalid key, version or revision"):
        restore_alone(write_database(tmp_path / "db", {5: record}))
    assert not (tmp_path / "data").exists()


def test_bumps_cannot_add_up_to_an_overflow(tmp_path: Path) -> None:
    path = write_database(tmp_path / "db", {2**62: b""}, 2**62)
    assert restore_alone(path, 2**62) == 2**62 + 1


def test_a_backup_has_a_storage_version(tmp_path: Path) -> None:
    assert snapshot_status(write_snapshot(tmp_path / "db")).format == "3.6.0"


def test_a_lease_starts_again_at_its_full_ttl(tmp_path: Path) -> None:
    lease = Lease(ID=7, TTL=600, remaining_TTL=5).SerializeToString()
    leases = in_memory(buckets.LEASE, [((7).to_bytes(8), lease)])
    tables = [in_memory(buckets.KEY, []), leases, in_memory(buckets.META, [])]
    content = b"".join(BoltWriter(tables).chunks())
    path = tmp_path / "backup"
    path.write_bytes(content + hashlib.sha256(content).digest())
    store = MemoryStore(StateMachine.TABLES)
    with BoltFile(path, len(content)) as file:
        import_file(file, path, store)
    assert list(Bench(store).machine.leases.values()) == [(7, 600, 0, False, "")]
