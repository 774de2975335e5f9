"""Tests that backups move between etcd and kvstore with their keys, history, leases and users.

`HashKV` covers every key with its revisions, versions and leases. After a random workload, both
sides must return the same hash for the latest revision and for older ones.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.pb.rpc_pb2 import (
    DeleteRangeRequest,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.bbolt_writer import BoltWriter
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.backup.history import keys_at, read_history
from kvstore.store.backup.importing import import_file
from kvstore.store.backup.time_marks import MARK
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.host import OsHost
from kvstore.store.statemachine import StateMachine, run
from kvstore.store.statemachine.features import AUTH
from kvstore.store.statemachine.leases import load_leases
from kvstore.store.statemachine.tables import JOURNAL
from kvstore.store.storage.errors import EtcdDirectoryError
from tests.support.command import kvstore
from tests.support.memory_store import MemoryStore
from tests.support.runner.nightly_seeds import NIGHT, fresh
from tests.support.servers import make_cluster
from tests.support.third_party import cached_go_build
from tests.unit.store.statemachine.etcd import Etcd, etcdctl, running_etcd
from tests.unit.store.statemachine.kit import Bench
from tests.unit.store.statemachine.traffic import LEASES, Traffic

pytestmark = [pytest.mark.integration, pytest.mark.compat]


class EtcdBinaries(NamedTuple):
    """An etcd server binary and the matching tool for restoring backups."""

    server: str
    restore_tool: str


# The first test with the newest etcd builds it.
NEWEST = pytest.param("newest", marks=[pytest.mark.slow, pytest.mark.timeout(1_800)])


@pytest.fixture(params=["debian", NEWEST], scope="module")
def binaries(request: pytest.FixtureRequest) -> EtcdBinaries:
    if request.param == "debian":
        return EtcdBinaries("etcd", "etcdctl")
    return EtcdBinaries(
        cached_go_build("etcd", "go.etcd.io/etcd/server/v3"),
        cached_go_build("etcdutl", "go.etcd.io/etcd/etcdutl/v3"),
    )


FIRST_SEED, *MORE_SEEDS = fresh(20 if NIGHT else 2)
SEEDS = (FIRST_SEED, *(pytest.param(each, marks=pytest.mark.slow) for each in MORE_SEEDS))
STEPS = 300
CHEAP_HASHES = "--bcrypt-cost=4"


def write_backup(bench: Bench, path: Path, time_marks: bytes = b"") -> None:
    """Writes a backup file in the format of `snapshot save`."""
    with closing(bench.store.read()) as txn:
        content = b"".join(BoltWriter(exported_buckets(txn, time_marks)).chunks())
    path.write_bytes(content + hashlib.sha256(content).digest())


def read_backup(path: Path) -> Bench:
    """Returns a state machine restored from an etcd backup."""
    store = MemoryStore(StateMachine.TABLES)
    with BoltFile(path, path.stat().st_size // 512 * 512) as file:
        import_file(file, path, store)
    return Bench(store)


def compare(etcd: Etcd, bench: Bench) -> None:
    """Compares the hashes of recent readable revisions, and every lease with its keys."""
    machine = bench.machine
    # etcd 3.4 rejects a request for the compacted revision itself.
    lowest = max(machine.compact_revision + 1, machine.revision - 30, 1)
    for revision in (0, *range(lowest, machine.revision + 1)):
        if not bench.pairs(revision):
            # Before 3.4.34 and 3.5.16, etcd hashes tombstones here that it would drop.
            continue
        theirs = etcd.call(HashKVRequest(revision=revision))
        ours = bench.hash_kv(revision), machine.compact_revision
        assert (theirs.hash, theirs.compact_revision) == ours, revision
    with closing(bench.store.read()) as txn:
        found = {lease.id: lease.ttl_s for lease in load_leases(txn)}
    for number in LEASES:
        theirs = etcd.call(LeaseTimeToLiveRequest(ID=number, keys=True))
        assert theirs.grantedTTL == found.get(number, 0)
        if number in found:
            with machine.view() as view:
                assert sorted(theirs.keys) == sorted(run(view.lease_keys(number)))


@pytest.mark.parametrize("seed", SEEDS)
def test_etcd_backup_restores_into_kvstore(
    tmp_path: Path, binaries: EtcdBinaries, seed: int
) -> None:
    with running_etcd(None, *binaries) as etcd:
        traffic = Traffic(seed, lambda: etcd.call(RangeRequest(key=b"k")).header.revision)
        for _ in range(STEPS):
            etcd.call(traffic.request())
        etcdctl("--endpoints", etcd.address, "snapshot", "save", str(tmp_path / "backup.db"))
        bench = read_backup(tmp_path / "backup.db")
        bench.sweep()
        compare(etcd, bench)
        for request in (PutRequest(key=b"after", value=b"1"), DeleteRangeRequest(key=b"a")):
            etcd.call(request)
            bench.apply(request)
        compare(etcd, bench)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_restore_to_a_revision_matches_etcd_reads_at_that_revision(
    tmp_path: Path, binaries: EtcdBinaries, seed: int
) -> None:
    path = tmp_path / "backup.db"
    with running_etcd(None, *binaries) as etcd:
        traffic = Traffic(seed, lambda: etcd.call(RangeRequest(key=b"k")).header.revision)
        for _ in range(STEPS):
            etcd.call(traffic.request())
        etcdctl("--endpoints", etcd.address, "snapshot", "save", str(path))
        with BoltFile(path, path.stat().st_size // 512 * 512) as file:
            history = read_history(file, path)
            assert history.newest == etcd.call(RangeRequest(key=b"k")).header.revision
            for revision in range(history.oldest, history.newest + 1):
                theirs = etcd.call(RangeRequest(key=b"\0", range_end=b"\0", revision=revision)).kvs
                store = MemoryStore(StateMachine.TABLES)
                import_file(file, path, store, up_to=revision)
                assert Bench(store).range(b"\0", b"\0").kvs == theirs, revision
                assert keys_at(file, path, b"", revision) == {kv.key: kv for kv in theirs}


@pytest.mark.parametrize("seed", SEEDS)
def test_kvstore_backup_restores_into_etcd(
    tmp_path: Path, binaries: EtcdBinaries, seed: int
) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    traffic = Traffic(seed, lambda: bench.machine.revision)
    for _ in range(STEPS):
        request = traffic.request()
        if not isinstance(request, RangeRequest):
            bench.apply(request)
        bench.machine.sweep(traffic.random.randint(1, 5))
    bench.sweep()
    write_backup(bench, tmp_path / "backup.db", MARK.pack(1, 2, 3) * 1_000)
    with running_etcd(tmp_path / "backup.db", *binaries) as etcd:
        compare(etcd, bench)
        for request in (PutRequest(key=b"after", value=b"1"), DeleteRangeRequest(key=b"a")):
            etcd.call(request)
            bench.apply(request)
        compare(etcd, bench)


@pytest.fixture(scope="module")
def backup_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a backup of a member that has users, a service and a leased key."""
    path = tmp_path_factory.mktemp("taken") / "backup.db"
    with make_cluster(path.parent, extra=[CHEAP_HASHES]) as cluster:
        where = f"--endpoints={cluster.endpoints}"
        lease = kvstore(where, "lease", "grant", "3600").split()[1]
        kvstore(where, "put", "greeting", "hello", f"--lease={lease}")
        kvstore(where, "service", "register", "pay", "--address=10.0.0.1", "--port=80")
        kvstore(where, "role", "add", "reader")
        kvstore(where, "role", "grant-permission", "reader", "read", "greeting")
        for user, role in (("root", "root"), ("ann", "reader")):
            kvstore(where, "user", "add", f"{user}:secret")
            kvstore(where, "user", "grant-role", user, role)
        kvstore(where, "auth", "enable")
        kvstore(where, "--user=root:secret", "snapshot", "save", str(path))
    return path


def test_etcd_tools_verify_backup_and_report_same_status(
    backup_file: Path, binaries: EtcdBinaries
) -> None:
    output = etcdctl(
        "snapshot", "status", str(backup_file), "-w", "json", binary=binaries.restore_tool
    )
    theirs = json.loads(output)
    if binaries.restore_tool == "etcdctl":
        del theirs["totalKey"]  # this version also counts leases, users and other records
    ours = json.loads(kvstore("snapshot", "status", str(backup_file), "-w", "json"))
    assert theirs.items() <= ours.items()


@pytest.fixture(scope="module")
def restored(backup_file: Path, binaries: EtcdBinaries) -> Iterator[str]:
    """Yields the `--endpoints` flag for an etcd restored from the backup. Tests only read it."""
    with running_etcd(backup_file, *binaries) as etcd:
        yield f"--endpoints={etcd.address}"


def test_users_are_restored_into_etcd(restored: str) -> None:
    def get(user: str, key: str) -> str:
        return etcdctl(restored, f"--user={user}:secret", "get", key, "--print-value-only")

    assert get("ann", "greeting") == "hello\n"
    with pytest.raises(AssertionError, match="permission denied"):
        get("ann", "other")
    assert "ann" in etcdctl(restored, "--user=root:secret", "user", "list")


def test_kvstore_specific_data_survives_round_trip_through_etcd(
    backup_file: Path, restored: str, tmp_path: Path
) -> None:
    """Uses the service history, which is stored in a separate bucket."""
    etcdctl(restored, "--user=root:secret", "snapshot", "save", str(tmp_path / "back.db"))
    assert list(journal(tmp_path / "back.db")) == list(journal(backup_file)) != []


def journal(path: Path) -> Iterator[tuple[bytes, bytes]]:
    with closing(read_backup(path).store.read()) as txn:
        yield from txn.scan(JOURNAL)


def test_database_of_stopped_etcd_can_be_restored(tmp_path: Path) -> None:
    with running_etcd() as etcd:
        for number in range(20):
            etcd.call(PutRequest(key=b"k%d" % number, value=b"v"))
        etcd.stop()
        file = etcd.data / "member" / "snap" / "db"
        data = f"--data-dir={tmp_path / 'data'}"
        assert "add --skip-hash-check" in kvstore("snapshot", "restore", str(file), data, code=1)
        output = kvstore("snapshot", "restore", str(file), data, "--skip-hash-check")
    assert output.startswith("Restored revision 21 ")


def test_database_of_killed_etcd_is_rejected_if_wal_is_ahead(tmp_path: Path) -> None:
    # By default etcd commits every 100 ms, which could be just before it is killed.
    slow_commit_flag = "--backend-batch-interval=1h"
    with running_etcd(None, "etcd", "etcdctl", slow_commit_flag) as etcd:
        for number in range(20):
            etcd.call(PutRequest(key=b"k%d" % number, value=b"v"))
        etcd.stop(kill=True)
        file = etcd.data / "member" / "snap" / "db"
        args = ("snapshot", "restore", str(file), f"--data-dir={tmp_path / 'data'}")
        output = kvstore(*args, "--skip-hash-check", code=1)
    assert "later writes because etcd did not shut down cleanly" in output
    assert not (tmp_path / "data").exists()


def test_requests_that_change_no_key_do_not_block_a_restore(
    tmp_path: Path, binaries: EtcdBinaries
) -> None:
    with running_etcd(None, *binaries, CHEAP_HASHES) as etcd:
        failing = TxnRequest(
            compare=[{"key": b"k", "target": "VERSION", "version": 0}],
            success=[{"request_put": {"key": b"k"}}],
        )
        for request in (
            PutRequest(key=b"k"),
            LeaseGrantRequest(ID=1, TTL=600),
            LeaseGrantRequest(ID=2, TTL=600),
            LeaseRevokeRequest(ID=2),
            DeleteRangeRequest(key=b"absent"),
            PutRequest(key=b"k", lease=3),
            PutRequest(key=b"k", lease=2),
            PutRequest(key=b"absent", ignore_value=True),
            LeaseGrantRequest(ID=4, TTL=10**11),
            failing,
        ):
            etcd.call(request)
        for args in ("user add root:secret", "user grant-role root root", "auth enable"):
            etcdctl("--endpoints", etcd.address, *args.split())
        etcd.stop()
        file = etcd.data / "member" / "snap" / "db"
        output = kvstore(
            "snapshot", "restore", str(file), f"--data-dir={tmp_path}", "--skip-hash-check"
        )
        assert output.startswith("Restored revision 2 ")
        assert AUTH in read_backup(file).machine.features  # Otherwise all writes would fail.
        config = MemberConfig(
            name="a",
            data_dir=etcd.data,
            listen_peer_urls=(),
            advertise_peer_urls=(),
            advertise_client_urls=(),
            initial_cluster={},
        )
        before = sorted(etcd.data.rglob("*"))
        with pytest.raises(EtcdDirectoryError, match="snapshot restore"):
            MemberFiles.lock(config, OsHost())
        assert sorted(etcd.data.rglob("*")) == before


@pytest.mark.parametrize("last", [PutRequest(key=b"k"), LeaseGrantRequest(ID=1, TTL=600)])
def test_a_single_lost_request_is_detected(
    tmp_path: Path, binaries: EtcdBinaries, last: object
) -> None:
    with running_etcd(None, *binaries, "--backend-batch-interval=1h") as etcd:
        etcd.call(PutRequest(key=b"first"))
        etcdctl("--endpoints", etcd.address, "snapshot", "save", str(tmp_path / "flushed"))
        etcd.call(last)
        etcd.stop(kill=True)
        args = ("snapshot", "restore", str(etcd.data / "member/snap/db"), "--skip-hash-check")
        assert "1 later writes" in kvstore(*args, f"--data-dir={tmp_path / 'data'}", code=1)


@pytest.mark.parametrize("kill", [False, True])
def test_a_user_and_a_role_that_were_recreated_are_compared_in_detail(
    tmp_path: Path, kill: bool
) -> None:
    with running_etcd(None, "etcd", "etcdctl", "--backend-batch-interval=1h", CHEAP_HASHES) as etcd:
        for args in (
            "user add u:old",
            "role add r",
            "role grant-permission r read k",
            "put k v",
            f"snapshot save {tmp_path / 'flushed'}",
            "user delete u",
            "user add u:new",
            "role delete r",
            "role add r",
        ):
            etcdctl("--endpoints", etcd.address, *args.split())
        etcd.stop(kill=kill)
        file = str(etcd.data / "member/snap/db")
        flags = ("--skip-hash-check", f"--data-dir={tmp_path / 'data'}")
        output = kvstore("snapshot", "restore", file, *flags, code=int(kill))
    assert ("2 later writes" if kill else "Restored revision 2 ") in output
