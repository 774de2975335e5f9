"""Evaluates Consul KV operations in memory. Performs no I/O.

Each operation sees the effects of earlier ones and records the keys and locks that its outcome
depends on. The writes are committed only if those have not changed since they were read.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

from kvstore.model.consul_keys import DELETE, PENDING, Entry, Found, Session, shown_key

__all__ = ("READING", "TREES", "VERBS", "Draft", "Impossible", "Operation", "Outcome", "Unmet")


class Unmet(Exception):  # noqa: N818
    """An operation's precondition does not hold."""


class Impossible(Unmet):
    """An operation is invalid, so retrying it cannot succeed."""


class Operation(NamedTuple):
    """A KV operation in a transaction."""

    verb: str
    key: bytes
    value: bytes = b""
    flags: int = 0
    at: int = 0
    """The expected modify index; 0 means that the key must not exist."""
    session: str = ""


class Outcome(NamedTuple):
    """The outcome of a list of operations."""

    results: Sequence[tuple[int, Entry, bool]]
    """Tuples of the operation's index, an entry, and whether to include the value."""
    errors: Sequence[tuple[int, Unmet]]
    """Errors with the indexes of their operations. Any error aborts the whole transaction."""


class Draft:
    """Uncommitted state of the keys that a transaction touches."""

    def __init__(
        self,
        found: Mapping[bytes, Found],
        sessions: Mapping[str, Session],
        delayed: Callable[[bytes], bool],
        beside: Container[bytes] = (),
    ) -> None:
        """`delayed` returns whether a key's lock delay is still running.

        `beside` holds the metadata and lock prefixes that contain keys to delete.
        """
        self.found = found
        self.sessions = sessions
        self.delayed = delayed
        self.entries: dict[bytes, Entry | None] = {key: each.entry for key, each in found.items()}
        self.cleared: list[bytes] = []
        """Prefixes that are deleted before any write."""
        self.beside = beside
        self.relies_on_values: set[bytes] = set()
        self.relies_on_locks: set[bytes] = set()
        self.relies_on_trees: set[bytes] = set()

    def run(self, operations: Sequence[Operation]) -> Outcome:
        """Runs the operations in order."""
        results: list[tuple[int, Entry, bool]] = []
        errors: list[tuple[int, Unmet]] = []
        for place, operation in enumerate(operations):
            try:
                if not operation.key and operation.verb not in TREES:
                    raise Impossible("Must provide key")
                verb = VERBS.get(operation.verb)
                if verb is None:
                    raise Impossible(f"unknown KV operation: {operation.verb}")
                with_value = operation.verb in _TELLING
                results.extend((place, each, with_value) for each in verb(self, operation))
            except Unmet as unmet:
                errors.append((place, unmet))
        return Outcome(results, errors)

    def changed(self) -> list[tuple[Found, Entry | None, bytes]]:
        """Returns the old state, the new entry and the key for each changed key."""
        return [
            (self.found[key], entry, key)
            for key, entry in self.entries.items()
            if entry != self.found[key].entry
        ]

    def write(self, entry: Entry) -> Entry:
        """Stages a write. Writing an identical entry is a no-op."""
        before = self.entries[entry.key]
        created = PENDING
        if before is not None:
            created = before.created
            if entry._replace(created=created, modified=before.modified) == before:
                self.rely(entry.key)
                return before
        entry = entry._replace(created=created, modified=PENDING)
        self.entries[entry.key] = entry
        return entry

    def rely(self, key: bytes) -> None:
        """Adds a key to the read set. An absent lock need not be added, because acquiring a lock
        also writes the value."""
        self.relies_on_values.add(key)
        if self.found[key].lock:
            self.relies_on_locks.add(key)

    def under(self, prefix: bytes) -> list[Entry]:
        """Returns all entries with a prefix, sorted by key."""
        return [
            entry
            for key, entry in sorted(self.entries.items())
            if entry is not None and key.startswith(prefix)
        ]


Verb: TypeAlias = Callable[[Draft, Operation], Sequence[Entry]]


def _set(draft: Draft, op: Operation) -> Sequence[Entry]:
    """Writes a key without changing its lock holder."""
    before = draft.entries[op.key] or Entry(op.key)
    held = (before.session, before.ends_with_session)
    return (draft.write(Entry(op.key, op.value, op.flags, 0, *held)),)


def _cas(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_values.add(op.key)
    if (draft.entries[op.key] or Entry(op.key)).modified != op.at:
        raise Unmet(f"failed to set key {_quoted(op.key)}, index is stale")
    return _set(draft, op)


def _lock(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_locks.add(op.key)
    if not op.session:
        raise Impossible("missing session")
    session = draft.sessions.get(op.session)
    if session is None:
        raise Impossible(f"invalid session {json.dumps(op.session)}")
    before = draft.entries[op.key] or Entry(op.key)
    lock_index = before.lock_index
    if before.session != op.session:
        if before.session:
            raise Unmet(f"failed to lock key {_quoted(op.key)}, lock is already held")
        if draft.delayed(op.key):
            raise Unmet(f"failed to lock key {_quoted(op.key)} due to lock delay")
        lock_index += 1
    held = (op.session, session.behavior == DELETE)
    return (draft.write(Entry(op.key, op.value, op.flags, lock_index, *held)),)


def _unlock(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_locks.add(op.key)
    if not op.session:
        raise Impossible("missing session")
    before = draft.entries[op.key]
    if before is None or before.session != op.session:
        raise Unmet(
            f"failed to unlock key {_quoted(op.key)}, lock isn't held, or is held by another "
            "session"
        )
    return (draft.write(Entry(op.key, op.value, op.flags, before.lock_index)),)


def _existing(draft: Draft, op: Operation, what: str = "key {} doesn't exist") -> Entry:
    draft.rely(op.key)
    entry = draft.entries[op.key]
    if entry is None:
        raise Unmet(what.format(_quoted(op.key)))
    return entry


def _get(draft: Draft, op: Operation) -> Sequence[Entry]:
    return (_existing(draft, op),)


def _get_or_empty(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.rely(op.key)
    return (draft.entries[op.key] or Entry(op.key),)


def _get_tree(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_trees.add(op.key)
    entries = draft.under(op.key)
    for entry in entries:
        draft.rely(entry.key)
    return entries


def _check_index(draft: Draft, op: Operation) -> Sequence[Entry]:
    entry = _existing(draft, op, "failed to check index, key {} doesn't exist")
    if entry.modified != op.at:
        raise Unmet(
            f"failed index check for key {_quoted(op.key)}, "
            f"current modify index {entry.modified} != {op.at}"
        )
    return (entry,)


def _check_session(draft: Draft, op: Operation) -> Sequence[Entry]:
    entry = _existing(draft, op, "failed to check session, key {} doesn't exist")
    if entry.session != op.session:
        raise Unmet(
            f"failed session check for key {_quoted(op.key)}, "
            f"current session {json.dumps(entry.session)} != {json.dumps(op.session)}"
        )
    return (entry,)


def _check_not_exists(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_values.add(op.key)
    if draft.entries[op.key] is not None:
        raise Unmet(f"key {_quoted(op.key)} exists")
    return ()


def _delete(draft: Draft, op: Operation) -> Sequence[Entry]:
    if draft.entries[op.key] is None:
        draft.rely(op.key)
    draft.entries[op.key] = None
    return ()


def _delete_cas(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.relies_on_values.add(op.key)
    before = draft.entries[op.key]
    if before is not None and before.modified != op.at:
        raise Unmet(f"failed to delete key {_quoted(op.key)}, index is stale")
    return _delete(draft, op)


def _delete_tree(draft: Draft, op: Operation) -> Sequence[Entry]:
    draft.cleared.append(op.key)
    for entry in draft.under(op.key):
        draft.entries[entry.key] = None
    return ()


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
_TELLING: Final = frozenset(("get", "get-or-empty", "get-tree"))
READING: Final = _TELLING | {"check-index", "check-session", "check-not-exists"}


def _quoted(key: bytes) -> str:
    return json.dumps(shown_key(key), ensure_ascii=False)
