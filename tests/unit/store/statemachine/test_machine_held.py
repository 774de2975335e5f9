"""Tests of held batches, which take effect immediately and are committed to the store later."""

from __future__ import annotations

import random
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine import (
    ANY_REVISION,
    BatchAction,
    BatchItem,
    CommandError,
    CommandKind,
    StateMachine,
    encode,
    keys_named,
)
from kvstore.store.statemachine.command import batch_payload
from kvstore.store.statemachine.tables import KEYS
from kvstore.store.storage.errors import StorageError, StoreFullError
from kvstore.store.storage.store import Store
from raft.types import Entry
from tests.support.memory_store import MemoryStore, MemoryWriteTxn
from tests.unit.store.member.dict_store import DictStore
from tests.unit.store.statemachine.kit import Bench, finish
from tests.unit.store.statemachine.stores import KINDS, open_store

ENDS = (b"", b"b")


@pytest.fixture
def bench(store: Store) -> Bench:
    return Bench(store)


def _held_put(bench: Bench, key: bytes, value: bytes = b"", **fields: int) -> Entry:
    entry = bench.entry(PutRequest(key=key, value=value, **fields))
    finish(bench.machine.begin([entry], hold=True))
    return entry


def _put_or_delete(key: bytes, value: bytes, version: int) -> TxnRequest:
    """Returns a single-key transaction whose branch depends on the key's history."""
    compare = Compare(key=key, target=Compare.VERSION, result=Compare.GREATER, version=version)
    request = PutRequest(key=key, value=value, prev_kv=True)
    return TxnRequest(
        compare=[compare],
        success=[RequestOp(request_delete_range=DeleteRangeRequest(key=key))],
        failure=[RequestOp(request_range=RangeRequest(key=key)), RequestOp(request_put=request)],
    )


def _registrations(rng: random.Random, index: int) -> bytes:
    """Returns a batch for two keys that each get a new lease, keep theirs, or are deleted."""
    actions = (BatchAction.PUT_NEW_LEASE, BatchAction.PUT_KEEP, BatchAction.DELETE)
    items = [
        BatchItem(b"k%d" % rng.randrange(9), ANY_REVISION, rng.choice(actions), b"v", lease, 5)
        for lease in (2 * index + 1, 2 * index + 2)
    ]
    return batch_payload(index, 0, items)


def test_keys_named_is_nonzero_only_for_small_single_key_operations(bench: Bench) -> None:
    put = RequestOp(request_put=PutRequest(key=b"a"))
    read, wide_read = (RequestOp(request_range=RangeRequest(key=b"a", range_end=e)) for e in ENDS)
    delete, wide_delete = (
        RequestOp(request_delete_range=DeleteRangeRequest(key=b"a", range_end=end)) for end in ENDS
    )
    compare, range_compare = (Compare(key=b"a", range_end=end) for end in ENDS)
    nested = RequestOp(request_txn=TxnRequest(success=[put]))
    for count, request in (
        (1, PutRequest(key=b"a")),
        (1, TxnRequest(compare=[compare], failure=[read])),
        (3, TxnRequest(compare=[compare] * 32, success=[put], failure=[delete, read, put])),
        (0, TxnRequest(compare=[compare] * 33, success=[put])),
        (128, TxnRequest(success=[put] * 128)),
        (0, TxnRequest(success=[put] * 129)),
        (0, TxnRequest(compare=[compare, range_compare], success=[put])),
        *((0, TxnRequest(failure=[put, op])) for op in (wide_read, wide_delete, nested)),
        (0, TxnRequest(success=[RequestOp()])),
        (1, DeleteRangeRequest(key=b"a")),
        (0, DeleteRangeRequest(key=b"a", range_end=b"b")),
        (1, LeaseGrantRequest(TTL=5, ID=7)),
        (0, LeaseRevokeRequest(ID=7)),
    ):
        assert keys_named(bench.entry(request)) == count, request
    for items in (0, 1, 15, 16, 70_000):
        batch = batch_payload(2**41, 2**33, [BatchItem(b"a", 0, BatchAction.PUT_KEEP)] * items)
        assert keys_named(bench.entry(batch, kind=CommandKind.BATCH)) == items
    for corrupt in (b"", b"\xff", b"\x93\x01", b"\x93\xc1", b"\x92\x01\x01", b"\x93\x01\x01\x01"):
        assert keys_named(bench.entry(corrupt, kind=CommandKind.BATCH)) == 0
    assert keys_named(bench.entry(b"\xff", kind=CommandKind.TXN)) == 0
    assert keys_named(Entry(1, 1, 0, b"")) == 0


def _in_store(bench: Bench) -> int:
    """Returns the applied index that a newly opened state machine would find."""
    return StateMachine(bench.store).applied_index


def test_held_batch_takes_effect_immediately_and_is_committed_on_read(bench: Bench) -> None:
    bench.put(b"a")
    machine = bench.machine
    for key in (b"b", b"c"):
        _held_put(bench, key, b"new")
    assert (machine.revision, machine.applied_index, machine.holds) == (4, 3, True)
    assert _in_store(bench) == 1
    assert bench.pairs() == {b"a": b"", b"b": b"new", b"c": b"new"}
    assert (_in_store(bench), machine.holds) == (3, False)


def test_replaying_held_batches_after_crash_gives_same_state() -> None:
    bench, reference = Bench(DictStore()), Bench(MemoryStore(StateMachine.TABLES))
    rng = random.Random(7)
    log: list[Entry] = []
    crashes = 0
    while len(log) < 400:
        key = b"k%d" % rng.randrange(9)
        if rng.random() < 0.1:
            log.append(bench.entry(DeleteRangeRequest(key=key)))
            finish(bench.machine.begin(log[-1:], hold=rng.random() < 0.5))
        elif rng.random() < 0.1:
            log.append(bench.entry(LeaseGrantRequest(TTL=5, ID=rng.randrange(1, 30))))
            finish(bench.machine.begin(log[-1:], hold=True))
        elif rng.random() < 0.3:
            log.append(bench.entry(_registrations(rng, len(log)), kind=CommandKind.BATCH))
            assert keys_named(log[-1]) == 2
            finish(bench.machine.begin(log[-1:], hold=True))
        elif rng.random() < 0.5:
            log.append(bench.entry(_put_or_delete(key, b"%d" % len(log), rng.randrange(4))))
            assert keys_named(log[-1]) == 2
            finish(bench.machine.begin(log[-1:], hold=True))
        else:
            log.append(_held_put(bench, key, b"%d" % len(log)))
        if rng.random() < 0.05:
            crashes += bench.machine.holds
            bench = Bench(DictStore(bench.store.image()))
            for entry in log[bench.machine.applied_index :]:
                finish(bench.machine.begin([entry]))
    for entry in log:
        finish(reference.machine.begin([entry]))
    assert crashes > 10
    assert bench.hash() == reference.hash()
    assert bench.pairs() == reference.pairs()
    assert dict(bench.machine.leases) == dict(reference.machine.leases) != {}


@pytest.mark.parametrize("kind", KINDS)
def test_other_batches_and_sweeps_commit_held_batches_first(kind: str, tmp_path: Path) -> None:
    bench = Bench(open_store(kind, tmp_path / "db"))
    _held_put(bench, b"a")
    bench.apply(LeaseGrantRequest(TTL=5, ID=7))
    assert _in_store(bench) == 2
    _held_put(bench, b"a", lease=7)
    bench.compact(3)
    _held_put(bench, b"a")
    bench.sweep()
    assert _in_store(bench) == bench.machine.applied_index == 5
    bench.store.close()


def test_failed_commit_of_held_batches_is_fatal(bench: Bench) -> None:
    _held_put(bench, b"a")
    full = StoreFullError("store", "no room")
    with (
        patch("kvstore.store.statemachine.machine.save_state", side_effect=full),
        pytest.raises(StoreFullError),
    ):
        bench.machine.settle()
    for use in (bench.machine.settle, bench.machine.view, lambda: bench.put(b"b")):
        with pytest.raises(StoreFullError):
            use()
    assert _in_store(bench) == 0


def test_failure_in_held_batch_is_fatal(bench: Bench) -> None:
    _held_put(bench, b"a")
    corrupt = Entry(2, 1, 0, encode(CommandKind.PUT, 1, b"\xff"))
    with pytest.raises(CommandError):
        finish(bench.machine.begin([corrupt], hold=True))
    with pytest.raises(StorageError, match="a batch failed"):
        bench.machine.view()
    assert _in_store(bench) == 0


def test_version_cache_matches_store(bench: Bench) -> None:
    """Each put builds on the previous version, whether or not it is cached."""
    rng = random.Random(3)
    for limit in (0, 2, 100):
        with patch("kvstore.store.statemachine.write_txn.VERSION_CACHE_ENTRIES", limit):
            for _ in range(150):
                key = b"k%d" % rng.randrange(5)
                match rng.randrange(4):
                    case 0:
                        bench.delete(key)
                    case 1:
                        bench.delete(b"k0", b"k3")
                    case _:
                        before = bench.range(key).kvs
                        bench.put(key)
                        after = bench.range(key).kvs[0]
                        assert after.version == (before[0].version if before else 0) + 1
                        if before:
                            assert after.create_revision == before[0].create_revision
    batch = bench.machine.begin([bench.entry(PutRequest(key=b"k1"))])
    version = len(bench.range(b"k1").kvs) and bench.range(b"k1").kvs[0].version
    batch.apply(1)
    batch.abandon()
    bench.put(b"k1")
    assert bench.range(b"k1").kvs[0].version == version + 1


@pytest.mark.parametrize("reopens", [False, True])
def test_every_version_names_the_previous_one_as_its_successor(reopens: bool) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    with patch.object(MemoryWriteTxn, "put", autospec=True, side_effect=MemoryWriteTxn.put) as put:
        for write in (bench.put, bench.put, bench.delete, bench.put, bench.delete):
            write(b"a\0b")
            if reopens:
                bench.reopen()
    records = [call.args for call in put.call_args_list if call.args[1] == KEYS]
    assert len(records) == 5
    assert [each[4] for each in records] == [b"", *(each[2] for each in records[:-1])]
