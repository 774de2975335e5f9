"""Changes the files of an open store, and compares every result with a model.

An operation may fail, and LMDB may even crash, after which a start verifies the store. It must not
return a wrong result or block. Each case therefore runs in a process of its own.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import random
import re
import shutil
import signal
import struct
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import islice, pairwise
from pathlib import Path

import lmdb
import pytest

from kvstore.store.storage.errors import StorageError, StoreCorruptError
from kvstore.store.storage.limits import SPARE_TXNS
from kvstore.store.storage.lmdb import lock_file
from kvstore.store.storage.lmdb.page_checksums import PageChecksums
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_content
from kvstore.store.storage.store import ReadTxn, TableSpec
from tests.support.sizes import nightly, sized

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")

TABLE = "table"
TABLES = (TableSpec(TABLE, long_keys=True), TableSpec("other"))
PAGE_BYTES = 4096
BRANCH, LEAF, OVERFLOW = 1, 2, 4
KEYS = sorted(
    [b"-" * 300 + b"%03d" % number for number in range(150)]
    + [b"long" * 110 + b"%d" % number for number in range(6)]
)
"""Enough for three levels of pages."""
RIGHT, DETECTED, WRONG = 0, 10, 11
CRASHES = (-signal.SIGSEGV, -signal.SIGBUS, -signal.SIGABRT)

Model = dict[bytes, bytes]


class Case:
    """An open store whose free pages hold outdated copies of its pages, and its model."""

    def __init__(self, path: Path, major_version: int = 0) -> None:
        lmdb.open(str(path), subdir=False, lib_version=major_version).close()
        self.path = path
        self.lock_path = path.with_name(f"{path.name}-lock")
        self.store = LmdbStore(path, TABLES, map_bytes=2**26)
        self.store.is_verified = True  # Reads then rely on the pages' checksums alone.
        self.model: Model = {}
        self.errors = 0
        self._rng = random.Random(1)
        self.write(KEYS)
        for _ in range(3):
            self.write(self._rng.sample(KEYS, 12))

    def write(self, keys: list[bytes], deleted: Sequence[bytes] = ()) -> None:
        """Deletes or overwrites the keys in one transaction, which also reads everything if some
        of them must be `deleted`."""
        model = dict(self.model)
        with closing(self.store.write()) as txn:
            for key in keys:
                if key in deleted or self._rng.random() < 0.2:
                    assert txn.delete(TABLE, key) == (model.pop(key, None) is not None)
                else:
                    assert txn.get(TABLE, key) == model.get(key)
                    model[key] = self._rng.randbytes(5000 if self._rng.random() < 0.03 else 8)
                    txn.put(TABLE, key, model[key])
            txn.put("other", b"counter", self._rng.randbytes(8))
            if deleted:
                self.read(txn, model)
            txn.commit()
        self.model = model

    def read(self, txn: ReadTxn, model: Model) -> None:
        """Each read must be right or fail, regardless of what the others have noticed."""
        for operation, expected in _reads(txn, sorted(model.items())):
            try:
                assert operation() == expected, operation
            except StorageError:
                self.errors += 1

    def use(self, start: int = 50) -> None:
        """Reads, changes the keys from `start` on and some others, reads, and copies the store."""
        with closing(self.store.read()) as txn:
            self.read(txn, self.model)
        adjacent = KEYS[start : start + 40]
        self.write(adjacent + self._rng.sample(KEYS, 10), deleted=adjacent[:30])
        with closing(self.store.read()) as txn:
            self.read(txn, self.model)
        copy = self.path.with_name("copy.mdb")
        self.store.copy_to(copy)
        verify_content(copy, TABLES)
        with closing(LmdbStore(copy, TABLES)) as store, closing(store.read()) as txn:
            assert dict(txn.scan(TABLE)) == self.model


def _reads(
    txn: ReadTxn, items: list[tuple[bytes, bytes]]
) -> Iterator[tuple[Callable[[], object], object]]:
    """Yields operations and their right results."""

    def scan(start: bytes, stop: bytes | None, limit: int | None, reverse: bool) -> object:
        return list(islice(txn.scan(TABLE, start, stop, reverse=reverse), limit))

    yield partial(txn.count, TABLE), len(items)
    yield partial(scan, b"", None, None, False), items
    yield partial(scan, b"", None, None, True), items[::-1]
    for number, key in enumerate(KEYS):
        below = [item for item in items if item[0] < key]
        rest = items[len(below) :]
        value = rest[0][1] if rest and rest[0][0] == key else None
        yield partial(txn.get, TABLE, key), value
        yield partial(txn.seek, TABLE, key), rest[0] if rest else None
        if number % 3 == 0:
            stop = KEYS[min(number + 4, len(KEYS) - 1)]
            inside = [item for item in rest[:5] if item[0] < stop]
            last = below[:-4:-1]
            yield partial(txn.seek, TABLE, key, stop), inside[0] if inside else None
            yield partial(txn.get_many, TABLE, [key]), [value]
            yield partial(scan, key, stop, None, False), inside
            yield partial(scan, key, stop, None, True), inside[::-1]
            yield partial(scan, key, None, 3, False), rest[:3]
            yield partial(txn.seek_last, TABLE, key), below[-1] if below else None
            yield (
                partial(txn.last_keys, TABLE, key, 3),
                ([each for each, _ in last], [len(each) for _, each in last]),
            )


def outcome(directory: Path, scenario: Callable[[Case], None], major_version: int = 0) -> int:
    """Runs a scenario in a child process, and returns its exit code."""
    shutil.rmtree(directory / "case", ignore_errors=True)
    (directory / "case").mkdir()
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    code = WRONG
    try:
        for number in (signal.SIGALRM, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT):
            signal.signal(number, signal.SIG_DFL)
        signal.alarm(60)
        case = Case(directory / "case/store.mdb", major_version)
        try:
            scenario(case)
        except StorageError:
            case.errors += 1
        code = DETECTED if case.errors else RIGHT
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def flip(path: Path, bit: int) -> None:
    byte = path.read_bytes()[bit // 8]
    overwrite(path, bit // 8, bytes([byte ^ 1 << bit % 8]))


def structural_bit(case: Case, part: str, rng: random.Random) -> int:
    """Returns a bit in one part of a random page of an LMDB 0.9 file."""
    data = case.path.read_bytes()[: case.store.size_bytes()]
    pages = range(2 * PAGE_BYTES, len(data), PAGE_BYTES)
    kind, _, field = part.partition(" ")
    if kind == "meta":
        return 8 * rng.choice((0, PAGE_BYTES)) + rng.randrange(8 * 152)
    if kind == "any":
        return rng.randrange(8 * len(data))

    def is_of_kind(page: int) -> bool:
        flags, _, _, first = struct.unpack_from("<4H", data, page + 10)
        if flags != {"branch": BRANCH, "overflow": OVERFLOW}.get(kind, LEAF):
            return False
        if kind in ("branch", "overflow"):
            return True
        key_bytes = data[page + first + 6]
        return kind == {5: "main", 8: "free"}.get(key_bytes, "leaf")

    page = rng.choice(list(filter(is_of_kind, pages)))
    if field == "header":
        return 8 * page + rng.randrange(8 * 16)
    (lower,) = struct.unpack_from("<H", data, page + 12)
    pointer = page + rng.randrange(16, lower, 2)
    node = page + struct.unpack_from("<H", data, pointer)[0]
    key_end = node + 8 + struct.unpack_from("<H", data, node + 6)[0]
    start, bits = {
        "count": (page + 12, 5),
        "pointer": (pointer, 12),
        "child": (node, 6),
        "node": (node, 64),
        "key": (key_end - 3, 24),
        "value": (key_end, 8 * (48 if kind == "main" else 12)),
    }[field]
    return 8 * start + rng.randrange(bits)


PARTS = [
    *(f"branch {field}" for field in ("header", "count", "pointer", "child", "node", "key")),
    *(f"leaf {field}" for field in ("header", "count", "pointer", "node", "key", "value")),
    *(f"{kind} {field}" for kind in ("main", "free") for field in ("count", "node", "value")),
    "overflow header",
    "meta",
    "any",
]


def test_an_intact_store_gives_no_error(tmp_path: Path) -> None:
    assert [outcome(tmp_path, Case.use, major_version) for major_version in (0, 1)] == [RIGHT] * 2


@pytest.mark.parametrize("part", PARTS)
@sized("flips", 4, 200)
def test_no_flipped_bit_gives_a_wrong_result(tmp_path: Path, part: str, flips: int) -> None:
    def scenario(seed: int, case: Case) -> None:
        rng = random.Random(f"{part} {seed}")
        flip(case.path, structural_bit(case, part, rng))
        case.use(rng.randrange(len(KEYS)))

    outcomes = {seed: outcome(tmp_path, partial(scenario, seed)) for seed in range(flips)}
    allowed = (RIGHT, DETECTED, *CRASHES)
    assert {seed: code for seed, code in outcomes.items() if code not in allowed} == {}


@pytest.mark.parametrize("major_version", [0, 1])
@pytest.mark.parametrize("size_bytes", [PAGE_BYTES * 2, None], ids=["first pages", "whole file"])
@pytest.mark.parametrize("commits", [1, 2])
def test_a_store_that_went_back_in_time_is_not_used(
    tmp_path: Path, major_version: int, size_bytes: int | None, commits: int
) -> None:
    case = Case(tmp_path / "store.mdb", major_version)
    with closing(case.store) as store:
        earlier = case.path.read_bytes()[:size_bytes]
        for _ in range(commits):
            case.write(KEYS[:3])
        with case.path.open("r+b") as file:
            file.write(earlier)
        copy = partial(store.copy_to, tmp_path / "copy.mdb")
        for operation in (store.read, store.write, copy, store.verify_pages, store.check_written):
            with pytest.raises(StoreCorruptError):
                operation()


@sized("pages", 6, 30)
def test_a_lost_write_of_any_page_gives_no_wrong_result(tmp_path: Path, pages: int) -> None:
    def scenario(number: int, case: Case) -> None:
        for _ in range(4):  # The same pages are written again, with records of the same size.
            earlier = case.path.read_bytes()
            case.write(KEYS[:20])
        later = case.path.read_bytes()
        starts = range(0, len(earlier), PAGE_BYTES)
        changed = [at for at in starts if earlier[at:][:PAGE_BYTES] != later[at:][:PAGE_BYTES]]
        for at in changed[number : number + 1]:
            overwrite(case.path, at, earlier[at:][:PAGE_BYTES])
            case.use()

    outcomes = Counter(outcome(tmp_path, partial(scenario, each)) for each in range(pages))
    assert outcomes[DETECTED] and outcomes.keys() <= {RIGHT, DETECTED, *CRASHES}


@pytest.mark.patches
@pytest.mark.parametrize(
    "bits",
    [
        [8 * 8, 8 * 48, 8 * 48 + 1, 8 * 56 + 1, 8 * 64, 8 * 128 + 1, 8 * 136, 8 * 192 + 3],
        *(nightly(range(start, start + 256)) for start in range(0, 8 * 256, 256)),
    ],
    ids=lambda bits: f"from {bits[0]}, {len(bits)} bits",
)
def test_no_flipped_bit_of_the_lock_file_gives_a_wrong_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bits: list[int]
) -> None:
    def scenario(bit: int, case: Case) -> None:
        with closing(case.store.read()) as view:
            model = case.model
            case.store.read().close()
            flip(case.lock_path, bit)
            with suppress(StoreCorruptError):
                for _ in range(4):
                    case.write(KEYS[::7])
            case.read(view, model)
        case.use()

    monkeypatch.setattr(lock_file, "_HELD_S_MAX", 0.01)
    outcomes = {bit: outcome(tmp_path, partial(scenario, bit)) for bit in bits}
    allowed = (RIGHT, DETECTED, *CRASHES)
    assert {bit: code for bit, code in outcomes.items() if code not in allowed} == {}


@pytest.mark.parametrize(("major_version", "mutex_at"), [(0, 8), (1, 24)])
def test_a_reader_that_is_killed_with_the_mutex_does_not_condemn_the_store(
    tmp_path: Path, major_version: int, mutex_at: int
) -> None:
    case = Case(tmp_path / "store.mdb", major_version)
    if not (child := os.fork()):
        try:
            memory = mmap.mmap(os.open(case.lock_path, os.O_RDWR), 0)
            mutex = ctypes.c_char.from_buffer(memory, mutex_at)
            ctypes.CDLL(None).pthread_mutex_lock(ctypes.byref(mutex))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    with closing(case.store), ExitStack() as views:
        for _ in range(SPARE_TXNS + 1):  # Only a new reader locks the mutex.
            views.enter_context(closing(case.store.read()))
        case.use()
    assert not case.errors


@pytest.mark.parametrize("records", [3, 300])
def test_an_outdated_last_leaf_of_a_growing_table_is_noticed(tmp_path: Path, records: int) -> None:
    """If records were added and removed, its checksums, order and number of records are right."""
    path, versions = tmp_path / "store.mdb", []
    with closing(LmdbStore(path, [TableSpec(TABLE, grows=True)])) as store:
        for number in range(records + 8):
            with closing(store.write()) as txn:
                txn.delete(TABLE, b"key%04d" % (number - 1 if number >= records else -1))
                txn.put(TABLE, b"key%04d" % number, bytes(50))
                txn.commit()
            versions = [*versions[-1:], (path.read_bytes(), b"key%04d" % number)]
        earlier, later = (data.index(key) // PAGE_BYTES * PAGE_BYTES for data, key in versions)
        store.verify_pages()
        overwrite(path, later + 8, versions[0][0][earlier + 8 : earlier + PAGE_BYTES])
        with pytest.raises(StoreCorruptError, match="page checksum mismatch"):
            store.verify_pages()


def test_a_search_does_not_depend_on_the_leaf_of_the_last_one(tmp_path: Path) -> None:
    """LMDB stays on a cursor's leaf if that leaf's first and last key enclose the new key."""
    case = Case(tmp_path / "store.mdb")
    first, *later = sorted(case.model)[:-10]
    with closing(case.store), closing(case.store.read()) as txn:
        for key in later[20:40]:
            txn.seek(TABLE, key)
            data = case.path.read_bytes()
            starts = [each.start() for each in re.finditer(key, data)]
            bits = [8 * at + 5 for at in starts if data[at - at % PAGE_BYTES + 10] == LEAF]
            for bit in bits:
                flip(case.path, bit)  # The key now sorts first.
            with suppress(StoreCorruptError):
                assert txn.seek(TABLE, first, first + b"\0") == (first, case.model[first])
            for bit in bits:
                flip(case.path, bit)


def test_a_search_that_finds_nothing_hides_no_record_from_later_ones(tmp_path: Path) -> None:
    """The key at which it ends can be on the next leaf, which it does not verify."""
    case = Case(tmp_path / "store.mdb")
    with closing(case.store):
        for before, key in pairwise(sorted(case.model)[:40]):
            record = key, case.model[key]
            with closing(case.store.read()) as txn:
                assert txn.seek(TABLE, before + b"\0", key) is None
                assert txn.seek(TABLE, before + b"\1", key) is None
                assert txn.seek(TABLE, before, key) == (before, case.model[before])
                assert txn.seek(TABLE, before + b"\0", key + b"\0") == record
                assert txn.seek(TABLE, before + b"\0") == record
                assert txn.seek("other", b"counter", b"d") is not None
            data = case.path.read_bytes()
            starts = [each.start() for each in re.finditer(key, data)]
            bits = [8 * at + 6 for at in starts if data[at - at % PAGE_BYTES + 10] == LEAF]
            for bit in bits:
                flip(case.path, bit)  # The key now sorts last.
            with closing(case.store.read()) as txn, suppress(StoreCorruptError):
                assert txn.seek(TABLE, before + b"\0", before + b"\1") is None
                assert txn.seek(TABLE, key, key + b"\0") == record
            for bit in bits:
                flip(case.path, bit)


def test_a_branch_page_that_changes_after_many_searches_is_noticed(tmp_path: Path) -> None:
    case = Case(tmp_path / "store.mdb")
    key = min(case.model)
    with closing(case.store), closing(case.store.read()) as txn:
        for _ in range(100):
            assert txn.get(TABLE, key) == case.model[key]
        data = case.path.read_bytes()
        for page in range(2 * PAGE_BYTES, len(data), PAGE_BYTES):
            if data[page + 10] == BRANCH:
                flip(case.path, 8 * (page + 8))  # LMDB ignores this field.
        with pytest.raises(StoreCorruptError, match="page checksum mismatch"):
            txn.get(TABLE, key)


@pytest.mark.patches
def test_emptied_leaves_are_not_verified_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lease revocation and the journal delete the first record until none is left."""
    verify, verified = PageChecksums.verify, []
    case = Case(tmp_path / "store.mdb")
    monkeypatch.setattr(
        PageChecksums, "verify", lambda *arguments: verified.append(verify(*arguments))
    )
    with closing(case.store), closing(case.store.write()) as txn:
        for key in sorted(case.model)[:100]:
            assert txn.seek(TABLE, b"\0") == (key, case.model[key])
            assert txn.delete(TABLE, key)
    assert 200 <= len(verified) < 350


@pytest.mark.parametrize("name", ["store.mdb", "store.mdb-lock"])
def test_a_replaced_file_is_noticed_before_another_process_reads_it(
    tmp_path: Path, name: str
) -> None:
    with closing(Case(tmp_path / "store.mdb").store) as store:
        store.verify_pages()
        shutil.copy(tmp_path / name, tmp_path / "copy")
        (tmp_path / "copy").replace(tmp_path / name)
        with pytest.raises(StoreCorruptError, match=f"{name} is missing or was replaced"):
            store.verify_pages()
