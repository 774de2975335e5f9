"""The storage layout of Consul's keys, and the IDs of its sessions. Performs no I/O.

    /consul/kv/KEY                 the value, readable and writable by any etcd client
    /kvstore/consul/notes/KEY      its flags, lock index and `Held` as JSON, if nonzero
    /kvstore/consul/events/ID      an event, on its own lease
    /kvstore/consul/queries/ID     a prepared query
    /kvstore/consul/imported/…     the mark of a copy from `service import`

`kvstore.store.statemachine.consul.records` defines the keys of sessions, locks and lock delays.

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

import re
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from uuid import UUID

from kvstore.base.parsing.go_values import json_object

# ---- keys ----------------------------------------------------------------------------------------


ROOT: Final = b"/kvstore/consul/"
NOTES: Final = ROOT + b"notes/"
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


# ---- session IDs ---------------------------------------------------------------------------------


_LEASE_BITS: Final = 64
_CANONICAL_ID: Final = re.compile("[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def new_id(lease: int, random: int) -> str:
    """Returns a session ID for a lease. `random` is a 64-bit number."""
    digits = f"{random << _LEASE_BITS | lease:032x}"
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def lease_of(session_id: str) -> int:
    """Returns a session's lease ID, or 0 if `session_id` is malformed."""
    if not session_id:
        return 0
    try:
        is_canonical = _CANONICAL_ID.fullmatch(session_id)  # faster than `UUID`
        return int(
            session_id[19:23] + session_id[24:] if is_canonical else UUID(session_id).hex[16:], 16
        )
    except ValueError:
        return 0
