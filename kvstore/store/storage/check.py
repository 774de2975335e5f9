"""Offline verification of a data directory: all checksums in the WAL, snapshots and store.

The check is read-only. It does not run on a directory that is in use, where it could see partial
updates. It does not interpret records, so it cannot detect that the store has applied more entries
than the WAL contains. The member detects that at startup and exits.
"""

from __future__ import annotations

import faulthandler
import os
import resource
import signal
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

import google_crc32c
import lmdb
import msgpack

from kvstore.store.storage.checksummed import CRC_BYTES, RESIDUE, table_seed
from kvstore.store.storage.disk import Disk, OsDisk
from kvstore.store.storage.errors import (
    DiskError,
    EtcdDirectoryError,
    IncompatibleEngineError,
    SnapshotCorruptError,
    WalCorruptError,
    WalMissingError,
)
from kvstore.store.storage.layout import DirectoryLock, Layout, StoreMark
from kvstore.store.storage.limits import KEY_BYTES_MAX
from kvstore.store.storage.lmdb_engine import (
    check_engine,
    engine_name,
    open_file,
    table_name,
)
from kvstore.store.storage.lmdb_store import truncation_error
from kvstore.store.storage.long_keys import ID_BYTES, NODES
from kvstore.store.storage.page_cache import cache_id
from kvstore.store.storage.snapshot import snapshots, verify
from kvstore.store.storage.wal_scan import scan_log

_PROBLEMS_PER_TABLE_MAX: Final = 10
"""The maximum number of corrupt records reported per table. By then the file is clearly bad."""

_TABLES_MAX: Final = 256
_RECORD_BYTES_MIN: Final = 12
"""The smallest possible record: its pointer and header in the page, plus an empty value's CRC."""

_extend = google_crc32c.extend


@dataclass(frozen=True, slots=True)
class DataDirProblem:
    """A problem found by the check: its location, and a message with the remedy."""

    location: str
    message: str


@dataclass(frozen=True, slots=True)
class DataDirReport:
    """The result of a check. `notes` are informational and `problems` are problems."""

    problems: tuple[DataDirProblem, ...]
    notes: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether no problems were found."""
        return not self.problems


def check_data_dir(
    data_dir: Path, *, wal_dir: Path | None = None, disk: Disk | None = None
) -> DataDirReport:
    """Verifies a member's data directory without modifying it."""
    check = _Check(disk or OsDisk(), Layout(data_dir, wal_dir))
    check.run()
    return DataDirReport(tuple(check.problems), tuple(check.notes))


class _Check:
    def __init__(self, disk: Disk, layout: Layout) -> None:
        self._disk = disk
        self._layout = layout
        self.problems: list[DataDirProblem] = []
        self.notes: list[str] = []

    def run(self) -> None:
        layout = self._layout
        if not self._disk.exists(layout.member):
            self._report(str(layout.member), "no such directory; check --data-dir")
            return
        try:
            layout.reject_etcd_directory(self._disk)
        except EtcdDirectoryError as error:
            self._report(str(layout.data_dir), str(error))
            return
        holder = DirectoryLock.holder(layout.lock_file)
        if holder is not None:
            self._report(
                str(layout.data_dir), f"in use by process {holder}; stop it and check again"
            )
            return
        newest = self._check_snapshots()
        self._check_log(newest)
        self._check_store()

    def _report(self, location: str, message: str) -> None:
        self.problems.append(DataDirProblem(location, message))

    def _check_snapshots(self) -> int:
        """Verifies all snapshots. Returns the index of the newest valid one, or 0 if there is
        none."""
        newest = 0
        for path in snapshots(self._disk, self._layout.snap):
            try:
                header = verify(self._disk, path)
            except (SnapshotCorruptError, DiskError) as error:
                self._report(str(path), str(error))
            else:
                engine = header.engine
                self.notes.append(
                    f"snapshot {path.name}: good, entry {header.index}, engine {engine.name} "
                    f"{engine.version}"
                )
                newest = max(newest, header.index)
        return newest

    def _check_log(self, snapshot_index: int) -> None:
        directory = self._layout.wal
        try:
            scan = scan_log(self._disk, directory, keep_after=snapshot_index)
        except (WalCorruptError, WalMissingError, DiskError) as error:
            if isinstance(error, WalMissingError) and self._disk.exists(
                self._layout.bootstrap_marker
            ):
                self.notes.append(
                    "log: none; the first start was interrupted, start the member again"
                )
                return
            self._report(str(directory), str(error))
            return

        # Conditions that startup repairs automatically are notes, not problems.
        first, last = scan.segments[0].header.first_index, scan.last[0]
        self.notes.append(
            f"log: good, entries {first} to {last}, {len(scan.segments)} segments, "
            f"commit {scan.hard_state.commit}"
        )
        if scan.torn is not None:
            self.notes.append(
                f"log: torn write at byte {scan.torn.offset} of {scan.torn.path.name} "
                f"({scan.torn.reason}); it will be truncated at the next start"
            )
        if scan.missing_bytes:
            self.notes.append(
                f"log: {scan.segments[-1].path.name} is {scan.missing_bytes} bytes shorter than "
                "its allocated size; it will be padded with zeros at the next start (cannot "
                f"determine whether entries after {scan.last[0]} were lost)"
            )

        # Recovery requires that there is no gap between the snapshot and the log.
        if first > snapshot_index + 1:
            self._report(
                str(directory),
                f"entries are missing: the log starts at entry {first}, but the newest valid "
                f"snapshot ends at entry {snapshot_index}; restore the snapshot file or replace "
                "this member",
            )

    def _check_store(self) -> None:
        layout = self._layout
        if not self._disk.exists(layout.store):
            self.notes.append(
                "store: none; it will be built from the snapshot and log at the next start"
            )
            return
        trust = StoreMark(self._disk, layout.store_mark, cache_id(layout.store)).read()
        if not trust.is_trusted:
            self.notes.append(
                f"store: {trust.value}; it will be rebuilt from the snapshot and log at the next "
                "start"
            )
            return
        try:
            check_engine(self._disk, layout.store)
        except IncompatibleEngineError as error:
            self._report(str(layout.store), str(error))
            return
        self.notes.append(
            f"store: written by {engine_name(self._disk, layout.store) or 'an unknown engine'}"
        )
        # Use a child process: LMDB trusts its pages, and one that points outside the file kills the
        # process with a signal.
        notes, problems, failure = _run_forked(lambda: _check_tables(layout.store))
        self.notes += notes
        self.problems += (DataDirProblem(location, message) for location, message in problems)
        if failure:
            self._report(
                str(layout.store),
                f"corrupt page structure: {failure}; move the file away, and the next start will "
                "rebuild it from the snapshot and log",
            )


_Outcome = tuple[list[str], list[tuple[str, str]], str]
"""Notes, problems as (location, message), and the error that aborted the check, if any."""


def _run_forked(check: Callable[[], _Outcome]) -> _Outcome:
    """Runs a check in a forked child. If the child crashes, that is reported as a problem."""
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        # The child must never return into the parent's code.
        try:
            faulthandler.disable()
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.close(read_fd)
            try:
                outcome = check()
            except Exception as error:
                outcome = [], [], f"{type(error).__name__}: {error}"
            with os.fdopen(write_fd, "wb") as pipe:
                pipe.write(msgpack.packb(outcome))
        finally:
            os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd, "rb") as pipe:
        output = pipe.read()
    _, status = os.waitpid(child, 0)
    if os.WIFSIGNALED(status):
        name = signal.Signals(os.WTERMSIG(status)).name
        return [], [], f"reading it crashed with signal {name}"
    notes, problems, failure = msgpack.unpackb(output)
    return notes, [(location, message) for location, message in problems], failure


def _check_tables(path: Path) -> _Outcome:
    """Verifies every record in the store file."""
    tables = _Tables(path)
    try:
        tables.run()
    except lmdb.Error as error:
        return tables.notes, tables.problems, str(error)
    return tables.notes, tables.problems, ""


class _Tables:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._records_left = path.stat().st_size // _RECORD_BYTES_MIN
        """The maximum number of records that the file can hold. Without this limit, a cycle of
        pages would be traversed endlessly."""
        self.notes: list[str] = []
        self.problems: list[tuple[str, str]] = []

    def _report(self, location: str, message: str) -> None:
        self.problems.append((location, message))

    def run(self) -> None:
        path = self._path
        env = open_file(path, readonly=True, lock=False, create=False, max_dbs=_TABLES_MAX)
        try:
            if missing := truncation_error(env, path):
                raise lmdb.CorruptedError(missing)
            with env.begin() as txn:
                records = islice(txn.cursor().iternext(), _TABLES_MAX)
                names = [table_name(bytes(key)) for key, _ in records]
                counts = {name: self._check_table(env, txn, path, name) for name in names}
            self._check_nodes(path, counts)
        finally:
            env.close()

    def _check_table(
        self, env: lmdb.Environment, txn: lmdb.Transaction, path: Path, name: bytes
    ) -> tuple[int, int]:
        """Verifies each record. Returns the number of node pointers and the recorded node count."""
        seed = table_seed(name.decode())
        tail = name.endswith(b"/tail")
        pointer_bytes = KEY_BYTES_MAX + 1 + (ID_BYTES if tail else 0)
        records = pointers = nodes = corrupt = 0
        for record in txn.cursor(env.open_db(name, txn, create=False)).iternext():
            key, stored = bytes(record[0]), bytes(record[1])
            records += 1
            self._records_left -= 1
            if self._records_left < 0:
                raise lmdb.CorruptedError("more records than the file can hold")
            pointers += len(key) == pointer_bytes
            if _extend(seed, key + stored) != RESIDUE:
                corrupt += 1
                if corrupt <= _PROBLEMS_PER_TABLE_MAX:
                    self._report(
                        f"{path}, table {name.decode()}, key {key[:64].hex()} (hex)",
                        "record checksum mismatch; move the file away, and the next start will "
                        "rebuild it from the snapshot and log",
                    )
            elif tail and key == NODES:
                nodes = int.from_bytes(stored[:-CRC_BYTES], "big")
        self.notes.append(f"store: table {name.decode()}, {records} records, {corrupt} corrupt")
        return pointers, nodes

    def _check_nodes(self, path: Path, counts: dict[bytes, tuple[int, int]]) -> None:
        """Verifies that each long-key node has exactly one pointer."""
        for name, (pointers, nodes) in counts.items():
            if not name.endswith(b"/tail"):
                continue
            table = name.removesuffix(b"/tail")
            pointers += counts.get(table, (0, 0))[0]
            if pointers != nodes:
                self._report(
                    f"{path}, table {table.decode()}",
                    f"{nodes} long-key nodes but {pointers} pointers to them; move the file away, "
                    "and the next start will rebuild it from the snapshot and log",
                )
