"""Tests of the journal and of batches: slicing, hashes, overhead and snapshots."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.pb.rpc_pb2 import LeaseGrantRequest, PutRequest
from kvstore.store.statemachine import (
    ABSENT,
    ANY_REVISION,
    DELETE,
    PUT,
    BatchAction,
    BatchFailure,
    BatchItem,
    ChangeCause,
    CommandError,
    CommandKind,
    StateMachine,
    StateMachineConfig,
    batch_payload,
    cost_bytes,
    expiry_payload,
    read_outcomes,
)
from kvstore.store.statemachine.change_journal import Journal
from kvstore.store.storage.store import Store
from tests.support.memory_store import MemoryStore
from tests.support.store_reads import journal_since
from tests.unit.store.statemachine.kit import Bench, finish
from tests.unit.store.statemachine.stores import open_store

HERE = b"/kvstore/services/d/s/"


@pytest.fixture
def bench(store: Store) -> Bench:
    return Bench(store)


def _register(count: int, time_ms: int = 1000) -> bytes:
    return batch_payload(
        time_ms,
        0,
        [
            BatchItem(HERE + b"%05d" % n, ABSENT, BatchAction.PUT_NEW_LEASE, b"v", n + 1, 60, "new")
            for n in range(count)
        ],
    )


def test_large_batch_is_applied_in_slices_and_atomically(bench: Bench) -> None:
    batch = bench.machine.begin([bench.entry(_register(1000), kind=CommandKind.BATCH)])
    slices = 1
    while not batch.step():
        slices += 1
        assert not bench.machine.leases
        assert bench.pairs() == {}
    assert slices == 8
    assert bench.machine.revision == 2
    assert sorted(bench.machine.leases) == list(range(1, 1001)) == sorted(batch.granted)
    outcomes = read_outcomes(batch.results[0].body)
    assert outcomes == [(BatchFailure.NONE, 2, "")] * 1000
    with bench.machine.view() as view:
        records = journal_since(view, 0, 2000)
    assert [(record.revision, record.sub) for record in records] == [(2, n) for n in range(1000)]


def test_unneeded_outcomes_are_not_built(bench: Bench) -> None:
    result = bench.apply(_register(3), CommandKind.BATCH, waiting=())
    assert (result.body, result.revision) == (b"", 2)


def test_unknown_action_is_fatal(bench: Bench) -> None:
    item = BatchItem(b"a", ANY_REVISION, 9)  # type: ignore[arg-type]
    entry = bench.entry(batch_payload(0, 0, [item]), kind=CommandKind.BATCH)
    with pytest.raises(CommandError, match="does not support"):
        finish(bench.machine.begin([entry]))
    assert bench.machine.applied_index == 0


def test_expiry_without_time_is_applied(bench: Bench) -> None:
    import msgpack

    bench.apply(_register(1), CommandKind.BATCH)
    bench.apply(msgpack.packb([1, [1]]), CommandKind.LEASE_EXPIRE)
    with bench.machine.view() as view:
        last = journal_since(view, 3, 1)[0]
    assert (last.time_ms, last.cause, last.op) == (1000, ChangeCause.LEASE_EXPIRED, DELETE)


@pytest.mark.patches
def test_put_outside_prefix_does_not_touch_journal(bench: Bench) -> None:
    with patch.object(Journal, "append", side_effect=AssertionError("called")):
        bench.put(b"elsewhere")
        bench.put(HERE[:-6])
        bench.delete(b"elsewhere")
        with pytest.raises(AssertionError, match="called"):
            bench.put(HERE + b"1")


def test_journal_queries(bench: Bench) -> None:
    for value in (b"a", b"b", b"c"):
        bench.put(HERE + b"1", value)
    bench.put(b"other")
    bench.delete(HERE + b"1")
    with bench.machine.view() as view:
        everything = journal_since(view, 0, 10)
        assert [(r.revision, r.op, r.value) for r in everything] == [
            (2, PUT, b"a"),
            (3, PUT, b"b"),
            (4, PUT, b"c"),
            (6, DELETE, b"c"),
        ]
        assert journal_since(view, 3, 2) == everything[1:3]
        assert list(view.journal(3, 5)) == everything[1:3]
        assert list(view.journal(0, newest_first=True)) == everything[::-1]
        assert view.journal_at(4, 0) == everything[2]
        assert view.journal_at(5, 0) is None
        assert view.journal_oldest() == everything[0]


def test_empty_journal_has_no_records(bench: Bench) -> None:
    with bench.machine.view() as view:
        assert view.journal_oldest() is None
        assert journal_since(view, 0, 5) == []


def test_journal_is_in_state_hash_but_not_in_hash_kv() -> None:
    here, elsewhere = (
        Bench(MemoryStore(StateMachine.TABLES), StateMachineConfig(journal_prefix=prefix))
        for prefix in (b"a", b"b")
    )
    for bench in (here, elsewhere):
        bench.put(b"a", b"1")
        bench.delete(b"a")
    assert here.hash_kv() == elsewhere.hash_kv()
    assert here.hash() != elsewhere.hash()


def test_clock_jump_does_not_prune_history() -> None:
    hour = 3_600_000
    now = 1_800_000_000_000
    bench = Bench(MemoryStore(StateMachine.TABLES), StateMachineConfig(journal_max_age_ms=hour))

    def retained() -> int:
        with bench.machine.view() as view:
            return len(journal_since(view, 0, 100))

    bench.apply(_register(2, now), CommandKind.BATCH)
    # The leader's clock stays ten days ahead.
    for turn in range(100):
        bench.apply(batch_payload(now + 240 * hour + turn * 10_000, 0, []), CommandKind.BATCH)
        bench.reopen()
    assert retained() == 2
    # Elapsed time still ages the records, regardless of the offset.
    for turn in range(100, 361):
        bench.apply(batch_payload(now + 240 * hour + turn * 10_000, 0, []), CommandKind.BATCH)
    assert retained() == 0


def _delete_all(count: int, time_ms: int) -> bytes:
    items = [
        BatchItem(HERE + b"%05d" % n, ANY_REVISION, BatchAction.DELETE, reason="over")
        for n in range(count)
    ]
    return batch_payload(time_ms, 0, items)


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_snapshot_preserves_journal_and_clock(kind: str, tmp_path: Path) -> None:
    store = open_store(kind, tmp_path / "db")
    bench = Bench(store)
    bench.apply(_register(3), CommandKind.BATCH)
    bench.apply(expiry_payload(1, [2], 2500), CommandKind.LEASE_EXPIRE)
    store.copy_to(tmp_path / "copy")
    if kind == "lmdb":
        copied = open_store(kind, tmp_path / "copy")
    else:
        copied = MemoryStore.from_image(StateMachine.TABLES, [(tmp_path / "copy").read_bytes()])
    other = Bench(copied)
    assert other.machine.clock_ms == 2500
    assert other.hash() == bench.hash()
    for each in (bench, other):
        each.put(HERE + b"9")
    assert other.hash() == bench.hash()
    with other.machine.view() as view:
        assert journal_since(view, 0, 9)[-1].time_ms == 2500
    copied.close()
    store.close()


def test_batch_cost_is_sum_of_its_puts_and_grants() -> None:
    assert cost_bytes(CommandKind.BATCH, _delete_all(5, 0)) == 0
    one = cost_bytes(CommandKind.BATCH, _register(1))
    put = PutRequest(key=HERE + b"%05d" % 0, value=b"v").SerializeToString()
    grant = LeaseGrantRequest(ID=1, TTL=60).SerializeToString()
    expected = cost_bytes(CommandKind.PUT, put) + cost_bytes(CommandKind.LEASE_GRANT, grant)
    assert one == expected
