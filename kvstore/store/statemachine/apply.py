"""Applies a batch of committed entries in one store transaction, in bounded time slices.

    begin ─► apply(), apply(), … True ─► commit()                                synchronous
                                     └─► commit_in_background() ─► committed()   a long batch

- Entries are applied in log order, without gaps.
- The outcome of an entry depends only on the entry and the replicated state.
- A rejection (EtcdError) is decided before the entry's first write, and the entry is still
  considered applied.
- Any other exception is fatal for this member. The transaction is aborted and the exception
  propagates to the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final, Protocol

from google.protobuf.message import DecodeError

from kvstore import __version__
from kvstore.errors import EtcdError, detach
from kvstore.store.statemachine.alarms import alarm_error
from kvstore.store.statemachine.auth.apply_check import authorize_entry
from kvstore.store.statemachine.command import (
    CommandError,
    CommandKind,
    UnknownCommandError,
    decode,
)
from kvstore.store.statemachine.handlers import HANDLERS, apply_conf_change
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.results import ApplyResult, Change, Login, new_result
from kvstore.store.statemachine.write_txn import Lease, PendingState
from raft.types import Entry, EntryKind

_AS_USER: Final = int(CommandKind.AS_USER)
_CONF_CHANGE: Final = int(EntryKind.CONF_CHANGE)
_LARGE_ENTRY_BYTES: Final = 512 * 1024
"""A larger entry does not share a time slice with the commit."""


class BatchOwner(Protocol):
    """The state machine methods that a batch calls."""

    def prepare_commit(self, pending: PendingState) -> bool:
        """Writes the record that marks the batch as applied. Returns False if no commit is
        needed."""

    def adopt(self, pending: PendingState) -> None:
        """Makes the committed pending state the current state."""

    def drop(self, pending: PendingState) -> None:
        """Discards the pending state unless it was adopted. Idempotent."""


class ApplyBatch:
    """A batch of entries being applied, created by `StateMachine.begin`.

    Call `step` until it returns True. Alternatively, call `apply` until it returns True, and then
    `commit` or `commit_in_background`. `results` grows as entries are applied, but is provisional
    until the commit. The other attributes are also valid only after the commit.
    """

    __slots__ = (
        "_entries",
        "_job",
        "_owner",
        "_pending",
        "_request_id",
        "_result_bytes",
        "_waiting",
        "changes",
        "granted",
        "leases",
        "logins",
        "results",
        "revoked",
    )

    def __init__(
        self,
        pending: PendingState,
        entries: list[Entry],
        waiting: Container[int] | None,
        owner: BatchOwner,
    ) -> None:
        self._pending = pending
        self._entries = entries
        self._waiting = waiting
        self._owner = owner
        self._job: Job[bytes] | None = None
        self._request_id = 0
        self._result_bytes = 0
        self.results: list[ApplyResult] = []
        """One result per entry, in order."""
        self.changes: list[Change] = pending.changes
        """All events of the batch in ascending order; empty if it has `overflowed`."""
        self.revoked: list[int] = pending.revoked
        """The revoked leases. Process them before `granted`, because an ID may have been reused."""
        self.granted: dict[int, Lease] = pending.granted
        """The granted leases that still exist. The leader assigns their deadlines."""
        self.leases: dict[int, Lease | None] = pending.lease_overlay
        """The leases that were granted, checkpointed or revoked (None)."""
        self.logins: list[Login] = pending.logins

    @property
    def overflowed(self) -> bool:
        """Whether there were too many events to list, so that watchers must read the history."""
        return self._pending.overflowed

    @property
    def output_bytes(self) -> int:
        """The size of the pairs and the results so far, which stay in memory until the commit."""
        return self._pending.written_bytes + self._result_bytes

    def step(self, max_ops: int = 512) -> bool:
        """Applies about `max_ops` key changes. Returns True once the batch is committed."""
        if not self.apply(max_ops):
            return False
        self.commit()
        return True

    def apply(self, max_ops: int, is_late: Callable[[], bool] = bool) -> bool:
        """Applies about `max_ops` key changes, or fewer once it `is_late`. Returns True once only
        the commit remains.

        An EtcdError becomes the entry's result. Any other exception rolls back the batch.
        """
        try:
            return self._work(max_ops, is_late)
        except DecodeError as error:
            self.abandon()
            entry = self._entries[len(self.results)]
            raise CommandError(f"the request in entry {entry.index} is corrupt: {error}") from error
        except BaseException:
            self.abandon()
            raise

    def commit(self) -> None:
        """Commits the batch and updates the state machine. On failure, nothing changes."""
        pending, owner = self._pending, self._owner
        try:
            if owner.prepare_commit(pending):
                pending.txn.commit()
        except BaseException:
            self.abandon()
            raise
        owner.adopt(pending)

    def commit_in_background(self, report: Callable[[BaseException | None], None]) -> None:
        """Commits a batch begun with `long`, without blocking.

        `report` is called from any thread with None or the error, which the owner of the state
        machine then passes to `committed`. Until then, the batch may only be abandoned.
        """
        try:
            self._owner.prepare_commit(self._pending)
            self._pending.txn.commit_in_background(report)
        except BaseException:
            self.abandon()
            raise

    def committed(self, error: BaseException | None) -> None:
        """Completes `commit_in_background`. Raises `error` if it is not None."""
        if error is not None:
            self.abandon()
            raise error
        self._owner.adopt(self._pending)

    def abandon(self) -> None:
        """Rolls back the batch. Idempotent until the batch is committed."""
        self._owner.drop(self._pending)

    def _work(self, max_ops: int, is_late: Callable[[], bool]) -> bool:
        pending, results = self._pending, self.results
        entries = self._entries
        is_large = False
        while len(results) < len(entries):
            if max_ops <= 0 or (self._job is None and pending.index_passed_keys()):
                return False
            entry = entries[len(results)]
            max_ops -= 1
            is_large = len(entry.data) > _LARGE_ENTRY_BYTES
            result = self._open(entry) if self._job is None else self._resume(self._job)
            if result is None:
                # The job yielded, which ends this time slice.
                return False
            # A transaction with a hundred puts costs a hundred operations.
            max_ops = 0 if len(results) % 4 == 3 and is_late() else max_ops - pending.sub
            pending.finish_entry(entry.index, entry.term)
            results.append(result)
            self._result_bytes += len(result.body)
        return not (is_large or pending.index_passed_keys())

    def _open(self, entry: Entry) -> ApplyResult | None:
        """Starts applying an entry. Returns None if it yielded."""
        pending = self._pending
        pending.term = entry.term
        if entry.kind == _CONF_CHANGE:
            return apply_conf_change(pending, entry.data)
        if not entry.data:
            return ApplyResult(0, pending.revision)
        kind, request_id, payload = decode(entry.data)
        pending.needs_response = self._waiting is None or request_id in self._waiting

        # Authorization and alarms can reject a command before it is parsed.
        if pending.auth_enabled or kind == _AS_USER:
            try:
                kind, payload = authorize_entry(pending, kind, payload)
            except EtcdError as error:
                detach(error)
                return ApplyResult(request_id, pending.revision, error=error)
        if pending.state.alarms:
            rejection = alarm_error(pending.state.alarms, kind)
            if rejection is not None:
                return ApplyResult(request_id, pending.revision, error=rejection)

        # A short command returns its response. A long one returns a job that later slices resume.
        handler = HANDLERS.get(kind)
        if handler is None:
            raise UnknownCommandError(
                f"entry {entry.index} has a command of kind {kind}, which kvstore {__version__} "
                "does not support; run the version that wrote it"
            )
        try:
            outcome = handler(pending, payload)
        except EtcdError as error:
            detach(error)  # On most members, no client is waiting for it.
            return ApplyResult(request_id, pending.revision, error=error)
        if isinstance(outcome, bytes):
            fields = request_id, pending.reading_revision, outcome, None, None, False
            return new_result(fields)
        self._request_id = request_id
        self._job = outcome
        return self._resume(outcome)

    def _resume(self, job: Job[bytes]) -> ApplyResult | None:
        """Resumes an entry. Returns None if it yielded again."""
        try:
            next(job)
        except StopIteration as stop:
            revision = self._pending.reading_revision
            result = new_result((self._request_id, revision, stop.value, None, None, False))
        except EtcdError as error:
            detach(error)
            result = ApplyResult(self._request_id, self._pending.revision, error=error)
        else:
            return None
        self._job = None
        assert result.error is None or not self._pending.sub, f"changes before {result.error!r}"
        return result
