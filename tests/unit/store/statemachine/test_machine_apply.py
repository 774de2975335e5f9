"""Tests that batches are atomic, ordered, time-sliced and invisible before their commit."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from kvstore import errors
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.store.statemachine import (
    CommandError,
    CommandKind,
    ConfContext,
    FormatError,
    MemberRecord,
    StateMachine,
    StateMachineConfig,
    encode,
    run,
)
from kvstore.store.statemachine.quota import EMPTY_STORE_BYTES
from kvstore.store.storage.errors import StoreFullError
from kvstore.store.storage.store import Store
from raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench, finish


@pytest.fixture
def bench(store: Store) -> Bench:
    return Bench(store)


def _puts(bench: Bench, *keys: bytes) -> list[Entry]:
    first = bench.machine.applied_index + 1
    return [
        Entry(
            first + offset,
            bench.term,
            EntryKind.NORMAL,
            encode(CommandKind.PUT, offset, PutRequest(key=key).SerializeToString()),
        )
        for offset, key in enumerate(keys)
    ]


def test_batch_is_invisible_before_commit(bench: Bench) -> None:
    bench.put(b"a")
    machine = bench.machine
    batch = machine.begin(_puts(bench, b"b", b"c"))
    assert not batch.step(1)
    assert (machine.revision, machine.applied_index) == (2, 1)
    assert bench.pairs() == {b"a": b""}
    with machine.view() as early:
        assert batch.step(1)
        assert (machine.revision, machine.applied_index) == (4, 3)
        assert early.revision == 2
        result = run(early.range(RangeRequest(key=b"a", range_end=b"z")))
        assert result.count == 1
    assert sorted(bench.pairs()) == [b"a", b"b", b"c"]


def test_abandoned_batch_has_no_effect(bench: Bench) -> None:
    bench.put(b"a")
    before = bench.hash()
    batch = bench.machine.begin(_puts(bench, b"b", b"c"))
    batch.step(1)
    batch.abandon()
    batch.abandon()
    assert bench.hash() == before
    bench.reopen()
    assert bench.machine.applied_index == 1
    bench.put(b"b")
    assert sorted(bench.pairs()) == [b"a", b"b"]


@pytest.mark.patches
def test_unexpected_exception_rolls_back_batch(bench: Bench) -> None:
    bench.put(b"a")
    before = bench.hash()
    batch = bench.machine.begin(_puts(bench, b"b", b"c"))
    with (
        patch("kvstore.store.statemachine.write_txn.pair", side_effect=RuntimeError("a bug")),
        pytest.raises(RuntimeError, match="a bug"),
    ):
        batch.step()
    assert bench.hash() == before
    assert bench.machine.applied_index == 1
    finish(bench.machine.begin(_puts(bench, b"b")))
    assert bench.machine.revision == 3


def test_unknown_command_kind_is_fatal(bench: Bench) -> None:
    entry = Entry(1, 1, EntryKind.NORMAL, b"\xc8" + bytes(8))
    with pytest.raises(CommandError, match="entry 1 has a command of kind 200"):
        bench.machine.begin([entry]).step()
    assert bench.machine.applied_index == 0


_INTERNAL_KINDS = (7, 9, 10, 12, 13, 15, 16, 18, 20, 21, 22, 23, 24, 40, 41, 60)
"""The kinds whose payload is not a client request."""


def test_corrupt_checkpoints_are_fatal(bench: Bench) -> None:
    entry = Entry(1, 1, EntryKind.NORMAL, encode(CommandKind.LEADER_CHECKPOINTS, 1, bytes(9)))
    with pytest.raises(CommandError, match="invalid lease checkpoints of 9 bytes"):
        finish(bench.machine.begin([entry]))


@pytest.mark.parametrize("kind", [kind for kind in CommandKind if kind not in _INTERNAL_KINDS])
def test_corrupt_request_is_fatal(bench: Bench, kind: CommandKind) -> None:
    entry = Entry(1, 1, EntryKind.NORMAL, encode(kind, 1, b"\xff"))
    with pytest.raises(CommandError, match="the request in entry 1 is corrupt"):
        finish(bench.machine.begin([entry]))
    assert bench.machine.applied_index == 0
    bench.put(b"a")


@pytest.mark.parametrize("data", [b"", b"\x09" + bytes(7), b"\0" * 9 + b"\xc1"])
def test_invalid_membership_change_encoding_is_fatal(bench: Bench, data: bytes) -> None:
    with pytest.raises(CommandError):
        bench.machine.begin([Entry(1, 1, EntryKind.CONF_CHANGE, data)]).step()


def test_failed_commit_leaves_state_unchanged() -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES, capacity_bytes=2_000))
    bench.put(b"a")
    batch = bench.machine.begin([bench.entry(PutRequest(key=b"b", value=bytes(3_000)))])
    with pytest.raises(StoreFullError):
        finish(batch)
    assert (bench.machine.applied_index, bench.machine.revision) == (1, 2)
    assert bench.pairs() == {b"a": b""}
    bench.reopen()
    assert bench.machine.applied_index == 1


def test_entries_must_be_contiguous(bench: Bench) -> None:
    bench.put(b"a")
    for index in (1, 3):
        with pytest.raises(AssertionError, match="expected entry 2,"):
            bench.machine.begin([Entry(index, 1, EntryKind.NORMAL, b"")])


def test_only_one_batch_may_be_open(bench: Bench) -> None:
    batch = bench.machine.begin(_puts(bench, b"a"))
    with pytest.raises(AssertionError, match="is still open"):
        bench.machine.begin([])
    finish(batch)


def test_empty_entries_only_advance_applied_index(bench: Bench) -> None:
    entries = [Entry(index, 4, EntryKind.NORMAL, b"") for index in (1, 2, 3)]
    batch = finish(bench.machine.begin(entries))
    for result in batch.results:
        assert (result.request_id, result.revision, result.body, result.error) == (0, 1, b"", None)
    bench.reopen()
    machine = bench.machine
    assert (machine.applied_index, machine.applied_term, machine.revision) == (3, 4, 1)


def test_empty_batch_writes_nothing(bench: Bench) -> None:
    assert finish(bench.machine.begin([])).results == []
    assert bench.machine.applied_index == 0
    bench.put(b"a")


def test_unneeded_responses_are_not_built(bench: Bench) -> None:
    bench.put(b"a", b"1")
    request = TxnRequest(
        success=[
            RequestOp(request_range=RangeRequest(key=b"a")),
            RequestOp(request_put=PutRequest(key=b"a", prev_kv=True)),
        ]
    )
    with patch("kvstore.store.statemachine.reads.ranges.RangeReader.range") as ranged:
        result = bench.apply(request, waiting={99})
    assert (result.request_id, result.revision, result.body) == (1, 3, b"")
    assert not ranged.called
    assert bench.apply(PutRequest(key=b"a", prev_kv=True), waiting={1}).body != b""


def test_large_delete_is_applied_in_slices(bench: Bench) -> None:
    keys = [b"%05d" % number for number in range(1_300)]
    finish(bench.machine.begin(_puts(bench, *keys)))
    request = DeleteRangeRequest(key=b"0", range_end=b"\0", prev_kv=True)
    batch = bench.machine.begin([bench.entry(request)])
    slices = 1
    while not batch.step():
        slices += 1
        assert bench.range(b"0", b"\0", count_only=True).count == 1_300
    assert slices == 3
    assert [change.key for change in batch.changes] == keys
    assert {(change.revision, change.kind) for change in batch.changes} == {(1_302, 1)}
    assert [change.sub for change in batch.changes] == list(range(1_300))
    assert bench.pairs() == {}


def test_lease_with_many_keys_is_revoked_in_slices(bench: Bench) -> None:
    bench.apply(LeaseGrantRequest(ID=7, TTL=60))
    requests = [PutRequest(key=b"%05d" % number, lease=7) for number in range(1_100)]
    bench.apply_all([*requests, PutRequest(key=b"other")])
    batch = bench.machine.begin([bench.entry(LeaseRevokeRequest(ID=7))])
    slices = 1
    while not batch.step():
        slices += 1
    assert slices == 3
    assert batch.revoked == [7]
    assert len(batch.changes) == 1_100
    assert {change.revision for change in batch.changes} == {1_103}
    assert list(bench.pairs()) == [b"other"]
    with bench.machine.view() as view:
        assert run(view.lease_keys(7)) == []


def test_batch_reports_granted_and_revoked_leases(bench: Bench) -> None:
    bench.apply(LeaseGrantRequest(ID=1, TTL=60))
    bench.apply_all(
        [
            LeaseGrantRequest(ID=2, TTL=60),
            LeaseGrantRequest(ID=3, TTL=60),
            LeaseRevokeRequest(ID=3),
            LeaseRevokeRequest(ID=1),
            LeaseGrantRequest(ID=1, TTL=90),
        ]
    )
    assert bench.last is not None
    assert bench.last.revoked == [3, 1]
    assert {number: lease.ttl_s for number, lease in bench.last.granted.items()} == {2: 60, 1: 90}
    assert sorted(bench.machine.leases) == [1, 2]


def test_put_sees_leases_granted_and_revoked_in_same_batch(bench: Bench) -> None:
    results = bench.apply_all(
        [
            LeaseGrantRequest(ID=1, TTL=60),
            PutRequest(key=b"a", lease=1),
            LeaseRevokeRequest(ID=1),
            PutRequest(key=b"a", lease=1),
        ]
    )
    assert [result.error for result in results] == [None, None, None, errors.LEASE_NOT_FOUND]
    assert results[-1].revision == 3


def test_rejection_leaves_no_traceback_on_shared_error(bench: Bench) -> None:
    """The errors are singletons, and on most members no caller receives and clears them."""
    for _ in range(3):
        bench.apply_all([LeaseRevokeRequest(ID=7), CompactionRequest(revision=99)])
    for error in (errors.LEASE_NOT_FOUND, errors.FUTURE_REVISION):
        assert error.__traceback__ is None
        assert error.__context__ is None


def test_bootstrap_sets_members_and_applied_index(bench: Bench) -> None:
    members = [MemberRecord(2, "b", ("http://b",)), MemberRecord(1, "a", ("http://a",), (), True)]
    bench.machine.bootstrap(members, index=5, term=1)
    bench.reopen()
    machine = bench.machine
    assert (machine.applied_index, machine.applied_term, machine.revision) == (5, 1, 1)
    assert machine.members == {member.id: member for member in members}
    assert machine.conf_state() == ConfState((2,), (1,))
    bench.put(b"a")
    assert machine.applied_index == 6
    with pytest.raises(AssertionError, match="in use"):
        machine.bootstrap(members, index=9, term=1)


def test_membership_change_is_visible_only_after_commit(bench: Bench) -> None:
    change = ConfChange(
        ConfChangeKind.ADD_VOTER,
        9,
        ConfContext(77, MemberRecord(9, peer_urls=("http://n",))).encode(),
    )
    batch = bench.machine.begin([bench.entry(change), *_later(_puts(bench, b"a"))])
    batch.step(1)
    assert bench.machine.members == {}
    finish(batch)
    result = batch.results[0]
    assert (result.request_id, result.conf_change, result.conf_valid) == (77, change, True)
    assert list(bench.machine.members) == [9]


def test_members_with_different_learner_limits_agree() -> None:
    benches = [
        Bench(MemoryStore(StateMachine.TABLES), StateMachineConfig(max_learners=limit))
        for limit in (1, 2)
    ]
    for number in (8, 9):
        new = MemberRecord(number, peer_urls=(f"http://{number}",), is_learner=True)
        context = ConfContext(number, new, max_learners=2)
        change = ConfChange(ConfChangeKind.ADD_LEARNER, number, context.encode())
        for bench in benches:
            finish(bench.machine.begin([bench.entry(change)]))
    one, other = (bench.machine.conf_state() for bench in benches)
    assert one == other == ConfState((), (8, 9))


def _later(entries: list[Entry]) -> list[Entry]:
    return [entry._replace(index=entry.index + 1) for entry in entries]


def test_store_with_unknown_format_is_rejected(bench: Bench) -> None:
    bench.put(b"a")
    txn = bench.store.write()
    txn.put("meta", b"format", b"kvstore machine 99")
    txn.commit()
    txn.close()
    with pytest.raises(FormatError, match="machine 99"):
        bench.reopen()


def test_cluster_version_and_quota(bench: Bench) -> None:
    bench.apply(b"3.6.0", CommandKind.CLUSTER_VERSION)
    bench.reopen()
    machine: Any = bench.machine
    assert machine.cluster_version == "3.6.0"
    size = max(bench.store.size_bytes() - EMPTY_STORE_BYTES, 0)
    for quota, over in ((-1, False), (0, False), (size + 10, False), (size + 9, True)):
        machine.config = machine.config.__class__(quota_bytes=quota)
        assert machine.over_quota(9) is over, quota


def _steps(bench: Bench, *requests: TxnRequest) -> int:
    """Returns the number of slices that the requests take as one batch."""
    entries = []
    for offset, request in enumerate(requests):
        entry = bench.entry(request, offset + 1)
        entries.append(entry._replace(index=entry.index + offset))
    batch = bench.machine.begin(entries)
    steps = 1
    while not batch.step(512):
        steps += 1
    return steps


def _many_puts(count: int, at: int = 0) -> list[RequestOp]:
    return [RequestOp(request_put=PutRequest(key=b"%06d" % (at + i))) for i in range(count)]


def test_huge_transaction_takes_many_slices(bench: Bench) -> None:
    inner = [
        RequestOp(request_txn=TxnRequest(success=_many_puts(100, at))) for at in range(0, 4000, 100)
    ]
    # Each operation is visited to choose the path, validated and then executed.
    assert _steps(bench, TxnRequest(success=inner)) >= 3 * 4000 // 512
    assert bench.machine.revision == 2
    assert len(bench.pairs()) == 4000


@pytest.mark.parametrize(("size", "steps"), [(1_500_000, 9), (100_000, 1)])
def test_compare_of_a_large_value_ends_a_slice(bench: Bench, size: int, steps: int) -> None:
    bench.put(b"large", bytes(size))
    differs = {"key": b"large", "target": "VALUE", "result": "NOT_EQUAL", "value": b"x"}
    assert _steps(bench, *[TxnRequest(compare=[differs], success=_many_puts(1))] * 8) == steps
    assert bench.machine.revision == 10


@pytest.mark.parametrize(("size", "yields"), [(30_000, 2), (200, 0)])
def test_long_keys_of_a_lease_are_listed_in_slices(bench: Bench, size: int, yields: int) -> None:
    bench.apply(LeaseGrantRequest(ID=7, TTL=60))
    keys = [(b"%02d" % number).ljust(size) for number in range(20)]
    bench.apply_all(PutRequest(key=key, lease=7) for key in keys)
    with bench.machine.view() as view:
        assert len(list(view.lease_keys(7))) == yields
        assert run(view.lease_keys(7)) == keys


def test_batch_of_large_transactions_takes_many_slices(bench: Bench) -> None:
    wide = [TxnRequest(success=_many_puts(100, at)) for at in range(0, 4000, 100)]
    assert _steps(bench, *wide) >= 4000 // 700
    assert bench.machine.revision == 41
