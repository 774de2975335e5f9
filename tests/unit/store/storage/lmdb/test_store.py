"""LMDB-specific tests: corruption, full disks, concurrent copies and killed processes."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import re
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import lmdb
import pytest

from kvstore.store.storage.errors import (
    CopyCanceledError,
    StoreCorruptError,
    StoreFailedError,
    StoreFullError,
)
from kvstore.store.storage.limits import KEY_BYTES_MAX, PREALLOCATE_BYTES_MAX
from kvstore.store.storage.lmdb import store as lmdb_store
from kvstore.store.storage.lmdb import txn as lmdb_txn
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import TableSpec

TABLES = (TableSpec("plain"), TableSpec("long", long_keys=True))
MAP_BYTES = 256 * 1024**2


def open_store(path: Path) -> LmdbStore:
    return LmdbStore(path, TABLES, map_bytes=MAP_BYTES)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.mdb"


def test_content_survives_closing(path: Path) -> None:
    store = open_store(path)
    txn = store.write()
    txn.put("plain", b"k", b"v")
    txn.put("long", b"k" * 1000, b"w")
    txn.commit()
    store.sync()
    store.close()
    store = open_store(path)
    view = store.read()
    assert view.get("plain", b"k") == b"v"
    assert view.get("long", b"k" * 1000) == b"w"
    view.close()
    store.close()
    assert path.stat().st_mode & 0o077 == 0, "only the owner may read it"


def test_append_only_table_has_little_overhead(path: Path) -> None:
    sizes = {}
    for grows in (False, True):
        store = LmdbStore(path.with_name(f"{grows}"), (TableSpec("table", grows=grows),))
        txn = store.write()
        for number in range(0, 3000, 2):
            txn.put("table", b"%05d" % number, bytes(1050))
        txn.put("table", b"00001", b"not at the end")
        txn.put("table", b"02998", b"replaced")
        assert len(list(txn.scan("table"))) == 1501
        assert txn.get("table", b"00001") == b"not at the end"
        assert txn.get("table", b"02998") == b"replaced"
        txn.commit()
        sizes[grows] = store.size_in_use_bytes()
        store.close()
    assert sizes[True] < 0.7 * sizes[False]
    assert sizes[True] < 1.35 * 1500 * 1050


def test_commits_are_timed_in_any_thread(path: Path) -> None:
    timed: list[str] = []

    @contextlib.contextmanager
    def time_commit() -> Iterator[None]:
        yield
        timed.append(threading.current_thread().name)

    store = LmdbStore(path, TABLES, map_bytes=MAP_BYTES, time_commit=time_commit)
    for number, long in enumerate((False, True), 1):
        txn = store.write(long=long)
        txn.put("plain", b"k", b"v")
        txn.commit()
        assert len(timed) == number
    txn = store.write(long=True)
    txn.put("plain", b"k", b"w")
    done = threading.Event()
    txn.commit_in_background(lambda _error: done.set())
    assert done.wait(10)
    txn.close()
    given_up = store.write()
    given_up.put("plain", b"k", b"x")
    given_up.close()
    assert len(timed) == 3, "an aborted transaction is not timed"
    assert timed[0] == threading.current_thread().name != timed[2]
    store.close()


@pytest.mark.parametrize(
    ("table", "key", "needle"),
    [
        ("plain", b"key-of-a-record", b"value-of-a-record"),
        ("plain", b"key-of-a-record", b"key-of-a-record"),
        ("long", b"s" * 400 + b"last-piece-of-it", b"value-of-a-record"),
        ("long", b"s" * 400 + b"last-piece-of-it", b"last-piece-of-it"),
        ("long", b"s" * 400 + b"last-piece-of-it", b"s" * 400),
    ],
)
def test_flipped_bit_is_detected(path: Path, table: str, key: bytes, needle: bytes) -> None:
    store = open_store(path)
    txn = store.write()
    txn.put(table, key, b"value-of-a-record")
    txn.commit()
    store.sync()
    store.close()
    content = path.read_bytes()
    for shift in range(8):
        corrupt = bytearray(content)
        at = content.index(needle)
        while at >= 0:  # the current copy and any older ones
            corrupt[at + 3] ^= 1 << shift
            at = content.find(needle, at + 1)
        path.write_bytes(corrupt)
        store = open_store(path)
        view = store.read()
        with pytest.raises(StoreCorruptError, match="next start rebuilds it"):
            list(view.scan(table))
        with pytest.raises(StoreCorruptError):
            list(view.scan(table, reverse=True))
        with pytest.raises(StoreCorruptError):
            view.last_keys(table, None, 10)
        with pytest.raises(StoreCorruptError):
            view.seek(table, b"")
        if needle.startswith(b"value"):
            with pytest.raises(StoreCorruptError):
                view.get(table, key)
            with pytest.raises(StoreCorruptError):
                view.get_many(table, [key])
        view.close()
        store.close()


@pytest.mark.parametrize("empty", [True, False])
def test_table_with_corrupt_name_is_not_recreated(path: Path, empty: bool) -> None:
    """LMDB has no checksum on table names and would create the missing table."""
    store = open_store(path)
    txn = store.write()
    txn.put("long" if empty else "plain", b"k", b"v")
    txn.commit()
    store.close()
    content = path.read_bytes()
    # Old pages contain the name too, so corrupt every occurrence.
    offsets = [match.start() for match in re.finditer(b"plain", content)]
    for number in range(8 * len(b"plain")):
        corrupt = bytearray(content)
        for at in offsets:
            corrupt[at + number // 8] ^= 1 << number % 8
        path.write_bytes(corrupt)
        with pytest.raises(StoreCorruptError, match=r"store\.mdb is corrupt in its table names"):
            open_store(path)
    path.write_bytes(content)
    store = open_store(path)
    store.close()


def test_table_with_ordering_flags_is_corrupt(path: Path) -> None:
    """A flag in LMDB's table record determines how keys are compared."""
    open_store(path).close()
    content = path.read_bytes()
    # The name is followed by the record's padding and flags.
    for flag in (0x02, 0x04, 0x08):
        corrupt = bytearray(content)
        for match in re.finditer(b"plain", content):
            corrupt[match.end() + 4] ^= flag
        path.write_bytes(corrupt)
        with pytest.raises(StoreCorruptError):
            open_store(path)


def test_record_under_wrong_key_or_table_is_corrupt(path: Path) -> None:
    store = open_store(path)
    txn = store.write()
    txn.put("plain", b"a", b"v")
    txn.put("plain", b"c", b"sound")
    spec = txn._tables["plain"]
    stored = txn.raw.get(b"a", db=spec.root)
    txn.raw.put(b"b", stored, db=spec.root)
    txn.raw.put(b"a", stored, db=txn._tables["long"].root)
    txn.commit()
    view = store.read()
    assert view.get("plain", b"a") == b"v"
    with pytest.raises(StoreCorruptError):
        view.get("plain", b"b")
    with pytest.raises(StoreCorruptError):
        view.get("long", b"a")
    assert view.last_keys("plain", None, 1) == ([b"c"], [5])
    with pytest.raises(StoreCorruptError, match="key 62 "):
        view.last_keys("plain", None, 3)
    view.close()
    store.close()


@pytest.mark.parametrize("content", [b"x" * 8192, b"", b"\0" * 8192])
def test_file_that_is_not_a_store_is_rejected(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    if not content:
        open_store(path).close()
        return
    with pytest.raises(StoreCorruptError, match="opening"):
        open_store(path)


def test_failed_commit_is_rolled_back_and_reports_free_space(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(path)
    txn = store.write()
    txn.put("plain", b"kept", b"v")
    txn.commit()

    def commit_beyond_the_limit() -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        txn = store.write()
        txn.put_many("plain", [(b"%05d" % number, b"v" * 1000) for number in range(500)])
        resource.setrlimit(resource.RLIMIT_FSIZE, (64 * 1024, hard))
        try:
            txn.commit()
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))

    with pytest.raises(StoreFailedError, match="MiB are free on its file system"):
        commit_beyond_the_limit()
    monkeypatch.setattr(lmdb_store.OsDisk, "free_bytes", lambda *_: 1024)
    with pytest.raises(StoreFullError, match="0 MiB are free"):
        commit_beyond_the_limit()
    view = store.read()
    assert [key for key, _ in view.scan("plain")] == [b"kept"]
    view.close()
    store.close()


def test_lmdb_errors_are_translated(path: Path) -> None:
    store = open_store(path)
    assert isinstance(store._translate_error("x", lmdb.CorruptedError("c")), StoreCorruptError)
    assert isinstance(store._translate_error("x", lmdb.MapFullError("m")), StoreFullError)
    full = store._translate_error("x", lmdb.ReadersFullError("r"))
    assert "1024 read transactions are already open" in str(full)
    store.close()


def test_failed_put_aborts_transaction(path: Path) -> None:
    store = LmdbStore(path, TABLES, map_bytes=256 * 1024)
    txn = store.write()
    with pytest.raises(StoreFullError):
        txn.put("plain", b"k", b"v" * 1024**2)
    with pytest.raises(StoreFailedError):
        txn.put("plain", b"k", b"v")
    with pytest.raises(StoreFailedError):
        txn.commit()
    txn.close()
    store.write().close()
    store.close()


def fill(store: LmdbStore, megabytes: int) -> None:
    txn = store.write()
    txn.put_many("plain", [(b"%05d" % number, b"v" * 100_000) for number in range(megabytes * 10)])
    txn.commit()


def test_closing_waits_for_a_running_copy(path: Path) -> None:
    store = open_store(path)
    fill(store, 8)
    began, go_on, closed = threading.Event(), threading.Event(), threading.Event()
    chunks: list[bytes] = []

    def write(chunk: bytes) -> None:
        chunks.append(chunk)
        began.set()
        go_on.wait(10)

    txn = store.read()
    copying = threading.Thread(target=lambda: store.copy_into(txn, write))

    def close() -> None:
        store.close()
        closed.set()

    closing = threading.Thread(target=close)
    copying.start()
    assert began.wait(10)
    closing.start()
    assert not closed.wait(0.05)
    go_on.set()
    copying.join(10)
    closing.join(10)
    assert closed.is_set()
    assert sum(map(len, chunks)) > 8_000_000
    with pytest.raises(StoreFailedError, match="closed"):
        store.copy_into(txn, chunks.append)


def test_writes_continue_during_copy(path: Path) -> None:
    store = open_store(path)
    fill(store, 8)
    commits = 0
    chunks: list[bytes] = []

    def write(chunk: bytes) -> None:
        nonlocal commits
        chunks.append(chunk)
        other = threading.Thread(target=commit)
        other.start()
        other.join(10)

    def commit() -> None:
        nonlocal commits
        txn = store.write()
        txn.put("plain", b"new%d" % commits, b"v")
        txn.commit()
        commits += 1

    txn = store.read()
    store.copy_into(txn, write)
    txn.close()
    assert commits == len(chunks) > 4
    copy_path = path.with_name("copy.mdb")
    copy_path.write_bytes(b"".join(chunks))
    copy = open_store(copy_path)
    view = copy.read()
    assert view.count("plain") == 80
    view.close()
    copy.close()
    store.close()


def test_copy_can_be_canceled_midway(path: Path) -> None:
    store = open_store(path)
    fill(store, 8)
    polls = iter([False, False, True])
    target = path.with_name("copy.mdb")
    with pytest.raises(CopyCanceledError):
        store.copy_to(target, stop=lambda: next(polls))
    assert not target.exists()
    assert not [thread for thread in threading.enumerate() if thread.name == "lmdb-copy"]
    store.close()


def test_copy_to_unwritable_path_fails(path: Path) -> None:
    store = open_store(path)
    with pytest.raises(StoreFailedError, match="copying to"):
        store.copy_to(path.parent / "missing" / "copy.mdb")
    store.close()


def test_closed_transaction_is_unusable(path: Path) -> None:
    store = open_store(path)
    view = store.read()
    view.close()
    view.close()
    with pytest.raises(StoreFailedError):
        view.get("plain", b"k")
    with pytest.raises(StoreFailedError):
        list(view.scan("plain"))
    store.close()


@pytest.mark.parametrize("missing_bytes", [1, 4096, 100_000])
def test_truncated_file_is_rejected_before_reading(path: Path, missing_bytes: int) -> None:
    store = open_store(path)
    fill(store, 2)
    size_bytes = store.size_bytes()
    store.close()
    os.truncate(path, size_bytes - missing_bytes)
    for _ in range(2):
        with pytest.raises(StoreCorruptError, match=f"{size_bytes - missing_bytes} bytes of"):
            open_store(path)


def test_file_is_preallocated_beyond_last_page(path: Path) -> None:
    store = open_store(path)
    for count, value in ((100, b"v" * 30_000), (1, b"v")):
        txn = store.write()
        txn.put_many("plain", [(b"k%d-%d" % (count, number), value) for number in range(count)])
        txn.commit()
    used_bytes, there_bytes = store.size_bytes(), path.stat().st_size
    assert 2 * 3_000_000 < there_bytes - used_bytes <= PREALLOCATE_BYTES_MAX
    with path.open("rb") as file:
        file.seek(used_bytes)
        assert not file.read().strip(b"\0")
    store.close()
    store = open_store(path)
    txn = store.write()
    txn.put("plain", b"again", b"v")
    txn.commit()
    assert path.stat().st_size == there_bytes, "it is already long enough"
    view = store.read()
    assert view.get("plain", b"k100-99") == b"v" * 30_000
    view.close()
    store.close()


def test_one_page_is_preallocated_after_large_values(path: Path) -> None:
    store = open_store(path)
    fill(store, 2)
    assert path.stat().st_size == store.size_bytes() + store.engine.page_bytes
    store.close()


def test_preallocation_failure_is_ignored(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    store = open_store(path)
    monkeypatch.setattr(os, "pwrite", full)
    txn = store.write()
    txn.put("plain", b"k", b"v")
    txn.commit()
    view = store.read()
    assert view.get("plain", b"k") == b"v"
    view.close()
    store.close()


def test_file_and_copy_always_cover_last_page(path: Path) -> None:
    """LMDB does not write pages that are freed by the transaction that allocated them."""
    rng = random.Random(3)
    store = open_store(path)
    copy = path.with_name("copy.mdb")
    for number in range(60):
        txn = store.write()
        for _ in range(rng.choice((1, 3, 60, 300))):
            key = b"%d" % rng.randrange(300)
            if rng.random() < 0.5:
                txn.delete("plain", key)
            else:
                txn.put("plain", key, b"v" * rng.choice((5, 100, 9000, 40000)))
        txn.commit()
        assert path.stat().st_size >= store.size_bytes()
        if number % 10 == 8:
            store.copy_to(copy)
            open_store(copy).close()
            copy.unlink()
    store.close()


KILLED = """
import sys
from pathlib import Path
from kvstore.store.storage.lmdb import txn as lmdb_txn
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.store import TableSpec
store = LmdbStore(Path(sys.argv[1]), (TableSpec("plain"), TableSpec("long", long_keys=True)))
for number in range(10**9):
    txn = store.write()
    txn.put("plain", b"number", b"%d" % number)
    txn.put("long", b"n" * 900, b"%d" % number)
    txn.put("plain", b"%d" % (number % 5000), b"v" * 500)
    txn.commit()
    if number == 300:
        print("running", flush=True)
"""


@pytest.mark.integration
def test_killed_process_leaves_only_complete_transactions(path: Path) -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", KILLED, str(path)], stdout=subprocess.PIPE, text=True
    )
    assert child.stdout is not None
    assert child.stdout.readline() == "running\n"
    time.sleep(0.05)
    child.send_signal(signal.SIGKILL)
    child.wait()
    child.stdout.close()
    store = open_store(path)
    view = store.read()
    number = view.get("plain", b"number")
    assert number is not None
    assert int(number) >= 300
    assert view.get("long", b"n" * 900) == number
    assert len(list(view.scan("plain"))) == view.count("plain")
    view.close()
    store.close()


def test_long_key_that_branches_at_every_level_is_read_in_linear_time(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    levels = 60
    keys = [b"a" * (KEY_BYTES_MAX * level) + b"b" for level in range(levels, 0, -1)]
    counts: list[int] = []
    records = lmdb_txn._Databases.records
    with contextlib.closing(open_store(path)) as store, contextlib.closing(store.write()) as txn:
        txn.put_many("long", ((key, b"v") for key in keys))
        monkeypatch.setattr(
            lmdb_txn._Databases,
            "records",
            lambda self, start, count: counts.append(count) or records(self, start, count),
        )
        assert txn.get("long", keys[0]) == b"v"
        assert txn.seek("long", keys[0]) == (keys[0], b"v")
    assert 0 < sum(counts) < 4 * levels
