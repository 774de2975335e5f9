"""The conformance suite that checks every store against the contract in `storage/store.py`.

This module covers tables, keys, views and transactions. test_store_conformance_copies covers
copies, background commits, sizes, and full, failing or closed stores.
"""

from __future__ import annotations

import mmap
import re

import pytest

from kvstore.store.storage.store import Store
from tests.support.memory_store import MemoryStore
from tests.unit.store.storage.store_kit import LONG_KEYS, fill, keys_of

BOTH = pytest.mark.parametrize("table", ["plain", "long"])


@BOTH
def test_empty_table_returns_nothing(store: Store, table: str) -> None:
    txn = store.read()
    assert txn.get(table, b"k") is None
    assert txn.get(table, b"") is None
    assert txn.get_many(table, [b"a", b"b"]) == [None, None]
    assert txn.seek(table, b"") is None
    assert txn.seek_last(table) is None
    assert txn.seek_last(table, b"k") is None
    assert list(txn.scan(table)) == []
    assert list(txn.scan(table, reverse=True)) == []
    assert txn.count(table) == 0
    txn.close()


@BOTH
def test_put_replaces_and_delete_removes(store: Store, table: str) -> None:
    txn = store.write()
    txn.put(table, b"k", b"1")
    txn.put(table, b"k", b"2")
    txn.put(table, b"empty", b"")
    assert txn.get(table, b"k") == b"2", "a write transaction reads its own writes"
    assert txn.count(table) == 2
    txn.commit()
    txn = store.write()
    assert txn.delete(table, b"k") is True
    assert txn.delete(table, b"k") is False
    assert txn.get(table, b"k") is None
    assert txn.get(table, b"empty") == b""
    txn.commit()
    assert keys_of(store, table) == [b"empty"]


@BOTH
def test_delete_many_ignores_missing_keys(store: Store, table: str) -> None:
    fill(store, table, [b"%03d" % number for number in range(600)])
    txn = store.write()
    txn.delete_many(table, [b"%03d" % number for number in range(599, 0, -2)])
    txn.delete_many(table, [b"", b"000", b"001", b"0020", b"zzz", b"x" * 500, b"300"])
    txn.delete_many(table, [])
    assert txn.count(table) == 298
    txn.commit()
    assert keys_of(store, table) == [b"%03d" % n for n in range(2, 600, 2) if n != 300]


def test_delete_many_removes_long_keys(store: Store) -> None:
    fill(store, "long", LONG_KEYS)
    txn = store.write()
    txn.delete_many("long", sorted(LONG_KEYS)[1:])
    txn.commit()
    assert keys_of(store, "long") == [min(LONG_KEYS)]


@BOTH
def test_tables_are_independent(store: Store, table: str) -> None:
    fill(store, table, [b"k"])
    other = "long" if table == "plain" else "plain"
    assert keys_of(store, other) == []


@BOTH
def test_scan_includes_start_and_excludes_stop(store: Store, table: str) -> None:
    fill(store, table, [b"a", b"b", b"c", b"d"])
    assert keys_of(store, table, b"b", b"d") == [b"b", b"c"]
    assert keys_of(store, table, b"b", b"d", reverse=True) == [b"c", b"b"]
    assert keys_of(store, table, b"bb") == [b"c", b"d"]
    assert keys_of(store, table, b"bb", reverse=True) == [b"d", b"c"]
    assert keys_of(store, table, b"", b"a") == []
    assert keys_of(store, table, b"c", b"c") == []
    assert keys_of(store, table, b"d", b"a") == []
    assert keys_of(store, table, b"e", reverse=True) == []
    assert keys_of(store, table, b"", b"z", reverse=True) == [b"d", b"c", b"b", b"a"]


@BOTH
def test_seek_finds_neighbors(store: Store, table: str) -> None:
    fill(store, table, [b"b", b"d"])
    txn = store.read()
    assert txn.seek(table, b"") == (b"b", b"value of b")
    assert txn.seek(table, b"b") == (b"b", b"value of b")
    assert txn.seek(table, b"b\0") == txn.seek(table, b"b\0", b"d\0") == (b"d", b"value of d")
    assert txn.seek(table, b"b\0", b"d") is None
    assert txn.seek(table, b"e") is None
    assert txn.seek_last(table) == (b"d", b"value of d")
    assert txn.seek_last(table, b"d") == (b"b", b"value of b")
    assert txn.seek_last(table, b"b") is None
    txn.close()


@BOTH
def test_get_many_preserves_order_and_duplicates(store: Store, table: str) -> None:
    fill(store, table, [b"a", b"b"])
    txn = store.read()
    values = txn.get_many(table, [b"b", b"x", b"a", b"b"])
    assert values == [b"value of b", None, b"value of a", b"value of b"]
    txn.close()


@BOTH
@pytest.mark.parametrize(("max_bytes", "count"), [(0, 2), (50, 2), (150, 4), (250, 5), (350, 6)])
def test_get_many_stops_after_the_value_that_exceeds_the_limit(
    store: Store, table: str, max_bytes: int, count: int
) -> None:
    value = bytes(100)
    keys = [b"x", b"a", b"x", b"b", b"c", b"x"]
    expected = [None, value, None, value, value, None][:count]
    txn = store.write()
    txn.put_many(table, [(key, value) for key in (b"a", b"b", b"c")])
    assert txn.get_many(table, keys, max_bytes) == expected
    txn.commit()
    view = store.read()
    assert view.get_many(table, keys, max_bytes) == expected
    view.close()


@BOTH
def test_read_transaction_sees_state_at_its_start(store: Store, table: str) -> None:
    fill(store, table, [b"%03d" % number for number in range(600)])
    before = store.read()
    half_way = before.scan(table)
    assert next(half_way)[0] == b"000"
    txn = store.write()
    for number in range(0, 600, 2):
        txn.delete(table, b"%03d" % number)
        txn.put(table, b"new%03d" % number, b"")
    during = store.read()
    txn.commit()
    after = store.read()
    old = [b"%03d" % number for number in range(600)]
    assert [key for key, _ in half_way] == old[1:]
    assert [key for key, _ in during.scan(table)] == old
    assert before.count(table) == during.count(table) == 600
    assert after.get(table, b"000") is None
    assert after.count(table) == 600
    for view in (before, during, after):
        view.close()


@BOTH
def test_commits_do_not_affect_pinned_read(store: Store, table: str) -> None:
    fill(store, table, [b"%03d" % number for number in range(200)])
    pinned = store.read()
    for turn in range(30):
        txn = store.write()
        txn.put_many(table, [(b"%03d" % number, b"%d" % turn * 50) for number in range(200)])
        txn.commit()
    assert all(value == b"value of " + key for key, value in pinned.scan(table))
    pinned.close()


@BOTH
def test_empty_keys_are_rejected(store: Store, table: str) -> None:
    txn = store.write()
    with pytest.raises(ValueError, match="empty key"):
        txn.put(table, b"", b"v")
    assert txn.delete(table, b"") is False
    txn.close()


def test_ordinary_table_rejects_long_keys(store: Store) -> None:
    txn = store.write()
    txn.put("plain", b"k" * 400, b"v")
    with pytest.raises(ValueError, match="declare it with long_keys"):
        txn.put("plain", b"k" * 401, b"v")
    assert txn.delete("plain", b"k" * 401) is False
    txn.commit()
    view = store.read()
    assert view.get("plain", b"k" * 401) is None
    assert view.seek("plain", b"k" * 401) is None
    assert view.seek_last("plain", b"k" * 401) == (b"k" * 400, b"v")
    view.close()


def test_long_keys_keep_byte_order(store: Store) -> None:
    fill(store, "long", list(reversed(LONG_KEYS)))
    assert keys_of(store, "long") == LONG_KEYS
    assert keys_of(store, "long", reverse=True) == LONG_KEYS[::-1]
    view = store.read()
    assert view.count("long") == len(LONG_KEYS)
    assert view.get_many("long", LONG_KEYS) == [b"value of " + key[:20] for key in LONG_KEYS]
    view.close()


@pytest.mark.parametrize("long", [False, True])
def test_last_keys_below_any_bound(store: Store, long: bool) -> None:
    present = LONG_KEYS[::2] if long else [key for key in LONG_KEYS if len(key) <= 400]
    fill(store, "long", present)
    view = store.read()
    for stop in (None, *LONG_KEYS):
        expected = [key for key in reversed(present) if stop is None or key < stop]
        for max_keys in (1, 3, 100):
            keys, sizes = view.last_keys("long", stop, max_keys)
            assert keys == expected[:max_keys]
            assert sizes == [len(b"value of " + key[:20]) for key in keys]
    view.close()


def test_long_key_scans_with_every_pair_of_bounds(store: Store) -> None:
    fill(store, "long", LONG_KEYS[::2])
    stored = LONG_KEYS[::2]
    view = store.read()
    for start in LONG_KEYS:
        at_or_after = view.seek("long", start)
        assert (at_or_after and at_or_after[0]) == min(
            (key for key in stored if key >= start), default=None
        )
        before = view.seek_last("long", start)
        assert (before and before[0]) == max((key for key in stored if key < start), default=None)
        for stop in LONG_KEYS:
            expected = [key for key in stored if start <= key < stop]
            assert [key for key, _ in view.scan("long", start, stop)] == expected
            assert [key for key, _ in view.scan("long", start, stop, reverse=True)] == expected[
                ::-1
            ]
    view.close()


def test_deleting_long_keys_leaves_nothing_behind(store: Store) -> None:
    fill(store, "long", LONG_KEYS)
    left = set(LONG_KEYS)
    for key in LONG_KEYS[1::2] + LONG_KEYS[::2]:
        txn = store.write()
        assert txn.delete("long", key)
        assert not txn.delete("long", key)
        assert not txn.delete("long", key + b"beyond" * 100)
        left.remove(key)
        assert txn.count("long") == len(left)
        txn.commit()
        assert keys_of(store, "long") == sorted(left)


def test_one_megabyte_key(store: Store) -> None:
    key = bytes(range(256)) * 4096
    fill(store, "long", [key, key + b"\0", key[:-1]])
    assert keys_of(store, "long") == [key[:-1], key, key + b"\0"]
    assert keys_of(store, "long", key, key + b"\0", reverse=True) == [key]
    txn = store.write()
    for each in (key, key[:-1], key + b"\0"):
        assert txn.get("long", each) == b"value of " + key[:20]
        assert txn.delete("long", each)
    assert txn.count("long") == 0
    txn.commit()


@BOTH
@pytest.mark.parametrize("long", [False, True])
def test_uncommitted_writes_are_visible_only_to_their_transaction(
    store: Store, table: str, long: bool
) -> None:
    fill(store, table, [b"a", b"c"])
    txn = store.write(long=long)
    txn.put_many(table, ((key, b"new") for key in (b"b", b"d", b"b")))
    assert txn.delete(table, b"a")
    assert [key for key, _ in txn.scan(table)] == [b"b", b"c", b"d"]
    assert [key for key, _ in txn.scan(table, reverse=True)] == [b"d", b"c", b"b"]
    assert txn.get_many(table, [b"a", b"b"]) == [None, b"new"]
    assert txn.seek(table, b"a") == (b"b", b"new")
    assert txn.seek_last(table, b"d") == (b"c", b"value of c")
    assert txn.count(table) == 3
    assert keys_of(store, table) == [b"a", b"c"]
    txn.commit()
    txn.close()
    assert keys_of(store, table) == [b"b", b"c", b"d"]


@pytest.mark.parametrize("long", [False, True])
def test_next_write_can_begin_after_commit_or_abort(store: Store, long: bool) -> None:
    for ending in ("commit", "close"):
        txn = store.write(long=long)
        txn.put("plain", ending.encode(), b"")
        for second_is_long in (False, True):
            with pytest.raises(AssertionError):
                store.write(long=second_is_long)
        getattr(txn, ending)()
        txn.close()
    fill(store, "plain", [b"last"])
    assert keys_of(store, "plain") == [b"commit", b"last"]


@BOTH
def test_one_megabyte_value(store: Store, table: str) -> None:
    value = bytes(range(256)) * 4096
    txn = store.write()
    txn.put(table, b"k", value)
    assert txn.get(table, b"k") == value
    txn.commit()
    view = store.read()
    assert view.get(table, b"k") == value
    assert list(view.scan(table)) == [(b"k", value)]
    view.close()
    view.close()


def test_store_reports_its_engine(store: Store) -> None:
    assert store.engine.name == ("memory" if isinstance(store, MemoryStore) else "lmdb")
    assert re.fullmatch(r"\d+(\.\d+)*", store.engine.version)
    assert store.engine.page_bytes == (4096 if isinstance(store, MemoryStore) else mmap.PAGESIZE)
    store.sync()
