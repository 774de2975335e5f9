"""Replaces a log that has lost entries, or from which the state can no longer be rebuilt.

The new log follows the newest verified state. If the old log's remains are complete, it gets their
entries, term and vote, and nothing is lost. Otherwise it is empty and has a repair term, and the
leader provides the rest. docs/internals/repair.md lists the steps.

That is safe. Let L be the witness's term limit, and call the member's life before the repair the
*old member*. It sent no vote and no acknowledgment in a term above L.

- **No second vote.** The member never enters a term up to L again, and the old member voted in no
  other.
- **No stale acknowledgment.** A leader accepts only acknowledgments of its own term, and starts
  with none. Leaders of terms above L therefore know only what the new log holds.
- **Leaders have every committed entry.** Consider an entry that a quorum acknowledged in a term up
  to L, even if its leader counts the old member's acknowledgment only after the loss. While the
  member is repairing, a leader of a term above L is elected without it, as if it had crashed. The
  two quorums overlap in another voter, so Raft's argument holds, and the leader has the entry. The
  same applies to several repairing members.
- **The repaired log has them too.** It contains an entry of such a leader, and with it that
  leader's whole earlier log. Later leaders never remove committed entries. From then on, the
  member's vote protects all that the old member's did.
- **It counts toward a commit only when it is repaired.** A leader commits by counting only entries
  of its own term. The write that lets the member acknowledge one also ends the repair.
- **The quorum is unchanged.** The member stays a voter. If the others are not a majority, no leader
  is elected and the repair waits, because the entries may have existed only on corrupt disks. This
  includes a cluster of two. The checks of `member add` and `member remove` count a repairing member
  as one that is down.
- **Crashes.** The repair term is in the header of every segment that is created during the repair.
  If that log is lost too, a new repair starts above the new term limit.

A repairing member's replies still keep a leader from stepping down for lack of a quorum. That
affects only liveness.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.data.repair_history import FROM_PEERS, LOG
from kvstore.store.member.data.startup_space import make_room_for_log_repair
from kvstore.store.member.errors import DataDirUnusableError, ForeignDataDirError
from kvstore.store.statemachine import StateMachine
from kvstore.store.storage.device_check import require_working_device
from kvstore.store.storage.errors import REPLACE, DiskError, StorageError
from kvstore.store.storage.layout import DAMAGED_SUFFIX
from kvstore.store.storage.limits import RECORD_BYTES_MAX
from kvstore.store.storage.wal.remains import (
    find_end,
    highest_term,
    intact_entries,
    readable_headers,
    segment_files,
    write_replacement,
)
from kvstore.store.storage.wal.witness import TERMS_RESERVED, Witness, read_witness
from raft.types import NO_NODE, Entry, HardState

_LOG = logging.getLogger(__name__)
_ENTRY_OVERHEAD_BYTES: Final = 64


def how_to_salvage(config: MemberConfig) -> str:
    """Returns the remedy for a member whose data no peer can provide."""
    wal_dir = f" --wal-dir={config.wal_dir}" if config.wal_dir else ""
    return (
        f"save what is intact with `kvstore snapshot salvage --data-dir={config.data_dir}{wal_dir} "
        "FILE` and restore that file, or restore a backup"
    )


def how_to_free_space(files: MemberFiles, config: MemberConfig) -> str:
    """Returns the remedy for a repair that ran out of disk space."""
    snapshot_bytes = files.store_sizes().in_use_bytes if files.store_open else 0
    # Round up, and allow for headers and checksums.
    snapshot_mib, log_mib = (
        (size >> 20) + 2 for size in (snapshot_bytes, config.wal_segment_bytes)
    )
    return (
        f"The log repair needs {snapshot_mib} MiB of free space in {files.snapshot_dir} and "
        f"{log_mib} MiB in {files.log_dir}, or the sum if they share a disk. Free that much "
        "without deleting this member's files, or enlarge the disk, then start the member again."
    )


def repair_log(
    files: MemberFiles, config: MemberConfig, machine: StateMachine | None, cause: Exception
) -> None:
    """Replaces the log. `machine` is on the verified store, if there is one.

    No file that the repair needs is deleted, so a failed repair can be retried.

    Raises DataDirUnusableError, without changing the log, if only an operator can help.
    """
    disk, directory, problem = files.disk, files.log_dir, _describe(cause)
    old_segments = segment_files(disk, directory)
    require_working_device(disk, old_segments)
    witness = read_witness(disk, directory)
    if witness is None:
        raise DataDirUnusableError(
            f"{problem}. The member cannot repair itself, because the record of its identity and "
            f"votes in {directory} is missing or corrupt. {REPLACE} If no healthy member is left, "
            f"{how_to_salvage(config)}."
        )
    _reject_foreign_files(files, old_segments, witness)
    end = find_end(disk, directory, witness)
    base = _newest_state(files, machine, (end or witness).last_index)
    entries = intact_entries(disk, old_segments, base)
    if end is not None and _leads_to(end, base, entries):
        _LOG.error("%s; rewriting the log from the intact files of this member", problem)
        kind, repair_term = LOG, end.repair_term
        hard_state = end.hard_state._replace(commit=max(end.commit, base[0]))
    elif witness.only_voter or (config.force_new_cluster and not files.was_forced()):
        raise DataDirUnusableError(
            f"{problem}. The member may have lost acknowledged writes, and no other voter can "
            f"provide them: {how_to_salvage(config)}."
        )
    else:
        _LOG.error("%s; repairing this member from its peers", problem)
        # The witness may have been restored from an older copy.
        seen = max(base[1], (end or witness).term, highest_term(disk, old_segments))
        kind, repair_term = FROM_PEERS, max(witness.term_limit, seen + TERMS_RESERVED) + 1
        hard_state, entries = HardState(repair_term, NO_NODE, base[0]), []
    saves_store = machine is not None and machine.applied_index == base[0] > 0
    snapshot_bytes = files.store_sizes().in_use_bytes if saves_store else 0
    make_room_for_log_repair(files, base[0], snapshot_bytes, config.wal_segment_bytes)
    if saves_store:
        files.write_snapshot(witness.cluster_id, awaited=True)
    files.repairs.record(kind, problem)
    if kind == FROM_PEERS:
        # After a crash, the next start would delete these as superseded, but they may be unique.
        _set_aside(files, old_segments)
    write_replacement(
        disk,
        directory,
        witness,
        base=base,
        entries=entries,
        hard_state=hard_state,
        repair_term=repair_term,
        segment_bytes=config.wal_segment_bytes,
    )
    _set_aside(files, old_segments)


def _set_aside(files: MemberFiles, segments: list[Path]) -> None:
    for path in filter(files.disk.exists, segments):
        files.disk.rename(path, path.with_name(path.name + DAMAGED_SUFFIX))


def _reject_foreign_files(files: MemberFiles, segments: list[Path], witness: Witness) -> None:
    """Raises ForeignDataDirError if the files do not belong together, as after a wrong mount."""
    files.reject_foreign_snapshots(witness.cluster_id)
    owners = {(each.cluster_id, each.member_id) for each in readable_headers(files.disk, segments)}
    if owners - {(witness.cluster_id, witness.member_id)}:
        raise ForeignDataDirError(
            f"{files.log_dir} contains files of another member than {witness.member_id:x} of "
            f"cluster {witness.cluster_id:x}. Check --wal-dir and the mounts."
        )


def _describe(cause: Exception) -> str:
    """Returns an error's message without its remedy."""
    if isinstance(cause, DiskError):
        return f"{cause.path} cannot be read: {cause.reason}"
    return str(cause).partition(". ")[0].removesuffix(".")


def _newest_state(
    files: MemberFiles, machine: StateMachine | None, last_index: int
) -> tuple[int, int]:
    """Returns the index and term of the newest intact store or snapshot, or (0, 0)."""
    stored = (0, 0) if machine is None else (machine.applied_index, machine.applied_term)
    for snapshot in files.snapshots():
        # A snapshot that was received but not installed is ahead of the log.
        if stored[0] < snapshot.index <= last_index:
            try:
                files.verify_snapshot(snapshot)
            except StorageError as error:
                if not files.set_aside_if_corrupt(snapshot, error):
                    raise
            else:
                return snapshot.index, snapshot.term
    return stored


def _leads_to(end: Witness, base: tuple[int, int], entries: list[Entry]) -> bool:
    """Returns whether the state and the entries are the whole log, and fit into one batch."""
    last = (entries[-1].index, entries[-1].term) if entries else base
    size_bytes = sum(len(entry.data) + _ENTRY_OVERHEAD_BYTES for entry in entries)
    return last == end.last and size_bytes <= RECORD_BYTES_MAX
