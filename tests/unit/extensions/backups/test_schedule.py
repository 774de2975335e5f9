"""The rules that pick the member for a backup and the backups to delete, and their flags."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvstore.extensions.backups.component import configure_backups
from kvstore.extensions.backups.manifest import Manifest
from kvstore.extensions.backups.retention import expired
from kvstore.extensions.backups.schedule import GoodBackup, MemberStatus, newest, next_member
from kvstore.server.settings import UsageError, read_settings

IDLE = MemberStatus(interval_s=3600.0)
LEADER = replace(IDLE, is_leader=True)
DUE = GoodBackup("a", 5, age_s=3600.0, duration_s=10.0, member_id=2)


@pytest.mark.parametrize(
    ("statuses", "last", "chosen"),
    [
        ({1: LEADER, 2: IDLE, 3: IDLE}, None, 2),
        ({1: LEADER, 2: IDLE, 3: IDLE}, replace(DUE, age_s=3599.0), None),
        ({1: LEADER, 2: IDLE, 3: IDLE}, DUE, 3),
        ({1: LEADER}, DUE, 1),
        ({1: LEADER, 2: replace(IDLE, failures=1)}, DUE, 1),
        ({1: LEADER, 2: replace(IDLE, is_ready=False)}, DUE, 1),
        ({1: LEADER, 2: replace(IDLE, interval_s=7200.0)}, DUE, 1),
        ({1: LEADER, 2: replace(IDLE, is_busy=True, busy_s=899.0)}, DUE, None),
        ({1: LEADER, 2: replace(IDLE, is_busy=True, busy_s=901.0)}, DUE, 1),
        ({1: IDLE, 2: replace(IDLE, is_busy=True, busy_s=901)}, replace(DUE, duration_s=800), None),
    ],
)
def test_next_member(statuses, last, chosen):
    assert next_member(statuses, last) == chosen


def test_backup_known_to_a_paused_member_is_not_the_newest():
    current = GoodBackup("b", 9, age_s=100.0)
    assert newest([replace(DUE, age_s=1.0), None, current]) is current


def test_status_decoding():
    status = replace(LEADER, last=DUE)
    assert MemberStatus.decode(status.encode() | {"later": 1}) == status
    for malformed in (None, [], {}, status.encode() | {"failures": "1"}):
        assert MemberStatus.decode(malformed) is None


def backup(revision: int, time: float, cluster_id: int = 1, lineage: str = "a") -> Manifest:
    return Manifest(f"r{revision}", cluster_id, time, revision, 0, 0, "", 0, lineage=lineage)


@pytest.mark.parametrize(
    ("count", "age_s", "deleted"),
    [(0, 0, []), (1, 0, [3, 2, 1]), (3, 0, [1]), (0, 150, [2, 1]), (0, 1, [3, 2, 1]), (3, 1, [1])],
)
def test_retention_limits(count, age_s, deleted):
    backups = [backup(revision, 100.0 * revision) for revision in (1, 2, 3, 4)]
    found = expired(backups, backups[-1], count=count, age_s=age_s)
    assert [each.revision for each in found] == deleted


def test_one_backup_from_the_future_does_not_expire_the_others():
    backups = [replace(backup(n, 100.0 * n), interval_s=100) for n in range(1, 8)]
    backups[5] = replace(backups[5], time=1e9)
    for verified, deleted in ((backups[5], [2, 1]), (backups[6], [2, 1])):
        found = expired(backups, verified, count=0, age_s=450)
        assert [each.revision for each in found] == deleted


@pytest.mark.parametrize("jump_s", [0, 1e9])
def test_backups_expire_gradually_after_the_clock_jumps(jump_s):
    backups = [replace(backup(n, 100.0 * n), interval_s=100) for n in range(1, 6)]
    for n in range(6, 16):
        backups.append(replace(backup(n, 100.0 * n + jump_s), interval_s=100))
        found = expired(backups, backups[-1], count=0, age_s=450)
        backups = [each for each in backups if each not in found]
        assert len(backups) == (4 if jump_s and n < 10 else 5)


def test_shorter_interval_does_not_delay_expiry():
    backups = [replace(backup(n, 100.0 * n), interval_s=100) for n in range(1, 6)]
    backups.append(replace(backup(6, 510.0), interval_s=10))
    assert [each.revision for each in expired(backups, backups[-1], count=0, age_s=300)] == [2, 1]


def test_a_busier_copy_of_the_disks_spares_the_recent_backups_of_its_source():
    source = [backup(n, 100.0 * n) for n in range(1, 6)]
    copy = [backup(1000 + n, 100.0 * n + 50) for n in range(1, 6)]
    assert expired([*source, *copy], copy[-1], count=4, age_s=0) == [copy[0], *source[2::-1]]


def test_retention_spares_the_backups_of_an_earlier_history():
    backups = [backup(revision, float(revision)) for revision in (1, 2, 1000, 1001)]
    assert expired(backups, backups[-1], count=1, age_s=0, first_revision=1000) == [backups[2]]


def test_retention_deletes_only_predecessors():
    verified, skewed = backup(50, 1000.0), backup(40, 9999.0)
    others = [
        backup(1, 1.0, cluster_id=2),
        backup(2, 1.0, lineage="b"),
        backup(3, 1.0, lineage=""),
        backup(60, 1.0),
    ]
    assert expired([*others, skewed, verified], verified, count=1, age_s=0) == [skewed]
    assert expired(others, backup(9, 9.0, lineage=""), count=1, age_s=0) == []


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--backup-interval=5m", "--backup-interval requires --backup-destination"),
        ("--backup-destination=b --backup-interval=0s", "at least 1s"),
        ("--backup-destination=b --backup-retain-count=-1", "at least 0"),
        ("--backup-destination=ftp://b", "invalid backup destination"),
        ("--backup-destination=b --backup-encryption-key-file=missing", "missing"),
        ("--backup-destination=b --backup-s3-sse=AES256", "is a directory"),
        ("--backup-destination=s3://b --backup-s3-sse=aes", "specify one of AES256"),
        ("--backup-destination=s3://b --backup-s3-sse-kms-key-id=k", "does not use KMS"),
        ("--backup-destination=default.etcd/b", "inside the data directory"),
        ("--backup-destination=d/b --data-dir=./d", "inside the data directory"),
    ],
)
def test_invalid_flags(flags, message):
    with pytest.raises(UsageError, match=message):
        configure_backups(read_settings(flags.split(), {}), [])
