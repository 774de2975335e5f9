"""Writes a backup of what is provably intact in a stopped member's files, without changing them.

The backup has the newest state that passes verification, followed by the log up to its first
unreadable entry. Entries that an unreadable part may have replaced are left out. The last entries
may have had an unknown outcome.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.base.atomic_files import create_new, sync_file
from kvstore.base.paths import exists
from kvstore.store.backup.bbolt_writer import BoltWriter
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.member.data.member_files import apply_entries
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage import snapshot
from kvstore.store.storage.access import check_access
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import DirectoryLockedError, StorageError
from kvstore.store.storage.layout import DAMAGED_SUFFIX, DirectoryLock, Layout, StoreMark
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.lmdb.verification import verify_content
from kvstore.store.storage.page_cache import cache_id
from kvstore.store.storage.wal.remains import (
    committed_entries,
    find_end,
    intact_entries,
    readable_headers,
    segment_files,
)
from kvstore.store.storage.wal.scan import scan_log
from kvstore.store.storage.wal.witness import Witness, read_witness


class Salvaged(NamedTuple):
    """What a salvaged backup contains."""

    source: Path
    """The store or snapshot that it starts from."""
    entries: int
    """The number of log entries that were applied to it."""
    revision: int
    last: tuple[int, int]
    """The term and index of its last entry. Among members, the highest has the latest writes."""
    missing: str
    """What the member may have acknowledged but the backup lacks, or ""."""
    skipped: list[str]
    """The files that could not be used, each with the reason."""


def salvage(data_dir: Path, wal_dir: Path | None, target: Path) -> Salvaged:
    """Creates the backup `target`, which must not exist. Raises StorageError or OSError."""
    layout, disk = Layout(data_dir, wal_dir), OsDisk()
    if os.path.lexists(target):
        raise StorageError(f"cannot save the backup: {target} exists; specify a new file")
    own = (layout.member, layout.db, layout.snap, layout.wal)
    if target.parent.resolve() in map(Path.resolve, own):
        raise StorageError(
            f"cannot save the backup: {target} is among the member's files; specify another "
            "directory"
        )
    check_access(layout, writable=False)
    if holder := DirectoryLock.holder(layout.lock_file):
        raise DirectoryLockedError(data_dir, holder)
    skipped: list[str] = []
    witness = read_witness(disk, layout.wal)
    segments = segment_files(disk, layout.wal, DAMAGED_SUFFIX)
    owner = witness or next(readable_headers(disk, segments[::-1]), None)
    if owner and (problem := snapshot.describe_foreign(disk, layout.snap, owner.cluster_id)):
        raise StorageError(problem)
    end = witness and find_end(disk, layout.wal, witness)
    known = end or witness
    last_term = known.last_term if known else _last_term(layout)
    with tempfile.TemporaryDirectory(prefix=".kvstore-", dir=target.parent) as scratch:
        copy, backup = Path(scratch, "store.mdb"), Path(scratch, "backup")
        source = next(_intact_states(layout, copy, skipped), None)
        if source is None:
            reasons = "; ".join(skipped) or "there are none"
            raise StorageError(
                f"cannot salvage {data_dir}: no store or snapshot is intact ({reasons}); try "
                "another member, or restore a backup"
            )
        with closing(LmdbStore(copy, StateMachine.TABLES)) as store:
            machine = StateMachine(store)
            entries = intact_entries(disk, segments, (machine.applied_index, machine.applied_term))
            # The leader of the last term cannot have replaced its own entries.
            if entries and (last_term is None or entries[-1].term < last_term):
                entries = committed_entries(disk, segments, entries)
            for start in range(0, len(entries), 1000):
                apply_entries(machine, entries[start : start + 1000])
            if not machine.applied_index:
                raise StorageError(
                    f"cannot salvage {data_dir}: {source} is empty; try another member, or restore "
                    "a backup"
                )
            _write_backup(store, backup)
        target.touch(exist_ok=False)  # Another process may have created it meanwhile.
        backup.replace(target)
    disk.sync_dir(target.parent)
    missing = _describe_missing(machine.applied_index, known, end)
    last = machine.applied_term, machine.applied_index
    return Salvaged(source, len(entries), machine.revision, last, missing, skipped)


def _last_term(layout: Layout) -> int | None:
    """Returns the term of the log's last entry, or None if the log is corrupt."""
    with suppress(StorageError):
        return scan_log(OsDisk(), layout.wal, keep_after=0).last[1]
    return None


def _intact_states(layout: Layout, copy: Path, skipped: list[str]) -> Iterator[Path]:
    """Copies each state that passes verification to `copy`, and yields its source."""
    disk = OsDisk()
    trust = StoreMark(disk, layout.store_mark, cache_id(layout.store)).read()
    stores = [layout.store] if exists(layout.store) else []
    if stores and not trust.is_trusted:
        skipped.append(f"{stores.pop()}: {trust.value}")
    for path in (*stores, *snapshot.snapshots(disk, layout.snap)):
        try:
            if path == layout.store:
                shutil.copyfile(path, copy)
            else:
                snapshot.extract_to(disk, path, copy)
            verify_content(copy, StateMachine.TABLES)
        except (StorageError, OSError) as error:
            skipped.append(f"{path}: {getattr(error, 'reason', error)}")
        else:
            yield path


def _write_backup(store: LmdbStore, path: Path) -> None:
    digest = hashlib.sha256()
    with closing(store.read()) as txn, create_new(path, 0o600) as file:
        for chunk in BoltWriter(exported_buckets(txn)).chunks():
            digest.update(chunk)
            file.write(chunk)
        file.write(digest.digest())
        sync_file(file)


def _describe_missing(index: int, known: Witness | None, end: Witness | None) -> str:
    """Returns which acknowledged entries may follow `index`, or "" if none can."""
    is_known = end is not None and end.last_term >= end.repair_term
    if known is not None and known.last_index > index:
        more = "" if is_known else ", and possibly more"
        return f"log entries {index + 1} to {known.last_index}{more}"
    return "" if is_known else f"any log entries after {index}, because the log's end is unknown"
