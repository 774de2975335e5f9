"""Tests the page verifier on real LMDB files, with LMDB's own reading as the oracle."""

from __future__ import annotations

import errno
import faulthandler
import os
import random
import struct
import subprocess
import sys
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock

import lmdb
import pytest

from kvstore.store.storage.errors import (
    DiskError,
    StorageError,
    StoreCorruptError,
    StoreFailedError,
)
from kvstore.store.storage.lmdb import verification
from kvstore.store.storage.lmdb.pages import PageVerifier, leaf_summarizer
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_content, verify_for_start
from kvstore.store.storage.store import TableSpec, database_names
from tests.support.builds import environment
from tests.support.sizes import nightly
from tests.support.time_limits import within_s

PAGE = 4096
TABLES = (TableSpec("plain"), TableSpec("long", long_keys=True), TableSpec("unused"))
NAMES = database_names(TABLES)
ENGINES = pytest.mark.parametrize("engine", [0, 1], ids=["lmdb 0.9", "lmdb 1.0"])


def churn(store: LmdbStore, rng: random.Random, model: dict[bytes, bytes]) -> None:
    with closing(store.write()) as txn:
        for _ in range(rng.choice((1, 5, 150))):
            key = b"key/%d" % rng.randrange(900) * rng.choice((1, 1, 7))
            if rng.random() < 0.3:
                txn.delete("plain", key)
                model.pop(key, None)
            else:
                model[key] = rng.randbytes(rng.choice((0, 1, 30, 31, 200, 200, 200, 9000)))
                txn.put("plain", key, model[key])
        txn.put("long", bytes([rng.randrange(5)]) * rng.randrange(1, 1000), b"v")
        txn.commit()


def create(path: Path, engine: int) -> LmdbStore:
    lmdb.open(str(path), subdir=False, lib_version=engine).close()
    return LmdbStore(path, TABLES)


def verify(content: bytes, **options):
    """Returns the problems, and the number of records in the table `plain`."""
    content = bytes(content)
    verifier = PageVerifier(lambda offset, size: content[offset : offset + size], NAMES, **options)
    return verifier.run(), verifier.records.get("plain")


def same_pages(before: bytes, after: bytes):
    summarize, unchanged, leaves = leaf_summarizer(bytes(after[:PAGE])), [], []
    for number in range(min(len(before), len(after)) // PAGE):
        old, new = (each[number * PAGE : (number + 1) * PAGE] for each in (before, after))
        unchanged.append(old == new)
        leaves.append(summarize(bytes(new), number, "none") if old == new else None)
    return {"unchanged": bytes(unchanged), "leaves": leaves}


@ENGINES
def test_every_commit_and_copy_is_intact(tmp_path: Path, engine: int) -> None:
    rng, model = random.Random(1), {}
    with closing(create(tmp_path / "store", engine)) as store:
        assert verify((tmp_path / "store").read_bytes()) == ([], 0)
        for number in range(24):
            before = (tmp_path / "store").read_bytes()
            # An open reader makes the free list long.
            with closing(store.read()):
                for _ in range(1 + number // 20 * 10):
                    churn(store, rng, model)
            content = (tmp_path / "store").read_bytes()
            assert verify(content) == ([], len(model))
            assert verify(content, **same_pages(before, content)) == ([], len(model))
        store.copy_to(tmp_path / "copy")
    assert verify((tmp_path / "copy").read_bytes()) == ([], len(model))


@ENGINES
@pytest.mark.parametrize("times", [60, pytest.param(5000, marks=pytest.mark.nightly)])
def test_corruption_is_reported_or_harmless(tmp_path: Path, engine: int, times: int) -> None:
    rng, model = random.Random(2), {}
    with closing(create(tmp_path / "store", engine)) as store:
        while len(model) < 150:
            churn(store, rng, model)
        store.copy_to(tmp_path / "copy")
    intact = (tmp_path / "copy").read_bytes()
    pages, reported = len(intact) // PAGE, 0
    for _ in range(times):
        content, at = bytearray(intact), rng.randrange(2, pages) * PAGE
        kind = rng.choice(("header", "bit", "zeros", "other page", "truncation"))
        if kind in ("header", "bit"):
            content[at + rng.randrange(40 if kind == "header" else PAGE)] ^= 1 << rng.randrange(8)
        elif kind == "truncation":
            del content[at:]
        else:
            other = rng.randrange(pages) * PAGE
            content[at : at + PAGE] = bytes(PAGE) if kind == "zeros" else intact[other:][:PAGE]
        problems, _ = verify(bytes(content), max_problems=1000)
        reported += bool(problems)
        if problems:
            assert verify(bytes(content), **same_pages(intact, content))[0], (kind, at)
        if not problems:
            (tmp_path / "copy").write_bytes(content)
            with (
                closing(LmdbStore(tmp_path / "copy", TABLES)) as store,
                closing(store.read()) as txn,
            ):
                assert dict(txn.scan("plain")) == model, (kind, at)
                assert txn.get_many("plain", list(model)) == list(model.values())
    assert reported > times * 0.6


@ENGINES
@pytest.mark.parametrize("size_bytes", [3000, PAGE, 3 * 1024**2])
def test_a_value_with_its_own_pages_is_verified(
    tmp_path: Path, engine: int, size_bytes: int
) -> None:
    value = random.Random(6).randbytes(size_bytes)
    with closing(create(tmp_path / "store", engine)) as store:
        with closing(store.write()) as txn:
            txn.put("plain", b"large", value)
            txn.commit()
        store.copy_to(tmp_path / "copy")
    intact = (tmp_path / "copy").read_bytes()
    assert verify(intact) == ([], 1)
    start, node = intact.index(value), intact.index(b"large") - 8
    number, count, size = start - start % PAGE, range(start - 4, start), range(node, node + 4)
    for at in (number, *count, *size, start, start + size_bytes - 1):
        assert verify(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])[0], at - start


def test_only_an_unreadable_page_is_corrupt(tmp_path: Path) -> None:
    with closing(create(tmp_path / "store", 0)) as store:
        churn(store, random.Random(3), {})
    content = (tmp_path / "store").read_bytes()

    def failing(number: int):
        def read(offset: int, size: int) -> bytes:
            if offset >= 2 * PAGE:
                raise DiskError("reading", "store", "injected", errno=number)
            return content[offset : offset + size]

        return read

    assert "injected" in PageVerifier(failing(errno.EIO), NAMES).run()[0].reason
    with pytest.raises(DiskError):
        PageVerifier(failing(errno.ENOMEM), NAMES).run()


@pytest.mark.patches
def test_a_large_store_is_parsed_only_where_it_has_changed(tmp_path, monkeypatch) -> None:
    path, parsed, parse = tmp_path / "store.mdb", [], PageVerifier._leaf
    with closing(create(path, 0)) as store:
        for keys in (range(5_000), range(0, 5_000, 1_250)):
            verify_content(path, TABLES)
            with closing(store.write()) as txn:
                for key in keys:
                    txn.put("plain", b"%08d" % key, bytes([len(keys) % 251]) * 900)
                txn.commit()
    monkeypatch.setattr(PageVerifier, "_leaf", lambda *args: parsed.append(parse(*args)))
    verify_content(path, TABLES)
    assert 4 <= len(parsed) < 10

    intact = path.read_bytes()
    at, other = intact.index(b"00002345"), intact.index(b"00004321")
    flipped = bytes([intact[at] ^ 1])
    for damage in (flipped, intact[other : other + 912]):  # the second has a valid CRC
        path.write_bytes(intact[:at] + damage + intact[at + len(damage) :])
        for _ in range(2):
            with pytest.raises(StoreCorruptError):
                verify_content(path, TABLES)


@ENGINES
def test_skipping_leaves_hides_no_corruption_of_a_table_record(tmp_path: Path, engine: int) -> None:
    """The records of the main database have no checksums, and every commit rewrites them."""
    rng, model = random.Random(4), {}
    with closing(create(tmp_path / "store", engine)) as store:
        while len(model) < 60:
            churn(store, rng, model)
        store.copy_to(tmp_path / "copy")
    intact = (tmp_path / "copy").read_bytes()
    start = intact.index(b"plain")
    for at in range(start, start + 54):
        content = intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :]
        quick = verify(content, **same_pages(intact, content))
        assert bool(quick[0]) == bool(verify(content)[0]), at - start


@ENGINES
def test_a_verified_table_list_can_be_opened(tmp_path: Path, engine: int) -> None:
    """A snapshot that passes but cannot be opened would replace the usable ones."""
    with closing(create(tmp_path / "store", engine)) as store:
        with closing(store.write()) as txn:
            txn.put("plain", b"key", b"value")
            txn.commit()
        store.copy_to(tmp_path / "copy")
    intact = (tmp_path / "copy").read_bytes()
    start = intact.index(b"unused")
    end = start - start % PAGE + PAGE
    first = min(intact.index(name.encode(), end - PAGE) for name in NAMES) - 8
    # A flip of the transaction ID, which follows, can select the previous commit. That is intact.
    for at in (*range(144), *range(PAGE, PAGE + 144), *range(first, end)):
        content = intact[:at] + bytes([intact[at] ^ 1 << at % 8]) + intact[at + 1 :]
        if not verify(content)[0]:
            (tmp_path / "copy").write_bytes(content)
            with closing(LmdbStore(tmp_path / "copy", TABLES)) as store:
                with closing(store.read()) as txn:
                    assert list(txn.scan("plain")) == [(b"key", b"value")], at
                store.copy_to(tmp_path / f"copy-{at}")


def read_every_key(path: Path, keys: list[bytes]) -> int:
    """Runs in a child process. Returns 1 if a result is wrong."""
    with suppress(StorageError), closing(LmdbStore(path, TABLES)) as store:
        txn = store.read()
        for key in keys:
            with suppress(StorageError):
                if txn.seek("plain", key) != (key, key * 2) or txn.get("plain", key) != key * 2:
                    return 1
        return [key for key, _ in txn.scan("plain")] != keys
    return 0


@pytest.mark.integration
@ENGINES
@pytest.mark.parametrize("times", [20, nightly(4000)])
def test_what_a_quick_start_misses_is_never_returned(
    tmp_path: Path, engine: int, times: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One bit can turn an offset into its neighbor's."""
    monkeypatch.setattr(verification, "_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(verification, "_START_PAGES", 0)
    rng, path, keys = random.Random(5), tmp_path / "copy", [b"%06d" % n for n in range(1_200)]
    with closing(create(tmp_path / "store", engine)) as store:
        with closing(store.write()) as txn:
            txn.put_many("plain", [(key, key * 2) for key in keys])
            txn.commit()
        store.copy_to(path)
    intact, missed = path.read_bytes(), 0
    assert not verify_for_start(path, TABLES)
    for _ in range(times):
        content, at = bytearray(intact), rng.randrange(2, len(intact) // PAGE) * PAGE
        if rng.random() < 0.15:
            content[at : at + PAGE] = intact[rng.randrange(len(intact) // PAGE) * PAGE :][:PAGE]
        else:
            content[at + rng.randrange(rng.choice((24, 200, PAGE)))] ^= 1 << rng.randrange(8)
        path.write_bytes(content)
        with suppress(StoreCorruptError):
            missed += not verify_for_start(path, TABLES)
            if not (child := os.fork()):
                faulthandler.disable()  # LMDB may crash, which is no wrong result.
                try:
                    os._exit(read_every_key(path, keys))
                finally:
                    os._exit(1)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) <= 0, at
    assert 0 < missed < times


def filled(directory: Path, engine: int) -> Path:
    """Returns a store of about 40 leaves, whose records have one size."""
    with closing(create(directory / "source", engine)) as store:
        with closing(store.write()) as txn:
            txn.put_many("plain", [(b"%06d" % n, bytes(240)) for n in range(600)])
            txn.commit()
        store.copy_to(directory / "store.mdb")
    return directory / "store.mdb"


@pytest.mark.patches
@ENGINES
@pytest.mark.parametrize(
    ("start", "end"),
    [(0, PAGE), (3072, PAGE), (0, 3072), (1024, 2048)],
    ids=["lost write", "old end", "old start", "old sectors"],
)
def test_a_quick_start_finds_records_of_an_earlier_use_of_a_page(
    tmp_path: Path, engine: int, start: int, end: int, monkeypatch
) -> None:
    """Their checksums are valid, so a read would report the lost keys as absent."""
    monkeypatch.setattr(verification, "_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(verification, "_START_PAGES", 0)
    path = filled(tmp_path, engine)
    assert not verify_for_start(path, TABLES)
    intact = path.read_bytes()
    at, *others = (intact.index(key) // PAGE * PAGE for key in (b"000300", b"000100", b"000500"))
    for other in others:
        old = struct.pack("=Q", at // PAGE) + intact[other + 8 : other + PAGE]
        path.write_bytes(intact[: at + start] + old[start:end] + intact[at + end :])
        with pytest.raises(StoreCorruptError):
            verify_for_start(path, TABLES)


@pytest.mark.patches
@ENGINES
@pytest.mark.parametrize("stale", [b"000100", b"000298"], ids=["another leaf", "the same leaf"])
def test_a_quick_start_finds_a_stale_record_inside_a_leaf_of_a_large_store(
    tmp_path: Path, engine: int, stale: bytes, monkeypatch
) -> None:
    monkeypatch.setattr(verification, "_START_PAGES", 0)
    path = filled(tmp_path, engine)
    intact = path.read_bytes()
    at, other = (intact.index(key + bytes(240)) for key in (b"000295", stale))
    assert at // PAGE == intact.index(b"000298" + bytes(240)) // PAGE
    os.truncate(path, 129 << 20)
    assert verification._check_for_start(path, NAMES) is False
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), intact[other : other + 250], at)
    assert verification._check_for_start(path, NAMES) is None


@pytest.mark.patches
@pytest.mark.parametrize("max_changed", [1, 1_000])
def test_a_start_finds_a_leaf_that_is_unchanged_because_its_write_was_lost(
    tmp_path: Path, max_changed: int, monkeypatch
) -> None:
    def overwrite(*numbers: int) -> bytes:
        with closing(LmdbStore(path, TABLES)) as store, closing(store.write()) as txn:
            txn.put_many("plain", [(b"%06d" % n, b"x" * 240) for n in numbers])
            txn.commit()
        return path.read_bytes()

    monkeypatch.setattr(verification, "_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(verification, "_START_PAGES", max_changed)
    path = filled(tmp_path, 0)
    overwrite(*range(50, 290))  # frees leaves
    overwrite(0)
    before = overwrite(0)
    verify_content(path, TABLES)
    after = overwrite(*range(320, 500))
    assert verify_for_start(path, TABLES) == (max_changed > 1)
    pages = [slice(at, at + PAGE) for at in range(2 * PAGE, len(before), PAGE)]
    reused = [each for each in pages if before[each] != after[each] and b"xxx" in after[each]]
    assert len(reused) > 5
    for page in reused:
        path.write_bytes(after[: page.start] + before[page] + after[page.stop :])
        with pytest.raises(StoreCorruptError):
            verify_for_start(path, TABLES)


@pytest.mark.patches
@pytest.mark.parametrize("rest", [0, 3, 21, 512])
def test_a_start_finds_a_truncation_inside_a_page(tmp_path: Path, rest: int, monkeypatch) -> None:
    monkeypatch.setattr(verification, "_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(verification, "_START_PAGES", 0)
    path = filled(tmp_path, 0)
    verify_content(path, TABLES)
    intact = path.read_bytes()
    path.write_bytes(intact + bytes(rest))  # as after preallocation on a full disk
    verify_for_start(path, TABLES)
    for cut in (intact[: 20 * PAGE + rest], intact[: len(intact) - PAGE + rest]):
        path.write_bytes(cut)
        with pytest.raises(StoreCorruptError):
            verify_for_start(path, TABLES)


@pytest.mark.integration
@pytest.mark.patches
@pytest.mark.parametrize(
    ("hook", "fails"),
    [
        nightly("", False),
        ("import atexit; print(1, end='', flush=True); print(2); atexit.register(print, 3)", False),
        ("import os; os._exit(3)", True),
        ("import os; os.kill(os.getpid(), 9)", True),
    ],
    ids=["quiet", "noisy", "failing", "killed"],
)
def test_a_start_verifies_a_large_store_in_a_subprocess(
    tmp_path: Path, hook: str, fails: bool, monkeypatch
) -> None:
    """If the subprocess fails, the member verifies everything itself."""
    (tmp_path / "sitecustomize.py").write_text(hook)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(verification, "_START_IN_THREAD_BYTES", 0)
    path = tmp_path / "store.mdb"
    with closing(create(path, 0)) as store, closing(store.write()) as txn:
        txn.put_many("plain", [(b"%08d" % key, bytes(900)) for key in range(5_000)])
        txn.commit()
    assert verify_for_start(path, TABLES) == fails
    with pytest.raises(StoreFailedError) if fails else nullcontext():
        path.with_suffix(".sum").unlink(missing_ok=True)
        verify_content(path, TABLES, lambda: False)
    if not fails:
        assert verify_for_start(path, TABLES)
    path.write_bytes(path.read_bytes().replace(b"00002345", b"00004321"))
    with pytest.raises(StoreCorruptError):
        verify_for_start(path, TABLES)


@pytest.mark.patches
@pytest.mark.parametrize("is_changed", [False, True])
def test_an_early_check_counts_only_for_an_unchanged_file(
    tmp_path, is_changed, monkeypatch
) -> None:
    check = Mock(side_effect=lambda _, *args: verification._check_for_start(*args[:2]))
    monkeypatch.setattr(verification, "_in_subprocess", check)
    monkeypatch.setattr(verification, "_START_IN_THREAD_BYTES", 0)
    monkeypatch.setattr(verification, "_early_checks", {})
    verification.verify_early(tmp_path / "missing", TABLES)
    verification.verify_early(path := filled(tmp_path, 0), TABLES)
    (early,) = verification._early_checks.values()
    assert early.result()
    if is_changed:
        (other := tmp_path / "other").write_bytes(path.read_bytes().replace(b"000300", b"000301"))
        other.replace(path)
    with pytest.raises(StoreCorruptError) if is_changed else nullcontext():
        assert verify_for_start(path, TABLES)
    assert check.call_count == 1 + is_changed


@pytest.mark.integration
def test_an_early_check_does_not_delay_the_exit(tmp_path) -> None:
    code = """
import pathlib, sys, threading
from kvstore.store.storage.lmdb import verification
verification._in_subprocess = lambda *_: threading.Event().wait()
verification._START_IN_THREAD_BYTES = -1
verification.verify_early(pathlib.Path(sys.argv[1]), ())
assert verification._early_checks
"""
    (path := tmp_path / "store").touch()
    subprocess.run([sys.executable, "-c", code, path], check=True, timeout=within_s(10))


def test_a_subprocess_ends_with_its_member() -> None:
    """The subprocess kills its parent, a shell. The output closes once both have ended."""
    code = "from kvstore.store.storage.subprocesses import *; enter_background(); "
    code += "print('started'); os.kill(os.getppid(), 9); time.sleep(40); print('survived')"
    command = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-uc", code]
    assert subprocess.run(command, env=environment(), capture_output=True).stdout == b"started\n"
