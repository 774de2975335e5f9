"""Tests of key listings and key versions, with scan steps of any size."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.store.statemachine import StateMachine, run
from kvstore.store.statemachine.reads.key_listing import KeyFolder, KeyListing
from kvstore.store.statemachine.tables import prefix_end
from tests.support.memory_store import MemoryStore
from tests.unit.store.statemachine.kit import Bench

KEYS = (b"a", b"a/", b"a/b", b"a/b/c", b"a/b/d", b"a/c", b"a/d/e/f", b"a/\xff/g", b"a0", b"b\x00/c")


@pytest.fixture(params=(4_000, 2))
def bench(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    """Runs each test with large scan steps and with minimal ones."""
    monkeypatch.setattr("kvstore.store.statemachine.reads.key_listing.SLICE_RECORDS", request.param)
    bench = Bench(MemoryStore(StateMachine.TABLES))
    bench.apply_all(PutRequest(key=key, value=b"1") for key in (*KEYS, b"a/b/gone"))
    bench.apply_all(PutRequest(key=key, value=b"2") for key in KEYS[:4])
    bench.apply_all([DeleteRangeRequest(key=b"a/b/gone")])
    yield bench


def level(
    bench: Bench, prefix: bytes, start: bytes = b"", delimiter: bytes = b"/", limit: int = 99
):
    with bench.machine.view() as view:
        span = start or prefix, prefix_end(prefix) if prefix else None
        found: KeyListing = run(view.list_level(span, len(prefix), delimiter, limit))
        return [each.prefix for each in found.folders], [key for key, _ in found.keys], found.last


@pytest.mark.patches
def test_listing_has_keys_and_folders(bench: Bench) -> None:
    assert level(bench, b"") == ([b"a/", b"b\x00/"], [b"a", b"a0"], b"")
    assert level(bench, b"a/") == ([b"a/b/", b"a/d/", b"a/\xff/"], [b"a/", b"a/b", b"a/c"], b"")
    assert level(bench, b"a/b/") == ([], [b"a/b/c", b"a/b/d"], b"")
    assert level(bench, b"missing") == ([], [], b"")
    assert level(bench, b"a/", delimiter=b"") == ([], list(KEYS[1:8]), b"")


@pytest.mark.patches
def test_listing_can_be_paginated(bench: Bench) -> None:
    folders, keys, start = [], [], b""
    while True:
        more_folders, more_keys, last = level(bench, b"a/", start, limit=1)
        assert len(more_folders) + len(more_keys) == 1
        folders += more_folders
        keys += more_keys
        if not last:
            break
        start = prefix_end(last) if more_folders else last + b"\x00"
    assert (folders, keys, []) == (*level(bench, b"a/")[:2], [])


@pytest.mark.patches
def test_large_folder_count_is_capped(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.statemachine.reads.key_listing.FOLDER_COUNTED", 2)
    with bench.machine.view() as view:
        first, last = run(view.list_level((b"a", b"c"), 0, b"/", 9)).folders
        assert first.prefix == b"a/"
        assert first.more
        assert 0 < first.count <= 2
        assert last == KeyFolder(b"b\x00/", 1, False)


def test_key_versions_are_listed_newest_first(bench: Bench) -> None:
    with bench.machine.view() as view:
        found, rest = run(view.versions(b"a", 0, 9, 1_000))
        assert [KeyValue.FromString(kv).value for _, kv in found if kv] == [b"2", b"1"]
        assert rest == 0
        (newest,), rest = run(view.versions(b"a", 0, 1, 1_000))
        assert [newest, *run(view.versions(b"a", rest, 9, 1_000))[0]] == found
        assert run(view.versions(b"a", 0, 9, 1)) == ([newest], rest)
        ((deleted, none), (written, kv)), _ = run(view.versions(b"a/b/gone", 0, 9, 1_000))
        assert none is None
        assert kv is not None
        assert deleted > written
        assert run(view.versions(b"missing", 0, 9, 1_000)) == ([], 0)
