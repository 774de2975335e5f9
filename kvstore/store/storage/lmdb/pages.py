"""Verifies every page and record of an LMDB file without LMDB, which crashes on corrupt pages.

    file      two meta pages, then branch, leaf, overflow and free pages
    meta      the records of the free list and of the main database, which lists the tables
    page      header (own number, flags, bounds of the unused space), node offsets, ..., nodes
    node      value size or child page, flags, key size, key, value or first overflow page

Only records have checksums (`checksummed`). The rest is redundant enough to be verified: nodes fill
the end of their page exactly, keys lie between their parent's, each database counts its pages and
records, and every page is either free or referenced once.

Each verification of a store above 4 MiB records the checksums of its pages. The next one reads
every page, but parses only the records of those that have changed since. `kvstore check` and
snapshots are always parsed in full.

If more than 1,000 pages have changed, a start verifies only what a read cannot: the tree, the
record counts, each page's offsets, and that all its keys belong there and are in order. A read
verifies the checksums of the records that it finds and of their neighbors, so the member answers
from no corrupt record. The background check then starts immediately, and is retried until it has a
result. A subprocess checks a large store while the member loads its modules and reads its log.
"""

from __future__ import annotations

import mmap
import struct
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from operator import lt, or_
from typing import Final, Literal, NamedTuple

import google_crc32c

from kvstore.store.storage.errors import DiskError
from kvstore.store.storage.limits import KEY_BYTES_MAX
from kvstore.store.storage.lmdb.checksummed import CRC_BYTES, RESIDUE, crc_reset_bytes, table_seed
from kvstore.store.storage.lmdb.leaf_nodes import BIG_VALUE, NODE, LeafNodes
from kvstore.store.storage.lmdb.long_keys import ID_BYTES, NODES

Read = Callable[[int, int], bytes]
"""Returns the bytes at an offset, up to a length."""
KeysRead = Literal["none", "ends", "all"]
"""Which keys of a leaf its summary covers."""
Leaf = tuple[int, bytes, bytes]
"""The number of records in a leaf, and the lowest and the highest of the keys that were read.
If none was read, the lowest is above the highest."""

_extend: Final = google_crc32c.extend
_MAGIC: Final = 0xBEEFC0DE
_HEADER_BYTES: Final = {1: 16, 3: 24}
"""The size of a page header in each file format: LMDB 0.9 and 1.0."""
_META: Final = struct.Struct("=II16x48s48sQQ")
_DATABASE: Final = struct.Struct("=IHHQQQQQ")
_BOUNDS: Final = struct.Struct("=HHH")
_NUMBER: Final = struct.Struct("=Q")
_unpack_node: Final = NODE.unpack_from
_unpack_number: Final = _NUMBER.unpack_from
_unpack_page_count: Final = struct.Struct("=I").unpack_from
_BRANCH: Final = 1
_LEAF: Final = 2
_OVERFLOW: Final = 4
_META_PAGE: Final = 8
_PAGE_KINDS: Final = 0x6F
"""The flags that determine how LMDB reads a page."""
_TABLE: Final = 2
_KEY_FLAGS, _INTEGER_KEYS, _ENCRYPTED = 0x7E, 8, 0x2000
_DEPTH_MAX: Final = 32
_NO_PAGE: Final = 2**64 - 1
_ABOVE_ALL_KEYS: Final = b"\xff" * 512
_TAIL: Final = "/tail"
"""The suffix of the table that has the rest of another table's long keys (`long_keys`)."""
_FREE_LIST, _MAIN = "(free list)", "(main)"
_UNVERIFIED_READ_BYTES_MAX: Final = 2 * 1024**2
"""A value up to this size is read together with the header that confirms its size."""


class Problem(NamedTuple):
    """A corrupt part of a store."""

    location: str
    reason: str


class _Database(NamedTuple):
    page_bytes: int
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    records: int
    root: int


class _Counts:
    """What has been found in one database."""

    def __init__(self) -> None:
        self.branch_pages = 0
        self.leaf_pages = 0
        self.overflow_pages = 0
        self.records = 0


class _CorruptPageError(Exception):
    """The current page cannot be used."""


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise _CorruptPageError(reason)


class PageVerifier:
    """Verifies one store. While another process writes to it, a read transaction must be open."""

    def __init__(
        self,
        read: Read,
        databases: Collection[str],
        *,
        max_problems: int = 1,
        without: Collection[str] = (),
        unchanged: bytes = b"",
        leaves: Sequence[Leaf | None] = (),
    ) -> None:
        """A store has exactly the `databases`, if any are given, or none at all. Those in
        `without` are not read, so it also remains unknown whether every page is accounted for.

        `unchanged` has a 1 for each page that is the same as when the store was known to be
        intact. `leaves` has the summaries of such pages (`leaf_summarizer`). Their records are only
        counted. Their keys are compared with the parent's bounds only if the parent has changed."""
        self._databases = set(databases)
        self._without = without
        self._read = read
        self._unchanged, self._leaves = unchanged, leaves
        self._skipped_overflow_pages = 0
        self._max_problems = max_problems
        self.problems: list[Problem] = []
        self.records: dict[str, int] = {}
        """The number of records that were found in each table."""
        self._header_bytes = self._page_bytes = self._transaction = 0
        self._is_lmdb_1 = False
        """Whether the file has the format of LMDB 1.0."""
        self._seen = bytearray()
        self._tables: dict[str, _Database] = {}
        self._pointers: Counter[str] = Counter()
        self._nodes: Counter[str] = Counter()
        """By table, the pointers to long-key nodes, and the recorded number of those nodes."""
        # The database that is being verified.
        self._name = ""
        self._is_table = False
        """False for the free list and the main database, whose records have no checksums."""
        self._seed = self._pointer_bytes = 0
        self._crc_reset = b""
        self._found = _Counts()

    def run(self) -> list[Problem]:
        """Returns up to `max_problems` problems. An unreadable page is one too."""
        try:
            free_list, main = self._read_meta()
        except (_CorruptPageError, struct.error, DiskError) as error:
            self._report("its meta pages", error)
            return self.problems
        self._database(_MAIN, main)
        if self._tables and self._databases and (differing := self._databases ^ {*self._tables}):
            self._report("its table names", f"missing or unknown: {sorted(differing)}")
        for name, table in self._tables.items():
            if name not in self._without:
                self._database(name, table)
                self.records[name] = self._found.records
        if self._without:
            return self.problems
        self._database(_FREE_LIST, free_list)
        known = self._seen
        if self._unchanged and known.count(0) == self._skipped_overflow_pages:
            known = bytearray(map(or_, known, self._unchanged, strict=False))
        if not self.problems and (0 in known or self._seen.count(0) < self._skipped_overflow_pages):
            self._report(f"page {known.find(0)}", "it is neither free nor in use")
        for name in () if self._unchanged else self._tables:
            pointers, nodes = self._pointers[name], self._nodes[name + _TAIL]
            if not self.problems and name + _TAIL in self._tables and pointers != nodes:
                self._report(f"table {name}", f"{nodes} long-key nodes but {pointers} pointers")
        return self.problems

    def _report(self, location: str, reason: object) -> None:
        if isinstance(reason, DiskError) and not reason.is_unreadable:
            raise reason
        if len(self.problems) < self._max_problems:
            self.problems.append(Problem(location, getattr(reason, "reason", str(reason))))

    def _read_meta(self) -> tuple[_Database, _Database]:
        """Returns the free list and the main database of the latest transaction."""
        start = self._read(0, 32)
        for version, size in _HEADER_BYTES.items():
            if struct.unpack_from("=II", start, size) == (_MAGIC, version):
                self._header_bytes = header = size
                break
        else:
            raise _CorruptPageError("not an LMDB file")
        page_bytes = _DATABASE.unpack(_META.unpack(self._read(header, _META.size))[2])[0]
        _require(page_bytes.bit_count() == 1 and 512 <= page_bytes <= 65536, "invalid page size")
        self._page_bytes, self._summarize = page_bytes, leaf_summarizer(start)
        self._is_lmdb_1 = header == _HEADER_BYTES[3]
        self._unpack_header = _page_header(header).unpack_from
        before, pages = b"", self._read(0, 2 * page_bytes)
        while pages != before:  # a commit may be writing one of them
            before, pages = pages, self._read(0, 2 * page_bytes)
        metas = []
        for at in (0, page_bytes):
            magic, other_version, free, main, last, transaction = _META.unpack_from(
                pages, at + header
            )
            free_list = _Database(*_DATABASE.unpack(free))
            flags = _BOUNDS.unpack_from(pages, at + header - _BOUNDS.size)[0]
            found = magic, other_version, free_list.page_bytes, flags & _PAGE_KINDS
            _require(found == (_MAGIC, version, page_bytes, _META_PAGE), "invalid header")
            _require(not free_list.flags & _ENCRYPTED, "invalid flags")
            metas.append((transaction, last, free_list, _Database(*_DATABASE.unpack(main))))
        # LMDB selects a meta page by the parity of the latest transaction.
        even, odd = metas[0][0], metas[1][0]
        _require(even == odd == 0 or (abs(even - odd), odd % 2) == (1, 1), "invalid transactions")
        self._transaction, last, free_list, main = metas[odd > even]
        # Free pages at the end may never have been written.
        is_plausible = last < 2**40 and self._read(max(last - 2**20, 0) * page_bytes, 1)
        _require(bool(last and is_plausible), "invalid size")
        self._seen = bytearray(last + 1)
        is_usable = self._unchanged and page_bytes == mmap.PAGESIZE
        self._unchanged = self._unchanged.ljust(last + 1, b"\0") if is_usable else b""
        self._leaves = self._leaves[: last + 1] if is_usable else ()
        self._claim(0, 2)
        return free_list, main

    def _claim(self, number: int, count: int) -> None:
        """Accounts for pages, which must not have been referenced before."""
        seen, end = self._seen, number + count
        if count == 0 or end > len(seen):
            raise _CorruptPageError(f"page {number} is beyond the end of the store")
        if seen[number] if count == 1 else 1 in seen[number:end]:
            raise _CorruptPageError(f"page {number} is referenced twice")
        if count == 1:
            seen[number] = 1
        else:
            seen[number:end] = b"\1" * count

    def _database(self, name: str, record: _Database) -> None:
        self._name = name
        self._is_table = name not in (_MAIN, _FREE_LIST)
        self._found = found = _Counts()
        self._seed = table_seed(name)
        self._crc_reset = crc_reset_bytes(self._seed)
        self._pointer_bytes = KEY_BYTES_MAX + 1 + name.endswith(_TAIL) * ID_BYTES
        known = len(self.problems)
        if name == _FREE_LIST:
            # Its other flags are those of the environment.
            flags = (record.flags ^ _INTEGER_KEYS) & _KEY_FLAGS
        else:
            # The page size is unused here, but other values keep a store from opening.
            flags = record.flags | record.page_bytes
        if flags or record.depth > _DEPTH_MAX or (record.root == _NO_PAGE) != (record.depth == 0):
            self._report(f"the record of table {name}", "invalid flags or depth")
        elif record.depth:
            self._page(record.root, record.depth, b"", None)
        if self._unchanged and record.overflow_pages > found.overflow_pages:
            self._skipped_overflow_pages += record.overflow_pages - found.overflow_pages
            found.overflow_pages = record.overflow_pages
        pages = found.branch_pages, found.leaf_pages, found.overflow_pages
        if len(self.problems) == known and (pages, found.records) != (record[3:6], record.records):
            self._report(
                f"table {name}",
                f"it has {found.records} records in {sum(pages)} pages, but should have "
                f"{record.records} in {sum(record[3:6])}",
            )

    def _page(self, number: int, depth: int, low: bytes, high: bytes | None) -> None:
        """Verifies a subtree whose keys must be at least `low` and less than `high`."""
        if len(self.problems) >= self._max_problems:
            return
        header = self._header_bytes
        try:
            self._claim(number, 1)
            kind = _LEAF if depth == 1 else _BRANCH
            page, lower, upper = self._read_page(number, kind, self._page_bytes)
            if self._is_lmdb_1:  # its offsets exclude the header
                page = page[header:]
                header = 0
            _require(header < lower <= upper and lower % 2 == 0, "invalid bounds")
            offsets: list[int] = memoryview(page[header:lower]).cast("H").tolist()
            _require(min(offsets) == upper and len(set(offsets)) == len(offsets), "invalid nodes")
            if depth > 1:
                self._found.branch_pages += 1
                self._branch(number, page, offsets, upper, depth, low, high)
            else:
                self._found.leaf_pages += 1
                self._leaf(page, offsets, upper, low, high)
        except (_CorruptPageError, struct.error, UnicodeDecodeError, DiskError) as error:
            self._report(f"table {self._name}, page {number}", error)

    def _read_page(self, number: int, kind: int, size_bytes: int) -> tuple[bytes, int, int]:
        """Returns up to `size_bytes` from the start of a page, and the bounds in its header."""
        data = self._read(number * self._page_bytes, size_bytes)
        _require(len(data) >= self._page_bytes, "the file is truncated")
        header: tuple[int, int, int, int] = self._unpack_header(data)
        found, flags, lower, upper = header
        _require(found == number and flags == kind, "invalid page number or flags")
        if self._is_lmdb_1:
            # LMDB 1.0 would modify a page of a later transaction in place.
            written_in: int = _unpack_number(data, _NUMBER.size)[0]
            _require(written_in <= self._transaction, "invalid transaction")
        return data, lower, upper

    def _branch(
        self,
        number: int,
        page: bytes,
        offsets: list[int],
        upper: int,
        depth: int,
        low: bytes,
        high: bytes | None,
    ) -> None:
        unpack, body = NODE.unpack_from, page[NODE.size :]
        numbers, upper_bits, key_sizes = zip(*[unpack(page, at) for at in offsets], strict=True)
        key_bytes = sum(size + (size & 1) for size in key_sizes)
        _require_filled(page, upper, NODE.size * len(offsets) + key_bytes)
        keys = [body[at : at + size] for at, size in zip(offsets, key_sizes, strict=True)]
        keys = [low, *self._sortable(keys[1:])]  # LMDB ignores the first one
        _require_order(keys, low, high)
        leaves = self._leaves if depth == 2 and self._is_table else ()
        seen, sizes = self._seen, []
        for child, bits, start, end in zip(
            numbers, upper_bits, keys, [*keys[1:], high], strict=True
        ):
            # A table's first and last leaf are always parsed, which proves its name.
            leaf = leaves[child] if start and not bits and child < len(leaves) else None
            if leaf and leaf[1] > leaf[2] and not self._unchanged[number]:
                # Below a changed branch, a leaf may be unchanged because its write was lost.
                content = self._read_page(child, _LEAF, self._page_bytes)[0]
                leaf = self._summarize(content, child, "ends")
            if leaf and end and start <= leaf[1] and leaf[2] < end and not seen[child]:
                seen[child] = 1
                sizes.append(leaf[0])
            else:
                self._page(child | bits << 32, depth - 1, start, end)
        self._found.records += sum(sizes)
        self._found.leaf_pages += len(sizes)

    def _leaf(
        self, page: bytes, offsets: list[int], upper: int, low: bytes, high: bytes | None
    ) -> None:
        nodes = LeafNodes(page, offsets, is_aligned=self._is_lmdb_1)
        keys, records = nodes.keys, nodes.records
        if nodes.longest_key >= self._pointer_bytes:
            pointers = list(map(len, keys)).count(self._pointer_bytes)
            self._pointers[self._name.removesuffix(_TAIL)] += pointers
        self._found.records += len(offsets)
        _require_filled(page, upper, nodes.used_bytes)
        _require_order(self._sortable(keys), low, high)
        if keys[0] == NODES and self._name.endswith(_TAIL):
            self._nodes[self._name] = int.from_bytes(records[0][len(NODES) : -CRC_BYTES])
        is_plain = self._is_table and not nodes.flags
        if is_plain and _extend(self._seed, self._crc_reset.join(records)) == RESIDUE:
            return
        is_main = self._name == _MAIN
        for key, record, at in zip(keys, records, offsets, strict=True):
            node: tuple[int, int, int] = _unpack_node(page, at)
            size, flag, _ = node
            value = record[len(key) :]
            try:
                _require(flag == _TABLE if is_main else flag in (0, BIG_VALUE), "flags")
                self._record(key, self._overflow(value, size) if flag == BIG_VALUE else value)
            except (_CorruptPageError, DiskError) as error:
                self._report(f"table {self._name}, key {key[:64].hex()} (hex)", error)

    def _overflow(self, reference: bytes, size: int) -> memoryview:
        """Returns a value that has its own pages."""
        header, page_bytes = self._header_bytes, self._page_bytes
        end = header + size
        number: int = _unpack_number(reference)[0]
        _require(number < len(self._seen), "an overflow page is beyond the end of the store")
        first_bytes = end if page_bytes < end <= _UNVERIFIED_READ_BYTES_MAX else page_bytes
        data = self._read_page(number, _OVERFLOW, first_bytes)[0]
        count: int = _unpack_page_count(data, header - 4)[0]
        repeated = len(reference) <= 16 or reference[16:] == _NUMBER.pack(count)
        _require(repeated and end <= count * page_bytes, "invalid number of pages")
        self._claim(number, count)
        self._found.overflow_pages += count
        if end > first_bytes:
            data = self._read(number * page_bytes, end)
        return memoryview(data)[header:end]

    def _record(self, key: bytes, value: bytes | memoryview) -> None:
        if self._is_table:
            crc: int = _extend(_extend(self._seed, key), value)
            _require(crc == RESIDUE, "record checksum mismatch")
        elif self._name == _MAIN:
            self._tables[key.removesuffix(b"\0").decode()] = _Database(*_DATABASE.unpack(value))
        else:
            (transaction,), (count,) = _NUMBER.unpack(key), _NUMBER.unpack_from(value)
            _require(transaction <= self._transaction and 8 * count < len(value), "invalid entry")
            pages = struct.unpack_from(f"={count}Q", value, 8)
            _require(all(map(lt, pages[1:], pages, strict=False)), "free pages are out of order")
            for number in pages:
                self._claim(number, 1)

    def _sortable(self, keys: list[bytes]) -> list[bytes]:
        if self._name != _FREE_LIST:
            return keys
        return [_NUMBER.unpack(key)[0].to_bytes(8) for key in keys]


def leaf_summarizer(first_page: bytes) -> Callable[[bytes, int, KeysRead], Leaf | None]:
    """Returns a function that summarizes a page of this file, unless it is not a plausible leaf.

    A lost or torn write leaves the records of other keys, with valid checksums, and a read would
    report the lost keys as absent. A single outdated sector shows only in the order of all keys.
    The first and the last key suffice for a page that is known to be unchanged.
    """
    is_old = first_page[16:24] == struct.pack("=II", _MAGIC, 1)
    header = _HEADER_BYTES[1 if is_old else 3]
    base = 0 if is_old else header
    key_start = base + NODE.size
    last_max = mmap.PAGESIZE - key_start
    unpack = _page_header(header).unpack_from

    def summarize(page: bytes, number: int, which: KeysRead) -> Leaf | None:
        found, flags, lower, first = unpack(page)
        if found != number or flags != _LEAF or lower % 2:
            return None
        if which == "none":
            return len(page[header : base + lower]) // 2, _ABOVE_ALL_KEYS, b""
        words = memoryview(page).cast("H")
        offsets = words[header // 2 : (base + lower) // 2].tolist()
        if not offsets or min(offsets) != first or max(offsets) > last_max:
            return None
        # A start runs this loop for every key, and it is faster than comparing a list of them.
        body, sizes, key = page[key_start:], words[key_start // 2 - 1 :], b""
        for at in offsets if which == "all" else offsets[:: len(offsets) - 1 or 1]:
            previous, key = key, body[at : at + sizes[at >> 1]]
            if key <= previous:
                return None
        at = offsets[0]
        return len(offsets), body[at : at + sizes[at >> 1]], key

    return summarize


def _page_header(header_bytes: int) -> struct.Struct:
    """Returns the layout of a page's own number, flags, and bounds of its unused space."""
    return struct.Struct(f"=Q{header_bytes - _NUMBER.size - _BOUNDS.size}xHHH")


def _require_filled(page: bytes, upper: int, node_bytes: int) -> None:
    """Verifies that the nodes, each padded to an even size, fill the page from `upper` on."""
    _require(upper + node_bytes == len(page), "a node is missing or has an invalid size")


def _require_order(keys: list[bytes], low: bytes, high: bytes | None) -> None:
    is_ordered = low <= keys[0] and (high is None or keys[-1] < high)
    for index in range(1, len(keys)):
        if keys[index] <= keys[index - 1]:
            is_ordered = False
    _require(is_ordered, "keys are out of order")
