"""Tests for restoring a backup to an earlier revision or time."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.bbolt_writer import BoltWriter, in_memory
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.backup.history import History, NotCoveredError, Target, keys_at, read_history
from kvstore.store.backup.importing import import_file
from kvstore.store.backup.time_marks import MARK, TimeMark, unpack_marks
from kvstore.store.statemachine import StateMachine
from tests.support.memory_store import MemoryStore
from tests.support.sizes import seeds
from tests.unit.store.statemachine.kit import Bench

KEYS = [prefix + suffix for prefix in (b"a/", b"b/") for suffix in (b"", b"\0", b"t", b"\xff")]
Model = dict[bytes, tuple[bytes, int]]
"""Each key's value and lease."""


def random_history(bench: Bench, rng: random.Random) -> dict[int, Model]:
    """Applies random changes, and returns the model at each revision that was not compacted."""
    model: Model = {}
    history: dict[int, Model] = {1: {}}
    leases = [0, 0]
    for step in range(1, 60):
        choice, key = rng.random(), rng.choice(KEYS)
        if choice < 0.55:
            model[key] = value, lease = b"%d" % step, rng.choice(leases)
            bench.put(key, value, lease=lease)
        elif choice < 0.7:
            end = rng.choice(KEYS)
            bench.delete(key, end)
            model = {k: v for k, v in model.items() if not key <= k < end}
        elif choice < 0.85:
            bench.apply(LeaseGrantRequest(ID=step, TTL=500))
            leases.append(step)
        elif choice < 0.96 and leases[-1]:
            ended = leases.pop()
            bench.apply(LeaseRevokeRequest(ID=ended))
            model = {k: v for k, v in model.items() if v[1] != ended}
        elif choice >= 0.96 and len(history) > 1:
            oldest = rng.choice(sorted(history)[1:])
            bench.compact(oldest, keep=rng.random() < 0.5)
            history = {revision: past for revision, past in history.items() if revision >= oldest}
        history[bench.machine.revision] = dict(model)
    return history


@pytest.mark.parametrize("seed", seeds(2, 4))
def test_every_revision_matches_the_model(tmp_path: Path, seed: int) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    history = random_history(bench, random.Random(seed))
    path = tmp_path / "backup"
    with closing(bench.store.read()) as txn:
        path.write_bytes(b"".join(BoltWriter(exported_buckets(txn)).chunks()))
    with BoltFile(path, path.stat().st_size) as file:
        assert read_history(file, path) == History(min(history), max(history))
        for revision, model in history.items():
            found = keys_at(file, path, b"a/", revision)
            expected = {key: value for key, value in model.items() if key.startswith(b"a/")}
            assert {key: (kv.value, kv.lease) for key, kv in found.items()} == expected

            store = MemoryStore(StateMachine.TABLES)
            import_file(file, path, store, up_to=revision)
            restored = Bench(store)
            assert restored.machine.revision == revision
            kvs = restored.range(b"\0", b"\0").kvs
            assert {kv.key: (kv.value, kv.lease) for kv in kvs} == model
            assert kvs == bench.range(b"\0", b"\0", revision=revision).kvs
            # Every leased key can still expire, even if its lease ended before the backup.
            for lease in list(restored.machine.leases):
                restored.apply(LeaseRevokeRequest(ID=lease))
            assert restored.pairs() == {key: v for key, (v, lease) in model.items() if not lease}


MARKED = History(
    5,
    40,
    (
        TimeMark(4, 1_000, 1_000),
        TimeMark(10, 10_000, 9_990),
        TimeMark(20, 11_000, 50_000),
        TimeMark(40, 90_000, 95_000),
    ),
)


@pytest.mark.parametrize(
    ("time_ms", "revision"),
    [(10_000, 10), (10_999, 10), (11_000, 20), (53_000, 20), (90_000, 40), (95_000, 40)],
)
def test_time_selects_the_last_revision_known_to_precede_it(time_ms: int, revision: int) -> None:
    assert MARKED.revision_at(Target(time_ms=time_ms)) == revision


@pytest.mark.parametrize(
    ("target", "message"),
    [
        (Target(4), "compacted; the nearest point is revision 5"),
        (Target(41), "ends before it; the nearest point is revision 40"),
        (Target(time_ms=1_000), "start after it; the nearest point is revision 10 at .*10.000Z"),
        (Target(time_ms=53_001), "revision 20 at .*00:50.000Z and revision 40 at .*01:30.000Z"),
        (Target(time_ms=95_001), "ends before it; the nearest point is revision 40 at .*35.000Z"),
    ],
)
def test_uncovered_target_names_the_nearest_points(target: Target, message: str) -> None:
    with pytest.raises(NotCoveredError, match=message):
        MARKED.revision_at(target)


@pytest.mark.parametrize("data", [b"short", MARK.pack(1, -1, 0), MARK.pack(1, 0, 2**62)])
def test_invalid_marks_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="time mark"):
        unpack_marks(data)


def test_the_nearest_time_in_an_error_can_be_restored() -> None:
    history = History(1, 4, (TimeMark(4, applied_ms=1_005, complete_ms=1_000),))
    for time_ms in (1_004, 1_006):
        with pytest.raises(NotCoveredError, match=r"revision 4 at 1970-01-01T00:00:01\.005Z"):
            history.revision_at(Target(time_ms=time_ms))
    assert history.revision_at(Target(time_ms=1_005)) == 4


def test_the_revisions_that_a_restore_has_skipped_are_not_covered(tmp_path: Path) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    for number in range(9):
        bench.put(b"key%d" % number, b"")
    path, skipped = tmp_path / "backup", range(4, 9)  # it has jumped from revision 3 to 8
    with closing(bench.store.read()) as txn:
        records = exported_buckets(txn)[0].records()
        kept = [each for each in records if int.from_bytes(each[0][:8]) not in skipped]
        path.write_bytes(b"".join(BoltWriter([in_memory(buckets.KEY, kept)]).chunks()))
    with BoltFile(path, path.stat().st_size) as file:
        history = read_history(file, path)
    for revision in (3, 8, 9):
        assert history.revision_at(Target(revision)) == revision
    for revision in (4, 7):
        with pytest.raises(NotCoveredError, match="restored from revision 3"):
            history.revision_at(Target(revision))
