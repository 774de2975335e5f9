"""From the files of a member that ran before to the state with which it starts.

Three kinds of files tell the same history. The log has everything that was promised. The snapshots
are states behind which the log has been cut. The store is a view of the state that opens at once.
The log and the snapshots are the truth. The store is used if it can be trusted, because it was
closed in order or because everything written to it is still in memory. Otherwise it is built anew
from a snapshot, and Raft applies the rest of the log again.

If a store can be trusted and has applied more than the log holds, the log has lost entries which
this member had acknowledged. Then the member must not go on, because its vote could elect a leader
that never had them.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from kvstore.store.machine import Machine
from kvstore.store.machine.membership import Member
from kvstore.store.node.config import NodeConfig
from kvstore.store.node.data.directory import MemberFiles, SnapshotFile
from kvstore.store.node.errors import DataDirUnusable
from kvstore.store.node.limits import APPLY_BATCH_BYTES
from kvstore.store.node.member_checks import conf_change
from kvstore.store.storage.errors import (
    REPLACE,
    DiskFailed,
    SnapshotCorrupt,
    StorageError,
    StoreCorrupt,
    StoreFull,
    StoreOfOtherProgram,
    WalCorrupt,
)
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.store import Store
from kvstore.store.storage.wal import Recovered, Wal
from kvstore.store.storage.wal_reader import LogReader
from raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, Filed, HardState

__all__ = ("Start", "apply_log", "recover", "stand_alone")

_LOG = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Start:
    """The state from which Raft starts."""

    hard_state: HardState
    conf: ConfState
    """The configuration as of the machine's applied index."""
    base: tuple[int, int]
    """Index and term of the entry before `entries`."""
    entries: list[Entry]
    """The entries that are in memory at the beginning; there are hardly ever any."""
    filed: Filed | None = None
    """The part of the log up to `base`, which stays in its files. None if there is none."""
    votes_from_term: int = 0
    """See `raft.config.Config`."""


def recover(files: MemberFiles, config: NodeConfig) -> tuple[Wal, Start, Machine]:
    """Opens log and store; raises DataDirUnusable or a StorageError with advice."""
    machine = _trusted_machine(files)
    snapshots = files.snapshots()
    oldest_needed = min(
        [snapshot.index - 1 for snapshot in snapshots]
        if machine is None
        else [machine.applied_index - config.snapshot_catchup_entries],
        default=0,
    )
    keep_after = max(0, oldest_needed)
    applied = 0 if machine is None else machine.applied_index
    try:
        wal, recovered = files.open_log(keep_after=keep_after, applied=applied, settled=applied)
    except WalCorrupt:
        if machine is not None:
            # The store may be the only witness. The next attempt must be refused as well, even if
            # the machine is restarted before it.
            files.close_store_clean()
        raise
    disk_point("recovery.log_opened", files.log_dir)
    if recovered.torn is not None:
        _LOG.warning("the last write of the log was interrupted and cut off: %s", recovered.torn)
    if recovered.refilled_bytes:
        _LOG.warning(
            "the last segment of the log was %d bytes shorter than it was made, and was filled up "
            "with zeros",
            recovered.refilled_bytes,
        )
    if machine is not None and not _fits(applied, machine.applied_term, recovered):
        machine = None
        wal.close()
        # Going on from a snapshot needs more of the log than going on from this store.
        wal, recovered = files.open_log(keep_after=keep_after, applied=applied)
    if machine is None:
        machine = _rebuild(files, snapshots, recovered)
        disk_point("recovery.rebuilt", files.log_dir)
    return wal, _start(recovered, machine, files.votes_from_term()), machine


def _trusted_machine(files: MemberFiles) -> Machine | None:
    """The machine on the store as it is. None if the store must not be trusted."""
    if not files.store_trusted():
        _LOG.warning(
            "the store was not closed in order, and some of it may never have been written"
        )
        return None
    try:
        machine = Machine(files.open_store(), files.machine_config)
    except (DiskFailed, StoreFull, StoreOfOtherProgram):
        # This says nothing against the store, and a new one would fare no better.
        raise
    except StorageError as error:
        _LOG.error("the store cannot be used: %s", error)
        return None
    disk_point("recovery.store_opened", files.log_dir)
    return machine


def _fits(index: int, term: int, recovered: Recovered) -> bool:
    """Whether this log goes on from a state at (index, term)."""
    if index == 0:
        return recovered.filed.floor == (0, 0)
    return recovered.term_at(index) == term


def _rebuild(files: MemberFiles, snapshots: list[SnapshotFile], recovered: Recovered) -> Machine:
    """Builds the store anew, from the newest sound snapshot that the log continues."""
    files.close_store()
    was_condemned = files.store_condemned()
    damaged: list[Path] = []
    files.set_store_aside()
    for snapshot in sorted(snapshots, reverse=True):
        if not _fits(snapshot.index, snapshot.term, recovered):
            continue
        try:
            store = files.rebuild_store(snapshot.index, snapshot.term)
            if was_condemned:
                _read_all(store)
        except (SnapshotCorrupt, StoreCorrupt, DiskFailed) as error:
            if isinstance(error, DiskFailed) and error.path != snapshot.path:
                # The failure is not in the snapshot, but in writing the store. The
                # data may be sound.
                raise
            _LOG.error("snapshot %s cannot be used: %s", snapshot.path, error)
            if isinstance(error, StoreCorrupt):
                files.drop_store()
                damaged.append(snapshot.path)
            continue
        _LOG.warning("the store was rebuilt from %s", snapshot.path)
        break
    else:
        if recovered.filed.floor != (0, 0):
            raise DataDirUnusable(
                f"the log in {files.log_dir} begins behind index {recovered.filed.floor[0]}, and "
                f"no sound snapshot in {files.snapshot_dir} leads up to it, so this member's state "
                f"cannot be put together. {REPLACE}"
            )
        # The log was never cut, so it has everything.
        store = files.open_store()
    for path in damaged:
        # These files are as they were written, but the store was damaged already. If they stayed,
        # the log would be cut behind them. Without any other they are all there is, and stay.
        files.discard(path)
    return Machine(store, files.machine_config)


def _read_all(store: Store) -> None:
    """Raises StoreCorrupt if a record is not what was written.

    A snapshot is a copy of the store's pages, so one that was made before the damage was noticed
    has it, too. The log is cut behind the older of two snapshots, which is from before.
    """
    txn = store.read()
    try:
        for table in Machine.TABLES:
            for _ in txn.scan(table.name):
                pass
    finally:
        txn.close()


def _start(recovered: Recovered, machine: Machine, votes_from_term: int) -> Start:
    # The commit index is written late. What was applied was committed, and Raft concludes that as
    # well, but it still has to know what the log says.
    return Start(
        recovered.hard_state,
        machine.conf_state(),
        recovered.last,
        [],
        recovered.filed,
        votes_from_term,
    )


def apply_log(machine: Machine, reader: LogReader, last: int) -> None:
    """Applies the log up to entry `last`, a piece at a time."""
    while machine.applied_index < last:
        todo = reader.read(machine.applied_index + 1, last, APPLY_BATCH_BYTES)
        assert todo, f"entry {machine.applied_index + 1} is not in the log"
        batch = machine.begin(todo, ())
        while not batch.step():
            pass


def stand_alone(wal: Wal, start: Start, machine: Machine) -> Start:
    """Makes this member the only one, with everything that its log holds (--force-new-cluster).

    Only the others could say what of that was committed, because the commit index on disk is at
    least one write behind. So nothing is dropped that may have been acknowledged. All of it is
    applied first, so that the members are known. Then the log says that all others were removed.
    """
    own_id = wal.identity.member_id
    assert start.filed is not None, "a log that was read back"
    commit = max(start.hard_state.commit, machine.applied_index)
    last = _last_as_member(wal, start, own_id, commit)
    apply_log(machine, wal.reader, last)
    term = start.hard_state.term + 1
    changes: list[ConfChange] = []
    own = machine.members.get(own_id)
    if own is None:
        raise DataDirUnusable(
            f"--force-new-cluster: member {own_id:x} is not a member of the state it holds."
        )
    if own.is_learner:
        changes.append(conf_change(ConfChangeKind.ADD_VOTER, own, promote=True)(0))
    changes += [
        conf_change(ConfChangeKind.REMOVE, Member(member_id))(0)
        for member_id in sorted(machine.members)
        if member_id != own_id
    ]
    appended = [
        Entry(index, term, EntryKind.CONF_CHANGE, change.encode())
        for index, change in enumerate(changes, start=last + 1)
    ]
    hard_state = HardState(term, own_id, last + len(appended))
    wal.write(wal.encode(hard_state, appended), True)
    _LOG.warning("starting as the only member; %d others were removed", len(changes))
    floor, terms, _ = start.filed
    filed = Filed(floor, [first for first in terms if first[0] <= last], [])
    base = (last, filed.terms[-1][1] if filed.terms else floor[1])
    return Start(hard_state, machine.conf_state(), base, appended, filed)


def _last_as_member(wal: Wal, start: Start, own_id: int, commit: int) -> int:
    """The log's last entry. If the log has a removal of this member that nobody has confirmed, it
    is the entry before that, because this member may be all that is left of the cluster."""
    assert start.filed is not None, "a log that was read back"
    for index in start.filed.changes:
        if index > commit:
            (entry,) = wal.reader.read(index, index, 1)
            change = ConfChange.decode(entry.data)
            if change.kind == ConfChangeKind.REMOVE and change.node_id == own_id:
                return index - 1
    return start.base[0]
