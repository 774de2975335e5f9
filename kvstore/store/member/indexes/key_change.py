"""The decoded change of a key, as an index receives it."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine import DELETE, Change


class StoredKey(NamedTuple):
    """The state of a key that exists."""

    value: bytes
    created: int
    """The key's create revision."""
    revision: int
    """The key's mod revision."""
    version: int = 1
    """The number of writes since the key was created."""
    lease: int = 0


class KeyChange(NamedTuple):
    """A put or a deletion."""

    key: bytes
    revision: int
    """The revision of the change. For a deletion in a gap, the revision at the end of the gap."""
    stored: StoredKey | None
    """None if the key was deleted."""


def decode_change(change: Change) -> KeyChange:
    """Decodes a change of the state machine."""
    if change.kind == DELETE:
        return KeyChange(change.key, change.revision, None)
    kv = KeyValue.FromString(change.kv)
    stored = StoredKey(kv.value, kv.create_revision, change.revision, kv.version, kv.lease)
    return KeyChange(change.key, change.revision, stored)
