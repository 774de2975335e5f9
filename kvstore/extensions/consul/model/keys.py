"""The storage layout of Consul's keys and sessions. Performs no I/O.

    /consul/kv/KEY                 the value, readable and writable by any etcd client
    /kvstore/consul/notes/KEY      its flags, lock index and `Held` as JSON, if nonzero
    /kvstore/consul/locks/KEY      the ID of the holding session, on that session's lease
    /kvstore/consul/delays/KEY     its lock delay in nanoseconds, on a lease that ends with it
    /kvstore/consul/sessions/ID    a session, on its lease
    /kvstore/consul/events/ID      an event, on its own lease
    /kvstore/consul/queries/ID     a prepared query
    /kvstore/consul/imported/…     the mark of a copy from `service import`

The first prefix is set by `--consul-kv-prefix`. Two rules let a client write the value without
knowing about the other keys:

1. A note applies only to the value written at the same revision. A direct write has no note, so its
   flags are 0, as in Consul.
2. A lock is held until the session is invalidated or the key is deleted, regardless of writes to
   the value.

Invalidating a session deletes its lock keys without writing the values, but clients must see a new
modify index, so that a check-and-set from before the loss fails. A value written under a lock is
therefore marked `Held`, and once the lock key is gone its index is its revision plus one. No later
write can have that index, because the invalidation used a revision in between.

A session is a lease, so it and all keys attached to it expire together. Its ID is a UUID whose last
16 digits are the lease ID.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID

from kvstore.base.parsing import fast_json
from kvstore.base.parsing.go_values import json_object

# ---- keys ----------------------------------------------------------------------------------------


ROOT: Final = b"/kvstore/consul/"
NOTES: Final = ROOT + b"notes/"
LOCKS: Final = ROOT + b"locks/"
DELAYS: Final = ROOT + b"delays/"
SESSIONS: Final = ROOT + b"sessions/"
EVENTS: Final = ROOT + b"events/"
QUERIES: Final = ROOT + b"queries/"
IMPORTED: Final = ROOT + b"imported/"
PENDING: Final = -1
"""Placeholder for the revision of the write in progress."""


class ConsulEntry(NamedTuple):
    """A key as Consul's clients see it."""

    key: bytes
    value: bytes = b""
    flags: int = 0
    lock_index: int = 0
    """Number of lock acquisitions since the last write without a lock operation."""
    session: str = ""
    """ID of the session that holds the key, or an empty string."""
    ends_with_session: bool = False
    """Whether the key is deleted when that session is invalidated."""
    created: int = 0
    modified: int = 0
    """`created` and `modified` are revisions, or 0 if the key does not exist."""

    def to_json(self, *, with_value: bool = True, revision: int = PENDING) -> dict[str, Any]:
        """Returns the JSON representation for Consul clients. `revision` replaces `PENDING`."""
        fields: dict[str, Any] = {
            "LockIndex": self.lock_index,
            "Key": key_text(self.key),
            "Flags": self.flags,
            "Value": b64encode(self.value).decode() if with_value and self.value else None,
        }
        if self.session:
            fields["Session"] = self.session
        fields["CreateIndex"] = revision if self.created == PENDING else self.created
        fields["ModifyIndex"] = revision if self.modified == PENDING else self.modified
        return fields


class StoredValue(NamedTuple):
    """A stored value and its metadata."""

    value: bytes
    created: int
    modified: int
    lease: int


def stored_value(kv: Any) -> StoredValue:
    return StoredValue(kv.value, kv.create_revision, kv.mod_revision, kv.lease)


class StoredEntry(NamedTuple):
    """The stored state of one Consul key."""

    entry: ConsulEntry | None = None
    lease: int = 0
    """The value's lease."""
    note: int = 0
    lock: int = 0
    """`note` and `lock` are the revisions of the companion keys, even if obsolete, or 0 if they do
    not exist."""
    revision: int = 0
    """The revision of the value, or 0 if it does not exist."""


_ABSENT: Final = StoredEntry()


def assemble_entry(
    key: bytes, value: StoredValue | None, note: StoredValue | None, lock: StoredValue | None
) -> StoredEntry:
    """Assembles a Consul key from its three stored parts."""
    companion_revisions = (note.modified if note else 0, lock.modified if lock else 0)
    if value is None:
        return StoredEntry(None, 0, *companion_revisions) if note or lock else _ABSENT
    flags = lock_index = held = 0
    if note is not None and note.modified == value.modified:
        flags, lock_index, held = _read_note(note.value)
    session = ""
    if lock is not None and lock.modified >= value.created:
        session = lock.value.decode("utf-8", "replace")
    entry = ConsulEntry(
        key,
        value.value,
        flags,
        lock_index,
        session,
        bool(value.lease) and value.lease == lease_of(session),
        value.created,
        value.modified + 1 if held and not session else value.modified,
    )
    return StoredEntry(entry, value.lease, *companion_revisions, value.modified)


def note_of(entry: ConsulEntry, *, held: bool = False) -> bytes:
    """Returns the note to store with a value, or empty bytes if none is needed. Set `held` only if
    the lock key is certain to exist when the write commits."""
    if not (entry.flags or entry.lock_index or held):
        return b""
    fields = {"Flags": entry.flags, "LockIndex": entry.lock_index, "Held": int(held)}
    text = ",".join([f'"{name}":{number}' for name, number in fields.items() if number])
    return f"{{{text}}}".encode()


def _read_note(value: bytes) -> tuple[int, int, int]:
    """Parses the flags, the lock index and `Held`. Any etcd client can write a note, so malformed
    values are read as 0."""
    fields = json_object(value)
    return _number(fields, "Flags"), _number(fields, "LockIndex"), _number(fields, "Held")


def _number(fields: Mapping[str, Any], name: str) -> int:
    number = fields.get(name)
    return number if type(number) is int and 0 < number < 2**64 else 0


def key_text(key: bytes) -> str:
    """Decodes a key, replacing invalid UTF-8."""
    return key.decode("utf-8", "replace")


def prefix_end(prefix: bytes) -> bytes:
    """Returns the etcd range end that covers all keys with a prefix."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b"\x00"


# ---- sessions ------------------------------------------------------------------------------------


RELEASE: Final = "release"
DELETE: Final = "delete"
"""Session behaviors: what happens to a session's keys when it is invalidated."""

_COMPACT: Final = json.JSONEncoder(separators=(",", ":"))
_LEASE_BITS: Final = 64
_CANONICAL_ID: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Session(NamedTuple):
    """A Consul session, as created by a client."""

    id: str
    name: str = ""
    node: str = ""
    lock_delay_ns: int = 15_000_000_000
    behavior: str = RELEASE
    ttl: str = ""
    """The TTL as the client wrote it. If empty, the session exists until it is destroyed."""
    checks: Sequence[str] = ("serfHealth",)
    service_checks: Sequence[str] = ()
    legacy_checks: Sequence[str] = ()
    """Check IDs from the fields `NodeChecks`, `ServiceChecks` and `Checks`. All three have the same
    effect."""
    node_created: int = 0
    """The create revision of the node's record if it was registered in the catalog, or 0."""

    @property
    def check_ids(self) -> frozenset[str]:
        """The checks whose failure invalidates the session."""
        return frozenset((*self.checks, *self.service_checks, *self.legacy_checks))

    def stored(self) -> bytes:
        """Returns the stored representation."""
        fields = self._json_fields()
        if self.node_created:
            fields["NodeCreateIndex"] = self.node_created
        return _COMPACT.encode(fields).encode()

    def to_json(self, revision: int) -> dict[str, Any]:
        """Returns the JSON representation for Consul clients. Sessions are immutable."""
        return {**self._json_fields(), "CreateIndex": revision, "ModifyIndex": revision}

    def _json_fields(self) -> dict[str, Any]:
        return {
            "ID": self.id,
            "Name": self.name,
            "Node": self.node,
            "LockDelay": self.lock_delay_ns,
            "Behavior": self.behavior,
            "TTL": self.ttl,
            "NodeChecks": list(self.checks),
            "ServiceChecks": [{"ID": id_, "Namespace": ""} for id_ in self.service_checks] or None,
            **({"Checks": list(self.legacy_checks)} if self.legacy_checks else {}),
        }

    @classmethod
    def read(cls, value: bytes) -> Session | None:
        """Parses the output of `stored`. Returns None if the value is malformed."""
        try:
            fields = fast_json.loads(value)
            return cls(
                _of(str, fields, "ID"),
                _of(str, fields, "Name"),
                _of(str, fields, "Node"),
                min(max(_of(int, fields, "LockDelay"), 0), 2**63 - 1),
                _of(str, fields, "Behavior"),
                _of(str, fields, "TTL"),
                tuple(map(str, _of(list, fields, "NodeChecks"))),
                tuple(_of(str, each, "ID") for each in fields.get("ServiceChecks") or ()),
                tuple(map(str, fields.get("Checks") or ())),
                _number(fields, "NodeCreateIndex"),
            )
        except ValueError, TypeError, KeyError, RecursionError:
            return None


def _of(kind: type, fields: Mapping[str, Any], name: str) -> Any:
    value = fields[name]
    if type(value) is not kind:
        raise TypeError(name)
    return value


def new_id(lease: int, random: int) -> str:
    """Returns a session ID for a lease. `random` is a 64-bit number."""
    digits = f"{random << _LEASE_BITS | lease:032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def lease_of(session_id: str) -> int:
    """Returns a session's lease ID, or 0 if `session_id` is malformed."""
    if not session_id:
        return 0
    try:
        is_canonical = _CANONICAL_ID.fullmatch(session_id)  # `UUID` takes three times as long
        return int(
            session_id[19:23] + session_id[24:] if is_canonical else UUID(session_id).hex[16:], 16
        )
    except ValueError:
        return 0
