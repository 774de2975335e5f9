"""Consul's keys and sessions, and where their parts are in the store. Pure.

    /consul/kv/KEY                 the value, as every etcd client reads and writes it
    /kvstore/consul/notes/KEY      its flags, and how often it was locked, if not 0: JSON
    /kvstore/consul/locks/KEY      the id of the session that holds it, on that session's lease
    /kvstore/consul/sessions/ID    a session, on its lease
    /kvstore/consul/events/ID      an event, on a lease of its own
    /kvstore/consul/queries/ID     a prepared query

The first of these prefixes is `--consul-kv-prefix`. Two rules say what belongs together. So whoever
writes only the value need not know of the rest:

1. A note belongs to the value that was written at the same revision. A plain write leaves no note,
   so its flags are 0, as in Consul.
2. A lock holds its key until the session ends or the key is deleted, whoever writes the value.

A session is a lease. It ends with the lease, and so does everything that is on the lease. Its id is
a UUID whose last 16 digits are the lease's id.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from kvstore.base.values import json_object

__all__ = (
    "DELETE",
    "EVENTS",
    "LOCKS",
    "NOTES",
    "PENDING",
    "QUERIES",
    "RELEASE",
    "ROOT",
    "SESSIONS",
    "Entry",
    "Found",
    "Pair",
    "Session",
    "found_of",
    "lease_of",
    "new_id",
    "note_of",
    "prefix_end",
    "shown_key",
)

# ---- keys ----------------------------------------------------------------------------------------


ROOT: Final = b"/kvstore/consul/"
NOTES: Final = ROOT + b"notes/"
LOCKS: Final = ROOT + b"locks/"
SESSIONS: Final = ROOT + b"sessions/"
EVENTS: Final = ROOT + b"events/"
QUERIES: Final = ROOT + b"queries/"
PENDING: Final = -1
"""Stands for the revision of the change that is being made."""


class Entry(NamedTuple):
    """A key as Consul's clients see it."""

    key: bytes
    value: bytes = b""
    flags: int = 0
    lock_index: int = 0
    """How often the key was locked since the last plain write."""
    session: str = ""
    """The session that holds the key; it is empty if there is none."""
    ends_with_session: bool = False
    """Whether the key is deleted when that session ends."""
    created: int = 0
    modified: int = 0
    """Both are revisions, and 0 if the key does not exist."""

    def shown(self, *, with_value: bool = True) -> dict[str, Any]:
        """Returns the JSON object that clients get."""
        told: dict[str, Any] = {
            "LockIndex": self.lock_index,
            "Key": shown_key(self.key),
            "Flags": self.flags,
            "Value": b64encode(self.value).decode() if with_value and self.value else None,
        }
        if self.session:
            told["Session"] = self.session
        return {**told, "CreateIndex": self.created, "ModifyIndex": self.modified}


class Pair(NamedTuple):
    """A key of the store."""

    value: bytes
    created: int
    modified: int
    lease: int


class Found(NamedTuple):
    """What the store has of one of Consul's keys."""

    entry: Entry | None = None
    lease: int = 0
    """The lease of the value."""
    note: int = 0
    lock: int = 0
    """Both are revisions of the keys beside the value, whether they count or not; 0 means that
    there is none."""


def found_of(key: bytes, value: Pair | None, note: Pair | None, lock: Pair | None) -> Found:
    """Puts a key together from its three parts in the store."""
    beside = (note.modified if note else 0, lock.modified if lock else 0)
    if value is None:
        return Found(None, 0, *beside)
    flags = lock_index = 0
    if note is not None and note.modified == value.modified:
        flags, lock_index = _read_note(note.value)
    session = ""
    if lock is not None and lock.modified >= value.created:
        session = lock.value.decode("utf-8", "replace")
    entry = Entry(
        key,
        value.value,
        flags,
        lock_index,
        session,
        bool(value.lease) and value.lease == lease_of(session),
        value.created,
        value.modified,
    )
    return Found(entry, value.lease, *beside)


def note_of(entry: Entry) -> bytes:
    """Returns what is written beside a value. It is empty if there is nothing to say."""
    told = {"Flags": entry.flags, "LockIndex": entry.lock_index}
    told = {name: number for name, number in told.items() if number}
    return json.dumps(told, separators=(",", ":")).encode() if told else b""


def _read_note(value: bytes) -> tuple[int, int]:
    """Reads flags and lock index. Any etcd client can write here, so anything else counts as no
    note."""
    told = json_object(value)
    return _number(told, "Flags"), _number(told, "LockIndex")


def _number(told: Mapping[str, Any], name: str) -> int:
    number = told.get(name)
    return number if type(number) is int and number > 0 else 0


def shown_key(key: bytes) -> str:
    """Returns a key as text. Bytes that are no UTF-8 become replacement characters."""
    return key.decode("utf-8", "replace")


def prefix_end(prefix: bytes) -> bytes:
    """Returns the end of the range of all keys that begin with a prefix, as etcd's requests need
    it."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else b"\x00"


# ---- sessions ------------------------------------------------------------------------------------


RELEASE: Final = "release"
DELETE: Final = "delete"
"""One of these happens to the keys of a session when it ends."""

_LEASE_BITS: Final = 64


class Session(NamedTuple):
    """A session, as a client asked for it."""

    id: str
    name: str = ""
    node: str = ""
    lock_delay_ns: int = 15_000_000_000
    behavior: str = RELEASE
    ttl: str = ""
    """The TTL as the client wrote it. If it is empty the session lasts until it is destroyed."""
    checks: Sequence[str] = ("serfHealth",)

    def stored(self) -> bytes:
        """Returns the value that is stored."""
        return json.dumps(self._fields_shown(), separators=(",", ":")).encode()

    def shown(self, revision: int) -> dict[str, Any]:
        """Returns the JSON object that clients get. Sessions never change."""
        return {**self._fields_shown(), "CreateIndex": revision, "ModifyIndex": revision}

    def _fields_shown(self) -> dict[str, Any]:
        return {
            "ID": self.id,
            "Name": self.name,
            "Node": self.node,
            "LockDelay": self.lock_delay_ns,
            "Behavior": self.behavior,
            "TTL": self.ttl,
            "NodeChecks": list(self.checks),
            "ServiceChecks": None,
        }

    @classmethod
    def read(cls, value: bytes) -> Session | None:
        """Reads what `stored` wrote, and returns None for anything else."""
        try:
            told = json.loads(value)
            return cls(
                _of(str, told, "ID"),
                _of(str, told, "Name"),
                _of(str, told, "Node"),
                _of(int, told, "LockDelay"),
                _of(str, told, "Behavior"),
                _of(str, told, "TTL"),
                tuple(map(str, _of(list, told, "NodeChecks"))),
            )
        except (ValueError, TypeError, KeyError, RecursionError):
            return None


def _of(kind: type, told: Mapping[str, Any], name: str) -> Any:
    value = told[name]
    if type(value) is not kind:
        raise TypeError(name)
    return value


def new_id(lease: int, random: int) -> str:
    """Returns the id of a session on a lease. `random` has 64 bits."""
    return str(UUID(int=random << _LEASE_BITS | lease))


def lease_of(session_id: str) -> int:
    """Returns the lease of a session, or 0 if the text is no session's id."""
    try:
        number = UUID(session_id).int
    except ValueError:
        return 0
    return number & ((1 << _LEASE_BITS) - 1)
