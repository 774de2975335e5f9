"""Recovers a member's state from its data directory.

Three kinds of files record the same history. The WAL holds every acknowledged entry and vote.
Snapshots hold the states up to which the WAL has been truncated. The store is a materialized view
of the state that opens quickly. The WAL and the snapshots are the source of truth. The store is
used only if it passes verification, and was closed cleanly or has all its writes in the page cache.
Otherwise it is rebuilt from a snapshot, and Raft replays the rest of the WAL.

If the WAL is corrupt, ends before the store's applied index, or continues from no intact state,
`log_repair` replaces it.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from errno import EDQUOT, ENOSPC

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.log_repair import how_to_free_space, repair_log
from kvstore.store.member.data.member_files import MemberFiles, SnapshotFile, apply_entries
from kvstore.store.member.data.new_history import new_history_commands
from kvstore.store.member.data.repair_history import LOG
from kvstore.store.member.data.startup_space import make_room_for_rebuild
from kvstore.store.member.errors import DataDirUnusableError
from kvstore.store.member.limits import (
    APPLY_BATCH_BYTES,
    CRASHES_BEFORE_REBUILD,
    MAX_RENEWALS_PER_CALL,
)
from kvstore.store.member.membership.validator import conf_change
from kvstore.store.statemachine import StateMachine
from kvstore.store.statemachine.command import CommandKind, encode
from kvstore.store.statemachine.features import LEASE_CHECKPOINTS
from kvstore.store.statemachine.leases import checkpoints_payload
from kvstore.store.statemachine.membership import ConfContext, MemberRecord
from kvstore.store.storage.errors import (
    OTHER_VERSION,
    REPLACE,
    DiskError,
    IncompatibleStoreError,
    SnapshotCorruptError,
    StorageError,
    StoreCorruptError,
    StoreFullError,
    WalCorruptError,
    WalMissingError,
)
from kvstore.store.storage.fault_points import disk_point
from kvstore.store.storage.wal.log import RecoveredLog, Wal
from kvstore.store.storage.wal.reader import LogReader
from kvstore.store.storage.wal.witness import WITNESS_NAME
from raft.types import (
    ConfChange,
    ConfChangeKind,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    UnloadedLog,
)

_LOG = logging.getLogger(__name__)
_FORCED = 0
"""The request ID of the entries of --force-new-cluster. No request has this ID."""


@dataclass(frozen=True, slots=True)
class RaftStartState:
    """The state from which Raft starts."""

    hard_state: HardState
    conf: ConfState
    """The configuration at the state machine's applied index."""
    base: tuple[int, int]
    """The index and term of the entry before `entries`."""
    entries: list[Entry]
    """The entries that are initially in memory. Almost always empty."""
    unloaded: UnloadedLog | None = None
    """The part of the log up to `base`, which stays on disk, or None."""
    votes_from_term: int = 0
    repair_term: int = 0
    """See `raft.config.Config`."""


class _NoStateError(DataDirUnusableError):
    """The WAL continues from neither the store nor an intact snapshot."""


def recover(files: MemberFiles, config: MemberConfig) -> tuple[Wal, RaftStartState, StateMachine]:
    """Opens and repairs the WAL and the store. Raises DataDirUnusableError or StorageError."""
    # With --wal-dir, an empty data directory may only mean that the wrong disk is mounted. Repair
    # the log only if the directory has a state.
    may_repair = files.state_file() is not None
    if may_repair and not files.disk.exists(files.log_dir / WITNESS_NAME):
        _check_before_upgrade(files, config)
    files.resume_freeze()
    machine = _trusted_machine(files, quick=not (config.force_new_cluster or files.crashes()))
    try:
        return _open(files, config, machine)
    except (WalCorruptError, WalMissingError, DiskError, _NoStateError) as error:
        if not (may_repair and _is_lost_data(error)):
            raise
        # The store may be the only copy of some entries. Keep it trusted, even after a reboot.
        files.close_store_clean()
        machine = _trusted_machine(files)
        files.mark_store(clean=True)
        try:
            repair_log(files, config, machine, error)
        except DiskError as failure:
            if failure.errno in (ENOSPC, EDQUOT):
                failure.advice = how_to_free_space(files, config)
            raise
        files.mark_store(clean=False)
    return _open(files, config, machine)


def _check_before_upgrade(files: MemberFiles, config: MemberConfig) -> None:
    """Raises DataDirUnusableError if no state is intact, and peers are unlikely to have one.

    Version 1.0 leaves no witness. It serves a store with a corrupt record, and copies the record
    into its snapshots and to its peers. It can do so again only if no file has been set aside, so
    this verifies the whole store first.
    """
    problems: list[StorageError] = []
    try:
        if files.store_trusted():
            files.verify_store()
            return
    except StoreCorruptError as error:
        problems.append(error)
    may_have_peers = len(config.initial_cluster) > 1
    for snapshot in files.snapshots():
        try:
            files.verify_snapshot(snapshot)
        except (SnapshotCorruptError, StoreCorruptError, DiskError) as error:
            problems.append(error)
            # If the file's checksums match, it is a copy of a corrupt store.
            may_have_peers &= not isinstance(error, StoreCorruptError)
        else:
            return
    if not may_have_peers:
        reasons = "; ".join(str(each).partition(". ")[0] for each in problems) or "there are none"
        raise DataDirUnusableError(
            f"cannot recover this member's state: no store or snapshot is intact ({reasons}). No "
            "file was changed. If you are upgrading, start the previous version again and copy "
            f"the readable keys to a new cluster, or restore a backup. {REPLACE}"
        )


def _is_lost_data(error: Exception) -> bool:
    if isinstance(error, DiskError):
        return error.is_unreadable and error.path.suffix == ".wal"
    return not (isinstance(error, WalCorruptError) and error.advice == OTHER_VERSION)


def _open(
    files: MemberFiles, config: MemberConfig, machine: StateMachine | None
) -> tuple[Wal, RaftStartState, StateMachine]:
    snapshots = files.snapshots()
    oldest_needed = min(
        [snapshot.index - 1 for snapshot in snapshots]
        if machine is None
        else [machine.applied_index - config.snapshot_catchup_entries],
        default=0,
    )
    keep_after = max(0, oldest_needed)
    applied = 0 if machine is None else machine.applied_index
    wal, recovered = files.open_log(keep_after=keep_after, applied=applied, settled=applied)
    disk_point("recovery.log_opened", files.log_dir)
    if recovered.torn is not None:
        _LOG.warning("truncated an incomplete write at the end of the WAL: %s", recovered.torn)
    if recovered.refilled_bytes:
        _LOG.warning(
            "the last WAL segment was %d bytes shorter than its original size and was padded with "
            "zeros",
            recovered.refilled_bytes,
        )
    if machine is not None and not _continues_from(applied, machine.applied_term, recovered):
        machine = None
        wal.close()
        # Recovering from a snapshot needs more of the WAL than recovering from the store.
        wal, recovered = files.open_log(keep_after=keep_after, applied=applied)
    repair_term = wal.repair_term if recovered.last[1] < wal.repair_term else 0
    try:
        files.reject_foreign_snapshots(wal.identity.cluster_id)
        if machine is None:
            machine = _rebuild(files, config, snapshots, recovered, is_repairing=repair_term > 0)
            disk_point("recovery.rebuilt", files.log_dir)
        _cover_lost_segments(files, wal, recovered.unloaded.floor[0])
        _apply_forced_changes(machine, wal, recovered)
    except Exception:
        wal.close()
        raise
    # The commit index is persisted lazily. Raft infers that applied entries are committed, but
    # still needs the hard state as the WAL recorded it.
    start = RaftStartState(
        recovered.hard_state,
        machine.conf_state(),
        recovered.last,
        [],
        recovered.unloaded,
        files.votes_from_term(),
        repair_term,
    )
    return wal, start, machine


def _cover_lost_segments(files: MemberFiles, wal: Wal, floor: int) -> None:
    """Takes a snapshot if only the store has the entries before the log's first segment."""
    if files.is_frozen:
        if not files.snapshots():
            files.write_snapshot(wal.identity.cluster_id, awaited=True)
        files.thaw_store()
    newest = max((each.index for each in files.snapshots()), default=floor)
    if newest < floor:
        problem = f"no snapshot or segment has the entries {newest + 1} to {floor}"
        _LOG.error("%s; saving a snapshot of the store", problem)
        with suppress(StorageError):  # The running member tries again, and reports the error.
            files.write_snapshot(wal.identity.cluster_id, awaited=True)
            files.repairs.record(LOG, problem)


def _apply_forced_changes(machine: StateMachine, wal: Wal, recovered: RecoveredLog) -> None:
    """Applies the log through the last removal by --force-new-cluster, if it is not applied yet.

    In any earlier state, this member would accept the members of the history that it has left.
    """
    for index in reversed(recovered.unloaded.changes):
        if machine.applied_index < index <= recovered.hard_state.commit:
            (entry,) = wal.reader.read(index, index, 1)
            if ConfContext.decode(ConfChange.decode(entry.data).context).request_id == _FORCED:
                apply_log(machine, wal.reader, index)


def _trusted_machine(files: MemberFiles, *, quick: bool = False) -> StateMachine | None:
    """Returns a state machine on the existing store, or None if the store cannot be trusted."""
    if not files.store_trusted():
        _LOG.warning("the store was not closed cleanly and may be incomplete")
        return None
    try:
        _distrust_after_crashes(files)
        files.verify_store(quick=quick)
        machine = StateMachine(files.open_store(), files.machine_config)
    except DiskError, StoreFullError, IncompatibleStoreError:
        # These errors do not indicate corruption, and a rebuilt store would hit them too.
        raise
    except StorageError as error:
        _LOG.error("the store cannot be used: %s", error)
        files.close_store()
        files.quarantine_store(error)
        return None
    disk_point("recovery.store_opened", files.log_dir)
    return machine


def _distrust_after_crashes(files: MemberFiles) -> None:
    """Raises StorageError if LMDB may be crashing on the store, and it can be rebuilt."""
    crashes = files.crashes()
    if crashes:
        _LOG.warning("this member has crashed with a fatal signal; see the file member/crashes")
    if crashes >= CRASHES_BEFORE_REBUILD:
        files.forget_crashes()
        if _can_rebuild(files):
            raise StorageError(f"the process has crashed {crashes} times while using it")


def _can_rebuild(files: MemberFiles) -> bool:
    """Returns whether the newest snapshot is intact, and an intact log continues from it."""
    for snapshot in files.snapshots()[:1]:
        with suppress(StorageError):
            files.verify_snapshot(snapshot)
            wal, recovered = files.open_log(keep_after=max(0, snapshot.index - 1), applied=0)
            wal.close()
            return _continues_from(snapshot.index, snapshot.term, recovered)
    return False


def _continues_from(index: int, term: int, recovered: RecoveredLog) -> bool:
    """Returns whether the WAL continues from the state at (index, term)."""
    if index == 0:
        return recovered.unloaded.floor == (0, 0)
    return recovered.term_at(index) == term


def _rebuild(
    files: MemberFiles,
    config: MemberConfig,
    snapshots: list[SnapshotFile],
    recovered: RecoveredLog,
    *,
    is_repairing: bool,
) -> StateMachine:
    """Rebuilds the store from the newest intact snapshot that the WAL continues from."""
    files.close_store()
    files.move_store_aside()
    for snapshot in sorted(snapshots, reverse=True):
        if not _continues_from(snapshot.index, snapshot.term, recovered):
            continue
        try:
            make_room_for_rebuild(
                files, snapshot, config.wal_segment_bytes, is_repairing=is_repairing
            )
            store = files.rebuild_store(snapshot.index, snapshot.term)
        except StorageError as error:
            if files.set_aside_if_corrupt(snapshot, error):
                continue
            raise
        _LOG.warning("the store was rebuilt from %s", snapshot.path)
        return StateMachine(store, files.machine_config)
    if recovered.unloaded.floor != (0, 0):
        raise _NoStateError(
            f"cannot recover this member's state: the WAL in {files.log_dir} starts after "
            f"index {recovered.unloaded.floor[0]}, and no intact snapshot in "
            f"{files.snapshot_dir} reaches that index. {REPLACE}"
        )
    # The WAL was never truncated, so it has all entries.
    return StateMachine(files.open_store(), files.machine_config)


def apply_log(machine: StateMachine, reader: LogReader, last: int) -> None:
    """Applies the log up to index `last` in batches."""
    while machine.applied_index < last:
        entries = reader.read(machine.applied_index + 1, last, APPLY_BATCH_BYTES)
        assert entries, f"entry {machine.applied_index + 1} is not in the log"
        apply_entries(machine, entries)


def force_single_member(
    config: MemberConfig, wal: Wal, start: RaftStartState, machine: StateMachine, time_us: int
) -> RaftStartState:
    """Makes this member the only member, keeping its whole log (--force-new-cluster).

    The commit index on disk lags by at least one write, and only the other members could determine
    what was committed, so every entry that may have been acknowledged is kept. All entries are
    applied first, to determine the membership. Entries that remove the other members are then
    appended and applied, before any of those members can connect.

    Those members may have acknowledged later writes, so a new history starts at the time `time_us`.
    Its entries precede the removals, up to which every start applies the log.
    """
    own_id = wal.identity.member_id
    assert start.unloaded is not None, "expected a recovered log"
    commit = max(start.hard_state.commit, machine.applied_index)
    last = _last_as_member(wal, start, own_id, commit)
    apply_log(machine, wal.reader, last)
    term = start.hard_state.term + 1
    changes: list[ConfChange] = []
    own = machine.members.get(own_id)
    if own is None:
        raise DataDirUnusableError(
            f"--force-new-cluster: member {own_id:x} is not in the member list of its own data."
        )
    if own.is_learner:
        changes.append(conf_change(ConfChangeKind.ADD_VOTER, own, promote=True)(_FORCED))
    changes += [
        conf_change(ConfChangeKind.REMOVE, MemberRecord(member_id))(_FORCED)
        for member_id in sorted(machine.members)
        if member_id != own_id
    ]
    commands = _checkpoint_removal(machine, term)
    if changes:
        commands += new_history_commands(machine, config.keeps_lease, time_us)
    contents = [
        *((EntryKind.NORMAL, encode(kind, _FORCED, payload)) for kind, payload in commands),
        *((EntryKind.CONF_CHANGE, change.encode()) for change in changes),
    ]
    appended = [Entry(index, term, *each) for index, each in enumerate(contents, start=last + 1)]
    hard_state = HardState(term, own_id, last + len(appended))
    wal.write(wal.encode(hard_state, appended), True)
    if appended:
        apply_entries(machine, appended)
    _LOG.warning("starting as the only member; removed %d other members", len(changes))
    floor, terms, _ = start.unloaded
    unloaded = UnloadedLog(floor, [first for first in terms if first[0] <= last], [])
    base = (last, unloaded.terms[-1][1] if unloaded.terms else floor[1])
    return RaftStartState(hard_state, machine.conf_state(), base, appended, unloaded)


def _checkpoint_removal(machine: StateMachine, term: int) -> list[tuple[CommandKind, bytes]]:
    """Returns the commands that clear all lease checkpoints. The lost members may have confirmed
    renewals that this member's log lacks."""
    leases = [lease.id for lease in machine.leases.values() if lease.remaining_s]
    payloads = (
        checkpoints_payload(term, dict.fromkeys(leases[at : at + MAX_RENEWALS_PER_CALL], 0))
        for at in range(0, len(leases), MAX_RENEWALS_PER_CALL)
        if LEASE_CHECKPOINTS in machine.features
    )
    return [(CommandKind.LEADER_CHECKPOINTS, each) for each in payloads]


def _last_as_member(wal: Wal, start: RaftStartState, own_id: int, commit: int) -> int:
    """Returns the index of the last entry to keep.

    An uncommitted removal of this member is dropped, along with all later entries, because this
    member may be the only one left.
    """
    assert start.unloaded is not None, "expected a recovered log"
    for index in start.unloaded.changes:
        if index > commit:
            (entry,) = wal.reader.read(index, index, 1)
            change = ConfChange.decode(entry.data)
            if change.kind == ConfChangeKind.REMOVE and change.node_id == own_id:
                return index - 1
    return start.base[0]
