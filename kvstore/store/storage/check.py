"""Offline verification of a data directory: the WAL, and the content of snapshots and the store.

The check is read-only. It does not run on a directory that is in use, where it could see partial
updates. It does not interpret records, so it cannot detect that the store has applied more entries
than the WAL contains. The member detects that at startup.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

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
from kvstore.store.storage.lmdb.engine import check_engine, engine_name
from kvstore.store.storage.lmdb.pages import PageVerifier
from kvstore.store.storage.lmdb.verification import open_image
from kvstore.store.storage.page_cache import cache_id
from kvstore.store.storage.snapshot import describe_foreign, snapshots, verify
from kvstore.store.storage.store import TableSpec, database_names
from kvstore.store.storage.wal.scan import scan_log

_PROBLEMS_MAX: Final = 10
"""The maximum number of problems reported per file. By then the file is clearly bad."""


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
    data_dir: Path,
    *,
    wal_dir: Path | None = None,
    disk: Disk | None = None,
    tables: Sequence[TableSpec] = (),
) -> DataDirReport:
    """Verifies a member's data directory without modifying it, and that it has these tables."""
    check = _Check(disk or OsDisk(), Layout(data_dir, wal_dir), database_names(tables))
    check.run()
    return DataDirReport(tuple(check.problems), tuple(check.notes))


class _Check:
    def __init__(self, disk: Disk, layout: Layout, databases: list[str]) -> None:
        self._databases = databases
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
                continue
            if self._check_content(path, "the member sets the file aside and takes a new snapshot"):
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

        if problem := describe_foreign(self._disk, self._layout.snap, scan.identity.cluster_id):
            self._report(str(directory), problem)

        # Conditions that startup repairs automatically are notes, not problems.
        first, last = scan.segments[0].header.first_index, scan.last[0]
        self.notes.append(
            f"log: good, entries {first} to {last}, {len(scan.segments)} segments, "
            f"commit {scan.hard_state.commit}"
        )
        if scan.last[1] < scan.segments[-1].header.repair_term:
            self.notes.append("log: incomplete; the member is repairing it from its peers")
        if scan.witness is None:
            self.notes.append("log: no intact witness; the next start will write one")
        if scan.torn is not None:
            self.notes.append(
                f"log: torn write at byte {scan.torn.offset} of {scan.torn.path.name} "
                f"({scan.torn.reason}); it will be truncated at the next start"
            )
        if scan.missing_bytes:
            self.notes.append(
                f"log: {scan.segments[-1].path.name} is {scan.missing_bytes} bytes shorter than "
                "its allocated size; it will be padded with zeros at the next start"
            )

        # Recovery requires that there is no gap between the snapshot and the log.
        if first > snapshot_index + 1:
            self._report(
                str(directory),
                f"entries are missing: the log starts at entry {first}, but the newest valid "
                f"snapshot ends at entry {snapshot_index}; unless the store is intact, the next "
                "start repairs this member from its peers",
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
        remedy = "the next start will rebuild the store from the snapshot and log"
        self._check_content(layout.store, remedy)

    def _check_content(self, path: Path, remedy: str) -> bool:
        """Returns whether all pages and records of a store or snapshot are intact."""
        with open_image(path) as read:
            verifier = PageVerifier(read, self._databases, max_problems=_PROBLEMS_MAX)
            for location, reason in verifier.run():
                self._report(f"{path}, {location}", f"{reason}; {remedy}")
        if path == self._layout.store:
            self.notes += (f"store: table {t}, {n} records" for t, n in verifier.records.items())
        return not verifier.problems
