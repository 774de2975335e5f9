"""Tests of views, and of ranges, counts and hashes that span several slices."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import (
    AlarmRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
)
from kvstore.store.statemachine import CommandKind, MemberRecord, StateMachine
from kvstore.store.statemachine.limits import COUNT_CACHE_ENTRIES
from kvstore.store.statemachine.reads.ranges import CountCache
from kvstore.store.statemachine.tables import LEASES, REVISIONS, revision_key
from kvstore.store.storage.errors import StoreCorruptError
from tests.support.memory_store import MemoryReadTxn, MemoryStore
from tests.unit.store.statemachine.kit import Bench

KEYS = 9_000


@pytest.fixture(scope="module")
def many() -> Bench:
    """Returns a read-only store with KEYS keys, every tenth of them written twice."""
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.apply_all(PutRequest(key=b"%05d" % number, value=b"v") for number in range(KEYS))
    bench.apply_all(PutRequest(key=b"%05d" % number, value=b"w") for number in range(0, KEYS, 10))
    return bench


def _sliced(job: Any) -> tuple[Any, int]:
    """Returns a job's result and the number of times it yielded."""
    pauses = 0
    while True:
        try:
            next(job)
        except StopIteration as stop:
            return stop.value, pauses
        pauses += 1


ALL = {"key": b"0", "range_end": b"\0"}


def _clear_counts(view: Any) -> None:
    """Clears the view's cached counts."""
    view._reader = view._reader._replace(counts=CountCache(view.revision))


@pytest.mark.parametrize(
    ("options", "pauses"),
    [
        ({"count_only": True}, 7),
        ({}, 9),
        ({"keys_only": True}, 9),
        ({"sort_target": "VALUE"}, 18),
        ({"sort_order": "DESCEND", "limit": 10}, 2),
        ({"min_mod_revision": KEYS, "limit": 10}, 9),
        ({"key": b"00010", "range_end": b""}, 0),
        ({"range_end": b"00900"}, 0),
    ],
)
def test_large_reads_yield_and_small_ones_do_not(
    many: Bench, options: dict[str, Any], pauses: int
) -> None:
    with many.machine.view() as view:
        request = RangeRequest(**{**ALL, **options})
        _clear_counts(view)
        result, paused = _sliced(view.range(request))
    assert pauses <= paused <= pauses + 3
    response = RangeResponse.FromString(result.body)
    assert (response.count, len(response.kvs), response.more) == (
        result.count,
        result.returned,
        result.more,
    )
    if request.range_end == b"\0":
        assert result.count == KEYS


def test_version_without_revision_record_is_corruption() -> None:
    """A corrupt B-tree page can hide a record without failing any checksum."""
    store = MemoryStore(StateMachine.TABLES)
    bench = Bench(store)
    bench.apply(PutRequest(key=b"k", value=b"v"))
    txn = store.write()
    txn.delete(REVISIONS, revision_key(2, 0))
    txn.commit()
    txn.close()
    with bench.machine.view() as view:
        with pytest.raises(StoreCorruptError, match="revisions"):
            _sliced(view.range(RangeRequest(key=b"k")))
        with pytest.raises(StoreCorruptError, match="revisions"):
            _sliced(view.range(RangeRequest(key=b"k", range_end=b"l")))
        with pytest.raises(StoreCorruptError, match="rebuilds it"):
            view.previous(b"k", 2)


def test_rest_of_paginated_range_is_counted_once(many: Bench) -> None:
    with many.machine.view() as view:
        _clear_counts(view)
        first, paused = _sliced(view.range(RangeRequest(**ALL, limit=100)))
        assert paused >= 2
        start = first.last_key + b"\0"
        request = RangeRequest(key=start, range_end=b"\0", limit=100)
        second, paused = _sliced(view.range(request))
        assert paused == 0
        assert (first.count, second.count) == (KEYS, KEYS - 100)
        assert second.more
    many_more = Bench(many.store)
    assert many_more.range(start, b"\0", limit=100).count == KEYS - 100


def test_count_after_write_scans_only_boundary_segments(bench: Bench) -> None:
    bench.apply_all(PutRequest(key=b"%05d" % number) for number in range(KEYS))
    page = RangeRequest(**ALL, limit=100)
    with bench.machine.view() as view:
        result, paused = _sliced(view.range(page))
        assert (result.count, paused > 5) == (KEYS, True)
    bench.put(b"04711+")
    bench.delete(b"00100", b"00200")
    for request in (page, RangeRequest(key=b"00050", range_end=b"09", count_only=True)):
        with bench.machine.view() as view:
            result, paused = _sliced(view.range(request))
            assert paused == 0
            assert result.count == KEYS - 99 - 50 * request.count_only


def test_cached_count_is_specific_to_its_revision(bench: Bench) -> None:
    bench.apply_all(PutRequest(key=b"%02d" % number) for number in range(10))
    assert bench.range(b"0", b"\0", limit=2).count == 10
    assert bench.range(b"01\0", b"\0", limit=2).count == 8
    bench.put(b"99")
    assert bench.range(b"01\0", b"\0", limit=2).count == 9
    assert bench.range(b"01\0", b"\0", limit=2, revision=11).count == 8


def test_count_cache_is_bounded() -> None:
    cache = CountCache()
    for revision in range(COUNT_CACHE_ENTRIES + 5):
        cache.fixed.put((b"a", None, revision), revision)
    assert cache.fixed.get((b"a", None, 4)) is None
    assert cache.fixed.get((b"a", None, 5)) == 5
    assert len(cache.fixed) == COUNT_CACHE_ENTRIES


def test_hashing_yields(many: Bench) -> None:
    with many.machine.view() as view:
        whole, paused = _sliced(view.hash_kv(0))
        assert paused >= 2
        assert (whole.hash_revision, whole.compact_revision) == (many.machine.revision, -1)
        _, paused = _sliced(view.hash())
        assert paused >= 2


@pytest.fixture
def bench(store: Any) -> Bench:
    return Bench(store)


def test_state_hash_covers_every_table(bench: Bench) -> None:
    from kvstore.store.statemachine import ConfContext
    from raft.types import ConfChange, ConfChangeKind

    seen = {bench.hash()}

    def changed() -> bool:
        before = len(seen)
        seen.add(bench.hash())
        return len(seen) > before

    def detects_change(table: str, key: bytes, value: bytes | None) -> bool:
        """Returns whether changing one record changes the hash, and restores the record."""
        txn = bench.store.write()
        before = txn.get(table, key)
        if value is None:
            txn.delete(table, key)
        else:
            txn.put(table, key, value)
        txn.commit()
        txn.close()
        noticed = bench.hash() not in seen
        txn = bench.store.write()
        if before is None:
            txn.delete(table, key)
        else:
            txn.put(table, key, before)
        txn.commit()
        txn.close()
        return noticed

    bench.put(b"a", b"1")
    assert changed()
    bench.apply(LeaseGrantRequest(ID=5, TTL=60))
    bench.put(b"b", b"1", lease=5)
    bench.apply(AlarmRequest(action=1, memberID=3, alarm=1), CommandKind.ALARM)
    context = ConfContext(1, MemberRecord(1, peer_urls=("http://a",))).encode()
    bench.apply(ConfChange(ConfChangeKind.ADD_VOTER, 1, context))
    assert changed()
    assert not changed()
    for table in ("revisions", "keys", "leases", "lease_keys", "members", "alarms"):
        txn = bench.store.read()
        found = txn.seek(table, b"")
        txn.close()
        assert found is not None
        assert detects_change(table, found[0], None), table
    assert detects_change("removed", b"\0" * 8, b"")
    assert detects_change("leases", b"\x80" + bytes(7), bytes(16))


def test_sweeping_waits_for_an_open_batch(bench: Bench) -> None:
    bench.put(b"a")
    bench.put(b"a")
    bench.compact(3)
    assert not bench.machine.swept
    batch = bench.machine.begin([bench.entry(PutRequest(key=b"b"))])
    assert bench.machine.sweep() is False
    batch.step()
    assert bench.machine.sweep() is True
    assert bench.machine.swept
    bench.reopen()
    assert bench.machine.swept
    assert bench.machine.sweep() is True


def test_leases_hidden_by_corrupt_page_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(MemoryStore(StateMachine.TABLES))
    for number in (1, 2, 3):
        bench.apply(LeaseGrantRequest(ID=number, TTL=60))
    bench.reopen()
    assert sorted(bench.machine.leases) == [1, 2, 3]
    scan = MemoryReadTxn.scan

    def hide(txn: MemoryReadTxn, table: str, *bounds: Any, **how: Any) -> Any:
        records = list(scan(txn, table, *bounds, **how))
        return iter(records[:-1] if table == LEASES else records)

    monkeypatch.setattr(MemoryReadTxn, "scan", hide)
    with pytest.raises(StoreCorruptError, match="expected 3 records, found 2"):
        bench.reopen()
