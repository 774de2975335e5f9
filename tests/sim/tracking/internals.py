"""Read-only accessors for the product's private state.

Invariants access private fields only through this module, so refactoring the product does not
affect them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kvstore.store.statemachine import StateMachine, StateView
from kvstore.store.statemachine.auth.principal import Principal, split, unpack
from kvstore.store.statemachine.command import CommandKind, decode
from kvstore.store.statemachine.cost import read_metered
from kvstore.store.statemachine.meta import save_state
from kvstore.store.statemachine.reads.range_cache import RangeCache
from kvstore.store.statemachine.reads.ranges import CountCache
from kvstore.store.storage.errors import StorageError, WalCorruptError
from kvstore.store.storage.wal.scan import Scan, scan_log
from raft.types import Entry, EntryKind
from tests.sim.tracking import users
from tests.sim.tracking.command import Command
from tests.support.memory_store import MemoryWriteTxn

if TYPE_CHECKING:
    from pathlib import Path

    from kvstore.store.member.core import MemberCore
    from raft.log import RaftLog
    from raft.progress import Progress
    from raft.state import ReadQueue, State
    from tests.sim.process import Process

__all__ = (
    "command_in",
    "durable_log",
    "entries_between",
    "entry_at",
    "fingerprint",
    "is_idle",
    "is_committing",
    "is_frozen",
    "is_readable",
    "is_up",
    "log_of",
    "loop_is_running",
    "newest_entry",
    "peek_view",
    "progress_of",
    "purged_index",
    "read_queue",
    "snapshot_indexes",
    "state_of",
    "streams_of",
    "unapplied_entries",
    "users_of",
    "wal_directory",
    "wal_writer",
)


def command_in(entry: Entry) -> tuple[Command | None, Principal | None]:
    """Returns an entry's command, and its principal if the entry has one.

    An allowance is dropped. The workloads' data is so small that no command may exceed it.
    """
    if entry.kind != EntryKind.NORMAL or not entry.data:
        return None, None
    kind, request_id, payload = decode(entry.data)
    principal = None
    if kind == CommandKind.AS_USER:
        kind, packed, payload = split(payload)
        principal = unpack(packed)
    if kind == CommandKind.METERED:
        _, kind, payload = read_metered(payload)
    return Command(kind, request_id, payload), principal


def is_up(p: Process) -> bool:
    """Returns whether the process is alive and has finished starting."""
    return p.alive and p.runtime is not None


def fingerprint(core: MemberCore) -> tuple[Any, ...]:
    """Returns a value that changes whenever observable Raft or state machine state changes."""
    state: State = core.raft._state
    log = state.log
    entries = log._entries
    return (
        state.role,
        state.term,
        state.vote,
        state.leader_id,
        log.commit,
        log.applied,
        log.stable,
        log.base_index,
        len(entries),
        entries[-1] if entries else None,
        state.conf,
        state.pending_snapshot,
        core.applier.machine._state,
    )


def loop_is_running(p: Process) -> bool:
    """Returns whether the member's main loop is still running."""
    return bool(p.runtime is not None and p.runtime.loop._running)


def is_idle(p: Process) -> bool:
    """Returns whether the core has processed and persisted all its input."""
    core = p.core
    return core.persisting is None and not core._inbox and not core.raft.has_ready()


def state_of(p: Process) -> State:
    state: State = p.raft._state
    return state


def log_of(p: Process) -> RaftLog:
    """Returns the in-memory Raft log."""
    return state_of(p).log


def entry_at(log: RaftLog, index: int) -> Entry | None:
    """Returns the entry at `index`, or None if it is compacted or does not exist yet."""
    offset = index - log.base_index - 1
    return log._entries[offset] if 0 <= offset < len(log._entries) else None


def entries_between(log: RaftLog, first: int, last: int) -> Sequence[Entry]:
    """Returns the in-memory entries from `first` through `last`."""
    start = max(first - log.base_index - 1, 0)
    return log._entries[start : max(last - log.base_index, 0)]


def unapplied_entries(p: Process) -> Sequence[Entry]:
    """Returns the entries after the applied index, including those that are only on disk."""
    log = log_of(p)
    on_disk: Sequence[Entry] = ()
    if log.applied < log.base_index:
        view = p.disk.durable_view()
        # After injected corruption, a member runs until it needs these entries, and then stops.
        with suppress(WalCorruptError):
            on_disk = scan_log(view, wal_directory(p), keep_after=log.applied, settle=False).entries
    return [
        *(entry for entry in on_disk if entry.index <= log.base_index),
        *entries_between(log, log.applied + 1, log.last_index),
    ]


def users_of(p: Process) -> users.AuthState:
    """Returns the state machine's users, roles and tokens in the authorization model's form."""
    auth = p.machine.auth
    return users.AuthState(
        auth.enabled,
        auth.revision,
        auth.since,
        {
            name: users.User(frozenset(user.roles), user.created, user.since, not user.no_password)
            for name, user in auth.users.items()
        },
        {name: frozenset(map(tuple, role.permissions)) for name, role in auth.roles.items()},
        {
            name: (token.user, int.from_bytes(token.digest[:8]))
            for name, token in auth.tokens.items()
        },
    )


def newest_entry(log: RaftLog) -> Entry | None:
    """Returns the last in-memory entry, if any."""
    return log._entries[-1] if log._entries else None


def progress_of(p: Process) -> dict[int, Progress]:
    """Returns the leader's replication progress by member, including itself. Empty for
    non-leaders."""
    return state_of(p).progress


def read_queue(p: Process) -> ReadQueue:
    """Returns Raft's queue of pending ReadIndex requests."""
    return state_of(p).reads


def wal_writer(p: Process) -> Any:
    return p.wal._writer


def wal_directory(p: Process) -> Path:
    """Returns the directory that holds the WAL segments."""
    directory: Path = wal_writer(p).directory
    return directory


def durable_log(p: Process) -> tuple[Scan, Sequence[Entry]]:
    """Scans the durable WAL with the product's scanner. The result is cached until the disk
    changes."""
    disk = p.disk
    if disk.cached_scan is None or disk.cached_scan[0] != disk.durable_changes:
        scan = scan_log(disk.durable_view(), wal_directory(p), keep_after=0, settle=False)
        disk.cached_scan = disk.durable_changes, scan, scan.entries
    return disk.cached_scan[1:]


def purged_index(p: Process) -> int:
    """Returns the index that precedes the first entry on disk."""
    first: int = wal_writer(p)._segments[0].first_index
    return first - 1


def snapshot_indexes(p: Process) -> list[int]:
    """Returns the last index of each of the process's snapshot files."""
    return [int(file.index) for file in p.runtime.snapshots._files.snapshots()]


class _Copy(MemoryWriteTxn):
    """A private copy of another transaction's uncommitted changes."""

    __slots__ = ()

    def close(self) -> None:
        self._open = False


def peek_view(machine: StateMachine) -> StateView:
    """Returns a view of the current state without committing the open transaction.

    `StateMachine.view` commits first, and that side effect of an observer would hide bugs.
    """
    held = machine._held
    if held is None:
        return machine.view()
    assert isinstance(held, MemoryWriteTxn)
    txn = _Copy(held._store, dict(held._tables))
    save_state(txn, machine._stored, machine._state)
    revision = machine.revision
    lost = machine.incarnation.lost_revisions
    return StateView(
        txn, revision, machine.compact_revision, lost, CountCache(), RangeCache(revision)
    )


def is_readable(p: Process) -> bool:
    """Returns whether the store is open, not corrupt, and not about to be replaced."""
    if not is_up(p) or p.core.jobs.paused or not p.runtime.opened.files.store_open:
        return False
    try:
        peek_view(p.machine).close()
    except StorageError:
        return False  # The process will detect this too and stop.
    return True


def is_committing(p: Process) -> bool:
    """Returns whether a background commit may have put the store ahead of the applied index."""
    return bool(p.core.applier._committing)


def is_frozen(p: Process) -> bool:
    """Returns whether the store is synced and stands in for a snapshot."""
    return bool(p.runtime.opened.files.is_frozen)


def streams_of(p: Process) -> Iterator[tuple[int, int, int]]:
    """Yields (queued messages, queued bytes, watchers) for each watch stream."""
    for stream in p.hub._streams:
        yield len(stream._queue), stream._bytes, len(stream._watchers)
