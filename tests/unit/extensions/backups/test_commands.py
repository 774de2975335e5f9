"""Tests for `snapshot list`, `status` and `restore` with a destination."""

from __future__ import annotations

import errno
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli.main import cli
from kvstore.extensions.backups.destination import open_destination
from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.retention import expired
from kvstore.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from kvstore.store.statemachine import StateMachine
from tests.support.memory_store import MemoryStore
from tests.unit.extensions.backups.kit import NOON, export, write_keys, write_snapshot
from tests.unit.store.statemachine.kit import Bench

KEYS = "--encryption-key-file=keys"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_keys(Path("keys"), 1)


def store(
    revision: int, at: int = 0, *, cluster_id: int = 0xA, key_file: str = "", lineage: str = ""
) -> Manifest:
    file = write_snapshot(Path("db"), revision - 1)
    return open_destination("d", key_file=key_file).store(
        file, cluster_id=cluster_id, time=NOON + at, lineage=lineage
    )


def snapshot(command: str, *, fails: bool = False) -> str:
    result = CliRunner().invoke(cli, ["snapshot", *shlex.split(command)], catch_exceptions=False)
    assert bool(result.exit_code) == fails, result.output
    return result.output


def test_list_shows_and_filters_backups() -> None:
    first, second = store(2), store(3, 1, cluster_id=0xB)
    assert snapshot("list d").startswith(f"{first.name}, 2027-01-15T12:00:00Z, a, , 2, ")
    assert second.name in snapshot("list d -w table")
    listed = json.loads(snapshot("list d --cluster-id=B -w json"))
    assert listed == {"backups": [second.fields()]}
    assert "--cluster-id=a (latest: " in snapshot("status d --latest", fails=True)
    assert first.name in snapshot("status d --latest --cluster-id=a")


def test_every_way_to_name_a_backup_restores_the_same_cluster() -> None:
    store(2)
    latest = store(3, 1, key_file="keys")
    sources = (
        "db",
        f"d --latest {KEYS}",
        f"d/{latest.name} {KEYS}",
        f"d/{latest.file_name} {KEYS}",
    )
    outputs = [snapshot(f"restore {each} --data-dir=r{n}") for n, each in enumerate(sources)]
    assert all("Restored revision 3" in output for output in outputs)
    assert len({output.split("new cluster ")[1].split()[0] for output in outputs}) == 1


def test_a_restore_into_the_directory_of_another_user_warns(monkeypatch) -> None:
    store(2)
    Path("volume").mkdir()
    assert "chown" not in snapshot("restore db --data-dir=volume/own")
    if os.geteuid() == 0:
        os.chown("volume", 65534, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "chown -R USER: volume/data" in snapshot("restore db --data-dir=volume/data")


def test_status_counts_every_key_of_a_large_transaction() -> None:
    """The sub-revision 116 ends in the byte that marks a tombstone."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    puts = [RequestOp(request_put=PutRequest(key=b"%d" % number)) for number in range(120)]
    bench.apply(TxnRequest(success=puts))
    export(bench, Path("db"))
    assert snapshot("status db").split(", ")[2] == "120"


def test_an_unencrypted_backup_is_an_ordinary_compressed_snapshot() -> None:
    assert snapshot(f"status d/{store(2).file_name}") == snapshot("status db")


def test_a_corrupt_latest_backup_fails_instead_of_restoring_an_older_one() -> None:
    store(2)
    file = Path("d", store(3, 1).file_name)
    file.write_bytes(file.read_bytes()[:-1])
    assert "is corrupt" in snapshot("restore d --latest --data-dir=r", fails=True)
    assert not Path("r").exists()


def test_the_backup_of_a_cluster_that_was_recreated_empty_is_not_the_latest() -> None:
    full, empty = store(3), store(1, 1)
    output = snapshot("restore d --latest --data-dir=r", fails=True)
    assert f"{empty.name} has the latest time, but {full.name} has a higher revision" in output
    assert not Path("r").exists()


def store_compacted(lineage: str) -> Manifest:
    """Stores a newer manual backup that does not cover revision 3."""
    file = write_snapshot(Path("db"), 6, compact=6)
    return open_destination("d").store(
        file, cluster_id=0xA, time=NOON + 2, lineage=lineage, manual=True
    )


@pytest.mark.parametrize(("lineages", "used"), [(("x", "x"), 0), (("", "x"), 1), (("x", ""), 0)])
def test_a_lineage_vouches_for_an_older_backup_of_a_revision(lineages, used: int) -> None:
    covering = [store(4 + at, at, lineage=lineage) for at, lineage in enumerate(lineages)]
    for each in (covering[1 - used], store_compacted("x")):  # No other backup is read.
        Path("d", each.file_name).write_bytes(b"corrupt")
    assert covering[used].name in snapshot("restore d --to-revision=3 --data-dir=r")


@pytest.mark.parametrize(("older", "newest"), [("", ""), ("", "x"), ("x", ""), ("x", "y")])
def test_an_older_backup_of_another_or_no_lineage_must_be_named(older: str, newest: str) -> None:
    covering, _ = store(4, lineage=older), store_compacted(newest)
    output = snapshot("restore d --to-revision=3 --data-dir=r", fails=True)
    assert "cannot choose a backup" in output and covering.name in output
    snapshot(f"restore d/{covering.name} --to-revision=3 --data-dir=r")


def test_retention_spares_a_manual_backup_with_the_lineage_of_its_cluster() -> None:
    manual, scheduled = store_compacted("x"), store(8, 3, lineage="x")
    backups = open_destination("d").backups()
    assert backups == [manual, scheduled]
    assert expired(backups, scheduled, count=1, age_s=0) == []
    # This is the field by which the members of earlier versions recognize their own backups.
    assert json.loads(Path("d", f"{manual.name}.json").read_text())["lineage"] == ""


@pytest.mark.parametrize(("lineage", "revision"), [("", 2), ("x", 2), ("x", 3)])
def test_a_revision_is_not_restored_from_an_abandoned_history(lineage: str, revision: int) -> None:
    first, _ = store(4, lineage=lineage), store(revision, 1, lineage=lineage)
    assert "name the backup" in snapshot("restore d --to-revision=3 --data-dir=r", fails=True)
    snapshot(f"restore d/{first.name} --to-revision=3 --data-dir=r")


@pytest.mark.parametrize(("code", "fails"), [(errno.EIO, True), (errno.EACCES, False)])
def test_an_outage_does_not_select_an_older_backup(code: int, fails: bool, monkeypatch) -> None:
    def failing(path: Path, *arguments, **options):
        if path.name == f"{new.name}.json":
            raise OSError(code, "injected")
        return open_file(path, *arguments, **options)

    old, new, open_file = store(2), store(3, 1), Path.open
    monkeypatch.setattr(Path, "open", failing)
    assert (old.name in snapshot("status d --latest", fails=fails)) != fails
    assert old.name in snapshot("list d")


def test_a_fast_clock_does_not_hide_the_backups_of_a_restored_cluster() -> None:
    store(2, 86400, lineage="x")
    restored = store(3, cluster_id=0xB, lineage="x")
    assert f"{restored.name} has a higher revision" in snapshot("status d --latest", fails=True)
    assert restored.name in snapshot("status d --latest --cluster-id=b")


def test_mistakes_are_explained() -> None:
    unencrypted, encrypted = store(2), store(3, 1, key_file="keys")
    Path("empty").mkdir()
    for command, message in {
        "status d": "add --latest",
        "status empty --latest": "no backups found in empty",
        "status db --latest": "require a destination",
        "status db --s3-endpoint=http://127.0.0.1:1": "requires an s3:// location",
        "status d --latest --cluster-id=prod": "not a hexadecimal ID",
        "status d --latest": "specify the key file",
        f"status d/{encrypted.file_name}": "specify the key file",
        f"status d/{unencrypted.name} {KEYS}": "it is not encrypted",
        f"status db {KEYS}": "not an encrypted backup",
        f"status empty/{encrypted.name}": "backup not found",
        "status d --latest --encryption-key-file=missing": "file missing does not exist",
        "salvage --data-dir=d -": "cannot salvage to standard output",
        "list missing": "not an existing directory",
        f"save file.db {KEYS}": "require a destination",
    }.items():
        assert message in snapshot(command, fails=True), command


def test_usage_of_save_names_destinations() -> None:
    command = [sys.executable, "-m", "kvstore.cli.main", "snapshot", "save", "--help"]
    assert subprocess.check_output(command, text=True).split("\n")[0].endswith("FILE|DESTINATION")
