"""Tests for storing and reading backups in a directory."""

from __future__ import annotations

import base64
import errno
import io
import json
import os
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.extensions.backups.destination import Destination, open_destination
from kvstore.extensions.backups.directory import DirectoryStore
from kvstore.extensions.backups.encryption import Keyring
from kvstore.extensions.backups.job_process import run_job
from kvstore.extensions.backups.manifest import Manifest, new_name
from kvstore.extensions.backups.objects import BackupError, CorruptBackupError
from kvstore.extensions.backups.selection import latest_of, of_one_cluster
from tests.support.time_limits import within_s
from tests.unit.extensions.backups.kit import NOON, read_backup, write_keys, write_snapshot

SEGMENT = (64 << 10) + 16
HEADER = 48


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    return write_snapshot(tmp_path / "snapshot.db")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "new" / "backups"


@pytest.mark.parametrize(("puts", "compact"), [(0, 0), (3, 0), (300, 250)])
def test_a_backup_round_trips(tmp_path: Path, directory: Path, puts: int, compact: int) -> None:
    snapshot = write_snapshot(tmp_path / "db", puts, 4000, compact)
    destination = open_destination(str(directory))
    assert destination.backups() == []
    stored = destination.store(snapshot, cluster_id=2**64 - 1, time=NOON, lineage="ab")
    assert (stored.revision, stored.compacted_revision) == (puts + 1, compact)
    assert destination.backups() == [stored]
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}
    assert read_backup(destination, stored) == snapshot.read_bytes()
    destination.delete(stored)
    destination.delete(stored)
    assert os.listdir(directory) == []


def test_a_corrupt_snapshot_is_not_stored(snapshot: Path, directory: Path) -> None:
    snapshot.write_bytes(snapshot.read_bytes()[:-32] + bytes(32))
    with pytest.raises(BackupError, match="SHA-256 does not match"):
        open_destination(str(directory)).store(snapshot, cluster_id=1, time=NOON)


@pytest.mark.parametrize("suffix", [".zst", ".json"])
def test_a_write_that_reads_back_differently_leaves_nothing(snapshot, directory, suffix) -> None:
    class Truncating(DirectoryStore):
        def put(self, name, chunks):
            super().put(name, [b"".join(chunks)[: -2 if name.endswith(suffix) else None]])

    with pytest.raises(CorruptBackupError):
        Destination("d", Truncating(directory)).store(snapshot, cluster_id=1, time=NOON)
    assert os.listdir(directory) == []


def test_a_full_disk_leaves_nothing(snapshot: Path, directory: Path) -> None:
    def full() -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.raises(BackupError, match="No space left on device; free some space"):
        open_destination(str(directory)).store(snapshot, cluster_id=1, time=NOON, check=full)
    assert os.listdir(directory) == []


@pytest.mark.parametrize(
    "corrupt",
    [lambda data: data[:-1], lambda data: data + b"x", lambda data: data[:30] + data[31:]],
)
def test_a_corrupt_backup_is_not_fetched(snapshot, directory, tmp_path, corrupt) -> None:
    destination = open_destination(str(directory))
    stored = destination.store(snapshot, cluster_id=1, time=NOON)
    file = directory / stored.file_name
    file.write_bytes(corrupt(file.read_bytes()))
    with pytest.raises(CorruptBackupError, match=f"{stored.name} in .* is corrupt"):
        read_backup(destination, stored)


def test_only_complete_backups_are_listed(snapshot: Path, directory: Path) -> None:
    destination = open_destination(str(directory))
    good, no_data, invalid, no_manifest = (
        destination.store(snapshot, cluster_id=1, time=NOON + n) for n in range(4)
    )
    (directory / no_data.file_name).unlink()
    (directory / f"{invalid.name}.json").write_text("{}")
    (directory / f"{no_manifest.name}.json").unlink()
    (directory / "notes.json").write_text("unrelated")
    warnings: list[str] = []
    assert destination.backups(warnings.append) == [good]
    assert len(warnings) == 2 and no_data.name in warnings[0] and invalid.name in warnings[1]


def test_unreadable_and_protected_backups_do_not_stop_retention(snapshot, directory) -> None:
    destination = open_destination(str(directory))
    _, unreadable, newer_format, protected, verified = (
        destination.store(snapshot, cluster_id=1, time=NOON + n, lineage="a") for n in range(5)
    )
    for name in (f"{unreadable.name}.json", protected.file_name):
        (directory / name).unlink()
        (directory / name).mkdir()  # Permissions would not stop root.
    (directory / f"{newer_format.name}.json").write_text('{"format": 2}')
    warnings: list[str] = []
    assert destination.backups(warnings.append)[1:] == [protected, verified]
    assert unreadable.name in warnings[0] and newer_format.name in warnings[1]
    settings = {"destination": str(directory), "s3_endpoint": "", "encryption_key_file": ""}
    settings |= {"retain_count": 1, "retain_age_s": 0, "timeout_s": 1}
    request = {"operation": "prune", "settings": settings, "cluster_id": 1}
    with pytest.raises(BackupError, match=f"cannot delete {protected.file_name}"):
        run_job(request | {"verified": verified.name}, io.BufferedReader(io.BytesIO()))
    assert destination.backups() == [verified]
    destination.delete(verified)
    request |= {"operation": "find_last", "lineage": "a"}
    assert run_job(request, io.BufferedReader(io.BytesIO())) is None


def test_manifests_are_read_concurrently(snapshot: Path, directory: Path) -> None:
    all_reading = threading.Barrier(4, timeout=within_s(3))

    class Waiting(DirectoryStore):
        def get(self, name):
            all_reading.wait()
            return super().get(name)

    destination = open_destination(str(directory))
    stored = [destination.store(snapshot, cluster_id=1, time=NOON + n) for n in range(4)]
    assert Destination("d", Waiting(directory)).backups() == stored


def test_only_old_remains_of_the_own_cluster_are_removed(snapshot: Path, directory: Path) -> None:
    destination = open_destination(str(directory))
    destination.store(snapshot, cluster_id=1, time=NOON)
    for name in ("a.part", new_name(2, NOON, 1) + ".db.zst", new_name(1, NOON + 9, 1) + ".db.zst"):
        (directory / name).touch()
    expected = sorted(os.listdir(directory))
    for suffix in (".db.zst", ".db.zst.enc.part", ".json.part"):
        (directory / (new_name(1, NOON, 1) + suffix)).touch()
    destination.remove_incomplete(cluster_id=1, before=NOON + 5)
    assert sorted(os.listdir(directory)) == expected


def test_keys_are_rotated_without_reopening(snapshot, directory, tmp_path) -> None:
    keys = tmp_path / "keys"
    destination = open_destination(str(directory), key_file=write_keys(keys, 1))
    old = destination.store(snapshot, cluster_id=1, time=NOON)
    write_keys(keys, 2, 1)
    keys.write_bytes(b"\xef\xbb\xbf" + keys.read_bytes().replace(b"\n", b"\t# note\r\n"))
    new = destination.store(snapshot, cluster_id=1, time=NOON)
    assert old.key_id != new.key_id
    read_backup(destination, old)
    write_keys(keys, 2)
    read_backup(destination, new)
    with pytest.raises(BackupError, match=f"key {old.key_id} is not in the key file"):
        read_backup(destination, old)


@pytest.mark.parametrize("size", [0, 1, 65535, 65536, 65537, 131072])
def test_encryption_round_trips_at_segment_boundaries(size: int) -> None:
    keys, data = Keyring([bytes(32)]), os.urandom(size)
    encrypted = b"".join(keys.encrypt([data]))
    assert encrypted != b"".join(keys.encrypt([data]))
    assert b"".join(keys.decrypt([encrypted[:7], b"", encrypted[7:]])) == data


@pytest.mark.parametrize("order", [(), (0,), (0, 1), (1, 0, 2), (0, 2), (0, 1, 2, 2), (0, 4, 2)])
def test_decryption_detects_missing_reordered_and_foreign_segments(order) -> None:
    keys = Keyring([bytes(32)])
    first, second = (b"".join(keys.encrypt([bytes(3 << 16)])) for _ in range(2))
    body = first[HEADER:] + second[HEADER:]
    segments = [body[n * SEGMENT :][:SEGMENT] for n in order]
    with pytest.raises(CorruptBackupError, match="truncated or modified"):
        list(keys.decrypt([first[:HEADER], *segments]))


def test_a_job_removes_old_partial_files_before_it_needs_their_space(snapshot, tmp_path) -> None:
    (directory := tmp_path / "d").mkdir()
    (directory / f"{new_name(1, 0, 2)}.db.zst.part").touch()
    (recent := directory / f"{new_name(1, 2**33, 2)}.db.zst.part").touch()
    settings = {"destination": str(directory), "s3_endpoint": "", "encryption_key_file": ""}
    request = {"operation": "save", "settings": settings | {"timeout_s": 1}, "cluster_id": 1}
    request |= {"lineage": "a", "scratch_dir": str(tmp_path), "reserved_bytes": 0}
    data = snapshot.read_bytes()[:-32]
    run_job(request, io.BufferedReader(io.BytesIO(b"%d\n%s" % (len(data), data))))
    assert list(directory.glob("*.part")) == [recent]


def test_retention_stops_with_the_member(snapshot, directory, monkeypatch) -> None:
    destination = open_destination(str(directory))
    stored = [destination.store(snapshot, cluster_id=1, time=NOON + n, lineage="a") for n in (0, 1)]
    settings = {"destination": str(directory), "s3_endpoint": "", "encryption_key_file": ""}
    settings |= {"retain_count": 1, "retain_age_s": 0, "timeout_s": 1}
    request = {"operation": "prune", "settings": settings, "cluster_id": 1}
    monkeypatch.setattr("kvstore.extensions.backups.job_process._canceled.is_set", lambda: True)
    with pytest.raises(BackupError, match="canceled"):
        run_job(request | {"verified": stored[1].name}, io.BufferedReader(io.BytesIO()))
    assert destination.backups() == stored


def test_a_backup_in_format_1_stays_readable(tmp_path: Path) -> None:
    name = "20270115T120000Z-000000000000000a-r2-0123abcd"
    data = base64.b64decode(
        "S1ZCS0VOQzGifH0e+508uhrEjthpRPF/I0A6kja7wC05bAaftgNjG+UlxgK/ow/SElc/uA0gCkuwU8RL"
        "M4Lsb5LEdKqGrVbu1O7g5gjctNcpgvtBtA=="
    )
    (tmp_path / f"{name}.db.zst.enc").write_bytes(data)
    (tmp_path / f"{name}.json").write_text(
        f'{{"format": 1, "name": "{name}", "cluster_id": "a", "time": 1800014400.0, "revision": 2, '
        '"compacted_revision": 0, "size_bytes": 85, "snapshot_bytes": 8, "lineage": "", '
        '"sha256": "ee04955eeeefd69dbd0d85def3ab0694e17ac763c6416b45aac5743408e5c374", '
        '"key_id": "a27c7d1efb9d3cba"}'
    )
    destination = open_destination(str(tmp_path), key_file=write_keys(tmp_path / "keys", 1))
    with destination.open(destination.backups()[0]) as file:
        assert file.read() == b"snapshot"


def test_a_manifest_may_gain_fields_but_not_change_its_format(snapshot, directory) -> None:
    destination = open_destination(str(directory))
    stored = destination.store(snapshot, cluster_id=1, time=NOON)
    file = directory / f"{stored.name}.json"
    file.write_text(json.dumps(json.loads(stored.encode()) | {"later": 1}))
    assert destination.backups() == [stored]
    file.write_text('{"format": 2}')
    with pytest.raises(BackupError, match="use a newer version"):
        destination.backups()


@pytest.mark.parametrize(
    ("location", "endpoint", "message"),
    [
        ("", "", "invalid backup destination"),
        ("gs://bucket", "", "invalid backup destination"),
        ("s3:/bucket", "", "invalid backup destination"),
        ("s3:/user:hunter2@bucket", "", "invalid backup destination"),
        ("https://user:hunter2@127.0.0.1:1/bucket", "", "invalid backup destination"),
        ("https://127.0.0.1:1/bucket?token=hunter2", "", "invalid backup destination"),
        ("s3://", "", "invalid bucket name"),
        ("s3://user:hunter2@bucket", "", "invalid bucket name"),
        ("s3://bucket", "127.0.0.1:1", "invalid S3 endpoint"),
        ("s3://bucket", "http://user:hunter2@127.0.0.1:1", "invalid S3 endpoint"),
        ("backups", "http://127.0.0.1:1", "is a directory"),
    ],
)
def test_an_invalid_destination_is_rejected(location: str, endpoint: str, message: str) -> None:
    with pytest.raises(BackupError, match=message) as caught:
        open_destination(location, s3_endpoint=endpoint)
    assert "hunter2" not in str(caught.value)


def history(text: str) -> list[Manifest]:
    """Parses backups such as "1a 2": a cluster ID and an optional lineage, oldest first."""
    template = Manifest("", 0, 0, 1, 0, 0, "", 0)
    return [
        replace(template, name=str(n), time=n, cluster_id=int(word[0]), lineage=word[1:])
        for n, word in enumerate(text.split())
    ]


@pytest.mark.parametrize(
    ("backups", "cluster_id", "lineage", "expected"),
    [
        ("1a 1 1a", None, "", "012"),
        ("1a 2a 2", None, "", "12"),  # restored
        ("1a 2a 1a", None, "", None),  # a clone runs alongside its source
        ("1a 2a 1a", 2, "", "1"),
        ("1a 1b", None, "", None),  # recreated empty with the same flags
        ("1a 1b", 1, "", None),
        ("1a 1b", None, "a", "0"),
        ("1a 2b", None, "", None),
        ("1a 2", None, "", None),
        ("1 2", None, "", None),
        ("1a", 2, "", None),
    ],
)
def test_selection_never_guesses(backups, cluster_id, lineage, expected) -> None:
    if expected is None:
        with pytest.raises(BackupError, match=r"specify one of: .*--cluster-id=1"):
            of_one_cluster(history(backups), cluster_id, "d", lineage)
    else:
        selected = of_one_cluster(history(backups), cluster_id, "d", lineage)
        assert "".join(each.name for each in selected) == expected


def hourly(cluster_id: int, hours: float, **fields: object) -> Manifest:
    """Returns a scheduled backup. Each cluster has its own site and a bumped revision."""
    revision = 1000 * cluster_id + int(hours)
    backup = Manifest(f"{cluster_id}@{hours}", cluster_id, hours * 3600, revision, 0, 0, "", 0)
    defaults = {"lineage": "a", "interval_s": 3600, "site": str(cluster_id)}
    return replace(backup, **defaults | fields)


@pytest.mark.parametrize(
    ("backups", "is_successor"),
    [
        ([hourly(1, 1), hourly(2, 1.1)], False),
        ([hourly(1, 1), hourly(2, 2.9)], False),  # the source's backup may only be late
        ([hourly(1, 1), hourly(2, 1.1), hourly(2, 3.1)], True),
        ([hourly(1, 1), hourly(2, 1.1, site="1")], True),
        ([hourly(1, 1, site=""), hourly(2, 1.1, site="")], False),
        ([hourly(1, 1), hourly(2, 1.1, interval_s=3), hourly(2, 1.2, interval_s=3)], False),
        ([hourly(1, 1, interval_s=0, site=""), hourly(2, 1.1)], False),  # an earlier version
        ([hourly(1, 1), hourly(2, 1.1), hourly(1, 2), hourly(2, 9)], False),
        ([hourly(1, 2, first_time=1), hourly(2, 99, first_time=3960)], False),  # after retention
    ],
)
def test_a_clone_is_not_a_successor(backups, is_successor) -> None:
    if is_successor:
        assert latest_of(backups, None, "d") == backups[-1]
    else:
        with pytest.raises(BackupError, match="2 may be a clone of 1; specify one of"):
            latest_of(backups, None, "d")
    assert latest_of(backups, 1, "d").cluster_id == 1


@pytest.mark.parametrize("select", [latest_of, of_one_cluster])
def test_the_backups_of_a_copy_of_the_disks_are_not_selected(select) -> None:
    first, second = (hourly(1, hours, revision=5000 + int(hours)) for hours in (1.5, 2.5))
    with pytest.raises(BackupError, match=r"1@2 is newer than 1@1\.5, which has a higher revision"):
        select([hourly(1, 1), first, hourly(1, 2), second], None, "d")
    assert select([first, hourly(1, 2, manual=True), second], None, "d")


def test_a_backup_from_the_future_is_the_latest_only_until_the_next_one() -> None:
    first, future, third = hourly(1, 1), hourly(1, 2, time=time.time() + 86400), hourly(1, 3)
    assert latest_of([first, future], None, "d") == future
    assert latest_of([first, third, future], None, "d") == third
    assert future in of_one_cluster([first, third, future], None, "d")
    assert latest_of([first, third, hourly(2, 9), future], None, "d").cluster_id == 2
