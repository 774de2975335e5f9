"""A member's files as one thing: directory lock, log, snapshots, and the store that they stand for.

Every function here blocks on the disk and is called from a worker thread, never from the loop. The
steps are in such an order that after a crash between any two of them `recovery` can still use the
files. Where the order matters, a comment says so.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from kvstore.store.backup.exported import ExportedStore
from kvstore.store.machine import Machine, MachineConfig
from kvstore.store.machine.membership import conf_state
from kvstore.store.machine.meta import load_state
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.host import Host, Lock
from kvstore.store.node.lease_deadlines import minimum_ttl_s
from kvstore.store.storage import snapshot
from kvstore.store.storage.disk import Disk
from kvstore.store.storage.errors import StorageError, StoreCorrupt, WalMissing
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.layout import Layout, StoreMark
from kvstore.store.storage.lmdb_engine import refuse_other_engine
from kvstore.store.storage.snapshot_stream import SnapshotStream
from kvstore.store.storage.store import ReadTxn, Store
from kvstore.store.storage.wal import Recovered, Wal, WalIdentity, log_exists
from raft.types import HardState, SnapshotMeta

__all__ = ("MemberFiles", "SnapshotFile", "StoreSizes")

_LOG = logging.getLogger(__name__)
_SCRATCH = "scratch"
_ADMITTED = re.compile(r"admitted-([0-9]+)")


@dataclass(frozen=True, slots=True, order=True)
class SnapshotFile:
    """A snapshot on disk. The newest one is the greatest."""

    index: int
    term: int
    path: Path = field(compare=False)


class StoreSizes(NamedTuple):
    """The size of the store's file, and of the pages in it that hold data."""

    total_bytes: int
    in_use_bytes: int


class MemberFiles:
    """The locked data directory of one member, and its open store."""

    def __init__(
        self, config: NodeConfig, host: Host, disk: Disk, layout: Layout, lock: Lock
    ) -> None:
        self._config = config
        self._host = host
        self._disk = disk
        self._layout = layout
        self._lock = lock
        self._store: Store | None = None
        self._sizes_before_swap: StoreSizes | None = None
        ticks = max(2, config.election_ms // config.heartbeat_ms)
        self.machine_config = MachineConfig(
            min_lease_ttl_s=minimum_ttl_s(ticks, config.heartbeat_ms),
            max_learners=config.max_learners,
            quota_bytes=config.quota_bytes,
        )

    @classmethod
    def lock(cls, config: NodeConfig, host: Host) -> MemberFiles:
        """Takes the data directory for this process.

        Raises DirectoryLocked, DiskFailed, or StoreOfOtherProgram before anything is written.
        """
        disk = host.disk(sync=not config.unsafe_no_fsync)
        layout = Layout(config.data_dir, config.wal_dir)
        layout.reject_etcd_directory(disk)
        lock = host.lock(layout)
        try:
            refuse_other_engine(disk, layout.store)
            layout.create(disk)
            files = cls(config, host, disk, layout, lock)
            files._tidy()
        except BaseException:
            lock.release()
            raise
        return files

    @property
    def log_dir(self) -> Path:
        """The directory of the log."""
        return self._layout.wal

    @property
    def snapshot_dir(self) -> Path:
        """The directory of snapshot files. Received ones are put here, too."""
        return self._layout.snap

    @property
    def fullest_dir(self) -> Path:
        """The directory with the least space left, among those that grow. Each may be on
        a disk of its own."""
        layout = self._layout
        return min((layout.db, layout.snap, layout.wal), key=self._disk.free_bytes)

    def free_bytes(self) -> int:
        """The space that is left there."""
        return self._disk.free_bytes(self.fullest_dir)

    def scratch_dir(self) -> Path:
        """The directory for large temporary files, on the disk of the data. It is
        emptied at each start."""
        directory = self._layout.member / _SCRATCH
        directory.mkdir(mode=0o700, exist_ok=True)
        return directory

    def _tidy(self) -> None:
        """Removes what an interrupted process left unfinished."""
        snapshot.remove_unfinished(self._disk, self.snapshot_dir)
        shutil.rmtree(self._layout.member / _SCRATCH, ignore_errors=True)
        self.drop_next_store()
        self._disk.unlink(self._lock_of(self._next_store))

    # ---- the log ---------------------------------------------------------------------------

    def has_log(self) -> bool:
        """Whether a member has begun here. Its log is the last thing that a beginning creates.

        Raises WalMissing if a member has begun here and its log is gone: it must not begin again,
        because it has forgotten its votes. A beginning may only be made void if it still says of
        itself that it never got as far as a log.
        """
        if log_exists(self._disk, self.log_dir):
            return True
        if not self._disk.exists(self._layout.beginning):
            # The mark is there before the first store, and also after the last one.
            remains = [self._layout.store, self._layout.store_mark]
            remains += snapshot.snapshots(self._disk, self.snapshot_dir)
            for path in remains:
                if self._disk.exists(path):
                    raise WalMissing(self.log_dir, path)
        return False

    def begin(self, votes_from_term: int = 0) -> None:
        """Notes durably that the new member has no log yet, before anything of it is made.

        This removes what an interrupted beginning left. It is not for a restore: `has_log` must
        refuse an interrupted one, so that it is not begun anew without data.

        `votes_from_term` (see `founding`) is noted, too, since it has to outlive a restart.
        """
        layout = self._layout
        if self._disk.exists(layout.beginning):
            for path in snapshot.snapshots(self._disk, self.snapshot_dir):
                self._disk.unlink(path)
            for path in (layout.store, self._lock_of(layout.store)):
                self._disk.unlink(path)
        else:
            self._disk.create(layout.beginning).close()
        for name in filter(_ADMITTED.fullmatch, self._disk.list(layout.member)):
            self._disk.unlink(layout.member / name)
        if votes_from_term:
            self._disk.create(layout.member / f"admitted-{votes_from_term}").close()
        # This is also done if the directory is there, because its maker may have died before it
        # synced the name.
        self._disk.sync_dir(layout.member)
        disk_point("bootstrap.marked", self._layout.member)

    def begin_restore(self) -> None:
        """Makes `has_log` reject this directory until the restore has created the log."""
        self._mark().set_in_use()

    def votes_from_term(self) -> int:
        """The term that `begin` has noted; 0 if there is none."""
        found = map(_ADMITTED.fullmatch, self._disk.list(self._layout.member))
        return max((int(each[1]) for each in found if each), default=0)

    def _begun(self) -> None:
        """Notes that there is a log now. This must happen before a promise goes into the log, or a
        later start could take it for an interrupted beginning."""
        if self._disk.exists(self._layout.beginning):
            self._disk.unlink(self._layout.beginning)
            self._disk.sync_dir(self._layout.member)
            disk_point("bootstrap.done", self._layout.member)

    def has_obeyed_force(self) -> bool:
        """Whether --force-new-cluster was given at the last start."""
        return self._disk.exists(self._layout.forced)

    def note_force(self, *, obeyed: bool) -> None:
        """Notes that durably for the next start."""
        if obeyed == self.has_obeyed_force():
            return
        if obeyed:
            self._disk.create(self._layout.forced).close()
        else:
            self._disk.unlink(self._layout.forced)
        self._disk.sync_dir(self._layout.member)

    def create_log(
        self, identity: WalIdentity, base: tuple[int, int], hard_state: HardState
    ) -> Wal:
        """Makes a new, empty log behind `base`. With that, the member has begun."""
        wal = Wal.create(
            self._disk,
            self.log_dir,
            identity,
            base=base,
            hard_state=hard_state,
            segment_bytes=self._config.wal_segment_bytes,
        )
        disk_point("bootstrap.log_created", self._layout.member)
        self._begun()
        return wal

    def open_log(self, *, keep_after: int, applied: int, settled: int = 0) -> tuple[Wal, Recovered]:
        """Opens the log with its entries behind `keep_after`; raises WalCorrupt with advice.

        `applied` is what the store has applied. A log that ends before that is refused. Entries up
        to `settled` need not be read.
        """
        wal, recovered = Wal.open(
            self._disk,
            self.log_dir,
            keep_after=keep_after,
            applied=applied,
            settled=settled,
            segment_bytes=self._config.wal_segment_bytes,
        )
        self._begun()
        return wal, recovered

    # ---- the store -------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        """The open store."""
        assert self._store is not None, "the store is not open"
        return self._store

    @property
    def store_open(self) -> bool:
        """Whether a store is open."""
        return self._store is not None

    def store_sizes(self) -> StoreSizes:
        """The store's sizes; during a swap, those of the old store. Safe to call on the loop."""
        if self._sizes_before_swap is not None:
            return self._sizes_before_swap
        return StoreSizes(self.store.size_bytes(), self.store.size_in_use_bytes())

    def begin_swap(self) -> None:
        """Called on the loop before a thread closes the store: `store_sizes` stops reading it."""
        self._sizes_before_swap = self.store_sizes()

    def end_swap(self) -> None:
        """Called on the loop once the next store is open."""
        self._sizes_before_swap = None

    @property
    def _next_store(self) -> Path:
        return self._layout.store.with_name("next.mdb")

    @staticmethod
    def _lock_of(store: Path) -> Path:
        return store.with_name(store.name + "-lock")

    def store_trusted(self) -> bool:
        """Whether the store on disk is complete: it was closed in order, or is still
        in the same memory."""
        return self._disk.exists(self._layout.store) and self._mark().read().is_trusted

    def _mark(self) -> StoreMark:
        cache = self._host.cache_id(self._layout.store)
        return StoreMark(self._disk, self._layout.store_mark, cache)

    def open_store(self) -> Store:
        """Opens the store, or creates an empty one, and marks it as in use."""
        assert self._store is None, "the store is open already"
        path = self._layout.store
        is_new = not self._disk.exists(path)
        self._mark().set_in_use()
        quota = max(self._config.quota_bytes, 0)
        try:
            self._store = self._host.open_store(path, Machine.TABLES, quota_bytes=quota)
        except StoreCorrupt:
            # Some damage is reported only once, so the next start must not believe
            # the store either.
            StoreMark(self._disk, self._layout.store_mark, "").set_in_use()
            raise
        if is_new:
            # Before this there was no file that the mark could recognize.
            self._mark().set_in_use()
        return self._store

    def check_written(self) -> None:
        """Raises StoreCorrupt if the disk has refused to write some of the open store."""
        if (store := self._store) is not None:
            store.check_written()

    def close_store(self) -> None:
        """Closes the store if it is open, and waits for copies under way."""
        if self._store is not None:
            self._store.close()
            self._store = None

    def close_store_clean(self) -> None:
        """Closes the store if it is open, so that it can be trusted after a power loss, too."""
        if self._store is not None:
            self._store.sync()
            self.close_store()
            self._mark().set_clean()

    def set_store_aside(self) -> None:
        """Moves a store that must not be used out of the way, in case somebody
        wants to look at it."""
        aside = self._layout.set_store_aside(self._disk, "aside")
        if aside is not None:
            _LOG.warning("the store was moved to %s", aside)

    def condemn_store(self) -> None:
        """Notes that the store was found damaged while it ran, so that the next
        start does not open it."""
        self.set_store_aside()

    def store_condemned(self) -> bool:
        """Whether the last run found the store damaged, and nothing has taken its place."""
        aside = self._layout.store.with_name(f"{self._layout.store.name}.aside")
        return self._disk.exists(aside) and not self._disk.exists(self._layout.store)

    def drop_store(self) -> None:
        """Removes a store that was built from a damaged snapshot."""
        self.close_store()
        self._disk.unlink(self._lock_of(self._layout.store))
        self._disk.unlink(self._layout.store)

    def rebuild_store(self, index: int, term: int) -> Store:
        """Replaces the store by the image in a snapshot; raises SnapshotCorrupt."""
        self.extract_store(index, term)
        return self.take_next_store()

    def extract_store(self, index: int, term: int) -> None:
        """Takes the image out of a snapshot for `take_next_store`, and has all of it
        written to the disk.

        Raises SnapshotCorrupt.
        """
        path = self.snapshot_dir / snapshot.snapshot_name(index, term)
        snapshot.extract_to(self._disk, path, self._next_store)

    def drop_next_store(self) -> None:
        """Removes what was prepared for `take_next_store`."""
        self._disk.unlink(self._next_store)

    def copy_store(self) -> None:
        """Makes a compact copy of the store for `take_next_store`. Meanwhile
        nothing may be written."""
        self.drop_next_store()
        self.store.copy_to(self._next_store)

    def take_next_store(self) -> Store:
        """Puts the prepared file in the place of the store, and opens it."""
        self.close_store()
        disk_point("swap.before_rename", self._layout.store)
        self._disk.unlink(self._lock_of(self._layout.store))
        self._disk.rename(self._next_store, self._layout.store)
        disk_point("swap.after_rename", self._layout.store)
        self._disk.sync_dir(self._layout.db)
        disk_point("swap.after_dir_sync", self._layout.store)
        store = self.open_store()
        disk_point("swap.reopened", self._layout.store)
        return store

    # ---- snapshots -------------------------------------------------------------------------

    def snapshots(self) -> list[SnapshotFile]:
        """All snapshot files, by their names and with the newest first. They are not checked."""
        return [_snapshot_file(path) for path in snapshot.snapshots(self._disk, self.snapshot_dir)]

    def glance_at_snapshots(self) -> None:
        """Warns of each snapshot file that is cut short or not a snapshot at all. This
        reads little of them."""
        for path in snapshot.snapshots(self._disk, self.snapshot_dir):
            try:
                snapshot.glance(self._disk, path)
            except StorageError as error:
                _LOG.warning(
                    "%s This member does not need the file as long as its store is "
                    "sound; `kvstore check` says more.",
                    error,
                )

    def check_snapshot(self, file: SnapshotFile, *, just_made: bool = False) -> SnapshotMeta:
        """Checks a snapshot and returns its meta data, or raises SnapshotCorrupt. This reads all of
        the file, unless it was `just_made`, because then it was read back a moment ago."""
        read = snapshot.read_header if just_made else snapshot.verify
        header = read(self._disk.gently, file.path)
        return SnapshotMeta(header.index, header.term, header.conf)

    def write_snapshot(
        self, cluster_id: int, *, stop: Callable[[], bool] = lambda: False, awaited: bool = False
    ) -> SnapshotFile:
        """Makes a snapshot of the last commit, which counts once it was read back.
        Raises CopyStopped.

        `awaited`: somebody waits for it, so the disk is not spared.
        """
        describe = self._describing(cluster_id)
        disk = self._disk if awaited else self._disk.gently
        path = snapshot.write_snapshot(disk, self.snapshot_dir, self.store, describe, stop=stop)
        return _snapshot_file(path)

    def stream_backup(self) -> SnapshotStream:
        """Makes a backup of the last commit for a client, which takes it piece by piece."""
        return SnapshotStream(ExportedStore(self._layout.store, self._forget_readers))

    def _forget_readers(self) -> None:
        if (store := self._store) is not None:
            store.forget_readers()

    def put_aside(self, stream: SnapshotStream) -> None:
        """Copies the rest of a slow client's snapshot, so that the store can go on without it."""
        stream.put_aside(self._disk.gently, self.scratch_dir() / f"backup-{id(stream):x}")

    def _describing(self, cluster_id: int) -> Callable[[ReadTxn], snapshot.SnapshotHeader]:
        engine = self.store.engine

        def describe(txn: ReadTxn) -> snapshot.SnapshotHeader:
            state = load_state(txn)
            return snapshot.SnapshotHeader(
                index=state.applied_index,
                term=state.applied_term,
                conf=conf_state(state.members.values()),
                cluster_id=cluster_id,
                engine=engine,
            )

        return describe

    def refuse_without_room(self) -> None:
        """Raises StorageError if a snapshot would leave the log no room for its next segment."""
        needed = self.store_sizes().in_use_bytes
        free = self._disk.free_bytes(self.snapshot_dir)
        if free < needed + self._config.wal_segment_bytes:
            raise StorageError(
                f"a snapshot takes {needed >> 20} MiB, and {free >> 20} MiB are free on the disk "
                f"of {self.snapshot_dir}. Free some space: until then the log keeps growing."
            )

    def prune(self, keep: int) -> list[SnapshotFile]:
        """Removes all but the newest snapshots, and returns those that are kept."""
        snapshot.prune(self._disk, self.snapshot_dir, keep)
        return self.snapshots()

    def discard(self, path: Path) -> None:
        """Removes a received snapshot that is not needed."""
        self._disk.unlink(path)

    # ---- the end ---------------------------------------------------------------------------

    def end_bulk(self) -> None:
        """The member is about to stop, so snapshots under way end here."""
        self._disk.end_bulk()

    def close(self, *, clean: bool = False) -> None:
        """Closes the store and frees the directory. `clean` says that all of it is on disk."""
        if clean:
            self.close_store_clean()
        self.close_store()
        self._lock.release()


def _snapshot_file(path: Path) -> SnapshotFile:
    _, index, term = path.stem.split("-")
    return SnapshotFile(int(index, 16), int(term, 16), path)
