"""A member's data directory: the lock, the WAL, snapshots and the store.

These functions block on disk I/O and must be called from a worker thread. Operations are ordered so
that `recovery` can use the files after a crash between any two steps. Comments point out where the
order matters.
"""

from __future__ import annotations

import logging
import re
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from kvstore.store.backup.export_process import ExportedStore
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.disk_usage import DiskUsage, measure_usage
from kvstore.store.member.data.repair_history import SNAPSHOT, STORE, RepairHistory
from kvstore.store.member.data.snapshot_process import describe
from kvstore.store.member.errors import ForeignDataDirError
from kvstore.store.member.host import Host, Lock
from kvstore.store.member.leases.lessor import minimum_ttl_s
from kvstore.store.member.limits import APPLY_BATCH_ENTRIES, DAMAGED_BYTES_MAX
from kvstore.store.statemachine import StateMachine, StateMachineConfig
from kvstore.store.statemachine.quota import WHEN_FULL_PERCENT
from kvstore.store.statemachine.tables import KEYS
from kvstore.store.storage import snapshot
from kvstore.store.storage.device_check import require_working_device
from kvstore.store.storage.disk import Disk, replace_file
from kvstore.store.storage.errors import (
    DiskError,
    SnapshotCorruptError,
    StorageError,
    StoreCorruptError,
    WalMissingError,
)
from kvstore.store.storage.fault_points import disk_point, store_point
from kvstore.store.storage.layout import DAMAGED_SUFFIX, Layout, StoreMark, StoreTrust
from kvstore.store.storage.lmdb.engine import check_engine
from kvstore.store.storage.snapshot_stream import LiveSnapshot, SnapshotStream
from kvstore.store.storage.store import Store
from kvstore.store.storage.wal.log import RecoveredLog, Wal, WalIdentity, log_exists
from kvstore.store.storage.wal.scan import Scan, scan_log
from kvstore.store.storage.wal.witness import WITNESS_NAME
from raft.types import Entry, HardState, SnapshotMeta

_LOG = logging.getLogger(__name__)
_SCRATCH = "scratch"
_ADMITTED = re.compile(r"admitted-([0-9]+)")
_RESTORED = re.compile(r"restored-([0-9a-f]{1,16})")


@dataclass(frozen=True, slots=True, order=True)
class SnapshotFile:
    """A snapshot on disk. Instances sort from oldest to newest."""

    index: int
    term: int
    path: Path = field(compare=False)


class StoreSizes(NamedTuple):
    """The size of the store file, and the size of its pages that are in use."""

    total_bytes: int
    in_use_bytes: int


class MemberFiles:
    """The locked data directory of one member, and its open store."""

    def __init__(
        self, config: MemberConfig, host: Host, disk: Disk, layout: Layout, lock: Lock
    ) -> None:
        self._config = config
        self._host = host
        self.disk = disk
        self._layout = layout
        self.log_dir = layout.wal
        self.snapshot_dir = layout.snap
        """The directory of local and received snapshot files."""
        self._next_store = layout.next_store
        self.received_store = layout.received_store
        """The store that is extracted from a snapshot while it arrives."""
        self._is_next_store_received = False
        self._lock = lock
        self._store: Store | None = None
        self._sizes = StoreSizes(0, 0)
        self._sizes_frozen = False
        self._early_scan: Scan | None = None
        self.is_frozen = False
        """Whether the store stands in for a snapshot, and so must stay synced and unchanged."""
        self.is_verified = True
        """False until this process has verified all records, after a quick start or a transfer."""
        self.repairs = RepairHistory(disk, layout.repairs, host.wall_s)
        ticks = max(2, config.election_ms // config.heartbeat_ms)
        self.machine_config = StateMachineConfig(
            min_lease_ttl_s=minimum_ttl_s(ticks, config.heartbeat_ms),
            max_learners=config.max_learners,
            quota_bytes=config.quota_bytes,
            quota_counts_use=config.auto_compaction_quota_percent > 0,
            history_fills_quota=config.auto_compaction_quota_percent == WHEN_FULL_PERCENT,
        )

    @classmethod
    def lock(cls, config: MemberConfig, host: Host) -> MemberFiles:
        """Locks the data directory for this process.

        Raises DirectoryLockedError, DiskError or IncompatibleStoreError before anything is written.
        """
        disk = host.disk(sync=not config.unsafe_no_fsync)
        layout = Layout(config.data_dir, config.wal_dir)
        layout.reject_etcd_directory(disk)
        lock = host.lock(layout)
        try:
            check_engine(disk, layout.store)
            layout.create(disk)
            files = cls(config, host, disk, layout, lock)
            files._remove_temporary_files()
        except BaseException:
            lock.release()
            raise
        return files

    def usage(self) -> DiskUsage:
        """Measures the disks and this member's files."""
        return measure_usage(self.disk, self._layout)

    def scratch_dir(self) -> Path:
        """Returns a directory on the data disk for large temporary files. It is cleared at
        startup."""
        directory = self._layout.member / _SCRATCH
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _remove_temporary_files(self) -> None:
        """Removes the temporary files of an interrupted process."""
        snapshot.remove_unfinished(self.disk, self.snapshot_dir)
        shutil.rmtree(self._layout.member / _SCRATCH, ignore_errors=True)
        self.drop_next_store()
        self.disk.unlink(self.received_store)
        self.disk.unlink(self._layout.replaced_store)
        self.disk.unlink(self._lock_of(self._next_store))
        self.disk.unlink(self._next_store.with_suffix(".tmp"))  # from version 1.1

    # ---- the WAL ---------------------------------------------------------------------------

    def has_log(self) -> bool:
        """Returns whether the directory is initialized. The WAL is created last in a bootstrap.

        Raises WalMissingError if the directory was initialized but the WAL is gone together with
        its witness: the member has lost its votes and must not start over. A bootstrap may be
        discarded only while its marker shows that it never created a WAL.
        """
        if log_exists(self.disk, self.log_dir):
            return True
        evidence = None if self.disk.exists(self._layout.bootstrap_marker) else self.state_file()
        if evidence is not None and not self.disk.exists(self.log_dir / WITNESS_NAME):
            raise WalMissingError(self.log_dir, evidence)
        return evidence is not None

    def state_file(self) -> Path | None:
        """Returns a file that shows that a member has stored its state here, if there is one."""
        # The store marker is created before the first store and outlives the last one.
        remains = [self._layout.store, self._layout.store_mark]
        remains += snapshot.snapshots(self.disk, self.snapshot_dir)
        if self._config.wal_dir is None:  # Otherwise it says nothing about this directory.
            remains.append(self.log_dir / WITNESS_NAME)
        return next(filter(self.disk.exists, remains), None)

    def begin_bootstrap(self, votes_from_term: int = 0) -> None:
        """Durably marks a bootstrap as in progress, and removes the remains of an interrupted one.

        Do not use this for a restore: `has_log` must reject an interrupted restore, so that the
        member does not start again without data.

        `votes_from_term` (see `empty_start`) is recorded too, because it must survive a restart.
        """
        layout = self._layout
        if self.disk.exists(layout.bootstrap_marker):
            for path in snapshot.snapshots(self.disk, self.snapshot_dir):
                self.disk.unlink(path)
            for path in (layout.store, self._lock_of(layout.store)):
                self.disk.unlink(path)
        else:
            self.disk.create(layout.bootstrap_marker).close()
        for name in self.disk.list(layout.member):
            if _ADMITTED.fullmatch(name) or _RESTORED.fullmatch(name):
                self.disk.unlink(layout.member / name)
        if votes_from_term:
            self.disk.create(layout.member / f"admitted-{votes_from_term}").close()
        # Sync even if the marker already existed, because its creator may have crashed before
        # syncing.
        self.disk.sync_dir(layout.member)
        disk_point("bootstrap.marked", self._layout.member)

    def begin_restore(self) -> None:
        """Makes `has_log` reject this directory until the restore has created the log, and gives
        the directory a random ID (see `statemachine.incarnation`)."""
        self._mark().set_in_use()
        directory_id = 1 + self._host.below(2**63)
        self.disk.create(self._layout.member / f"restored-{directory_id:x}").close()
        self.disk.sync_dir(self._layout.member)

    def directory_id(self) -> int:
        """Returns the ID recorded by `begin_restore`, or 0."""
        matches = map(_RESTORED.fullmatch, self.disk.list(self._layout.member))
        return max((int(each[1], 16) for each in matches if each), default=0)

    def votes_from_term(self) -> int:
        """Returns the term recorded by `begin_bootstrap`, or 0."""
        matches = map(_ADMITTED.fullmatch, self.disk.list(self._layout.member))
        return max((int(each[1]) for each in matches if each), default=0)

    def _finish_bootstrap(self) -> None:
        """Removes the bootstrap marker.

        This must happen before a vote or entry is written to the WAL. Otherwise a later start could
        discard them as an interrupted bootstrap.
        """
        if self.disk.exists(self._layout.bootstrap_marker):
            self.disk.unlink(self._layout.bootstrap_marker)
            self.disk.sync_dir(self._layout.member)
            disk_point("bootstrap.done", self._layout.member)

    def was_forced(self) -> bool:
        """Returns whether the previous start used --force-new-cluster."""
        return self.disk.exists(self._layout.forced_marker)

    def record_forced(self, *, forced: bool) -> None:
        """Durably records whether this start used --force-new-cluster."""
        if forced == self.was_forced():
            return
        if forced:
            self.disk.create(self._layout.forced_marker).close()
        else:
            self.disk.unlink(self._layout.forced_marker)
        self.disk.sync_dir(self._layout.member)

    def create_log(
        self, identity: WalIdentity, base: tuple[int, int], hard_state: HardState
    ) -> Wal:
        """Creates an empty WAL that starts after `base`, which completes the bootstrap."""
        wal = Wal.create(
            self.disk,
            self.log_dir,
            identity,
            base=base,
            hard_state=hard_state,
            segment_bytes=self._config.wal_segment_bytes,
        )
        disk_point("bootstrap.log_created", self._layout.member)
        self._finish_bootstrap()
        return wal

    def open_log(
        self, *, keep_after: int, applied: int, settled: int = 0
    ) -> tuple[Wal, RecoveredLog]:
        """Opens the WAL and returns its entries after `keep_after`. Raises WalCorruptError.

        A WAL that ends before `applied`, the store's applied index, is rejected. Entries up to
        `settled` need not be read.
        """
        earlier, self._early_scan = self._early_scan, None
        wal, recovered = Wal.open(
            self.disk,
            self.log_dir,
            keep_after=keep_after,
            applied=applied,
            settled=settled,
            segment_bytes=self._config.wal_segment_bytes,
            earlier=earlier,
        )
        self._finish_bootstrap()
        return wal, recovered

    def _scan_log_early(self) -> None:
        """Reads the log for the next `open_log`, before the store's applied index is known."""
        self._early_scan = scan_log(self.disk, self.log_dir, keep_after=0, settled=sys.maxsize)

    # ---- the store -------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        assert self._store is not None, "the store is not open"
        return self._store

    @property
    def store_open(self) -> bool:
        return self._store is not None

    def store_sizes(self) -> StoreSizes:
        """Returns the store's sizes, or the last ones while frozen. Safe to call on the loop."""
        if not self._sizes_frozen:
            self._sizes = StoreSizes(self.store.size_bytes(), self.store.size_in_use_bytes())
        return self._sizes

    def freeze_sizes(self) -> None:
        """Freezes `store_sizes`. Call this on the loop before a thread closes the store."""
        self._sizes_frozen = True

    def begin_swap(self) -> None:
        """Freezes `store_sizes` at their current values."""
        self.store_sizes()
        self.freeze_sizes()

    def end_swap(self) -> None:
        """Unfreezes `store_sizes`. Call this on the loop once the new store is open."""
        self._sizes_frozen = False

    @staticmethod
    def _lock_of(store: Path) -> Path:
        return store.with_name(store.name + "-lock")

    def store_trusted(self) -> bool:
        """Returns whether the store is intact: it was closed cleanly, or the page cache
        survived."""
        return self.disk.exists(self._layout.store) and self._mark().read().is_trusted

    def verify_store(self, stop: Callable[[], bool] | None = None, *, quick: bool = False) -> None:
        """Raises StoreCorruptError unless the store file is intact. See `Host.verify_content`."""
        # The transaction keeps an open store from reusing the pages that are being read.
        with nullcontext() if self._store is None else closing(self._store.read()):
            try:
                if quick:
                    self.is_verified = self._host.verify_for_start(
                        self._layout.store, self._scan_log_early
                    )
                else:
                    self._host.verify_content(self._layout.store, stop)
            except FileNotFoundError:
                raise StoreCorruptError(
                    self._layout.store, "its directory", "it is missing"
                ) from None
        if self._store is not None:
            self._store.verify_pages()
            self._store.is_verified = self.is_verified = True

    def crashes(self) -> int:
        """Returns the number of crashes by a fatal signal since the last `forget_crashes`."""
        with suppress(OSError, DiskError), closing(self.disk.open(self._layout.crashes)) as file:
            return file.read_at(0, file.size()).count(b"Fatal Python error")
        return 0

    def forget_crashes(self) -> None:
        """Removes the record of crashes."""
        self.disk.unlink(self._layout.crashes)

    def _mark(self) -> StoreMark:
        cache = self._host.cache_id(self._layout.store)
        return StoreMark(self.disk, self._layout.store_mark, cache)

    def open_store(self) -> Store:
        """Opens the store, or creates an empty one. Marks it as in use unless it is frozen."""
        assert self._store is None, "the store is already open"
        path = self._layout.store
        is_new = not self.disk.exists(path)
        if not self.is_frozen:
            self._mark().set_in_use()
        quota = max(self._config.quota_bytes, 0)
        try:
            self._store = self._host.open_store(path, StateMachine.TABLES, quota_bytes=quota)
        except StoreCorruptError:
            # Some corruption is reported only once, so mark the store as untrusted for the next
            # start.
            StoreMark(self.disk, self._layout.store_mark, "").set_in_use()
            raise
        self._store.is_verified = self.is_verified
        if is_new:
            # The marker identifies the store file, which did not exist when it was first written.
            self._mark().set_in_use()
        return self._store

    def check_written(self) -> None:
        """Raises StoreCorruptError if writing back any part of the open store has failed."""
        if (store := self._store) is not None:
            store.check_written()

    def close_store(self) -> None:
        """Closes the store if it is open, after waiting for copies in progress."""
        if self._store is not None:
            self._store.close()
            self._store = None

    def close_store_clean(self) -> None:
        """Syncs and closes the store if it is open, so that it is trusted even after a power
        loss."""
        if self._store is not None:
            self._store.sync()
            self.close_store()
            self._mark().set_clean()

    def mark_store(self, *, clean: bool) -> None:
        """Marks the store, if it is open, as clean or in use. Do not write to a clean store."""
        if self._store is None:
            return
        if clean:
            self._store.sync()
            self._mark().set_clean()
        elif not self.is_frozen:
            self._mark().set_in_use()

    def freeze_store(self) -> None:
        """Makes the store survive a power loss. Do not write to it until `thaw_store`.

        A synced store may replace it meanwhile.
        """
        self.mark_store(clean=True)
        self.is_frozen = True

    def resume_freeze(self) -> None:
        """Keeps the store frozen if the last process ended while it stood in for the snapshots."""
        self.is_frozen = (
            not self.snapshots()
            and self.disk.exists(self._layout.store)
            and self._mark().read() is StoreTrust.CLEAN
        )

    def thaw_store(self) -> None:
        """Allows writes to the store again. The log must continue from a snapshot."""
        self._mark().set_in_use()
        self.is_frozen = False

    def move_store_aside(self) -> None:
        """Renames an unusable store, keeping it for inspection."""
        aside = self._layout.quarantine_store(self.disk, "aside")
        self.is_frozen = False
        if aside is not None:
            _LOG.warning("the store was moved to %s", aside)

    def require_data_device(self) -> None:
        """Raises StorageError if neither the store nor any snapshot has a readable page."""
        paths = [self._layout.store, *snapshot.snapshots(self.disk, self.snapshot_dir)]
        require_working_device(self.disk, list(filter(self.disk.exists, paths)))

    def quarantine_store(self, reason: object) -> None:
        """Sets a corrupt store aside, so that it is rebuilt."""
        self.require_data_device()
        self.move_store_aside()
        self.repairs.record(STORE, reason)

    def set_state_aside(self, reason: str) -> None:
        """Sets the store aside, and first the snapshots, which may have been copied from it."""
        for file in self.snapshots():
            self.disk.rename(file.path, file.path.with_name(file.path.name + DAMAGED_SUFFIX))
            self.disk.sync_dir(self.snapshot_dir)
        self.close_store()
        self.quarantine_store(reason)

    def rebuild_store(self, index: int, term: int) -> Store:
        """Replaces the store with the image in a snapshot. Raises SnapshotCorruptError."""
        self.extract_store(index, term)
        return self.take_next_store()

    def extract_store(self, index: int, term: int, stop: Callable[[], bool] | None = None) -> None:
        """Extracts, syncs and verifies a snapshot's image for `take_next_store`. Raises
        SnapshotCorruptError or another StorageError, and then leaves no file."""
        path = self.snapshot_dir / snapshot.snapshot_name(index, term)
        snapshot.extract_to(self.disk, path, self._next_store)
        self._is_next_store_received = False
        try:
            self._host.verify_content(self._next_store, stop)
        except StoreCorruptError as error:
            self.drop_next_store()
            try:
                self._host.verify_content(path, stop)
            except StoreCorruptError:
                raise SnapshotCorruptError(path, 0, f"{error.location}: {error.reason}") from None
            raise DiskError("verifying the copy", self._next_store, error.reason) from None
        except StorageError:
            self.drop_next_store()
            raise

    def adopt_received_store(self) -> None:
        """Like `extract_store`, for the store that was extracted while its snapshot arrived.

        The sender has verified the content, and the snapshot's checksums show that it is the same.
        """
        try:
            self.disk.rename(self.received_store, self._next_store)
        finally:
            self.disk.unlink(self.received_store)
        self._is_next_store_received = True

    def drop_next_store(self) -> None:
        """Removes the file that was prepared for `take_next_store`."""
        self.disk.unlink(self._next_store)
        self._is_next_store_received = False

    def copy_store(self, stop: Callable[[], bool] = lambda: False, repack: bool = False) -> None:
        """Makes a compact copy of the store for `take_next_store`, as of the last commit."""
        self.drop_next_store()
        store_point("store.before_copy", self._next_store)
        if repack:
            self.verify_store(stop)
            try:
                self._host.repack(self._layout.store, self._next_store, stop)
            finally:
                self._clear_stale_readers()
            self.check_written()
            self.store.verify_pages()
        else:
            self.store.copy_to(self._next_store, stop=stop)
        store_point("store.after_copy", self._next_store)

    def update_copy(self, entries: list[Entry]) -> None:
        """Applies those of the entries to the copy that it lacks, and syncs it."""
        path, quota = self._next_store, max(self._config.quota_bytes, 0)
        try:
            with closing(self._host.open_store(path, StateMachine.TABLES, quota_bytes=quota)) as to:
                machine = StateMachine(to, self.machine_config)
                missing = [entry for entry in entries if entry.index > machine.applied_index]
                for first in range(0, len(missing), APPLY_BATCH_ENTRIES):
                    apply_entries(machine, missing[first : first + APPLY_BATCH_ENTRIES])
                to.sync()
        finally:
            self.disk.unlink(self._lock_of(path))

    def remove_store(self) -> None:
        """Closes and frees a store that the log no longer continues from.

        An empty, untrusted file keeps its name, for programs that monitor its size.
        """
        self.close_store()
        StoreMark(self.disk, self._layout.store_mark, "").set_in_use()
        self.is_frozen = False
        replace_file(self.disk, self._layout.store, b"")

    def take_next_store(self) -> Store:
        """Replaces the store with the prepared file, and opens it."""
        self.close_store()
        disk_point("swap.before_rename", self._layout.store)
        self.disk.unlink(self._lock_of(self._layout.store))
        if self._is_next_store_received:
            self.is_verified = False
            # It is not synced, because its snapshot is durable. ext4 would write it back during a
            # rename that replaces a file, and removing a large file first would leave no store for
            # long.
            self.thaw_store()
            if self.disk.exists(self._layout.store):
                self.disk.rename(self._layout.store, self._layout.replaced_store)
        self.disk.rename(self._next_store, self._layout.store)
        self.disk.unlink(self._layout.replaced_store)
        disk_point("swap.after_rename", self._layout.store)
        self.disk.sync_dir(self._layout.db)
        disk_point("swap.after_dir_sync", self._layout.store)
        store = self.open_store()
        disk_point("swap.reopened", self._layout.store)
        return store

    # ---- snapshots -------------------------------------------------------------------------

    def snapshots(self) -> list[SnapshotFile]:
        """Returns all snapshot files, newest first, without verifying them."""
        return [_snapshot_file(path) for path in snapshot.snapshots(self.disk, self.snapshot_dir)]

    def reject_foreign_snapshots(self, cluster_id: int) -> None:
        """Raises ForeignDataDirError if a snapshot is not of the log's cluster."""
        if problem := snapshot.describe_foreign(self.disk, self.snapshot_dir, cluster_id):
            raise ForeignDataDirError(problem)

    def check_snapshot_headers(self) -> None:
        """Sets truncated or invalid snapshot files aside, without reading them in full."""
        for file in self.snapshots():
            try:
                snapshot.quick_check(self.disk, file.path)
            except StorageError as error:
                self.set_aside_if_corrupt(file, error)

    def verify_snapshot(self, file: SnapshotFile, stop: Callable[[], bool] | None = None) -> None:
        """Verifies a snapshot's checksums and content. Raises StorageError."""
        snapshot.verify(self.disk if stop is None else self.disk.throttled, file.path)
        self._host.verify_content(file.path, stop)

    def snapshot_meta(self, file: SnapshotFile) -> SnapshotMeta:
        """Returns the metadata in a snapshot's header. Raises SnapshotCorruptError."""
        header = snapshot.read_header(self.disk.throttled, file.path)
        return SnapshotMeta(header.index, header.term, header.conf)

    def set_aside_if_corrupt(self, file: SnapshotFile, error: StorageError) -> bool:
        """Renames a snapshot if `error` shows that it is corrupt, and returns whether it does."""
        if isinstance(error, DiskError):
            if not error.is_unreadable or error.path != file.path or self._is_readable(file):
                return False
            self.require_data_device()
        elif not isinstance(error, SnapshotCorruptError | StoreCorruptError):
            return False
        reason = f"snapshot {file.path} is corrupt: {error.reason}"
        _LOG.error("%s; setting it aside", reason)
        self.disk.rename(file.path, file.path.with_name(file.path.name + DAMAGED_SUFFIX))
        self.repairs.record(SNAPSHOT, reason)
        return True

    def _is_readable(self, file: SnapshotFile) -> bool:
        with suppress(StorageError):
            snapshot.verify(self.disk, file.path)
            return True
        return False

    def damaged_files(self) -> list[Path]:
        """Returns the corrupt files that are kept for inspection."""
        paths = list(filter(self.disk.exists, [self._layout.discarded_store]))
        for directory in (self.snapshot_dir, self.log_dir):
            names = self.disk.list(directory)
            paths += (directory / name for name in names if name.endswith(DAMAGED_SUFFIX))
        return paths

    def trim_damaged(self, max_bytes: int = sys.maxsize) -> None:
        """Removes the corrupt files that exceed a total size.

        During a repair they may have the last copy of an entry, unless there is a leader.
        """
        max_bytes = min(max_bytes, DAMAGED_BYTES_MAX)
        for path in reversed(self.damaged_files()):
            max_bytes -= self.disk.size(path)
            if max_bytes < 0:
                self.disk.unlink(path)

    def write_snapshot(
        self, cluster_id: int, *, stop: Callable[[], bool] | None = None, awaited: bool = False
    ) -> SnapshotFile:
        """Writes and verifies a snapshot of the last commit.

        Raises StoreCorruptError if the store is corrupt, or CopyCanceledError. `awaited` disables
        I/O throttling, for a snapshot that a peer or client is waiting for.
        """

        def check(path: Path) -> None:
            try:
                self._host.verify_content(path, stop)
            except StoreCorruptError as error:
                raise StoreCorruptError(self._layout.store, error.location, error.reason) from None

        path = snapshot.write_snapshot(
            self.disk if awaited else self.disk.throttled,
            self.snapshot_dir,
            self.store,
            lambda txn: describe(txn, cluster_id, self.store.engine),
            stop=stop or (lambda: False),
            check=check,
        )
        self.store.is_verified = self.is_verified = True
        return _snapshot_file(path)

    def stream_backup(self, time_marks: bytes = b"") -> SnapshotStream:
        """Opens a backup stream of the last commit."""
        exported = ExportedStore(self._layout.store, self._clear_stale_readers, time_marks)
        return self._verified(SnapshotStream(exported), unread=[KEYS])

    def stream_snapshot(self, cluster_id: int) -> LiveSnapshot:
        """Opens a stream of a snapshot of the last commit."""
        # The index has no overflow pages, so `verify_pages` proves that it is still intact.
        verified = [KEYS] if self.is_verified else []
        image = self._host.start_snapshot(
            self._layout.store, cluster_id, verified, self._clear_stale_readers
        )
        return self._verified(LiveSnapshot(image))

    def _verified[T: SnapshotStream](self, stream: T, unread: Sequence[str] = ()) -> T:
        """Returns a subprocess's stream, unless the store that it has opened is outdated."""
        try:
            self.store.verify_pages(unread)
        except BaseException:
            stream.close()
            raise
        return stream

    def _clear_stale_readers(self) -> None:
        if (store := self._store) is not None:
            store.clear_stale_readers()

    def spool(self, stream: SnapshotStream) -> None:
        """Spools the rest of a slow receiver's stream to a file, which releases the store."""
        stream.spill(self.disk.throttled, self.scratch_dir() / f"backup-{id(stream):x}")

    def prune(self, keep: int, newest: Path | None = None) -> list[SnapshotFile]:
        """Removes old snapshots (see `snapshot.prune`), and returns the remaining ones."""
        snapshot.prune(self.disk, self.snapshot_dir, keep, newest)
        return self.snapshots()

    def discard(self, path: Path) -> None:
        """Removes a received snapshot that is not needed."""
        self.disk.unlink(path)

    # ---- shutdown --------------------------------------------------------------------------

    def end_bulk(self) -> None:
        """Aborts snapshots in progress, for shutdown."""
        self.disk.cancel_bulk_io()

    def close(self, *, clean: bool = False) -> None:
        """Closes the store and unlocks the directory. With `clean`, the store is synced first."""
        if clean:
            self.close_store_clean()
            self.forget_crashes()
        self.close_store()
        self._lock.release()


def apply_entries(machine: StateMachine, entries: list[Entry]) -> None:
    """Applies and commits entries as one batch, without yielding."""
    batch = machine.begin(entries, ())
    while not batch.step():
        pass


def _snapshot_file(path: Path) -> SnapshotFile:
    _, index, term = path.stem.split("-")
    return SnapshotFile(int(index, 16), int(term, 16), path)
