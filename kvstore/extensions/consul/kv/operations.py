"""Evaluates Consul KV operations in memory. Performs no I/O.

Each operation sees the effects of earlier ones and records the keys and locks that its outcome
depends on. The writes are committed only if those have not changed since they were read.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.extensions.consul.model.keys import PENDING, ConsulEntry, StoredEntry, key_text
from kvstore.store.statemachine.consul.records import DELETE, Session
from kvstore.store.statemachine.jobs import Job


class PreconditionError(Exception):
    """An operation's precondition does not hold."""


class InvalidOperationError(PreconditionError):
    """An operation is invalid, so retrying it cannot succeed."""


class DeniedError(InvalidOperationError):
    """The client lacks permission for the operation."""


class KvOperation(NamedTuple):
    """A KV operation in a transaction."""

    verb: str
    key: bytes
    value: bytes = b""
    flags: int = 0
    expected_index: int = 0
    """The expected modify index; 0 means that the key must not exist."""
    session: str = ""


class KvOutcome(NamedTuple):
    """The outcome of a list of operations."""

    results: list[tuple[int, ConsulEntry, bool]]
    """Tuples of the operation's index, an entry, and whether to include the value."""
    errors: Sequence[tuple[int, PreconditionError]]
    """Errors with the indexes of their operations. Any error aborts the whole transaction."""


class PendingKeys:
    """Uncommitted state of the keys that a transaction touches."""

    def __init__(
        self,
        found: Mapping[bytes, StoredEntry],
        sessions: Mapping[str, Session],
        delayed: Callable[[bytes], bool],
        auxiliary_prefixes: Container[bytes] = (),
    ) -> None:
        """`delayed` returns whether a key's lock delay is still running.

        `auxiliary_prefixes` holds the metadata and lock prefixes that contain keys to delete.
        """
        self.found = found
        self.sessions = sessions
        self.delayed = delayed
        self.written: dict[bytes, ConsulEntry | None] = {}
        self._sorted_keys: list[bytes] = []
        self.cleared: list[bytes] = []
        """Prefixes that are deleted before any write."""
        self.auxiliary_prefixes = auxiliary_prefixes
        self.relies_on_values: set[bytes] = set()
        self.relies_on_locks: set[bytes] = set()
        self.relies_on_trees: set[bytes] = set()
        self.relies_on_notes: set[bytes] = set()
        self.relies_on_creation: dict[bytes, int] = {}
        """The keys that must not have been recreated, with their create revisions."""

    def entry(self, key: bytes) -> ConsulEntry | None:
        """Returns a key's entry after the operations so far."""
        return self.written[key] if key in self.written else self.found[key].entry

    def steps(self, operations: Sequence[KvOperation]) -> Job[KvOutcome]:
        """Runs the operations in order, and yields after each key. If any is rejected up front,
        none is run."""
        results: list[tuple[int, ConsulEntry, bool]] = []
        errors = [
            (position, rejection)
            for position, each in enumerate(operations)
            if (rejection := self._rejection(each)) is not None
        ]
        if errors:
            return KvOutcome(results, errors)
        for position, operation in enumerate(operations):
            try:
                for entry in VERBS[operation.verb](self, operation):
                    if entry is not None:
                        results.append((position, entry, operation.verb in RETURNS_VALUE))
                    yield
            except PreconditionError as error:
                errors.append((position, error.with_traceback(None)))
        return KvOutcome(results, errors)

    def _rejection(self, op: KvOperation) -> PreconditionError | None:
        if not op.key and op.verb not in TREES:
            return InvalidOperationError("Must provide key")
        if op.verb not in VERBS:
            return InvalidOperationError(f"unknown KV operation: {op.verb}")
        # A member whose timer for the delay started earlier may have granted the lock already.
        if (
            op.verb == "lock"
            and self.delayed(op.key)
            and not (self.entry(op.key) or _ABSENT).session
        ):
            return PreconditionError(f"failed to lock key {_quoted(op.key)} due to lock delay")
        return None

    def write(
        self, op: KvOperation, lock_index: int, session: str = "", ends_with_session: bool = False
    ) -> ConsulEntry:
        """Stages a write of an operation's value and flags. An identical entry is a no-op."""
        before = self.entry(op.key)
        created = PENDING if before is None else before.created
        entry = ConsulEntry(
            op.key, op.value, op.flags, lock_index, session, ends_with_session, created, PENDING
        )
        if before is not None and entry[:-1] == before[:-1]:
            self.add_to_read_set(op.key)
            return before
        if session and self.found[op.key].lock:
            self.relies_on_locks.add(op.key)
        self.written[op.key] = entry
        return entry

    def add_to_read_set(self, key: bytes) -> None:
        """Adds a key to the read set. An absent lock need not be added, because acquiring a lock
        also writes the value."""
        self.relies_on_values.add(key)
        if self.found[key].lock:
            self.relies_on_locks.add(key)

    def rely_on_lock_index(self, key: bytes, *, acquiring: bool) -> None:
        """Adds a key's lock index to the read set. Plain writes reset it to 0, so they do not
        conflict if it is 0 already. Only an acquisition raises it, and that writes the note."""
        entry = self.found[key].entry
        if entry is None or entry.lock_index:
            self.add_to_read_set(key)
            return
        self.relies_on_creation[key] = entry.created
        if acquiring:  # otherwise the unchanged lock key rules out an acquisition
            self.relies_on_notes.add(key)

    def under(self, prefix: bytes) -> list[bytes]:
        """Returns the sorted keys of `found` that have a prefix."""
        keys = self._sorted_keys = self._sorted_keys or sorted(self.found)
        start = bisect_left(keys, prefix)
        return keys[
            start : bisect_left(keys, True, start, key=lambda key: not key.startswith(prefix))
        ]


_ABSENT: Final = ConsulEntry(b"")
_QUOTED_BYTES_MAX: Final = 8192
type Verb = Callable[[PendingKeys, KvOperation], Iterable[ConsulEntry | None]]
"""Returns an operation's results, and None for each further key that it visits."""


def _set(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    """Writes a key without changing its lock holder."""
    before = pending.entry(op.key) or _ABSENT
    return (pending.write(op, 0, before.session, before.ends_with_session),)


def _cas(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.add_to_read_set(op.key)
    if (pending.entry(op.key) or _ABSENT).modified != op.expected_index:
        raise PreconditionError(f"failed to set key {_quoted(op.key)}, index is stale")
    return _set(pending, op)


def _lock(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.relies_on_locks.add(op.key)
    if not op.session:
        raise InvalidOperationError("missing session")
    session = pending.sessions.get(op.session)
    if session is None:
        raise InvalidOperationError(f"invalid session {json.dumps(op.session)}")
    before = pending.entry(op.key) or _ABSENT
    lock_index = before.lock_index
    if before.session != op.session:
        if before.session:
            raise PreconditionError(f"failed to lock key {_quoted(op.key)}, lock is already held")
        pending.rely_on_lock_index(op.key, acquiring=True)
        lock_index += 1
    return (pending.write(op, lock_index, op.session, session.behavior == DELETE),)


def _unlock(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.relies_on_locks.add(op.key)
    if not op.session:
        raise InvalidOperationError("missing session")
    before = pending.entry(op.key)
    if before is None or before.session != op.session:
        raise PreconditionError(
            f"failed to unlock key {_quoted(op.key)}, lock isn't held, or is held by another "
            "session"
        )
    pending.rely_on_lock_index(op.key, acquiring=False)
    return (pending.write(op, before.lock_index),)


def _existing(
    pending: PendingKeys, op: KvOperation, what: str = "key {} doesn't exist"
) -> ConsulEntry:
    pending.add_to_read_set(op.key)
    entry = pending.entry(op.key)
    if entry is None:
        raise PreconditionError(what.format(_quoted(op.key)))
    return entry


def _get(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    return (_existing(pending, op),)


def _get_or_empty(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.add_to_read_set(op.key)
    empty = ConsulEntry(op.key, flags=op.flags, session=op.session, modified=op.expected_index)
    return (pending.entry(op.key) or empty,)


def _get_tree(pending: PendingKeys, op: KvOperation) -> Iterator[ConsulEntry | None]:
    pending.relies_on_trees.add(op.key)
    for key in pending.under(op.key):
        if (entry := pending.entry(key)) is not None:
            pending.add_to_read_set(key)
        yield entry


def _check_index(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    entry = _existing(pending, op, "failed to check index, key {} doesn't exist")
    if entry.modified != op.expected_index:
        raise PreconditionError(
            f"failed index check for key {_quoted(op.key)}, "
            f"current modify index {entry.modified} != {op.expected_index}"
        )
    return (entry,)


def _check_session(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    entry = _existing(pending, op, "failed to check session, key {} doesn't exist")
    if entry.session != op.session:
        raise PreconditionError(
            f"failed session check for key {_quoted(op.key)}, "
            f"current session {json.dumps(entry.session)} != {json.dumps(op.session)}"
        )
    if op.session and op.session not in pending.sessions:
        raise PreconditionError(f"invalid session {json.dumps(op.session)}")
    return (entry,)


def _check_not_exists(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.relies_on_values.add(op.key)
    if pending.entry(op.key) is not None:
        raise PreconditionError(f"key {_quoted(op.key)} exists")
    return ()


def _delete(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    if pending.entry(op.key) is None:
        pending.add_to_read_set(op.key)
    pending.written[op.key] = None
    return ()


def _delete_cas(pending: PendingKeys, op: KvOperation) -> Sequence[ConsulEntry]:
    pending.add_to_read_set(op.key)
    before = pending.entry(op.key)
    if before is not None and before.modified != op.expected_index:
        raise PreconditionError(f"failed to delete key {_quoted(op.key)}, index is stale")
    return _delete(pending, op)


def _delete_tree(pending: PendingKeys, op: KvOperation) -> Iterator[ConsulEntry | None]:
    pending.cleared.append(op.key)
    for key in pending.under(op.key):
        pending.written[key] = None
        yield None


VERBS: Final[Mapping[str, Verb]] = {
    "set": _set,
    "cas": _cas,
    "lock": _lock,
    "unlock": _unlock,
    "get": _get,
    "get-or-empty": _get_or_empty,
    "get-tree": _get_tree,
    "check-index": _check_index,
    "check-session": _check_session,
    "check-not-exists": _check_not_exists,
    "delete": _delete,
    "delete-cas": _delete_cas,
    "delete-tree": _delete_tree,
}
TREES: Final = frozenset(("get-tree", "delete-tree"))
"""Operations whose key is a prefix."""
RETURNS_VALUE: Final = frozenset(("get", "get-or-empty", "get-tree"))
READING: Final = RETURNS_VALUE | {"check-index", "check-session", "check-not-exists"}


def _quoted(key: bytes) -> str:
    return json.dumps(key_text(key[:_QUOTED_BYTES_MAX]), ensure_ascii=False)
